//! Time-driven maintenance of the store. A full store rejects writes, so reclaiming space must not
//! depend on one.
//!
//! [`Node::is_maintenance_due`] makes a leader propose [`Node::internal_commands`]: a clock entry,
//! which expires retained outcomes, and a history compaction. [`Node::is_under_pressure`] compacts
//! history early, and makes each node compact its memory. [`Node::should_compact`] lists all
//! triggers for memory compaction.
//!
//! Only log entries change the replicated state, so all replicas discard the same data at the same
//! index.

use super::Node;
use super::checkpoints::COMPACT_BYTES_MIN;
use super::log_time::{CLOCK_EVERY_MS, IDLE_CLOCK_EVERY_MS};
use crate::raft::RoleKind;
use crate::wal::DiskSpace;

impl Node {
    /// Whether elapsed time has made an expiry due that needs a log entry. An idle cluster writes
    /// such entries rarely, and none once nothing is left to expire.
    pub(super) fn is_maintenance_due(&self) -> bool {
        let elapsed = self.log_time.elapsed();
        let is_leader = self.raft.role() == RoleKind::Leader;
        if !is_leader || elapsed < CLOCK_EVERY_MS || self.disk_space == DiskSpace::Exhausted {
            return false;
        }
        // A full store does not wait for the idle interval, since any expiry frees space.
        let is_turn = elapsed >= IDLE_CLOCK_EVERY_MS || self.is_store_full();
        let ends_history = || self.retention_floor(self.log_time.now()) > self.store.oldest();
        is_turn && (self.store.has_cached_writes() || ends_history())
    }

    /// Whether a memory compaction is due. Nothing can be freed until history has been compacted,
    /// unless the last compaction left dead data. After that, one is due if the store is full, or
    /// has much dead data and has grown by the amount to copy or by half its free space.
    pub(super) fn should_compact(&self) -> bool {
        if self.store.oldest() <= self.snapshots.oldest {
            return self.has_left_dead() && self.may_squeeze();
        }
        let bytes = self.store.bytes();
        let max = self.arena_bytes_max();
        let before = self.snapshots.store_bytes;
        let free = max.saturating_sub(before);
        let copied = before.min(self.store.copied_bytes(false));
        let allowed = (copied + COMPACT_BYTES_MIN).min((free / 2).max(max / 64));
        let has_grown = bytes.saturating_sub(before) >= allowed;
        has_grown && self.store.is_worth_compacting()
            || self.is_under_pressure()
            || self.may_squeeze()
            || self.has_compacted_history()
    }

    /// Whether to reclaim memory although the store is not growing: 25% of it is dead, and half of
    /// the revisions since the last round have been compacted.
    fn has_compacted_history(&self) -> bool {
        let oldest = self.store.oldest().0;
        let newest = self.store.revision().0;
        let has_ended = oldest - self.snapshots.oldest.0 >= newest - oldest;
        let is_much = || self.store.dead_bytes() >= (self.store.bytes() / 4).max(RECLAIM_BYTES_MIN);
        self.snapshots.age_ticks >= RECLAIM_TICKS && has_ended && is_much()
    }

    /// Whether old revisions and deleted keys occupy space needed for new data. In a full store a
    /// small amount is enough.
    pub(super) fn is_under_pressure(&self) -> bool {
        let max = self.arena_bytes_max();
        self.is_nearly_full() && self.store.dead_bytes() > max / 16
            || self.may_squeeze() && self.store.reclaimable_bytes() > max / LEAST_SHARE
    }

    /// Whether the store is so full that a compaction must free as much as possible.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.store.bytes() > self.arena_bytes_max() / 4 * 3
    }

    /// Whether the store is full, and enough time has passed to allow another low-yield compaction.
    pub(super) fn may_squeeze(&self) -> bool {
        let pause_ticks = self.store.copied_bytes(true) / BYTES_PER_TICK;
        self.is_store_full() && u64::from(self.snapshots.age_ticks) >= pause_ticks
    }

    /// Whether a full store will soon free space, so that clients should retry instead of failing.
    pub(super) fn will_free_space(&self) -> bool {
        let has_new_revisions = self.store.revision() > self.snapshots.oldest;
        self.snapshots.compacting
            || has_new_revisions && self.is_under_pressure()
            || self.has_left_dead()
    }

    /// Whether the last compaction of a full store left enough dead values to justify another.
    pub(super) fn has_left_dead(&self) -> bool {
        self.is_store_full() && self.store.leftover_bytes() > self.arena_bytes_max() / LEFT_SHARE
    }
}

/// The minimum amount of compacted history worth reclaiming, at most once per 30 seconds. Under
/// load, growth of the store triggers compactions sooner.
const RECLAIM_BYTES_MIN: u64 = 4 << 20;
const RECLAIM_TICKS: u32 = 3000;
/// A full store is compacted if that frees at least 1/4096 of it: 1 MiB of 4 GiB.
const LEAST_SHARE: u64 = 4096;
/// Dead values left by a compaction justify another if they exceed 1/256 of the store limit.
const LEFT_SHARE: u64 = 256;
/// Low-yield compactions are separated by one second for each 64 MiB that they copy.
const BYTES_PER_TICK: u64 = (64 << 20) / 100;
