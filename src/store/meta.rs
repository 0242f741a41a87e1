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
    /// Whether this can be a later snapshot of the same cluster. A cluster never reuses a member
    /// ID, and binds each one to a single data directory, which has a random ID.
    pub fn may_follow(&self, earlier: &SnapshotMeta) -> bool {
        self.decoded_membership().zip(earlier.decoded_membership()).is_none_or(|(new, old)| {
            let mut bindings = new.data.iter();
            new.last_id >= old.last_id
                && bindings.all(|(id, data)| old.data.get(id).is_none_or(|known| known == data))
        })
    }

    /// The membership, unless it is missing or invalid.
    pub fn decoded_membership(&self) -> Option<Membership> {
        proto::decode(&self.membership, "membership").ok().filter(Membership::is_sane)
    }
}

/// The size limit for a snapshot's encoded membership, far above what the largest cluster needs.
pub const MEMBERSHIP_BYTES_MAX: usize = 64 << 10;
