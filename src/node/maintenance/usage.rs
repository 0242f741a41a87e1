//! The planner's view of a node, and the limits of the store that follow from it alone.

use crate::proto::size::{CompressionRatio, PlainBytes, StoredBytes};
use crate::raft::Index;
use crate::store::Measures;

/// The resource for which history is discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    Store,
    Disk,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) store: Measures,
    /// The cluster's `store_max`, and the size of the values that do not count against it.
    pub(crate) store_bytes_max: u64,
    pub(crate) exempt_bytes: u64,
    pub(crate) quota: Option<PlainBytes>,
    pub(crate) applied: Index,
    /// Whether the next turn continues to apply the entries that this one has read from the log.
    pub(crate) is_between_slices: bool,
    /// The last entry that has been purged from the WAL.
    pub(crate) log_base: Index,
    /// The size of the committed entries that are not applied; 0 if the disk has ample space.
    pub(crate) backlog_bytes: u64,
    /// Whether purging the WAL up to the newest snapshot, or up to `applied`, frees a segment.
    pub(crate) newest_frees_wal: bool,
    pub(crate) applied_frees_wal: bool,
    pub(crate) is_leader: bool,
    pub(crate) is_sole_voter: bool,
    pub(crate) is_snapshot_requested: bool,
    pub(crate) member_needs_snapshot: bool,
    /// Whether `store_bytes_max` is the limit of another member.
    pub(crate) is_limited_by_member: bool,
    pub(crate) awaits_member_compaction: bool,
}

impl Usage {
    /// Whether the store has no capacity for more data.
    pub(crate) fn is_full(&self) -> bool {
        let bytes = self.store.bytes;
        bytes > self.bytes_max() || bytes + WRITE_OVERHEAD_BYTES > self.store.capacity
    }

    /// Whether a memory compaction would free enough to be adopted.
    pub(super) fn may_compact(&self) -> bool {
        self.is_full() || self.store.is_worth_compacting
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.store.bytes > self.bytes_max() / 4 * 3
    }

    pub(super) fn is_almost_full(&self) -> bool {
        self.store.bytes > self.bytes_max() / 32 * 31
    }

    /// By how much the store would exceed its limit after growing by `bytes`.
    pub(crate) fn lacking_bytes(&self, bytes: u64) -> u64 {
        let max = self.bytes_max_at(self.store.compression_savings).min(self.store.capacity);
        (self.store.bytes + bytes).saturating_sub(max)
    }

    /// The size in relation to which history is discarded for a shortage.
    pub(super) fn size_for(&self, shortage: Shortage) -> u64 {
        match shortage {
            Shortage::Store => self.memory_max().min(self.bytes_max()).min(self.store.capacity),
            Shortage::Disk => self.store.bytes,
        }
    }

    pub(super) fn history_bytes_for(&self, shortage: Shortage) -> u64 {
        match shortage {
            Shortage::Store => self.history_bytes(),
            Shortage::Disk => self.store.superseded,
        }
    }

    /// The size limit of the shards. The quota is converted at the store's compression ratio, and
    /// the memory limit at its ratio of total size to memory.
    pub(super) fn bytes_max(&self) -> u64 {
        let bytes = self.store.bytes;
        let compression = CompressionRatio::of(StoredBytes(bytes), self.store.compression_savings);
        let memory = match self.exempt_bytes {
            0 => self.memory_max(),
            exempt => (self.memory_max() as f64 * (bytes as f64 / (bytes - exempt) as f64)) as u64,
        };
        memory.min(self.shard_quota().map_or(u64::MAX, |quota| compression.stored(quota).0))
    }

    /// The same limit if the shards save this much, and further values are not compressed.
    pub(super) fn bytes_max_at(&self, saved_bytes: u64) -> u64 {
        let quota = self.shard_quota().map_or(u64::MAX, |quota| quota.stored(saved_bytes).0);
        self.memory_max().saturating_add(self.exempt_bytes).min(quota)
    }

    /// The size of the shards at which the quota is used up. Compacted values do not count.
    pub(super) fn shard_quota(&self) -> Option<PlainBytes> {
        let Measures { known_garbage, overhead, .. } = self.store;
        self.quota
            .map(|quota| (quota + PlainBytes(known_garbage)).saturating_sub(PlainBytes(overhead)))
    }

    /// The old versions and deleted keys that count against a limit.
    pub(super) fn history_bytes(&self) -> u64 {
        self.store.superseded.saturating_sub(self.store.known_garbage.min(self.exempt_bytes))
    }

    pub(super) fn memory_max(&self) -> u64 {
        self.store_bytes_max.saturating_sub(self.store.overhead)
    }
}

/// The memory that a write needs in addition to its key and value: the skiplist node and its links,
/// the version record and the index entry.
pub(crate) const WRITE_OVERHEAD_BYTES: u64 = 256;
