//! The description of a snapshot in its own header.

use crate::raft::{Index, Term};

/// The version of the format that is written and read.
pub(super) const FORMAT_VERSION: u32 = 5;
/// The version of snapshots with shared files, from feature level 5 on. This build reads both.
pub(super) const FILES_VERSION: u32 = 6;
/// The oldest version that a restore takes.
pub(super) const RESTORED_MIN: u32 = 3;

/// The meta data of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The cluster of the state.
    pub cluster: [u8; 16],
    /// The last entry that is included.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The membership at that entry, as the log encodes it; at most [`MEMBERSHIP_BYTES_MAX`].
    pub membership: Vec<u8>,
}

/// Longest membership in a snapshot, far longer than the largest cluster's.
pub const MEMBERSHIP_BYTES_MAX: usize = 64 << 10;
