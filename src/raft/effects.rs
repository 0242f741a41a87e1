//! The output of the Raft core: the actions that the caller must perform, in order.

use super::{ChangeRefused, HardState, RoleKind};
use super::{Index, Message, NodeId, ReadId, Term, WriteId};

/// The effects of all events since they were last taken. The caller starts `writes` before it sends
/// `messages`, but need not wait for the fsync: the core holds back messages that depend on durable
/// writes.
#[derive(Debug, Default)]
pub struct Effects {
    /// To be written to the log, in this order.
    pub writes: Vec<(WriteId, Write)>,
    /// Messages to send. They may be lost, delayed, duplicated or reordered.
    pub messages: Vec<Message>,
    /// The result of a [`super::Event::Propose`].
    pub proposal: Option<Result<Index, Refused>>,
    /// The result of a [`super::Event::ChangeMembers`]: the affected member, or the rejection.
    pub change: Option<Result<NodeId, ChangeRefused>>,
    /// An accepted promotion or removal of this member that then failed its quorum check.
    pub change_aborted: Option<(NodeId, ChangeRefused)>,
    /// Reads that may be served once their read index is applied.
    pub reads: Vec<(ReadId, Index)>,
    /// Reads that must be retried because leadership could not be confirmed.
    pub reads_refused: Vec<ReadId>,
    pub send_snapshots: Vec<NodeId>,
    /// Whether the received snapshot replaces the store.
    pub install_snapshot: bool,
    /// Peers that sent entries conflicting with committed entries, each with the conflicting index.
    pub conflicts: Vec<(NodeId, Index)>,
    /// A leader, and the index of an entry that this node acknowledged to it and has since lost.
    pub lost: Option<(NodeId, Index)>,
    /// Role changes, oldest first, with the term in which they happened.
    pub roles: Vec<(Term, RoleKind)>,
}

/// A change to the Raft log or the hard state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Term, vote or commit index changed.
    Hard(HardState),
    /// The no-op entry that starts a new leader's term, or a quorum check.
    Noop { index: Index, term: Term },
    /// The commands of the [`super::Event::Propose`] being handled.
    Proposed { first: Index, term: Term },
    /// A membership entry, encoded by the core.
    Membership { index: Index, term: Term, body: Vec<u8> },
    /// The entries of the `AppendEntries` being handled, except for the first `skip`.
    Received {
        /// The index of the first entry to append.
        first: Index,
        /// The number of leading entries that the log already contains.
        skip: usize,
    },
    /// Removes a log suffix that conflicts with the leader's log.
    Truncate {
        /// The first removed entry.
        from: Index,
    },
    /// A snapshot replaces the whole log.
    Reset {
        /// The last entry that the snapshot covers.
        index: Index,
        term: Term,
    },
}

/// Why a proposal was rejected. None of its entries was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// This node is not the leader. Contains the leader, if known.
    NotLeader(Option<NodeId>),
    /// Too many bytes are uncommitted.
    Busy,
}
