//! The Raft roles (Raft figure 4). Role-specific state is stored in the role's variant, so it is
//! dropped when the role changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::ack_timer::AckTimer;
use super::progress::Progress;
use super::{DataId, Index, Membership, NodeId, ReadId, WriteStreak};

#[derive(Debug)]
pub(super) enum Role {
    Follower(Follower),
    /// Campaigns in an election or, if `pre`, in a pre-vote (thesis 9.6).
    Candidate(Candidate),
    Leader(Leader),
}

#[derive(Debug, Default)]
pub(super) struct Follower {
    pub(super) leader: Option<NodeId>,
    /// The last index known to match the leader's log, durable or not.
    pub(super) verified_index: Index,
    /// The last index acknowledged to this leader.
    pub(super) acked_index: Index,
    /// Whether an `AppendEntries` needs a response even though the match index has not advanced.
    pub(super) owes_response: bool,
    /// Reads waiting for a read index from the leader, with their age in ticks.
    pub(super) reads: BTreeMap<ReadId, u32>,
}

#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) pre: bool,
    /// The nodes that granted their vote, each with its data directory.
    pub(super) granted: BTreeMap<NodeId, DataId>,
    pub(super) refused: BTreeSet<NodeId>,
    /// In a pre-vote, the votes from this node's timed-out election in the current term. Voters
    /// with slow disks may still complete that election.
    pub(super) votes: BTreeMap<NodeId, DataId>,
}

#[derive(Debug)]
pub(super) struct Leader {
    pub(super) peers: BTreeMap<NodeId, Progress>,
    pub(super) reads: ReadIndexState,
    /// The index of this term's first entry. Reads wait until it is committed (thesis 6.4).
    pub(super) noop_index: Index,
    pub(super) heartbeat_elapsed: u32,
    /// How often the commit index has advanced without a pause.
    pub(super) commits: WriteStreak,
    /// The heartbeat round at the start of the current check-quorum window (thesis 6.2).
    pub(super) window_round: u64,
    /// The last log index at the start of the current check-quorum window.
    pub(super) window_index: Index,
    pub(super) transfer: Option<Transfer>,
    pub(super) quorum_check: Option<Box<QuorumCheck>>,
    pub(super) lease: LeaderLease,
    /// The latency of the leader's own disk.
    pub(super) syncs: AckTimer,
    /// Whether writes were rejected since the last tick because that disk is behind.
    pub(super) is_disk_blocking: bool,
    pub(super) uncommitted_bytes: u64,
    /// Last index and bytes of each proposal that is not yet committed.
    pub(super) uncommitted: VecDeque<(Index, u64)>,
}

#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    pub(super) elapsed: u32,
}

/// A change of the voters that waits for the new quorum to persist a no-op entry.
#[derive(Debug)]
pub(super) struct QuorumCheck {
    /// The member that is promoted or removed.
    pub(super) member: NodeId,
    /// The joint membership to append.
    pub(super) next: Membership,
    pub(super) initiator: Initiator,
    /// The index of the no-op entry.
    pub(super) index: Index,
    pub(super) age_ticks: u32,
}

/// Who started a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Initiator {
    Caller,
    /// An automatic promotion. It is retried, so any other change may cancel its quorum check.
    Leader,
}

/// A Raft role without its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleKind {
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

impl Role {
    pub(super) fn kind(&self) -> RoleKind {
        match self {
            Role::Follower(_) => RoleKind::Follower,
            Role::Candidate(Candidate { pre: true, .. }) => RoleKind::PreCandidate,
            Role::Candidate(Candidate { pre: false, .. }) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }
}

/// The leader lease for one term.
#[derive(Debug, Default)]
pub(super) struct LeaderLease {
    /// The first heartbeat round sent in each millisecond, with that time, in ascending order.
    pub(super) rounds: VecDeque<(u64, u64)>,
    /// Whether the lease is invalid because a leadership transfer has started in this term. The
    /// transferee may then campaign at any time, even if the transfer is aborted.
    pub(super) is_void: bool,
}

/// The leader's ReadIndex state.
#[derive(Debug, Default)]
pub(super) struct ReadIndexState {
    /// The newest round of heartbeats of this term.
    pub(super) round: u64,
    pub(super) waiting: Vec<ReadRequest>,
    pub(super) in_flight: Option<ReadRound>,
}

/// Reads that share a round of heartbeats.
#[derive(Debug)]
pub(super) struct ReadRound {
    pub(super) round: u64,
    pub(super) index: Index,
    pub(super) requests: Vec<ReadRequest>,
}

/// A request for a read index, from the leader itself or from a follower.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadRequest {
    pub(super) from: NodeId,
    pub(super) id: ReadId,
}
