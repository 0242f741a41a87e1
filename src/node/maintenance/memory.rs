//! Keeps the store within its share of the memory budget while it is written and compacted.
//!
//! A leader delays writes that outpace its maintenance, and rejects those that do not fit.
//!
//! Committed entries cannot be rejected, so a node that replays its WAL or follows a leader pauses
//! applying them until a memory compaction has freed space.
//! The leader's store fitted at every log index, so a compacted store fits there too.
//!
//! # Invariants
//!
//! - Applying is paused only while a compaction, a snapshot or a reader can still free memory. A
//!   store that is above its limit with nothing to reclaim therefore opens, and applies deletions.
//! - A leader never pauses applying the entries of its own term for lack of memory.

use super::{Maintenance, Shortage, Usage};
use crate::proto::client::Refusal;
use crate::proto::size::{PlainBytes, StoredBytes};

/// An upper bound on what writes may add to the store. Even a short append copies the whole value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Growth {
    /// The plain length of the values.
    pub(crate) value_bytes: PlainBytes,
    /// Bytes of store memory, including keys and overhead.
    pub(crate) store_bytes: u64,
    /// How much more memory the values would take without compression.
    pub(crate) saved_bytes: u64,
}

impl Growth {
    pub(crate) fn add(&mut self, other: Growth) {
        self.value_bytes += other.value_bytes;
        self.store_bytes += other.store_bytes;
        self.saved_bytes += other.saved_bytes;
    }

    /// Whether no capacity is reserved.
    pub(crate) fn is_none(&self) -> bool {
        *self == Growth::default()
    }

    pub(crate) fn remove(&mut self, other: Growth) {
        self.value_bytes.0 -= other.value_bytes.0;
        self.store_bytes -= other.store_bytes;
        self.saved_bytes -= other.saved_bytes;
    }
}

/// The state of the backpressure on writes and on applying entries.
#[derive(Default)]
pub(super) struct Backpressure {
    /// The store size that compaction could not reduce, which replaces a lower `store_max`.
    floor_bytes: u64,
    /// The size of the shards at the start of the round that applying is waiting for.
    pub(super) forced_from: Option<u64>,
    /// The size of the unevicted values when they first exceeded their limit at a failed snapshot.
    unevicted_at_failure: u64,
}

impl Maintenance {
    /// Checks that a write fits in memory and in the quota, after all pending proposals. It adds
    /// `own_bytes`, and would add `saved_bytes` more without compression.
    pub(crate) fn check_memory(
        &mut self,
        usage: &Usage,
        pending: Growth,
        own_bytes: u64,
        saved_bytes: u64,
    ) -> Result<(), Refusal> {
        let saved_before = usage.store.compression_savings + pending.saved_bytes;
        let max = usage.bytes_max_at(saved_before);
        let bytes = usage.store.bytes + pending.store_bytes;
        // The write that fills the store may exceed the limit by one value.
        let excess_max = self.settings.value_bytes_max as u64 + EXCESS_BYTES;
        let plain_bytes = StoredBytes(bytes + own_bytes).plain(saved_before + saved_bytes);
        let is_too_large = bytes + own_bytes > max.saturating_add(excess_max)
            || usage.shard_quota().is_some_and(|it| plain_bytes > it + PlainBytes(excess_max));
        if is_too_large && pending.is_none() {
            return Err(self.lack_memory(usage, usage.lacking_bytes(own_bytes)));
        }
        let is_busy = is_too_large || bytes > max || self.is_pinned(usage);
        if is_busy { Err(Refusal::BUSY) } else { Ok(()) }
    }

    /// Whether a write must wait until the running job has made progress or has freed memory.
    pub(crate) fn must_delay(&self, usage: &Usage, pending: Growth, own_bytes: u64) -> bool {
        let bytes = usage.store.bytes + pending.store_bytes;
        let unevicted = usage.store.unevicted;
        let own_bytes = own_bytes.min(self.settings.value_bytes_max as u64);
        let is_ahead = bytes
            > self.compaction_bytes_max.unwrap_or(u64::MAX).min(self.paced_bytes_max)
            || bytes + own_bytes
                > usage.bytes_max_at(usage.store.compression_savings + pending.saved_bytes)
            || self.entries_after_snapshot(usage) / 3 >= self.settings.memory.snapshot_entries;
        let must_evict =
            unevicted > 0 && unevicted + pending.store_bytes > self.unevicted_bytes_max(usage);
        usage.is_leader && (self.is_running() && is_ahead || must_evict)
    }

    /// Checks that the tombstones of this many keys fit in memory. They always do in a store within
    /// `store_max`, but the store may have been filled with a higher limit.
    pub(crate) fn check_deletion(
        &mut self,
        usage: &Usage,
        pending: Growth,
        keys: u64,
    ) -> Result<(), Refusal> {
        let bytes = usage.store.memory + usage.store.metadata;
        let needed = keys.min(usage.store.keys) * TOMBSTONE_BYTES;
        let free = self.settings.memory.deleting_bytes_max.saturating_sub(bytes);
        if needed <= free.max(EXCESS_BYTES) {
            return Ok(());
        }
        let keys_max = free.max(bytes / 16) / TOMBSTONE_BYTES;
        if needed > keys_max * TOMBSTONE_BYTES {
            let reason = format!(
                "the store is above its limit, and the leader has too little memory to delete \
                 {keys} keys at once: delete ranges of at most {keys_max} keys"
            );
            return Err(Refusal::Invalid { reason });
        }
        if self.will_free_space(usage) || !pending.is_none() {
            return Err(Refusal::BUSY);
        }
        // Earlier deletes free their memory only when their history is discarded.
        match self.make_room(usage, Shortage::Store, needed - free) {
            Refusal::NoSpace => Ok(()),
            busy => Err(busy),
        }
    }

    /// The size of the shards above which this event-loop iteration stops applying entries, or
    /// `None` if applying must wait for memory.
    pub(crate) fn apply_bytes_max(&self, usage: &Usage) -> Option<u64> {
        let bytes = usage.store.bytes;
        let copy_max = self.compaction_bytes_max.unwrap_or(u64::MAX);
        if self.must_compact(usage) || self.has_outgrown_pin(usage) || bytes > copy_max {
            return None;
        }
        let unevicted = usage.store.unevicted;
        if self.blocks_applying(usage, unevicted) {
            // While snapshots fail, deletes and compactions are still applied.
            let is_unchanged =
                self.failures > 0 && unevicted <= self.backpressure.unevicted_at_failure;
            return is_unchanged.then_some(bytes + EXCESS_BYTES);
        }
        let used = usage.store.counted() + usage.store.retired;
        let free = self.ceiling_bytes().saturating_sub(used);
        let step = free
            .max(self.limit_bytes() / NOTICEABLE_DIVISOR)
            .min(self.disk_apply_bytes_max(usage)?);
        Some(bytes.saturating_add(step).min(copy_max))
    }

    fn blocks_applying(&self, usage: &Usage, unevicted_bytes: u64) -> bool {
        unevicted_bytes / 5 > self.unevicted_bytes_max(usage) / 4
    }

    /// Lets entries that add no long values pass, because the snapshot has failed.
    pub(super) fn tolerate_unevicted(&mut self, usage: &Usage) {
        let tolerated = self.backpressure.unevicted_at_failure;
        if self.failures == 0 || !self.blocks_applying(usage, tolerated) {
            self.backpressure.unevicted_at_failure = usage.store.unevicted;
        }
    }

    /// The most memory for values beyond the cache, which the next snapshot will evict.
    pub(super) fn unevicted_bytes_max(&self, usage: &Usage) -> u64 {
        let limit = self.limit_bytes();
        limit.saturating_sub(usage.store.counted()).max(limit / 8)
    }

    /// Whether a snapshot must start now, so that it evicts values before they reach that limit.
    pub(super) fn should_evict(&self, usage: &Usage) -> bool {
        usage.store.unevicted > self.unevicted_bytes_max(usage) / 4 && self.now >= self.retry_at
    }

    /// Whether the store is so far above its limit that it must be compacted before it grows.
    pub(super) fn must_compact(&self, usage: &Usage) -> bool {
        usage.store.counted() > self.ceiling_bytes()
            && self.now >= self.compaction_retry_at
            && usage.store.superseded > self.limit_bytes() / NOTICEABLE_DIVISOR
    }

    /// Evaluates the last compaction round. Call while none is running, before the next is planned.
    pub(super) fn settle_forced_round(&mut self, usage: &Usage) {
        let counted = usage.store.counted();
        let least = self.limit_bytes() / NOTICEABLE_DIVISOR;
        let left = self.last_round.store_bytes;
        let state = &mut self.backpressure;
        let freed = state.forced_from.take().map(|from| from.saturating_sub(left));
        let is_futile = freed.is_some_and(|freed| freed <= least);
        state.floor_bytes = if is_futile { counted } else { state.floor_bytes.min(counted) };
    }

    /// Whether readers hold replaced shards whose memory is needed.
    pub(super) fn is_pinned(&self, usage: &Usage) -> bool {
        let retired = usage.store.retired;
        retired > 0 && usage.store.counted() + retired > self.ceiling_bytes()
    }

    /// Whether the store has grown noticeably while readers hold needed memory. Entries that add
    /// little are still applied, so that a follower keeps serving reads.
    fn has_outgrown_pin(&self, usage: &Usage) -> bool {
        let allowance = self.limit_bytes() / NOTICEABLE_DIVISOR;
        self.pins.memory.is_some_and(|pin| usage.store.counted() > pin.store_bytes + allowance)
    }

    pub(super) fn entries_after_snapshot(&self, usage: &Usage) -> u64 {
        usage.applied.0.saturating_sub(self.newest_index().0)
    }

    fn limit_bytes(&self) -> u64 {
        self.settings.store_bytes_max.max(self.backpressure.floor_bytes)
    }

    /// The limit plus a tolerance, because nodes compact their memory at different times.
    fn ceiling_bytes(&self) -> u64 {
        let limit = self.limit_bytes();
        limit.saturating_add(limit / 16)
    }
}

/// How far one write may exceed a limit, in addition to its value.
const EXCESS_BYTES: u64 = 1 << 20;
/// The memory of a tombstone and its change log entry.
const TOMBSTONE_BYTES: u64 = 32;
/// Applying waits only for a compaction that may free 1/64 of the limit, and may add as much to a
/// store that is above the limit.
const NOTICEABLE_DIVISOR: u64 = 64;
