//! Raft messages between nodes, and the events that the caller feeds to the core.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    Change, Contact, DataId, EntryKind, Index, Membership, MembershipAt, NodeId, Restriction, Term,
};

/// A Raft message. The sender's core sets `from`, and the receiver's transport verifies it against
/// the sender's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub from: NodeId,
    /// The ID of the sender's data directory.
    pub data: DataId,
    pub to: NodeId,
    /// The sender's term; for a pre-vote, the term in which it would campaign.
    pub term: Term,
    pub body: Body,
}

/// The messages of Raft (figures 2 and 13, thesis 3.10, 6.4, 9.6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Requests a vote (Raft 5.2) or a pre-vote (thesis 9.6).
    RequestVote {
        /// Whether this is a pre-vote, which changes neither term nor vote.
        pre: bool,
        last_log_index: Index,
        last_log_term: Term,
        /// Whether the leader requested this election (thesis 3.10), so its followers may vote.
        transfer: bool,
    },
    /// The response to [`Body::RequestVote`].
    VoteReply { pre: bool, granted: bool },
    /// Replicates entries (Raft 5.3).
    AppendEntries {
        /// The index of the entry that precedes `entries`.
        prev_log_index: Index,
        prev_log_term: Term,
        commit_index: Index,
        /// Entry metadata. The payloads are sent after the encoded message.
        #[serde(skip)]
        entries: Vec<EntryMeta>,
    },
    /// Acknowledges an `AppendEntries`.
    Appended {
        /// The last index that both matches the leader's log and is durable.
        match_index: Index,
    },
    /// Rejects an `AppendEntries` whose previous entry does not match (Raft 5.3, backtracking).
    AppendRejected {
        /// `prev_log_index` of the rejected message.
        prev_log_index: Index,
        /// The highest index at which the logs may still match.
        hint_index: Index,
        /// The follower's term at `hint_index`. Leader entries with higher terms cannot match.
        hint_term: Term,
    },
    /// Asserts leadership (Raft 5.2). The responses confirm it for reads (thesis 6.4).
    Heartbeat {
        /// The commit index, capped at the follower's match index, or in a commit notice at the
        /// last entry that the follower was sent.
        commit_index: Index,
        /// The sequence number of the heartbeat round within this term, or
        /// [`super::NOTICE_ROUND`].
        round: u64,
    },
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
    },
    /// Makes the transferee start an election immediately (thesis 3.10).
    TimeoutNow,
    /// A follower's request for a read index (thesis 6.4).
    ReadIndex {
        /// The follower's ID for this batch of reads.
        id: ReadId,
    },
    /// The response to [`Body::ReadIndex`]. The follower may read once it has applied `index`.
    ReadIndexReply {
        /// The ID from the request.
        id: ReadId,
        /// The commit index, confirmed after the request arrived.
        index: Index,
    },
    /// Asks a follower whether it still has an entry that it acknowledged in this term.
    Verify {
        index: Index,
        /// The term of the entry, unless the leader has compacted it.
        term: Option<Term>,
    },
    /// The response to [`Body::Verify`] if the follower lacks the entry.
    Missing { index: Index },
    /// Notifies a follower that it must be replaced, because it lost an acknowledged entry.
    Rejoin {
        index: Index,
        /// The term of the entry, unless the leader has compacted it.
        term: Option<Term>,
    },
    /// The response to [`Body::Rejoin`] if the follower has the entry after all.
    Verified { index: Index },
    /// Tells the leader whether the follower's clients need the commit index without delay.
    CommitNotices { wanted: bool },
    /// A [`Body::HeartbeatReply`] with the sender's promise not to vote, for lease reads. Built by
    /// the receiver and never sent on the wire: see [`Message::with_promise`].
    #[serde(skip)]
    Promised {
        /// The round of the heartbeat.
        round: u64,
        /// How long after receiving the heartbeat the sender votes for no other node.
        promise_ms: u64,
    },
}

impl Message {
    /// Adds the sender's promise not to vote to a received heartbeat response. The duration is
    /// constant for a process, so it is sent once per connection, in the handshake.
    pub fn with_promise(mut self, promise_ms: u64) -> Message {
        if let Body::HeartbeatReply { round } = self.body
            && promise_ms > 0
        {
            self.body = Body::Promised { round, promise_ms };
        }
        self
    }
}

/// Identifies a node's batch of reads. Unique across restarts, since responses may arrive late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadId(pub u64);

/// The metadata of a log entry, which is all that the core needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The length of the entry's body.
    pub bytes: u32,
    pub payload: Payload,
}

/// The kind of a log entry. The core sees the content of membership entries only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The no-op entry of a new leader.
    Noop,
    Command,
    /// A membership that takes effect at this entry.
    Membership(Membership),
}

impl Payload {
    pub fn kind(&self) -> EntryKind {
        match self {
            Payload::Noop => EntryKind::Noop,
            Payload::Command => EntryKind::Command,
            Payload::Membership(_) => EntryKind::Membership,
        }
    }
}

/// Identifies one of the core's writes to the log. Writes are persisted in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteId(pub u64);

/// Evidence from the network that a peer's process has exited. It may be false or forged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExitHint {
    pub peer: NodeId,
    /// The round-trip time to the peer.
    pub round_trip_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Tick,
    Receive(Message),
    /// Client commands to append, each represented by the length of its body.
    Propose(Vec<u32>),
    /// Requests a read index, which is returned in [`super::Effects::reads`].
    Read(ReadId),
    /// All writes up to this one are durable.
    Persisted(WriteId),
    /// A connection with a peer failed or was restored, so earlier messages may be lost.
    Unreachable(NodeId),
    ExitHint(ExitHint),
    /// A snapshot is durable, so the entries up to this index may be discarded.
    Compact(Index),
    /// A snapshot transfer to a peer has finished or failed.
    SnapshotSent {
        to: NodeId,
        /// The last index that the snapshot covers; `None` if it failed.
        index: Option<Index>,
    },
    /// A complete, verified and durable snapshot was received from the leader of `term`.
    SnapshotReceived {
        from: NodeId,
        /// The ID of the sender's data directory.
        data: DataId,
        /// The sender's term.
        term: Term,
        /// The last entry that the snapshot covers.
        index: Index,
        /// The term of the entry at `index`.
        index_term: Term,
        /// The membership in effect at `index`.
        membership: Membership,
    },
    /// Sends the commit index to the followers that should not wait for the next entry or
    /// heartbeat.
    BroadcastCommit,
    /// Tells the leader whether this follower wants commit notices.
    RequestNotices(bool),
    /// The caller rejected writes because too many are waiting for this node's own disk.
    DiskBlocking,
    /// This node's log is no longer durable. It never leads, votes or acknowledges again.
    Withdraw,
    /// Replaces the restrictions on members.
    Restrict(BTreeMap<NodeId, Restriction>),
    /// Transfers leadership to this voter, or to the most up-to-date one.
    Transfer(Option<NodeId>),
    /// A committed membership, reported by a node whose name and address the operator configured.
    /// It is trusted until the local log catches up.
    MembershipReported(MembershipAt),
    ChangeMembers {
        change: Change,
        /// Addresses of the current members, recorded with the change if the log lacks them.
        contacts: BTreeMap<NodeId, Contact>,
    },
    /// Records new addresses of members. Ignored unless a membership change may start now.
    RecordAddresses(BTreeMap<NodeId, Contact>),
}
