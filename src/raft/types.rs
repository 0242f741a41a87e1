//! Basic Raft types. IDs, terms and indexes are newtypes, so that they cannot be mixed up.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A member ID, never reused within a cluster. Zero is not a valid ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// The ID of a data directory, generated randomly when it is created. The membership binds each
/// member to one, so a node that lost its data is never mistaken for the node that voted and
/// acknowledged entries. Zero means no directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataId(pub u64);

/// A term of leadership (Raft 5.1); at most one leader per term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term(pub u64);

/// A position in the replicated log; the first entry has index 1, index 0 means "before the log".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Index(pub u64);

/// Upper bound on indexes and IDs from untrusted input, so that sums of them cannot overflow.
pub const INDEX_MAX: u64 = 1 << 60;

impl Term {
    /// The term after this one.
    ///
    /// # Panics
    /// At `u64::MAX`, which a correct cluster never reaches. Terms from peers are bounded first.
    pub fn next(self) -> Term {
        Term(self.0.checked_add(1).expect("terms from peers are bounded before they are adopted"))
    }
}

impl Index {
    /// The index after this one.
    ///
    /// # Panics
    /// At `u64::MAX`. Indexes from peers are bounded first.
    pub fn next(self) -> Index {
        self.plus(1)
    }

    /// The index `count` entries later.
    ///
    /// # Panics
    /// On overflow, see [`Index::next`].
    pub fn plus(self, count: u64) -> Index {
        Index(
            self.0
                .checked_add(count)
                .expect("indexes from peers are bounded before they are adopted"),
        )
    }

    /// The index before this one; 0 stays 0.
    pub fn previous(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

/// Formats an ID so that it cannot be mistaken for a name: the node named `n2` may have ID 5.
impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.0)
    }
}

impl fmt::Display for DataId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The persistent state other than the log entries (Raft figure 2). `commit_index` is a hint that
/// lets a restarted node apply committed entries immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The latest term this node has seen.
    pub term: Term,
    /// The candidate that this node voted for in `term`.
    pub voted_for: Option<NodeId>,
    /// The highest index known to be committed.
    pub commit_index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum EntryKind {
    /// The no-op entry of a new leader (thesis 6.4).
    Noop = 0,
    /// A command for the store; its bytes are never seen by the core.
    Command = 1,
    /// A membership; its body is the postcard encoding of [`super::Membership`].
    Membership = 2,
}

impl EntryKind {
    /// Decodes the number used on disk and on the wire.
    pub fn from_u8(kind: u8) -> Option<EntryKind> {
        match kind {
            0 => Some(EntryKind::Noop),
            1 => Some(EntryKind::Command),
            2 => Some(EntryKind::Membership),
            3..=u8::MAX => None,
        }
    }
}

/// What a leader withholds from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    /// The member is not promoted to voter, and is the last choice for a leadership transfer.
    Unfit,
    /// The member is unfit, and is sent heartbeats but no entries or snapshots.
    Paused,
}

pub const MEMBERS_MAX: usize = 64;
/// Maximum number of removed member names. Every membership entry contains all of them.
pub const FENCED_MAX: usize = 1024;
