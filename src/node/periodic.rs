//! What a node does for its store by time alone, whether or not anybody writes.
//!
//! A full store refuses writes, so nothing that makes room may wait for one.
//!
//! **In and out:** [`Node::is_upkeep_due`] makes a leader propose its own commands
//! ([`Node::own_commands`]): the time, which ends what is remembered for a while, and the end of
//! history. [`Node::is_pressed`] ends history early, and makes each node compact its store.
//! [`Node::should_compact`] has all reasons for that.
//!
//! **Always:** only entries of the log change the state, so all replicas forget the same things at
//! the same place.

use super::Node;
use super::checkpoints::COMPACT_BYTES_MIN;
use super::log_time::{CLOCK_EVERY_MS, IDLE_CLOCK_EVERY_MS};
use crate::raft::RoleKind;
use crate::wal::Room;

impl Node {
    /// Whether time alone has made something due that only an entry of the log can do. An idle
    /// cluster writes such entries rarely, and none once everything is done.
    pub(super) fn is_upkeep_due(&self) -> bool {
        let elapsed = self.log_time.elapsed();
        let leads = self.raft.role() == RoleKind::Leader;
        if !leads || elapsed < CLOCK_EVERY_MS || self.room == Room::None {
            return false;
        }
        // A full store has room again as soon as time has removed something.
        let is_turn = elapsed >= IDLE_CLOCK_EVERY_MS || self.is_store_full();
        let ends_history = || self.history_end(self.log_time.now()) > self.store.oldest();
        is_turn && (self.store.remembers_writes() || ends_history())
    }

    /// Whether it is time for a compaction. There is nothing to free before some history has ended,
    /// unless the last one has left something. After that it is time if much is dead and the store
    /// has grown by as much as a compaction copies or by half of the free room, or if it is full.
    pub(super) fn should_compact(&self) -> bool {
        if self.store.oldest() <= self.snapshots.oldest {
            return self.has_left_dead() && self.may_squeeze();
        }
        let (bytes, max) = (self.store.bytes(), self.arena_bytes_max());
        let before = self.snapshots.store_bytes;
        let room = max.saturating_sub(before);
        let copied = before.min(self.store.copied_bytes(false));
        let allowed = (copied + COMPACT_BYTES_MIN).min((room / 2).max(max / 64));
        let has_grown = bytes.saturating_sub(before) >= allowed;
        has_grown && self.store.is_worth_compacting()
            || self.is_pressed()
            || self.may_squeeze()
            || self.has_ended_history()
    }

    /// Whether memory can go back although the store does not grow: a quarter of it is dead, and
    /// half of the revisions since the last round have ended.
    fn has_ended_history(&self) -> bool {
        let (oldest, newest) = (self.store.oldest().0, self.store.revision().0);
        let has_ended = oldest - self.snapshots.oldest.0 >= newest - oldest;
        let is_much = || self.store.dead_bytes() >= (self.store.bytes() / 4).max(ENDED_BYTES_MIN);
        self.snapshots.age_ticks >= ENDED_TICKS && has_ended && is_much()
    }

    /// Whether old revisions and removed keys take the room of new data. In a full store a small
    /// share of them is enough.
    pub(super) fn is_pressed(&self) -> bool {
        let max = self.arena_bytes_max();
        self.is_nearly_full() && self.store.dead_bytes() > max / 16
            || self.may_squeeze() && self.store.reclaimable_bytes() > max / LEAST_SHARE
    }

    /// Whether a compaction must free much, even if it needs more memory for that.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.store.bytes() > self.arena_bytes_max() / 4 * 3
    }

    /// Whether the store is full, and the last compaction long enough ago for one that frees
    /// little.
    pub(super) fn may_squeeze(&self) -> bool {
        let pause_ticks = self.store.copied_bytes(true) / BYTES_PER_TICK;
        self.is_store_full() && u64::from(self.snapshots.age_ticks) >= pause_ticks
    }

    /// Whether a full store will soon have room again, so that clients wait instead of giving up.
    pub(super) fn makes_room(&self) -> bool {
        let has_news = self.store.revision() > self.snapshots.oldest;
        self.snapshots.compacting || has_news && self.is_pressed() || self.has_left_dead()
    }

    /// Whether the last compaction of a full store has left dead values for another one.
    pub(super) fn has_left_dead(&self) -> bool {
        self.is_store_full() && self.store.left_bytes() > self.arena_bytes_max() / LEFT_SHARE
    }
}

/// Ended history is freed if it may take this much, once in 30 seconds at most. Under load the
/// growth of the store comes first.
const ENDED_BYTES_MIN: u64 = 4 << 20;
const ENDED_TICKS: u32 = 3000;
/// A full store is compacted if that frees this share of it: 1 MiB of 4 GiB.
const LEAST_SHARE: u64 = 4096;
/// Dead values that one compaction has left are worth another if they take this share.
const LEFT_SHARE: u64 = 256;
/// Between two such compactions there is a pause of a second for each 64 MiB that one copies.
const BYTES_PER_TICK: u64 = (64 << 20) / 100;
