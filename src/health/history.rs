//! Findings about the replicated history: a cluster that has split in two, and members that have
//! lost acknowledged entries.

use super::cluster::{names, severity, write_effect};
use super::facts::{ClusterState, MemberView};
use super::finding::{Name, finding, with_command};
use super::quorum::Quorum;
use super::restart_hint::shell_quote;
use super::separate_clusters::separate_clusters;
use crate::proto::client::{RoleName, Status};
use crate::proto::report::{Finding, Severity};
use crate::text;

pub(super) fn findings(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let lost = facts.members.iter().filter(|seen| facts.has_lost_entries(seen)).map(|seen| {
        let name = names([seen]).concat();
        let text = format!(
            "{name} has lost entries that it acknowledged, and no longer counts toward the \
             quorum: {}",
            write_effect(quorum)
        );
        let location = format!("on the machine of {name}");
        let found = finding(Name::LostEntries, severity(quorum), vec![name], text);
        if facts.has_etcd_flags() {
            let command = format!("quicraft member remove {}", shell_quote(&seen.member.name));
            return with_command(found, command, "as an admin; then add the member again");
        }
        with_command(found, "quicraft node --rejoin", &location)
    });
    let split = foreign_peers(facts).or_else(|| split_brain(facts));
    split.or_else(|| separate_clusters(facts, quorum)).into_iter().chain(lost).collect()
}

/// The finding for the first member that has met peers of another cluster.
fn foreign_peers(facts: &ClusterState) -> Option<Finding> {
    let (reporter, report) = facts.responding().find(|(_, it)| !it.foreign_peers.is_empty())?;
    let members: Vec<String> =
        report.foreign_peers.iter().map(|name| text::sanitize_fragment(name)).collect();
    let text = format!(
        "split brain: {} {} to a different cluster than {}, because members were wiped or \
         restored. Each side may have the only copy of its data: stop the clients, and back up \
         both sides before changing any member",
        members.join(", "),
        if members.len() == 1 { "belongs" } else { "belong" },
        names([reporter]).concat()
    );
    Some(finding(Name::SplitBrain, Severity::Bad, members, text))
}

/// The finding for the first two members that cannot belong to the same history.
fn split_brain(facts: &ClusterState) -> Option<Finding> {
    let active = facts.members.iter().filter_map(|seen| Some((seen, seen.active_status()?)));
    let active: Vec<(&MemberView, &Status)> = active.collect();
    let mut pairs = active
        .iter()
        .enumerate()
        .flat_map(|(position, first)| active[position + 1..].iter().map(move |it| (first, it)));
    pairs.find_map(|(first, second)| {
        let what = conflict(first.1, second.1)?;
        let members = names([first.0, second.0]);
        let text = format!(
            "split brain: {} {what}. Stop the clients, and back up both nodes",
            members.join(" and ")
        );
        Some(finding(Name::SplitBrain, Severity::Bad, members, text))
    })
}

fn conflict(first: &Status, second: &Status) -> Option<&'static str> {
    // A deposed leader may not have noticed its successor yet, but each is a member for the other.
    let knows =
        |leader: &Status, other: &Status| leader.peers.iter().any(|it| it.id == other.node_id);
    let is_handover = first.term != second.term && knows(first, second) && knows(second, first);
    if first.role == RoleName::Leader && second.role == RoleName::Leader && !is_handover {
        return Some("are both leaders, and each may acknowledge different writes");
    }
    let is_comparable = first.applied_index == second.applied_index && first.applied_index > 0;
    (is_comparable && first.revision != second.revision)
        .then_some("have different histories at the same log index")
}
