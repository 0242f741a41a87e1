//! The node's settings: names, addresses and limits.

use std::collections::BTreeMap;

use crate::proto::level::Levels;
use crate::proto::size::PlainBytes;
use crate::raft::Contact;
use crate::store::snapshot::Copies;

/// The names that the node reports to clients, and its limits.
#[derive(Clone, Debug)]
pub struct Settings {
    pub name: String,
    pub cluster: String,
    /// The nodes' addresses in the configuration, by name.
    pub configured: BTreeMap<String, Contact>,
    /// The members' addresses when this node joined, by name. Those in the log take precedence.
    pub seeds: BTreeMap<String, Contact>,
    /// The maximum size of a value that clients may write.
    pub value_bytes_max: usize,
    /// The maximum number of steps per transaction branch, and of comparisons per step.
    pub txn_operations_max: usize,
    /// The number of keys after which an event-loop iteration stops applying entries.
    pub slice_keys: usize,
    /// The store size above which writes that add data are rejected.
    pub store_bytes_max: u64,
    /// The same limit for the size that the store would have without compression.
    pub quota_bytes: Option<PlainBytes>,
    pub memory: MemoryLimits,
    /// The minimum amount of log, in bytes, that triggers a snapshot.
    pub snapshot_log_bytes: u64,
    /// If set, a snapshot is taken as soon as it is cheaper than replaying the log, but after no
    /// less log than this. The log is then also retained for members that are down.
    pub replay_bytes: Option<u64>,
    /// `None` keeps two copies of the snapshot files on a sole voter, and otherwise one.
    pub snapshot_copies: Option<Copies>,
    /// How much history is retained.
    pub retention: Retention,
    /// The feature levels that this node knows.
    pub levels: Levels,
}

/// The node's limits that follow from the memory budget.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimits {
    /// Maximum bytes waiting for this node's own fsync, above which clients get `Busy`. Followers
    /// can commit without the leader's disk, so the limit on uncommitted bytes excludes these.
    pub unsynced_bytes_max: usize,
    /// The number of entries that triggers a snapshot, however short they are.
    pub snapshot_entries: u64,
    /// The size to which deletions may grow a store that is already above `store_bytes_max`.
    pub deleting_bytes_max: u64,
}

impl Default for MemoryLimits {
    fn default() -> MemoryLimits {
        MemoryLimits {
            unsynced_bytes_max: 64 << 20,
            snapshot_entries: 8 << 20,
            deleting_bytes_max: u64::MAX,
        }
    }
}

/// The history retention policy. Only the leader's setting applies, because compactions are
/// replicated through the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The maximum number of past revisions to retain; `u64::MAX` for no limit.
    pub revisions: u64,
    /// The maximum age of retained revisions, in milliseconds; `u64::MAX` for no limit.
    pub age_ms: u64,
    /// The interval at which the limits are applied, in milliseconds; 0 for every clock entry.
    pub interval_ms: u64,
}

impl Retention {
    /// Whether history is retained even if the store needs its space, as in etcd.
    pub fn is_strict(self) -> bool {
        self.revisions == u64::MAX || self.age_ms == u64::MAX
    }
}
