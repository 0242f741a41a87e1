//! Builds the cluster overview of the status page from the members' reports.
//!
//! [`view`] takes the current reports, plus the last known report of each unreachable member. The
//! resulting [`View`] is the JSON of `/api/v1/status`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use tokio::time::Instant;

use super::series::{self, ClusterEvent, Series};
use crate::health::{
    BackupStatus, ClusterState, Evaluation, Finding, MemberView, WriteAvailability, evaluate,
};
use crate::proto::client::{MemberKind, RoleName};
use crate::proto::report::Report;
use crate::text;

/// The cluster status as seen by one node.
#[derive(Debug, Serialize)]
pub(super) struct View {
    cluster: String,
    /// The ID of the responding node.
    node: u64,
    /// The time of the response, in Unix milliseconds.
    now_ms: u64,
    takes_writes: bool,
    /// Whether the cluster currently accepts writes that add data.
    writes: WriteAvailability,
    /// The number of voters that can fail without blocking writes.
    failure_tolerance: usize,
    /// The health findings, most severe first; never empty.
    findings: Vec<Finding>,
    /// The state of the scheduled backups, which the findings also summarize.
    backup: Option<BackupStatus>,
    nodes: Vec<Node>,
    /// Each member's time series (such as write rate and lag) for the last few seconds.
    series: Vec<Series>,
    events: Vec<ClusterEvent>,
    clients: Vec<Client>,
}

/// Builds the current cluster status.
pub(super) fn view(
    facts: &ClusterState,
    last_reports: &BTreeMap<u64, LastReport>,
    own: u64,
    now: Instant,
) -> View {
    let Evaluation { accepts_writes: takes_writes, writes, tolerance, findings, backup, .. } =
        evaluate(facts);
    let members = &facts.members;
    let own_report = members.iter().find(|seen| seen.member.id == own);
    let own_status = own_report.and_then(|seen| seen.status());
    View {
        cluster: own_status.map_or_else(String::new, |status| status.cluster.clone()),
        node: own,
        now_ms: series::now_ms(members, own),
        takes_writes,
        writes,
        failure_tolerance: tolerance,
        findings,
        backup,
        nodes: members
            .iter()
            .map(|seen| node(facts, seen, last_reports.get(&seen.member.id), now))
            .collect(),
        series: series::of(members, own, 0),
        events: series::events(members, own),
        clients: clients(members),
    }
}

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
    pub(super) peer_address: String,
    pub(super) kind: &'static str,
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
    facts: &ClusterState,
    seen: &MemberView,
    last_report: Option<&LastReport>,
    now: Instant,
) -> Node {
    let member = &seen.member;
    let node = Node {
        id: member.id,
        name: text::sanitize_fragment(&member.name),
        address: text::sanitize_fragment(&member.client_address),
        peer_address: text::sanitize_fragment(&member.peer_address),
        kind: member.kind.name(),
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
    let soonest =
        facts.certificates(report).into_iter().min_by_key(|certificate| certificate.days_left);
    let certificate = soonest.map(|soonest| Certificate {
        name: text::sanitize_fragment(&soonest.name),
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
        version: Some(text::sanitize_fragment(&status.version)),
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

/// A connected client, as shown on the status page.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Client {
    name: String,
    role: String,
    /// Pairs of a member ID and the number of the client's connections to that member.
    connections: Vec<(u64, u64)>,
}

/// Merges the clients of all members, ordered by descending number of connections.
fn clients(seen: &[MemberView]) -> Vec<Client> {
    let mut all: BTreeMap<(String, String), Vec<(u64, u64)>> = BTreeMap::new();
    for seen in seen {
        for client in seen.report.iter().flat_map(|report| &report.clients) {
            let who =
                (text::sanitize_fragment(&client.name), text::sanitize_fragment(&client.role));
            all.entry(who).or_default().push((seen.member.id, client.connections));
        }
    }
    let client = |((name, role), connections)| Client { name, role, connections };
    let mut all: Vec<Client> = all.into_iter().map(client).collect();
    all.sort_by_key(|client| Reverse(client.connections.iter().map(|it| it.1).sum::<u64>()));
    all
}

#[cfg(test)]
mod tests;
