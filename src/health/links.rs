//! Findings about the network between members: pairs of voters that cannot reach each other, links
//! that use TCP, and nodes that have lost their address.

use super::cluster::{names, severity, write_effect};
use super::facts::ClusterState;
use super::finding::{Name, finding, with_command};
use super::quorum::Quorum;
use crate::proto::report::{Finding, Severity};
use crate::text;

/// `earlier` are the findings so far. A partitioned member gets no further finding for each link.
pub(super) fn findings(
    facts: &ClusterState,
    quorum: &Quorum<'_>,
    earlier: &[Finding],
) -> Vec<Finding> {
    let mut found = lost_addresses(facts);
    found.extend(tcp_links(facts));
    let partitioned = earlier.iter().filter(|it| it.name == Name::Partitioned.as_str());
    let partitioned: Vec<&String> = partitioned.flat_map(|it| &it.members).collect();
    for (position, &one) in quorum.voters.iter().enumerate() {
        for &other in &quorum.voters[position + 1..] {
            let pair = names([one, other]);
            if facts.is_foreign(one)
                || facts.is_foreign(other)
                || pair.iter().any(|name| partitioned.contains(&name))
            {
                continue;
            }
            let directions = [(one, other, &pair[0], &pair[1]), (other, one, &pair[1], &pair[0])];
            let broken = directions.into_iter().filter_map(|(from, to, from_name, to_name)| {
                let why = text::sanitize_fragment(from.broken_link(to)?);
                Some(format!("{from_name} to {to_name}: {why}"))
            });
            let reasons: Vec<String> = broken.collect();
            if reasons.is_empty() {
                continue;
            }
            let text = format!(
                "{} and {} are running but not connected: {}",
                pair[0],
                pair[1],
                write_effect(quorum)
            );
            let link = finding(Name::LinkDown, severity(quorum), pair, text);
            let link = with_command(link, "quicraft member list", "anywhere");
            found.push(Finding { reasons, ..link });
        }
    }
    found
}

fn tcp_links(facts: &ClusterState) -> Option<Finding> {
    let links = facts.members.iter().filter_map(|from| {
        let others = facts.members.iter();
        let to = names(others.filter(|to| from.peer(to.member.id).is_some_and(|it| it.uses_tcp)));
        let from = text::sanitize_fragment(&from.member.name);
        (!to.is_empty()).then(|| format!("{from} to {}", to.join(", ")))
    });
    let reasons: Vec<String> = links.collect();
    let text = "links between members use TCP, because UDP is blocked".to_owned();
    let found = finding(Name::TcpFallback, Severity::Notice, Vec::new(), text);
    (!reasons.is_empty()).then_some(Finding { reasons, ..found })
}

fn lost_addresses(facts: &ClusterState) -> Vec<Finding> {
    // A single node needs no peer address, and may be behind a NAT that it cannot probe.
    let severity = if facts.members.len() > 1 { Severity::Warning } else { Severity::Notice };
    let how = match facts.has_etcd_flags() {
        true => "with `etcdctl member update`",
        false => "in its [[members]] entry in node.toml",
    };
    let lost = facts.responding().filter_map(|(seen, report)| {
        let address = text::sanitize_fragment(report.lost_address.as_ref()?);
        let name = text::sanitize_fragment(&seen.member.name);
        let text = format!(
            "the machine of {name} does not have the address {address}: restore the address, or \
             set the current one {how} and restart {name}"
        );
        Some(finding(Name::AddressLost, severity, vec![name], text))
    });
    lost.collect()
}
