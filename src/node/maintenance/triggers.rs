//! The reasons for a round of maintenance.

use super::{COMPACT_BYTES_MIN, COMPACTION_RETRY_TICKS, Maintenance, Usage};
use crate::proto::command::Revision;
use crate::proto::size::{PlainBytes, StoredBytes};
use crate::raft::Index;
use crate::store::snapshot::Copies;

/// `ARCHITECTURE.md` has the thresholds. The first three reasons need no snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Garbage,
    Resharding,
    Memory,
    LongLog,
    Requested,
    Retry,
    DiskSpace,
    SecondCopy,
    Idle,
    Eviction,
    Replay,
}

impl Reason {
    /// Minor rounds are frequent, so they are always selective, and postpone no other round.
    pub(super) fn is_minor(self) -> bool {
        matches!(self, Reason::Eviction | Reason::Replay)
    }
}

fn first<const N: usize>(rules: [(Reason, bool); N]) -> Option<Reason> {
    rules.into_iter().find_map(|(reason, applies)| applies.then_some(reason))
}

impl Maintenance {
    pub(super) fn compaction_reason(&self, usage: &Usage) -> Option<Reason> {
        let may_compact = usage.is_full() || usage.store.is_worth_compacting;
        first([
            (Reason::Garbage, self.has_garbage(usage)),
            (Reason::Resharding, usage.store.needs_resharding && !self.last_round.has_failed),
            (Reason::Memory, self.must_compact(usage) || may_compact && self.should_compact(usage)),
        ])
    }

    pub(super) fn snapshot_reason(&self, usage: &Usage) -> Option<Reason> {
        let is_ready = self.pause_ticks == 0;
        let is_due_again =
            self.last_round.has_failed && self.last_round.age_ticks >= COMPACTION_RETRY_TICKS;
        let shrunk_from = 2 * usage.store.bytes + SHRINK_BYTES_MIN;
        let has_shrunk = self.retained_bytes.iter().any(|&bytes| bytes > shrunk_from);
        let reason = first([
            (Reason::LongLog, self.is_log_long(usage)),
            (Reason::Requested, usage.is_snapshot_requested),
            (Reason::Requested, is_ready && usage.member_needs_snapshot),
            (Reason::Retry, is_due_again || is_ready && (self.is_corrupt || self.failures > 0)),
            (Reason::DiskSpace, is_ready && (has_shrunk || self.would_snapshot_free_space(usage))),
            (Reason::SecondCopy, self.lacks_second_copy(usage)),
            (Reason::Idle, self.quiet_ticks >= QUIET_TICKS && self.would_start_faster(usage)),
        ]);
        reason.filter(|_| self.needs_snapshot(usage)).or_else(|| self.minor_reason(usage))
    }

    pub(super) fn minor_reason(&self, usage: &Usage) -> Option<Reason> {
        first([
            (Reason::Eviction, self.should_evict(usage)),
            (Reason::Replay, self.is_replay_slow(usage) && self.needs_snapshot(usage)),
        ])
    }

    pub(super) fn is_log_long(&self, usage: &Usage) -> bool {
        let has_many = self.entries_after_snapshot(usage) >= self.settings.memory.snapshot_entries;
        has_many && self.pause_ticks == 0 || self.log_bytes >= self.snapshot_interval()
    }

    /// Whether a final checkpoint at shutdown would speed up the next start.
    pub(crate) fn wants_last_checkpoint(&self, usage: &Usage) -> bool {
        !self.is_writing() && self.would_start_faster(usage) && self.needs_snapshot(usage)
    }

    /// Whether a snapshot must evict values before the next compaction. Compactions copy values
    /// from files into memory, which would block writes for the rest of a long round.
    pub(super) fn should_interrupt_round(&self, usage: &Usage) -> bool {
        let is_worthwhile = usage.store.unsaved >= self.replay_bytes_max(usage);
        !self.is_corrupt
            && self.pause_ticks == 0
            && (self.should_evict(usage)
                || self.is_step_pending()
                || is_worthwhile && self.needs_snapshot(usage))
    }

    /// Whether dead data may stay in memory to save snapshot writes: the store is less than half
    /// full, the disk has space for two more snapshots, and rewriting the store is not trivial.
    pub(super) fn may_be_selective(&self, usage: &Usage) -> bool {
        let bytes = usage.store.bytes;
        (SELECTIVE_BYTES_MIN..usage.bytes_max() / 2).contains(&bytes)
            && bytes < self.disk.headroom.bytes() / 2
    }

    /// Whether to reclaim memory although the store is not growing: 25% of it is dead, and half of
    /// the revisions since the last compaction round have been dropped from the history. Dead
    /// values that compactions have left behind count only beyond another 25%. Many deleted keys
    /// suffice too, however small they are, because each scan of their range has to skip them.
    pub(super) fn has_compacted_history(&self, usage: &Usage) -> bool {
        let oldest = usage.store.oldest.0;
        let newest = usage.store.revision.0;
        let is_half_compacted = oldest - self.last_round.examined.0 >= newest - oldest;
        let is_much = || {
            let quarter = usage.store.bytes / 4;
            let tolerated = if self.may_be_selective(usage) { usage.store.leftover } else { 0 };
            usage.store.dead >= quarter.max(RECLAIM_BYTES_MIN)
                && usage.store.reclaimable >= quarter + tolerated.min(quarter)
        };
        let slows_scans = || {
            let keys = usage.store.keys;
            oldest - self.last_round.oldest.0 >= newest - oldest
                && usage.store.nodes >= keys + (keys / 4).max(RECLAIM_KEYS_MIN)
        };
        self.last_round.age_ticks >= RECLAIM_TICKS
            && (is_half_compacted && is_much() || slows_scans())
    }

    /// Whether the node should have two copies of its files, but has one that the WAL cannot
    /// replace, as after a restore or a takeover. The next snapshot writes the second copy.
    fn lacks_second_copy(&self, usage: &Usage) -> bool {
        self.disk.older_bytes == 0
            && usage.log_base > Index(0)
            && self.started_with != Some(Copies::Two)
            && usage.store.shares_files
            && self.snapshot_copies(usage) == Copies::Two
    }

    /// Whether a new snapshot would cover more than the newest one, replace a corrupt one, or
    /// free disk space.
    fn needs_snapshot(&self, usage: &Usage) -> bool {
        usage.applied > self.newest_index() || self.is_corrupt || self.would_remove_files(usage)
    }

    /// Whether so much log follows the newest snapshot that a new one would speed up a restart.
    fn would_start_faster(&self, usage: &Usage) -> bool {
        self.log_bytes >= QUIET_LOG_BYTES.max(usage.store.memory / 4)
    }

    /// Whether replaying the log after a crash would cost more than a snapshot does now. Replay
    /// takes time per byte and per changed key.
    fn is_replay_slow(&self, usage: &Usage) -> bool {
        let Some(least) = self.settings.replay_bytes else { return false };
        let changes = usage.store.changes.saturating_sub(self.changes);
        let changed_bytes = changes * CHANGE_BYTES;
        let log_bytes = self.log_bytes;
        log_bytes >= least && log_bytes >= self.replay_bytes_max(usage)
            || changed_bytes >= least && changed_bytes >= usage.store.mutable / 4
    }

    /// The amount of log that triggers a snapshot. A snapshot's cost grows with the store, so this
    /// is 2 × the store size, capped at what a restart can replay quickly.
    pub(crate) fn snapshot_interval(&self) -> u64 {
        let least = self.settings.snapshot_log_bytes;
        let store_bytes = self.last_round.store_bytes;
        store_bytes.saturating_mul(2).clamp(least, least.saturating_mul(SNAPSHOT_LOG_MAX))
    }

    /// The amount of log that justifies a snapshot. Replaying 1/16 of what a restart loads adds
    /// little.
    pub(crate) fn replay_bytes_max(&self, usage: &Usage) -> u64 {
        let least = self.settings.replay_bytes.unwrap_or(u64::MAX);
        least.max(2 * usage.store.mutable).max(usage.store.memory / 16)
    }

    /// Whether a memory compaction is due: the store is nearly full, or has much dead data. Unless
    /// the last compaction left dead values behind, the oldest readable revision must also have
    /// advanced since then, because otherwise there is nothing new to free.
    fn should_compact(&self, usage: &Usage) -> bool {
        if usage.store.oldest <= self.last_round.oldest {
            return self.has_leftover_values(usage) && self.may_compact_aggressively(usage);
        }
        let bytes = usage.store.bytes;
        let max = usage.bytes_max();
        let before = self.last_round.store_bytes;
        let free = max.saturating_sub(before);
        let copied = before.min(usage.store.copied[0]);
        let allowed = (copied + COMPACT_BYTES_MIN).min((free / 2).max(max / 64));
        let has_grown = bytes.saturating_sub(before) >= allowed;
        has_grown && usage.store.is_worth_compacting
            || self.is_under_pressure(usage)
            || self.may_compact_aggressively(usage)
            || self.has_compacted_history(usage)
    }

    /// Whether old revisions and deleted keys occupy space needed for new data. In a full store a
    /// small amount is enough. The leader then compacts history early, and each node compacts its
    /// memory.
    pub(crate) fn is_under_pressure(&self, usage: &Usage) -> bool {
        let max = usage.bytes_max();
        usage.is_nearly_full() && self.discardable(usage, usage.store.dead) > max / 16
            || self.may_compact_aggressively(usage)
                && self.discardable(usage, usage.store.reclaimable) > max / RECLAIM_DIVISOR
    }

    /// Whether a full store will soon free space, so that clients should retry instead of failing.
    pub(crate) fn will_free_space(&self, usage: &Usage) -> bool {
        let has_new_revisions = usage.store.revision > self.last_round.oldest;
        self.compaction_bytes_max.is_some()
            || has_new_revisions && self.is_under_pressure(usage)
            || self.has_compacted_to_free(usage)
            || usage.awaits_member_compaction
            || self.has_leftover_values(usage)
    }

    /// Estimates how much the store can grow if it discards as much history as it may.
    pub(crate) fn store_available_bytes(&self, usage: &Usage) -> StoredBytes {
        let freed = self.discardable(usage, usage.store.reclaimable);
        let max = usage.bytes_max_at(usage.store.saved);
        StoredBytes(max.saturating_add(freed).saturating_sub(usage.store.bytes))
    }

    /// An upper bound on how much of its history the store has space to write again. Compression
    /// and value files save at most as much of those values as they save in the whole store.
    pub(crate) fn restorable_bytes(&self, usage: &Usage) -> PlainBytes {
        let (saved, exempt) = (usage.store.saved, usage.exempt_bytes);
        let freed = StoredBytes(self.discardable(usage, usage.store.reclaimable));
        let kept = StoredBytes(usage.store.bytes).saturating_sub(freed);
        let memory = StoredBytes(usage.memory_max()) + StoredBytes(exempt);
        let quota = usage.shard_quota().unwrap_or(PlainBytes::MAX);
        let quota =
            quota.saturating_sub(kept.plain(saved.saturating_sub(self.discardable(usage, saved))));
        memory.saturating_sub(kept).plain(saved + exempt).min(quota)
    }

    /// Estimates how much of `history_bytes` may be freed. With a strict retention, that is the
    /// share of the revisions that were compacted since the last memory compaction.
    fn discardable(&self, usage: &Usage, history_bytes: u64) -> u64 {
        if !self.settings.retention.is_strict() {
            return history_bytes;
        }
        let since = |revision: Revision| revision.0.saturating_sub(self.last_round.oldest.0);
        let compacted = u128::from(history_bytes) * u128::from(since(usage.store.oldest));
        (compacted / u128::from(since(usage.store.revision).max(1))) as u64
    }

    /// Whether the store is full and the pause between compactions that free little has elapsed.
    fn may_compact_aggressively(&self, usage: &Usage) -> bool {
        let pause_ticks = usage.store.copied[1] / BYTES_PER_TICK;
        usage.is_full() && u64::from(self.last_round.age_ticks) >= pause_ticks
    }

    /// Whether a full store with a strict retention awaits the memory compaction that frees what a
    /// history compaction has discarded.
    fn has_compacted_to_free(&self, usage: &Usage) -> bool {
        self.settings.retention.is_strict()
            && usage.is_full()
            && usage.store.oldest > self.last_round.oldest
    }

    /// Whether the last compaction of a full store left enough dead values to justify another.
    fn has_leftover_values(&self, usage: &Usage) -> bool {
        usage.is_full()
            && self.disk.has_headroom()
            && usage.store.leftover > usage.bytes_max() / LEFTOVER_DIVISOR
    }
}

/// Rewriting a store below this size costs so little that it is always compacted thoroughly.
const SELECTIVE_BYTES_MIN: u64 = 8 << 20;
/// Ticks without a new entry or a read after which the node is idle: 3 seconds.
const QUIET_TICKS: u32 = 300;
/// An idle node takes no snapshot for less log than this, which a restart replays quickly.
const QUIET_LOG_BYTES: u64 = 16 << 20;
/// The least disk space that justifies a snapshot of a store that has shrunk.
const SHRINK_BYTES_MIN: u64 = 16 << 20;
/// The maximum snapshot interval, as a multiple of the configured `snapshot_log_bytes`.
const SNAPSHOT_LOG_MAX: u64 = 4;
/// The typical memory of a small key, which converts a number of changed keys to a size.
const CHANGE_BYTES: u64 = 128;
/// The minimum dead bytes that trigger a compaction of a store that is not growing, at most once
/// per 30 seconds. Under load, growth of the store triggers compactions sooner.
const RECLAIM_BYTES_MIN: u64 = 4 << 20;
const RECLAIM_KEYS_MIN: u64 = 10_000;
const RECLAIM_TICKS: u32 = 3000;
/// A full store is compacted if that frees at least 1/4096 of it: 1 MiB of 4 GiB.
const RECLAIM_DIVISOR: u64 = 4096;
/// A full store is compacted again if dead values still exceed 1/256 of its size limit.
const LEFTOVER_DIVISOR: u64 = 256;
/// Limits how often a full store is compacted: a one-second pause for each 64 MiB to copy.
const BYTES_PER_TICK: u64 = (64 << 20) / 100;
