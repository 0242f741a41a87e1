//! Snapshot format versions, and the metadata stored in a snapshot's header.

use crate::proto;
use crate::raft::{Index, Membership, Term};

/// The format version of snapshots without shared files.
pub(super) const FORMAT_VERSION: u32 = 5;
/// The format version of snapshots with shared files, used since feature level 5.
pub(super) const FILES_VERSION: u32 = 6;
/// The oldest format version that `snapshot restore` accepts.
pub(super) const RESTORE_VERSION_MIN: u32 = 3;

/// The cluster ID and Raft state recorded in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The ID of the cluster that the snapshot belongs to.
    pub cluster: [u8; 16],
    /// The index of the last log entry included in the snapshot.
    pub index: Index,
    /// The term of the last log entry included in the snapshot.
    pub term: Term,
    /// The membership at `index`, encoded as in the Raft log; at most [`MEMBERSHIP_BYTES_MAX`].
    pub membership: Vec<u8>,
}

impl SnapshotMeta {
    /// The highest member ID that the cluster had assigned; 0 if it is unknown.
    pub fn last_member_id(&self) -> u64 {
        let membership = proto::decode(&self.membership, "membership").ok();
        membership.filter(Membership::is_sane).map_or(0, |membership| membership.last_id)
    }
}

/// The size limit for a snapshot's encoded membership, far above what the largest cluster needs.
pub const MEMBERSHIP_BYTES_MAX: usize = 64 << 10;
