//! Keeps the store within its share of the memory budget while it is written and compacted.
//!
//! A leader rejects writes that do not fit. Committed entries cannot be rejected, so a node that
//! replays its WAL or follows a leader pauses applying them until a memory compaction has freed
//! space. The leader's store fitted at every log index, so a compacted store fits there too.
//!
//! # Invariants
//!
//! - Applying is paused only while a compaction, a snapshot or a reader can still free memory. A
//!   store that is above its limit with nothing to reclaim therefore opens, and applies deletions.
//! - A leader never pauses applying the entries of its own term for lack of memory.

use crate::node::Node;
use crate::proto::client::Refusal;
use crate::proto::size::{PlainBytes, StoredBytes};
use crate::raft::RoleKind;

/// The state of the backpressure on writes and on applying entries.
#[derive(Default)]
pub(super) struct Backpressure {
    /// The store size that compaction could not reduce, which replaces a lower `store_max`.
    floor_bytes: u64,
    /// The size of the shards at the start of the round that applying is waiting for.
    forced_from: Option<u64>,
    /// The size to which the shards may grow during the running compaction, which duplicates all
    /// writes made in the meantime.
    pub(super) compacting_bytes_max: u64,
    /// The size of the unsaved values when they first exceeded their limit at a failed snapshot.
    unsaved_at_failure: u64,
    pin: Option<Pin>,
}

/// A period in which readers hold replaced shards, and the store cannot grow or be compacted.
#[derive(Clone, Copy)]
struct Pin {
    /// The store size at the start of the period.
    store_bytes: u64,
    /// The number of writes that had been rejected at the start of the period.
    refused: u64,
    /// Ticks since a write was first rejected, or applying was first paused.
    needed_ticks: u32,
}

impl Node {
    /// Checks that a write fits in memory and in the quota, after all pending proposals. It adds
    /// `own_bytes`, and would add `saved_bytes` more without compression.
    pub(in crate::node) fn check_memory(
        &self,
        own_bytes: u64,
        saved_bytes: u64,
    ) -> Result<(), Refusal> {
        let saved_before = self.store.saved_bytes() + self.growth.saved_bytes;
        let max = self.arena_bytes_max_at(saved_before);
        let bytes = self.store.bytes() + self.growth.store_bytes;
        // The write that fills the store may exceed the limit by one value.
        let excess_max = self.settings.value_bytes_max as u64 + EXCESS_BYTES;
        let plain_bytes = StoredBytes(bytes + own_bytes).plain(saved_before + saved_bytes);
        let is_too_large = bytes + own_bytes > max.saturating_add(excess_max)
            || self.arena_quota().is_some_and(|it| plain_bytes > it + PlainBytes(excess_max));
        if is_too_large && self.growth.is_none() && !self.will_free_space() {
            return Err(Refusal::NoSpace);
        }
        let is_log_full = self.snapshots.is_running()
            && self.entries_after_snapshot() / 3 >= self.settings.memory.snapshot_entries;
        if is_too_large || bytes > max.min(self.compacting_bytes_max()) || is_log_full {
            return Err(Refusal::BUSY);
        }
        let unsaved = self.store.unsaved_bytes();
        let must_evict = unsaved > 0 && unsaved > self.unsaved_bytes_max();
        if must_evict || self.is_pinned() { Err(Refusal::BUSY) } else { Ok(()) }
    }

    /// Checks that the tombstones of this many keys fit in memory. They always do in a store within
    /// `store_max`, but the store may have been filled with a higher limit.
    pub(in crate::node) fn check_deletion(&self, keys: u64) -> Result<(), Refusal> {
        let bytes = self.store.memory_bytes() + self.store.metadata_bytes();
        let needed = keys.min(self.store.keys()) * TOMBSTONE_BYTES;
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
        if self.will_free_space() || !self.growth.is_none() { Err(Refusal::BUSY) } else { Ok(()) }
    }

    /// The size of the shards above which this event-loop iteration stops applying entries, or
    /// `None` if applying must wait for memory.
    pub(in crate::node) fn apply_bytes_max(&self) -> Option<u64> {
        if self.raft.role() == RoleKind::Leader && self.has_applied_earlier_terms() {
            return Some(u64::MAX);
        }
        let bytes = self.store.bytes();
        if self.must_compact() || self.has_outgrown_pin() || bytes > self.compacting_bytes_max() {
            return None;
        }
        let unsaved = self.store.unsaved_bytes();
        if self.blocks_applying(unsaved) {
            // While snapshots fail, deletes and compactions are still applied.
            let is_unchanged = self.snapshots.backoff.failures > 0
                && unsaved <= self.snapshots.backpressure.unsaved_at_failure;
            return is_unchanged.then_some(bytes + EXCESS_BYTES);
        }
        let used = self.store.counted_bytes() + self.store.retired_bytes();
        let free = self.ceiling_bytes().saturating_sub(used);
        let step = free.max(self.limit_bytes() / RECLAIM_DIVISOR).min(self.disk_apply_bytes_max()?);
        Some(bytes.saturating_add(step).min(self.compacting_bytes_max()))
    }

    fn blocks_applying(&self, unsaved_bytes: u64) -> bool {
        unsaved_bytes / 5 > self.unsaved_bytes_max() / 4
    }

    /// Lets entries that add no long values pass, because a failed snapshot has evicted nothing.
    pub(super) fn tolerate_unsaved(&mut self) {
        let tolerated = self.snapshots.backpressure.unsaved_at_failure;
        if self.snapshots.backoff.failures == 0 || !self.blocks_applying(tolerated) {
            self.snapshots.backpressure.unsaved_at_failure = self.store.unsaved_bytes();
        }
    }

    /// The most memory for values beyond the cache, which the next snapshot will evict.
    pub(super) fn unsaved_bytes_max(&self) -> u64 {
        let limit = self.limit_bytes();
        limit.saturating_sub(self.store.counted_bytes()).max(limit / 8)
    }

    /// Whether a snapshot must start now, so that it evicts values before they reach that limit.
    pub(super) fn should_evict(&self) -> bool {
        self.store.unsaved_bytes() > self.unsaved_bytes_max() / 4
            && self.snapshots.backoff.pause_ticks == 0
    }

    /// Whether the store is so far above its limit that it must be compacted before it grows.
    pub(super) fn must_compact(&self) -> bool {
        self.store.counted_bytes() > self.ceiling_bytes()
            && !self.snapshots.last_round.has_failed
            && self.store.reclaimable_bytes() > self.limit_bytes() / RECLAIM_DIVISOR
    }

    /// Evaluates the last compaction round. Call while none is running, before the next is planned.
    pub(super) fn settle_forced_round(&mut self) {
        let counted = self.store.counted_bytes();
        let least = self.limit_bytes() / RECLAIM_DIVISOR;
        let left = self.snapshots.last_round.store_bytes;
        let state = &mut self.snapshots.backpressure;
        let freed = state.forced_from.take().map(|from| from.saturating_sub(left));
        let is_futile = freed.is_some_and(|freed| freed <= least);
        state.floor_bytes = if is_futile { counted } else { state.floor_bytes.min(counted) };
    }

    /// Records whether applying is waiting for the compaction round that is starting.
    pub(super) fn note_forced_round(&mut self) {
        self.snapshots.backpressure.forced_from = self.must_compact().then(|| self.store.bytes());
    }

    /// Whether readers hold replaced shards whose memory is needed.
    pub(super) fn is_pinned(&self) -> bool {
        let retired = self.store.retired_bytes();
        retired > 0 && self.store.counted_bytes() + retired > self.ceiling_bytes()
    }

    /// Whether the store has grown noticeably while readers hold needed memory. Entries that add
    /// little are still applied, so that a follower keeps serving reads.
    fn has_outgrown_pin(&self) -> bool {
        let allowance = self.limit_bytes() / RECLAIM_DIVISOR;
        let has_grown = |pin: Pin| self.store.counted_bytes() > pin.store_bytes + allowance;
        self.snapshots.backpressure.pin.is_some_and(has_grown)
    }

    /// Tracks how long writes have been waiting for the memory that readers hold.
    pub(in crate::node) fn count_pinned_ticks(&mut self, ticks: u32) {
        if !self.is_pinned() {
            self.snapshots.backpressure.pin = None;
            return;
        }
        let is_paused = self.apply_bytes_max().is_none();
        let refused = self.outcomes.refused;
        let new = Pin { store_bytes: self.store.counted_bytes(), refused, needed_ticks: 0 };
        let pin = self.snapshots.backpressure.pin.get_or_insert(new);
        if is_paused || refused > pin.refused {
            pin.needed_ticks = pin.needed_ticks.saturating_add(ticks);
        }
    }

    pub(in crate::node) fn pinned_ticks(&self) -> u32 {
        self.snapshots.backpressure.pin.map_or(0, |pin| pin.needed_ticks)
    }

    pub(super) fn entries_after_snapshot(&self) -> u64 {
        self.store.applied_index().0.saturating_sub(self.snapshots.newest_index().0)
    }

    fn compacting_bytes_max(&self) -> u64 {
        let is_running = self.snapshots.compactions.is_running;
        if is_running { self.snapshots.backpressure.compacting_bytes_max } else { u64::MAX }
    }

    fn limit_bytes(&self) -> u64 {
        self.settings.store_bytes_max.max(self.snapshots.backpressure.floor_bytes)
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
/// Applying waits for a compaction only if that may free 1/64 of the store.
const RECLAIM_DIVISOR: u64 = 64;
