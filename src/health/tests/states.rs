//! Builds cluster states for tests, starting from a healthy cluster.

use crate::health::{ClusterState, Finding, MemberView, Unreachable, evaluate};
use crate::proto::client::{MemberInfo, MemberKind, PeerStatus, RoleName, Status};
use crate::proto::report::{Behind, Peer, Report, Start};

/// A healthy cluster with this many voters, and n1 as the leader.
pub(super) fn healthy(all: u64) -> ClusterState {
    let seen = |id| {
        let others = || (1..=all).filter(move |other| *other != id);
        let peer = |id| Peer { id, is_reached: true, ..Peer::default() };
        let follower = |id| PeerStatus { id, match_index: 100, alive: true };
        let leads = id == 1;
        let status = Status {
            node_id: id,
            role: if leads { RoleName::Leader } else { RoleName::Follower },
            term: 3,
            leader: Some(1),
            commit_index: 100,
            peers: others().filter(|_| leads).map(follower).collect(),
            ..Status::default()
        };
        let report = Report {
            now_ms: 1_800_000_000_000,
            status,
            peers: Some(others().map(peer).collect()),
            silent_ms: Some(3),
            leaderless_ms: Some(0),
            uncommitted_ms: leads.then_some(0),
            start: Some(Start { by: "shell".to_owned(), ..Start::default() }),
            ..Report::default()
        };
        let name = format!("n{id}");
        let [peer_address, client_address] = ["7101", "7001"].map(|it| format!("10.0.0.{id}:{it}"));
        let member = MemberInfo { id, name, peer_address, client_address, kind: MemberKind::Voter };
        MemberView { member, report: Ok(report), round_trip: None }
    };
    ClusterState {
        observer: None,
        members: (1..=all).map(seen).collect(),
        ..ClusterState::default()
    }
}

impl ClusterState {
    pub(super) fn report(&mut self, id: u64) -> &mut Report {
        self.members[id as usize - 1].report.as_mut().unwrap()
    }

    /// Makes a member unreachable for both the observer and the other members.
    pub(super) fn lose(mut self, id: u64, is_closed: bool) -> ClusterState {
        let why = if is_closed { "nothing is listening" } else { "timed out" };
        let why = why.to_owned();
        self.members[id as usize - 1].report = Err(Unreachable { is_closed, why });
        for report in self.members.iter_mut().filter_map(|seen| seen.report.as_mut().ok()) {
            report.status.peers.iter_mut().filter(|it| it.id == id).for_each(|it| it.alive = false);
            let peers = report.peers.iter_mut().flatten();
            peers.filter(|it| it.id == id).for_each(|it| it.is_reached = false);
        }
        self
    }

    pub(super) fn dies(self, id: u64) -> ClusterState {
        self.lose(id, true)
    }

    pub(super) fn silenced(self, id: u64) -> ClusterState {
        self.lose(id, false)
    }

    pub(super) fn with(mut self, id: u64, change: impl FnOnce(&mut Report)) -> ClusterState {
        change(self.report(id));
        self
    }

    /// Makes all responding nodes report that they have had no leader for a while.
    pub(super) fn leaderless(mut self) -> ClusterState {
        for report in self.members.iter_mut().filter_map(|seen| seen.report.as_mut().ok()) {
            let status = &mut report.status;
            (status.role, status.leader) = (RoleName::PreCandidate, None);
            status.peers.clear();
            report.leaderless_ms = Some(10_000);
        }
        self
    }

    /// Makes a follower lag behind n1.
    pub(super) fn lags(self, id: u64, left_ms: Option<u64>) -> ClusterState {
        let entries = Some(41_000);
        let for_ms = 60_000;
        let behind = Behind { entries, for_ms, left_ms, ..Behind::default() };
        self.with(1, |report| {
            let peer = report.peers.iter_mut().flatten().find(|peer| peer.id == id);
            peer.unwrap().behind = Some(behind);
        })
    }
}

/// Renders the write outcome, the exit code and the findings as text.
pub(super) fn render(facts: &ClusterState) -> String {
    let evaluation = evaluate(facts);
    let mut text = format!("{:?} {}", evaluation.writes, evaluation.code());
    for finding in &evaluation.findings {
        let Finding { severity, name, text: sentence, reasons, .. } = finding;
        text += &format!("\n{severity:?} {name}: {sentence}");
        reasons.iter().for_each(|reason| text += &format!("\n  {reason}"));
        if let (Some(command), Some(location)) = (&finding.command, &finding.place) {
            text += &format!("\n  > {command} ({location})");
        }
    }
    text
}

#[track_caller]
pub(super) fn check(facts: &ClusterState, expected: &str) {
    assert_eq!(render(facts), expected);
}
