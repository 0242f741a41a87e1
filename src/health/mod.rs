//! Evaluates cluster health: whether writes succeed, what is wrong, and what to do next.
//!
//! The input is [`ClusterState`]: each member's report on itself and its peers, or why it is
//! unreachable. The output is an [`Evaluation`]: the expected outcome of a write, and a list of
//! [`Finding`]s, most urgent first. A finding has a severity, a stable name, a message, a suggested
//! command and a documentation page.
//!
//! Every interface that reports health shows these findings and adds none of its own. Missing
//! information produces no finding. A cluster without problems gets [`Name::Healthy`].
//!
//! | interface | how findings appear |
//! |---|---|
//! | `quicraft status` | one line each below the table; [`Severity::Good`] ones only on a terminal |
//! | `quicraft status -o json` | `findings[].name`, and `writes`: `succeed`, `refused` or `wait` |
//! | `quicraft status --check` | the first one on standard error; [`Evaluation::code`] is the exit code |
//! | `quicraft health -o json` | `findings[].name`, as evaluated by the node at that endpoint |
//! | `GET /api/v1/status` of the status page | `findings[].name` and `writes` |
//! | `GET /metrics` | `quicraft_finding{name="voter_down"} 1`, 0 if inactive; `quicraft_finding_severity` |
//! | `/readyz`, `/health`, gRPC health, `etcdctl endpoint health` | they fail while [`Evaluation::are_writes_stalled`] |
//! | logs | `WARN … finding=voter_down` when one appears, `INFO … finding=voter_down` when it is resolved |
//!
//! A node evaluates every 2 seconds for its logs, its metrics and its health checks. The other
//! interfaces evaluate on demand. A node logs findings about itself, and the leader logs the rest.
//!
//! `server`, `client` and `cli` collect the facts. The readiness of a single node is checked in
//! `server/monitoring/checks.rs`.

mod backups;
mod clients;
mod cluster;
mod facts;
mod finding;
mod history;
mod links;
mod quorum;
mod resources;
mod restart_hint;
mod separate_clusters;
mod setup;
mod signer_keys;
mod slowness;
#[cfg(test)]
mod tests;

pub use crate::proto::report::{Finding, Severity};
pub use backups::{BackupReports, BackupStatus};
pub use facts::{ClusterState, MemberView, Unreachable};
pub use finding::Name;
pub(crate) use quorum::is_stalled;
pub use quorum::{WriteAvailability, has_intact_quorum};

use crate::proto::certificate_use::ExpiringClient;
use quorum::Quorum;

/// The result of evaluating cluster health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evaluation {
    /// The expected outcome of a write that adds data.
    pub writes: WriteAvailability,
    /// Whether a quorum acknowledges the leader's writes, regardless of free space.
    pub accepts_writes: bool,
    /// Whether writes are blocked because no quorum persists them. Reads need no disk and may still
    /// succeed, so every health check that performs a read must also consult this.
    pub are_writes_stalled: bool,
    /// Whether the leader and a quorum are known to have disk space for more data.
    pub has_disk_space: bool,
    /// Whether the leader rejects new data because too few voters have disk space.
    pub leader_lacks_disk_quorum: bool,
    /// Whether a quorum is reachable, so that an election can unblock writes.
    pub can_elect: bool,
    /// Number of additional voter failures that the cluster can tolerate.
    pub tolerance: usize,
    /// The name of a voter that is lagging, so that no other voter should be stopped yet.
    pub lagging_voter: Option<String>,
    /// The findings, most urgent first.
    pub findings: Vec<Finding>,
    /// The clients that use a certificate although its renewal is overdue.
    pub expiring_clients: Vec<ExpiringClient>,
    /// The state of the scheduled backups; `None` if there is no schedule.
    pub backup: Option<BackupStatus>,
}

/// Evaluates cluster health from the members' reports.
pub fn evaluate(facts: &ClusterState) -> Evaluation {
    let quorum = Quorum::of(facts);
    let mut findings = history::findings(facts, &quorum);
    findings.extend(cluster::findings(facts, &quorum));
    findings.extend(links::findings(facts, &quorum, &findings));
    findings.extend(resources::findings(facts, &quorum));
    findings.extend(cluster::symptoms(facts, &quorum));
    findings.extend(slowness::findings(facts));
    findings.extend(setup::findings(facts));
    let lagging = quorum.voters.iter().find(|voter| cluster::is_lagging(facts, &quorum, voter));
    let lagging_voter = cluster::names(lagging.copied()).pop();
    let expiring_clients = clients::expiring(facts);
    findings.extend(clients::findings(facts, &expiring_clients));
    findings.extend(signer_keys::findings(facts));
    let backups = BackupReports::of(facts);
    let of_backups = backups.as_ref().map(|it| it.findings(quorum.accepts_writes()));
    let of_backups = of_backups.unwrap_or_default();
    if !facts.is_withheld()
        && lagging_voter.is_none()
        && findings.iter().chain(&of_backups).all(|finding| finding.severity >= Severity::Notice)
    {
        findings.push(cluster::healthy(facts, &quorum));
    }
    findings.extend(of_backups);
    // Remove duplicates: every node reports the expiry of the same CA.
    let mut seen = Vec::new();
    findings.retain(|finding| {
        let is_new = !seen.contains(&finding.text);
        seen.push(finding.text.clone());
        is_new
    });
    // Lost files explain a missing quorum, and rule out the usual remedy of a restart.
    findings.sort_by_key(|finding| (finding.severity, finding.page != resources::DISPLACED_PAGE));
    Evaluation {
        writes: quorum.writes(),
        accepts_writes: quorum.accepts_writes(),
        has_disk_space: quorum.has_disk_space(),
        leader_lacks_disk_quorum: quorum.lacks_disk_space(),
        are_writes_stalled: quorum.are_writes_stalled(facts),
        can_elect: quorum.can_elect(facts),
        tolerance: quorum.tolerance(),
        lagging_voter,
        findings,
        expiring_clients,
        backup: backups.as_ref().map(BackupReports::status),
    }
}

impl Evaluation {
    /// The most urgent finding if it is a warning or worse, or else that of a lagging voter.
    pub fn problem(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| {
            let is_catching_up = finding.name == Name::CatchingUp.as_str();
            finding.severity <= Severity::Warning
                || is_catching_up && finding.members == self.lagging_voter.as_slice()
        })
    }

    /// The exit code of a health check: 0 if healthy, 3 if writes are blocked, otherwise 4.
    pub fn code(&self) -> u8 {
        match self.problem() {
            _ if !self.accepts_writes => 3,
            Some(_) => 4,
            None => 0,
        }
    }
}
