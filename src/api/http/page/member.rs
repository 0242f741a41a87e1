//! Builds a member's row on the status page from its report.

use serde::{Serialize, Serializer};
use tokio::time::Instant;

use crate::health::{Facts, MemberView};
use crate::proto::client::{MemberKind, RoleName};
use crate::proto::report::Report;
use crate::text;

/// The last report received from a member.
pub(super) struct LastReport {
    pub(super) at: Instant,
    pub(super) report: Report,
}

/// A member on the status page. For an unreachable member, the values are from its last report.
#[derive(Debug, Default, Serialize)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) name: String,
    /// The member's client address, as `host:port`.
    pub(super) address: String,
    #[serde(serialize_with = "kind")]
    pub(super) kind: MemberKind,
    pub(super) role: Option<&'static str>,
    #[serde(rename = "answers")]
    pub(super) is_reachable: bool,
    /// The reason why the member is unreachable.
    pub(super) error: Option<String>,
    /// The age of the member's last report.
    pub(super) heard_ms_ago: Option<u64>,
    pub(super) term: Option<u64>,
    /// The number of committed entries that the member has not applied.
    pub(super) lag: Option<u64>,
    /// The estimated time to catch up, if the member is far behind and making progress.
    pub(super) caught_up_in_s: Option<u64>,
    pub(super) round_trip_us: Option<u64>,
    pub(super) sync_p99_us: Option<u64>,
    pub(super) disk_free_bytes: Option<u64>,
    pub(super) disk_bytes: Option<u64>,
    pub(super) store_bytes: Option<u64>,
    pub(super) store_bytes_max: Option<u64>,
    pub(super) keys: Option<u64>,
    pub(super) revision: Option<u64>,
    pub(super) version: Option<String>,
    /// The member's certificate that expires first.
    pub(super) certificate: Option<Certificate>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Certificate {
    pub(super) name: String,
    pub(super) days_left: i64,
}

/// Builds a member's row from its current report or, failing that, from its last one.
pub(super) fn node(
    facts: &Facts,
    seen: &MemberView,
    last_report: Option<&LastReport>,
    now: Instant,
) -> Node {
    let member = &seen.member;
    let node = Node {
        id: member.id,
        name: text::part(&member.name),
        address: text::part(&member.client_address),
        kind: member.kind,
        is_reachable: seen.report.is_ok(),
        error: seen.report.as_ref().err().map(|silence| silence.why.clone()),
        heard_ms_ago: last_report
            .map(|last_report| now.duration_since(last_report.at).as_millis() as u64),
        round_trip_us: seen.round_trip.map(|time| time.as_micros() as u64),
        ..Node::default()
    };
    let Some(report) =
        seen.report.as_ref().ok().or_else(|| last_report.map(|last_report| &last_report.report))
    else {
        return node;
    };
    let status = &report.status;
    let soonest = status.certificates.iter().min_by_key(|certificate| certificate.days_left);
    let certificate = soonest.map(|soonest| Certificate {
        name: text::part(&soonest.name),
        days_left: soonest.days_left,
    });
    let left_ms = facts.behind(member.id).and_then(|after| after.left_ms);
    let syncs = report.samples.iter().map(|sample| sample.syncs).filter(|syncs| syncs.count > 0);
    Node {
        role: node.is_reachable.then(|| role(member.kind, status.role)),
        term: Some(status.term),
        lag: facts.lag(seen),
        caught_up_in_s: left_ms.map(|left_ms| left_ms / 1000 + 1),
        sync_p99_us: syncs.map(|syncs| syncs.p99_us).max(),
        disk_free_bytes: report.disk_free_bytes,
        disk_bytes: report.disk_bytes,
        store_bytes: Some(status.store_bytes),
        store_bytes_max: Some(report.store_bytes_max),
        keys: Some(status.keys),
        revision: Some(status.revision),
        version: Some(text::part(&status.version)),
        certificate,
        ..node
    }
}

/// Returns the role as `quicraft status` shows it: `learner` takes precedence over the Raft role.
fn role(kind: MemberKind, role: RoleName) -> &'static str {
    match (kind, role) {
        (_, RoleName::Repairing) => "repairing",
        (MemberKind::Learner, _) => "learner",
        (_, RoleName::Leader) => "leader",
        (_, RoleName::Follower) => "follower",
        (_, RoleName::PreCandidate | RoleName::Candidate) => "candidate",
    }
}

fn kind<S: Serializer>(kind: &MemberKind, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(match kind {
        MemberKind::Voter => "voter",
        MemberKind::Learner => "learner",
        MemberKind::Leaving => "leaving",
    })
}
