//! Determines from the members' reports whether a write would reach a quorum now.
//!
//! A voter counts toward the quorum only if the leader can reach it, it follows that leader, its
//! disk is not hung, and it has the leader's entries or will have them shortly.

use std::time::Duration;

use serde::Serialize;

use super::facts::{ClusterState, MemberView};
use crate::proto::client::RoleName;
use crate::proto::report::{Behind, Report};

/// The expected outcome of a write that adds data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum WriteAvailability {
    /// The write succeeds.
    Succeed,
    /// The write is rejected for lack of space, or because of an alarm. Reads still succeed.
    Refused,
    /// The write is blocked until there is a quorum with free disk space.
    #[default]
    Wait,
}

/// The voters, and which of them would acknowledge a write.
pub(super) struct Quorum<'a> {
    pub(super) voters: Vec<&'a MemberView>,
    /// The leader with the highest term. It may be reachable only from other members.
    pub(super) leader: Option<&'a MemberView>,
    /// The voters that would acknowledge a write now.
    acknowledging: Vec<&'a MemberView>,
    /// Whether the leader's entries have been waiting too long for a quorum.
    is_stuck: bool,
}

impl<'a> Quorum<'a> {
    pub(super) fn of(facts: &'a ClusterState) -> Quorum<'a> {
        let voters: Vec<&MemberView> =
            facts.members.iter().filter(|seen| seen.is_voter()).collect();
        let found = leader(facts);
        let (leader, term) = found.map_or((None, 0), |(leader, term)| (Some(leader), term));
        let confirms = |voter: &&&MemberView| {
            leader.is_some_and(|leader| acknowledges(facts, voter, leader, term))
        };
        let acknowledging = voters.iter().filter(confirms).copied().collect();
        let waits = leader.and_then(|leader| leader.report.as_ref().ok()?.uncommitted_ms);
        let is_stuck = waits.is_some_and(|ms| ms >= CLIENT_TIMEOUT_MS);
        Quorum { voters, leader, acknowledging, is_stuck }
    }

    /// The number of voters that form a quorum.
    pub(super) fn size(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Whether a quorum acknowledges the leader's writes.
    pub(super) fn accepts_writes(&self) -> bool {
        self.acknowledging.len() >= self.size() && !self.is_stuck
    }

    /// Number of additional voter failures that the cluster can tolerate. After any such failures,
    /// some voter must still be connected to a quorum, so that it can be elected.
    pub(super) fn tolerance(&self) -> usize {
        if !self.accepts_writes() {
            return 0;
        }
        let connected_to = |one: &&MemberView| {
            let is_connected = |other: &&&MemberView| {
                one.broken_link(other).is_none() && other.broken_link(one).is_none()
            };
            self.acknowledging.iter().filter(is_connected).count()
        };
        let mut connected: Vec<usize> = self.acknowledging.iter().map(connected_to).collect();
        connected.sort_unstable_by(|one, other| other.cmp(one));
        // One of the `failures + 1` best-connected voters survives, and loses at most `failures`.
        let is_tolerated = |&failures: &usize| connected[failures] >= self.size() + failures;
        (1..connected.len()).take_while(is_tolerated).count()
    }

    /// Number of available voters: those that respond to the observer or to another member.
    pub(super) fn available(&self, facts: &ClusterState) -> usize {
        let is_there = |voter: &&&MemberView| {
            voter.active_status().is_some() || facts.is_reached_by_peer(voter)
        };
        self.voters.iter().filter(is_there).count()
    }

    /// Whether a quorum is available, and can persist its votes.
    pub(super) fn can_elect(&self, facts: &ClusterState) -> bool {
        let hung = self.voters.iter().filter(|it| it.active_status().is_some() && is_disk_hung(it));
        self.available(facts) - hung.count() >= self.size()
    }

    /// Whether a quorum is available, but does not persist writes. Elections do not count, because
    /// they are short, and neither do full disks, because clients must still be able to delete.
    pub(super) fn are_writes_stalled(&self, facts: &ClusterState) -> bool {
        let is_full = |voter: &&MemberView| voter.status().is_some_and(|it| it.is_disk_full);
        let is_stuck = self.is_stuck && !self.voters.iter().any(is_full);
        self.available(facts) >= self.size() && (is_stuck || !self.can_elect(facts))
    }

    /// Whether the leader and a quorum have disk space for more data.
    pub(super) fn has_disk_space(&self) -> bool {
        let is_full = |voter: &MemberView| voter.status().is_some_and(|status| status.is_disk_full);
        let waits = |voter: &MemberView| {
            let reported = voter.report.as_ref().ok().and_then(|report| report.waits_for_room);
            reported.unwrap_or(is_full(voter))
        };
        let with_space = self.acknowledging.iter().filter(|voter| !waits(voter)).count();
        !self.leader.is_some_and(is_full) && !self.lacks_disk_space() && with_space >= self.size()
    }

    /// Whether the leader rejects new data because too few voters have disk space.
    pub(super) fn lacks_disk_space(&self) -> bool {
        let leader = self.leader.and_then(|leader| leader.report.as_ref().ok());
        leader.is_some_and(|report| report.disks_limited_by.is_some())
    }

    /// The expected outcome of a write that adds data.
    pub(super) fn writes(&self) -> WriteAvailability {
        let leader = self.leader.and_then(|leader| leader.report.as_ref().ok());
        let refuses = |it: &Report| {
            it.status.is_disk_full
                || it.disks_limited_by.is_some()
                || it.is_store_full == Some(true)
                || it.is_corrupt
                || it.has_space_alarm
        };
        match (self.accepts_writes(), leader.is_some_and(refuses)) {
            (false, _) => WriteAvailability::Wait,
            (true, true) => WriteAvailability::Refused,
            (true, false) if self.has_disk_space() => WriteAvailability::Succeed,
            (true, false) => WriteAvailability::Wait,
        }
    }
}

/// Whether a quorum of voters that have their files follows a leader that has applied `index`.
pub fn has_intact_quorum(facts: &ClusterState, index: u64) -> bool {
    let quorum = Quorum::of(facts);
    let intact = quorum.acknowledging.iter().filter(|voter| voter.active_status().is_some());
    let leader = quorum.leader.and_then(MemberView::active_status);
    intact.count() >= quorum.size() && leader.is_some_and(|it| it.applied_index >= index)
}

/// The latest leader and its term. If it did not respond, it is taken from its followers' reports.
fn leader(facts: &ClusterState) -> Option<(&MemberView, u64)> {
    let taking_part =
        || facts.members.iter().filter_map(|seen| Some((seen, seen.active_status()?)));
    let leaders = taking_part().filter(|(_, status)| status.role == RoleName::Leader);
    let responding = leaders.max_by_key(|(_, status)| status.term);
    if let Some((leader, status)) = responding {
        return Some((leader, status.term));
    }
    let (_, newest) = taking_part().max_by_key(|(_, status)| status.term)?;
    let named = facts.members.iter().find(|seen| Some(seen.member.id) == newest.leader)?;
    (named.report.is_err() && !facts.is_closed(named)).then_some((named, newest.term))
}

fn acknowledges(facts: &ClusterState, voter: &MemberView, leader: &MemberView, term: u64) -> bool {
    if is_disk_hung(voter) {
        return false;
    }
    if voter.member.id == leader.member.id {
        return voter.report.as_ref().map_or(true, |report| !is_stalled(report.silent_ms));
    }
    let is_heard = leader.reaches(voter.member.id);
    let follows = match &voter.report {
        Ok(report) => {
            let status = &report.status;
            let follows = status.term == term && status.leader == Some(leader.member.id);
            follows && status.role != RoleName::Repairing && is_heard != Some(false)
        }
        Err(_) => !facts.is_closed(voter) && is_heard == Some(true),
    };
    let behind = leader.peer(voter.member.id).and_then(|peer| peer.behind.as_ref());
    follows && behind.is_none_or(catches_up_soon)
}

/// Whether a lagging follower is expected to catch up before a client times out.
fn catches_up_soon(behind: &Behind) -> bool {
    behind.for_ms < CLIENT_TIMEOUT_MS
        || behind.left_ms.is_some_and(|left_ms| left_ms < CLIENT_TIMEOUT_MS)
}

fn is_disk_hung(member: &MemberView) -> bool {
    member.report.as_ref().is_ok_and(|report| is_stalled(report.disk_wait_ms))
}

/// Whether an event loop or a disk that has made no progress for this long is stalled.
pub(crate) fn is_stalled(waited_ms: Option<u64>) -> bool {
    waited_ms.is_some_and(|ms| ms >= CLIENT_TIMEOUT_MS)
}

/// The default client request timeout.
const CLIENT_TIMEOUT_MS: u64 = Duration::from_secs(5).as_millis() as u64;
