//! Evaluates cluster health every 2 seconds, and logs the findings.
//!
//! A finding is logged after two consecutive evaluations report it, and logged as resolved after
//! two do not. Each node logs the findings that concern only itself. The rest are logged by the
//! leader, and by nodes that have no leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::lag::LagDetector;
use super::stall::StallDetector;
use crate::health::{Finding, Severity, evaluate};
use crate::proto::command::Revision;
use crate::server::Service;
use crate::server::peers::reports::collect_reports;
use crate::text;

/// Evaluates health periodically until dropped. The [`FindingLog`] survives repairs of the node.
pub(crate) async fn run(service: Arc<Service>, lines: Arc<Mutex<FindingLog>>) {
    let mut due = Instant::now();
    let mut lines = lines.lock().await;
    let mut stall = StallDetector::default();
    let mut lag = LagDetector::default();
    loop {
        service.pulse.sleep(due - Instant::now()).await;
        due = Instant::now() + INTERVAL;
        // The node's own report can block on a disk that is not yet known to be hung.
        let reports = timeout(2 * INTERVAL, collect_reports(&service, Duration::ZERO));
        let Ok(facts) = reports.await else { continue };
        let evaluation = evaluate(&facts);
        let status = service.status();
        let highest = facts.members.iter().filter_map(|it| Some(it.status()?.revision)).max();
        let [own, highest] = [status.revision, highest.unwrap_or(0)].map(Revision);
        let is_full = status.is_disk_full || service.stats().store_bytes_needed.is_some();
        service.watches.set_stalled_at(stall.update(own, highest, Instant::now()), is_full);

        // Any other member may belong to another cluster, with unrelated revisions.
        let leader = facts.members.iter().find(|it| Some(it.member.id) == status.leader);
        let of_leader = leader.and_then(|it| Some(Revision(it.status()?.revision)));
        let is_behind = lag.update(own, of_leader, Instant::now());
        service.monitoring.is_behind.store(is_behind, Ordering::Relaxed);

        let logs_all = status.leader.is_none_or(|leader| leader == status.node_id);
        let is_reachable = |name: &str| {
            let mut members = facts.members.iter();
            members.any(|seen| {
                seen.report.is_ok() && text::sanitize_fragment(&seen.member.name) == name
            })
        };
        let is_ours = |finding: &&Finding| match &finding.members[..] {
            [one] if is_reachable(one) => *one == text::sanitize_fragment(&status.name),
            _ => logs_all,
        };
        for line in lines.next(&evaluation.findings, is_ours, Instant::now()) {
            line.log();
        }
        service.monitoring.findings.update(&facts, evaluation);
    }
}

/// Tracks which findings have been logged.
#[derive(Default)]
pub(crate) struct FindingLog(BTreeMap<Key, State>);

/// Identifies a finding by its name and subjects, ignoring the numbers in its text.
type Key = (String, Vec<String>);

struct State {
    since: Instant,
    /// Consecutive health evaluations in which the finding's presence differed from the logs.
    differ: u32,
    logged: Option<Instant>,
}

/// A log message about a finding.
#[derive(Debug, PartialEq, Eq)]
enum Line {
    Raised(Finding),
    Resolved { name: String, members: Vec<String>, after_s: u64 },
}

impl FindingLog {
    /// Returns the messages to log for a new evaluation. A logged finding is resolved only when it
    /// disappears entirely, even if another node has become responsible for logging it.
    fn next(
        &mut self,
        all: &[Finding],
        is_ours: impl Fn(&&Finding) -> bool,
        now: Instant,
    ) -> Vec<Line> {
        let key = |finding: &Finding| (finding.name.clone(), subjects(finding));
        let notable =
            all.iter().filter(is_ours).filter(|finding| finding.severity != Severity::Good);
        let current: BTreeMap<Key, &Finding> =
            notable.map(|finding| (key(finding), finding)).collect();
        let mut lines = Vec::new();
        for (key, finding) in &current {
            let fresh = || State { since: now, differ: 0, logged: None };
            let state = self.0.entry(key.clone()).or_insert_with(fresh);
            let is_due = match state.logged {
                None => state.differ + 1 >= CONSECUTIVE,
                Some(logged) => now >= logged + REPEAT_AFTER,
            };
            state.differ = if state.logged.is_some() || is_due { 0 } else { state.differ + 1 };
            if is_due {
                state.logged = Some(now);
                lines.push(Line::Raised((*finding).clone()));
            }
        }
        self.0.retain(|key, state| {
            if current.contains_key(key) {
                return true;
            }
            if state.logged.is_some() && all.iter().any(|finding| continues(finding, key)) {
                state.differ = 0;
                return true;
            }
            state.differ += 1;
            if state.logged.is_some() && state.differ < CONSECUTIVE {
                return true;
            }
            let after_s = now.duration_since(state.since).as_secs();
            let (name, members) = key.clone();
            lines.extend(state.logged.map(|_| Line::Resolved { name, members, after_s }));
            false
        });
        lines
    }
}

impl Line {
    fn log(&self) {
        match self {
            Line::Raised(Finding { name, text, .. }) => {
                tracing::warn!(finding = %name, "{text}");
            }
            Line::Resolved { name, members, after_s } => {
                let mut what = name.replace('_', " ");
                if !members.is_empty() {
                    what += &format!(" ({})", members.join(", "));
                }
                tracing::info!(
                    finding = %name,
                    "resolved after {after_s} s: {what}"
                );
            }
        }
    }
}

/// The members or the client that a finding concerns.
fn subjects(finding: &Finding) -> Vec<String> {
    finding.members.iter().chain(&finding.client).cloned().collect()
}

/// Whether `finding` is the same problem as a logged finding, even if more voters are now down.
fn continues(finding: &Finding, (name, members): &Key) -> bool {
    let is_same = finding.name == *name || finding.name == "majority_down" && name == "voter_down";
    let current = subjects(finding);
    is_same && (current == *members || members.iter().any(|it| current.contains(it)))
}

const INTERVAL: Duration = Duration::from_secs(2);
/// Evaluations in a row needed to log or resolve a finding. One alone may reflect an election.
const CONSECUTIVE: u32 = 2;
/// Interval at which a persistent finding is logged again.
const REPEAT_AFTER: Duration = Duration::from_secs(86_400);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_finding_is_logged_when_raised_and_when_resolved() {
        let started = Instant::now();
        let mut lines = FindingLog::default();
        let mut logged = Vec::new();
        let name = "voter_down".to_owned();
        let members = vec!["n3".to_owned()];
        let finding = |text: &str| Finding {
            name: name.clone(),
            members: members.clone(),
            severity: Severity::Warning,
            text: text.to_owned(),
            ..Finding::default()
        };
        // One character per evaluation: a digit is the finding's text, and a dot is no finding.
        for (round, is) in (0..).zip("1..12345..6.7.....8".chars()) {
            let found = (is != '.').then(|| finding(&is.to_string()));
            let found: Vec<Finding> = found.into_iter().collect();
            for line in lines.next(&found, |_| true, started + INTERVAL * round) {
                logged.push(match line {
                    Line::Raised(finding) => format!("{round}: {}", finding.text),
                    Line::Resolved { after_s, .. } => format!("{round}: resolved after {after_s}"),
                });
            }
        }
        assert_eq!(logged, ["4: 2", "9: resolved after 12"]);
    }

    #[test]
    fn a_restored_quorum_is_resolved_although_a_voter_is_still_down() {
        let finding = |name: &str, members: &[&str]| Finding {
            name: name.to_owned(),
            members: members.iter().map(|&it| it.to_owned()).collect(),
            severity: Severity::Warning,
            ..Finding::default()
        };
        let one = finding("voter_down", &["n3"]);
        let two = finding("majority_down", &["n2", "n3"]);
        let mut log = FindingLog::default();
        let now = Instant::now();
        let rounds = [&one, &one, &two, &two, &one, &one].map(std::slice::from_ref);
        let lines: Vec<Line> = rounds.iter().flat_map(|it| log.next(it, |_| true, now)).collect();
        let Finding { name, members, .. } = two.clone();
        let resolved = Line::Resolved { name, members, after_s: 0 };
        assert_eq!(lines, [Line::Raised(one), Line::Raised(two), resolved]);
    }
}
