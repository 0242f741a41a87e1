//! Logs messages about the local node: completed recovery, dropped log lines, a store limit that is
//! too small for the cluster or for its history, and a configuration that disagrees with the
//! cluster's membership.
//!
//! The driver calls this module after each turn. Cluster health is logged by `evaluation`, and
//! events on individual connections and requests are logged where they occur.

use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::LOG_LINES_LOST;
use crate::node::{Node, Shortage};
use crate::proto::command::Revision;
use crate::proto::mode::Mode;
use crate::raft::Index;
use crate::server::{Action, Auditor, Member, Settings};
use crate::text::counted;

/// Tracks which operator messages are still to be logged.
pub(crate) struct Notices {
    started: Instant,
    /// The last log index at startup; `None` once it has been applied.
    recovering: Option<Index>,
    /// The number of dropped log lines reported so far, and when a report was last attempted.
    lost_lines: (u64, Instant),
    /// The configured name and members; `None` once they have been compared with the cluster.
    configured: Option<(String, Vec<Member>)>,
    mode: Mode,
    store_bytes_max: u64,
    /// Whether the leader has paused replication because this node is too small.
    is_too_small: bool,
    /// The last early compaction that was reported, and when.
    early_compaction: Option<(Revision, Instant)>,
}

impl Notices {
    /// `started` is when recovery began, and `last` is the last log index found on disk.
    pub(crate) fn new(settings: &Settings, started: Instant, last: Index) -> Notices {
        Notices {
            started,
            // Do not log a recovery of only the first entry, which lists the initial members.
            recovering: Some(last).filter(|last| *last > Index(1)),
            lost_lines: (0, started),
            configured: (settings.mode() == Mode::Native)
                .then(|| (settings.name.clone(), settings.members.clone())),
            mode: settings.mode(),
            store_bytes_max: settings.store_bytes_max,
            is_too_small: false,
            early_compaction: None,
        }
    }

    /// Logs any operator messages that are due. Called after each event-loop iteration.
    pub(crate) fn log_due(&mut self, node: &Node, auditor: &Auditor) {
        if self.recovering.is_some_and(|last| node.applied().0 >= last) {
            self.recovering = None;
            let index = node.applied().0;
            let keys = node.status().keys;
            let seconds = self.started.elapsed().as_secs_f64();
            let noun = if keys == 1 { "key" } else { "keys" };
            tracing::info!("recovered {keys} {noun} at index {index} in {seconds:.1} s");
        }
        self.log_lost_lines();
        self.log_too_small(node);
        self.report_early_compaction(node, auditor);
        if self.configured.is_some() && self.started.elapsed() >= COMPARE_AFTER {
            self.compare(node);
        }
    }

    /// Logs and audits that history was discarded before the end of its retention.
    fn report_early_compaction(&mut self, node: &Node, auditor: &Auditor) {
        let Some((below, shortage)) = node.early_compaction() else { return };
        let is_due = |(last, at): (Revision, Instant)| {
            below > last && at.elapsed() >= EARLY_COMPACTION_INTERVAL
        };
        if self.early_compaction.is_none_or(is_due) {
            self.early_compaction = Some((below, Instant::now()));
            let (subject, remedy) = match shortage {
                Shortage::Store => {
                    ("the store", format!("raise {}", self.mode.setting("store_max")))
                }
                Shortage::Disk => ("a disk", "add disk space".to_owned()),
            };
            tracing::warn!(
                "compacted the history before revision {below} early, because {subject} is nearly \
                 full: to keep more history, {remedy} or delete keys"
            );
            let target = format!("{below}, early because {subject} is nearly full");
            auditor.record_own(&Action::compaction(target), None);
        }
    }

    /// Logs that this node is too small. A new node has no member list to evaluate findings with.
    fn log_too_small(&mut self, node: &Node) {
        let needed = node.store_bytes_needed();
        let was_too_small = std::mem::replace(&mut self.is_too_small, needed.is_some());
        if let Some(needed) = needed.filter(|_| !was_too_small) {
            let setting = self.mode.setting("store_max");
            tracing::warn!(
                "this node is too small for the cluster's data: it needs a store of {} MiB, and \
                 {setting} is {} MiB. It receives no data and is not promoted to voter until you \
                 raise its {setting} or memory, or delete keys",
                needed.div_ceil(1 << 20),
                self.store_bytes_max >> 20
            );
        }
    }

    /// Logs the number of dropped log lines, and retries later if this message is dropped too.
    fn log_lost_lines(&mut self) {
        let lost = LOG_LINES_LOST.get();
        let (reported, tried) = self.lost_lines;
        if lost == reported || tried.elapsed() < LOST_LINES_INTERVAL {
            return;
        }
        let lines = counted(lost - reported, "log line");
        tracing::warn!("dropped {lines} that standard error did not accept");
        let is_reported = LOG_LINES_LOST.get() == lost;
        self.lost_lines = (if is_reported { lost } else { reported }, Instant::now());
    }

    /// Logs differences between the configured and the actual members, once those are known.
    fn compare(&mut self, node: &Node) {
        let membership = node.core().membership();
        // Until a new node has caught up, it has a membership from before it joined.
        if !membership.members().contains(&node.core().id()) || membership.is_bootstrapping() {
            return;
        }
        let Some((name, members)) = self.configured.take() else { return };
        let reached = |member: &Member| {
            // While a member is being replaced, its successor has the same name and a higher ID.
            let named =
                membership.members().into_iter().filter(|&id| node.name_of(id) == member.name);
            let id = named.max()?;
            Some((node.contact(id)?.peer_address.clone(), id == node.core().id()))
        };
        let own = node.name_of(node.core().id());
        let known: Vec<_> = membership.members().iter().map(|id| node.name_of(*id)).collect();
        let wrong = differences(&name, &members, &own, &known, reached);
        if !wrong.is_empty() {
            tracing::warn!(
                "node.toml disagrees with the cluster's membership; using the cluster's: {}. \
                 Correct [[members]] and name",
                wrong.join("; ")
            );
        }
    }
}

/// Lists how the configured name and members differ from the cluster's. `reached` returns a
/// member's actual address, and whether that member is this node.
fn differences(
    name: &str,
    listed: &[Member],
    own: &str,
    known: &[String],
    reached: impl Fn(&Member) -> Option<(String, bool)>,
) -> Vec<String> {
    let mut wrong = Vec::new();
    if name != own {
        wrong.push(format!("the data directory belongs to {own}, not {name}"));
    }
    for member in listed {
        match reached(member) {
            None if member.name != name => wrong.push(format!("{} is not a member", member.name)),
            Some((address, false)) if address != member.peer_address => wrong.push(format!(
                "{} has address {address}, not {}",
                member.name, member.peer_address
            )),
            // This node's own address is determined by its configuration.
            None | Some(_) => {}
        }
    }
    // A node that joined only needs to list itself.
    let is_list = listed.len() > 1;
    let unlisted =
        known.iter().filter(|known| is_list && listed.iter().all(|it| it.name != **known));
    wrong.extend(unlisted.map(|name| format!("{name} is a member but is not listed")));
    wrong
}

/// How often dropped log lines are reported. While standard error is blocked, each attempt evicts
/// an older line from the diagnostics buffer.
const LOST_LINES_INTERVAL: Duration = Duration::from_secs(60);
/// The early compactions within this interval are reported together, at its end.
const EARLY_COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before comparing configured and actual members, so that peers can advertise addresses.
const COMPARE_AFTER: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_between_configuration_and_cluster_is_named() {
        let member = |name: &str, port: u16| Member {
            id: 1,
            name: name.to_owned(),
            peer_address: format!("h:{port}"),
            client_address: String::new(),
        };
        let known = ["n1", "n2"].map(str::to_owned);
        let reached = |member: &Member| match member.name.as_str() {
            "n1" => Some(("h:1".to_owned(), true)),
            "n2" => Some(("h:2".to_owned(), false)),
            _ => None,
        };
        let of = |name: &str, listed: &[Member]| differences(name, listed, "n1", &known, reached);
        assert!(of("n1", &[member("n1", 1), member("n2", 2)]).is_empty());
        assert!(of("n1", &[member("n1", 9), member("n2", 2)]).is_empty(), "own address may differ");
        assert!(of("n1", &[member("n1", 1)]).is_empty(), "a joined node lists only itself");
        let wrong = of("n1", &[member("n1", 1), member("n2", 7), member("n3", 3)]);
        assert_eq!(wrong, ["n2 has address h:2, not h:7", "n3 is not a member"]);
        let wrong = of("n1", &[member("n1", 1), member("n3", 3)]);
        assert_eq!(wrong, ["n3 is not a member", "n2 is a member but is not listed"]);
        let wrong = of("x", &[member("x", 1)]);
        assert_eq!(wrong, ["the data directory belongs to n1, not x"]);
    }
}
