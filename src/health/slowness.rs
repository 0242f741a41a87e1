//! Findings about disks, CPUs and links that have been slow for several seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use super::cluster::names;
use super::facts::{ClusterState, MemberView};
use super::finding::{Name, finding};
use super::quorum::is_stalled;
use crate::proto::report::{Finding, Report, Severity, Slowness};

/// Faster fsyncs than this are only a notice, because a bulk load or a low `slow_request` can cause
/// them on a good disk.
const SYNC_WARNING_MS: u64 = 250;

pub(super) fn findings(facts: &ClusterState) -> Vec<Finding> {
    let of_members = facts.responding().flat_map(|(seen, it)| [disk(seen, it), cpu(seen, it)]);
    of_members.chain([network(facts)]).flatten().collect()
}

fn disk(seen: &MemberView, report: &Report) -> Option<Finding> {
    // A hung disk has its own finding.
    let ms = report.slowness.sync_ms.filter(|_| !is_stalled(report.disk_wait_ms))?;
    let (members, time) = (names([seen]), Duration::from_millis(ms));
    let text = format!("the disk of {} is slow: fsyncs take up to {time:?}", members[0]);
    let severity = if ms >= SYNC_WARNING_MS { Severity::Warning } else { Severity::Notice };
    Some(finding(Name::SlowDisk, severity, members, text))
}

fn cpu(seen: &MemberView, report: &Report) -> Option<Finding> {
    let time = Duration::from_millis(report.slowness.delay_ms?);
    let members = names([seen]);
    let text =
        format!("the CPU of {} is slow: the event loop is delayed by up to {time:?}", members[0]);
    Some(finding(Name::SlowCpu, Severity::Notice, members, text))
}

/// One finding for all slow links. It states the worst link, and has the others as its reasons.
fn network(facts: &ClusterState) -> Option<Finding> {
    let mut links = Vec::new();
    for (index, one) in facts.members.iter().enumerate() {
        for other in &facts.members[index + 1..] {
            let worst = |values: fn(&Slowness) -> &BTreeMap<u64, u64>| {
                let of = |from: &MemberView, to: &MemberView| {
                    values(&from.report.as_ref().ok()?.slowness).get(&to.member.id).copied()
                };
                of(one, other).max(of(other, one))
            };
            let (loss, ms) = (worst(|it| &it.lost_percent), worst(|it| &it.round_trip_ms));
            let cause = match (loss, ms.map(Duration::from_millis)) {
                (Some(percent), _) => format!("packet loss is up to {percent}%"),
                (None, Some(time)) => format!("round trips take up to {time:?}"),
                (None, None) => continue,
            };
            let pair = names([one, other]).join(" and ");
            links.push(((loss, ms), format!("the network between {pair} is slow: {cause}")));
        }
    }
    links.sort();
    let (_, text) = links.pop()?;
    let reasons = links.into_iter().rev().map(|(_, text)| text).collect();
    Some(Finding { reasons, ..finding(Name::SlowNetwork, Severity::Notice, Vec::new(), text) })
}
