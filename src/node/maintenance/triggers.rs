//! The reasons for a round of maintenance.

use super::history::GAIN_DIVISOR;
use super::{Maintenance, Selection, Shortage, Usage};
use crate::proto::command::Revision;
use crate::proto::size::{PlainBytes, StoredBytes};
use crate::raft::Index;
use crate::store::snapshot::Copies;

/// `ARCHITECTURE.md` has the thresholds. The first four reasons need no snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Garbage,
    Resharding,
    Memory,
    Tombstones,
    LongLog,
    Requested,
    Retry,
    DiskSpace,
    SecondCopy,
    Idle,
    Eviction,
    Replay,
}

fn first<const N: usize>(rules: [(Reason, bool); N]) -> Option<Reason> {
    rules.into_iter().find_map(|(reason, applies)| applies.then_some(reason))
}

impl Maintenance {
    pub(super) fn compaction_reason(&self, usage: &Usage) -> Option<Reason> {
        let has_garbage = self.has_garbage(usage);
        let follows_discard = self.has_discarded_for_store(usage)
            && (!usage.is_full() || self.may_compact_aggressively(usage));
        let reason = first([
            (Reason::Memory, follows_discard),
            (Reason::Garbage, has_garbage && self.wants_disk_space()),
            (
                Reason::Memory,
                self.must_compact(usage) || usage.may_compact() && self.should_compact(usage),
            ),
            // Resharding would slow the remaining slices. It waits for at most one read of the log.
            (Reason::Resharding, usage.store.needs_resharding && !usage.is_between_slices),
            (Reason::Tombstones, usage.may_compact() && self.slows_scans(usage)),
            (Reason::Garbage, has_garbage),
        ]);
        reason.filter(|_| self.now >= self.compaction_retry_at)
    }

    pub(super) fn snapshot_reason(&self, usage: &Usage) -> Option<Reason> {
        let is_ready = self.now >= self.retry_at;
        let shrunk_from = 2 * usage.store.bytes + SHRINK_BYTES_MIN;
        let has_shrunk = self.base.bytes.max(self.previous_base_bytes) > shrunk_from;
        let is_idle = self.now - self.active_at >= QUIET_TICKS;
        let reason = first([
            (Reason::LongLog, self.is_log_long(usage)),
            (Reason::Requested, usage.is_snapshot_requested),
            (Reason::Requested, is_ready && usage.member_needs_snapshot),
            (Reason::Retry, is_ready && (self.is_corrupt || self.failures > 0)),
            (Reason::DiskSpace, is_ready && (has_shrunk || self.would_snapshot_free_space(usage))),
            (Reason::SecondCopy, self.lacks_second_copy(usage)),
            (Reason::Idle, is_idle && self.would_start_faster(usage)),
        ]);
        reason.filter(|_| self.needs_snapshot(usage)).or_else(|| self.backlog_reason(usage))
    }

    pub(super) fn backlog_reason(&self, usage: &Usage) -> Option<Reason> {
        first([
            (Reason::Eviction, self.should_evict(usage)),
            (Reason::Replay, self.is_replay_slow(usage) && self.needs_snapshot(usage)),
        ])
    }

    pub(super) fn is_log_long(&self, usage: &Usage) -> bool {
        let has_many = self.entries_after_snapshot(usage) >= self.settings.memory.snapshot_entries;
        has_many && self.now >= self.retry_at || self.log_bytes >= self.snapshot_interval()
    }

    /// Whether a final checkpoint at shutdown would speed up the next start.
    pub(crate) fn wants_last_checkpoint(&self, usage: &Usage) -> bool {
        !self.is_writing() && self.would_start_faster(usage) && self.needs_snapshot(usage)
    }

    /// Whether a snapshot must evict values before the next compaction. Compactions copy values
    /// from files into memory, which would block writes for the rest of a long round.
    pub(super) fn should_interrupt_round(&self, usage: &Usage, reason: Reason) -> bool {
        let is_worthwhile = usage.store.unevicted >= self.replay_bytes_max(usage);
        !self.is_corrupt
            && self.now >= self.retry_at
            && (self.should_evict(usage)
                || self.reclaim.copied_bytes > 0
                    && (reason == Reason::Garbage || self.wants_disk_space())
                || is_worthwhile && self.needs_snapshot(usage))
    }

    /// Dead data may stay, to save snapshot writes, while the store is less than half full, the
    /// disk has space for two more snapshots, and rewriting the store is not trivial.
    pub(super) fn selection(&self, usage: &Usage, reason: Reason) -> Selection {
        let bytes_max = usage.bytes_max().min(self.disk.headroom.bytes());
        let is_plentiful = (SELECTIVE_BYTES_MIN..bytes_max / 2).contains(&usage.store.bytes);
        // Copying values frees neither memory nor quota while they exceed the cache.
        let is_aggressive =
            usage.is_nearly_full() && usage.store.known_garbage >= usage.exempt_bytes;
        match reason {
            Reason::Garbage => Selection::Reclaim { space_is_needed: self.wants_disk_space() },
            Reason::Eviction | Reason::Replay => Selection::Profitable,
            Reason::Memory | Reason::Tombstones => Selection::Thorough { is_aggressive },
            _ if is_plentiful => Selection::Profitable,
            _ => Selection::Thorough { is_aggressive },
        }
    }

    /// Whether many deleted keys have left the history. Each scan of their range has to skip them.
    fn slows_scans(&self, &Usage { store, .. }: &Usage) -> bool {
        self.now - self.last_round.started_at >= TOMBSTONE_TICKS
            && store.oldest > self.last_round.oldest
            && store.oldest.0 - self.last_round.oldest.0 >= store.revision.0 - store.oldest.0
            && store.nodes >= store.keys + (store.keys / 4).max(TOMBSTONES_MIN)
    }

    /// Whether the node should have two copies of its files, but has one that the WAL cannot
    /// replace, as after a restore or a takeover. The next snapshot writes the second copy.
    fn lacks_second_copy(&self, usage: &Usage) -> bool {
        self.disk.files.older_bytes == 0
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
            || usage.store.changes - self.base.changes >= self.replay_changes_max(usage) / 4
    }

    /// Replay takes time per byte and per changed key.
    fn is_replay_slow(&self, usage: &Usage) -> bool {
        self.log_bytes >= self.replay_bytes_max(usage)
            || usage.store.changes - self.base.changes >= self.replay_changes_max(usage)
    }

    fn replay_changes_max(&self, usage: &Usage) -> u64 {
        let least = self.settings.replay_bytes.unwrap_or(u64::MAX);
        least.max(usage.store.mutable / 4) / CHANGE_BYTES
    }

    /// The amount of log that triggers a snapshot. A snapshot's cost grows with the store, so this
    /// is 2 × the store size, capped at what a restart can replay quickly.
    pub(super) fn snapshot_interval(&self) -> u64 {
        let least = self.settings.snapshot_log_bytes;
        self.base.bytes.saturating_mul(2).clamp(least, least.saturating_mul(SNAPSHOT_LOG_MAX))
    }

    /// The amount of log that justifies a snapshot. Replaying 1/16 of what a restart loads adds
    /// little.
    pub(super) fn replay_bytes_max(&self, usage: &Usage) -> u64 {
        let least = self.settings.replay_bytes.unwrap_or(u64::MAX);
        least.max(2 * usage.store.mutable).max(usage.store.memory / 16)
    }

    /// Whether there is something new to free, and the store is nearly full or has used half of the
    /// space that the last round left.
    fn should_compact(&self, usage: &Usage) -> bool {
        if usage.store.oldest <= self.last_round.oldest {
            return self.has_known_garbage(usage) && self.may_compact_aggressively(usage);
        }
        let max = usage.bytes_max();
        let before = self.last_round.store_bytes;
        usage.store.bytes >= before + (max.saturating_sub(before) / 2).max(max / 64)
            || self.has_expired_history(usage)
            || (self.may_compact_aggressively(usage) && !self.would_discard(usage))
    }

    /// Whether the next write to this full store makes it discard history. A round before that may
    /// free nothing, and would only delay the write.
    fn would_discard(&self, usage: &Usage) -> bool {
        usage.is_leader && self.can_make_room(usage, Shortage::Store, usage.lacking_bytes(0))
    }

    /// Whether compacted revisions occupy memory that new data will soon need. The fuller the store
    /// is, the less is enough.
    pub(super) fn has_expired_history(&self, usage: &Usage) -> bool {
        let max = usage.bytes_max();
        let expired = self.expired(usage, usage.history_bytes());
        let cheap = self.expired(usage, usage.store.cheap_superseded).min(expired);
        (usage.is_nearly_full() && cheap > max / 16)
            || (usage.is_almost_full() && cheap > max / 128)
            || (self.may_compact_aggressively(usage) && expired > max / GAIN_DIVISOR)
    }

    /// Whether a full store will soon free space, so that clients should retry instead of failing.
    pub(crate) fn will_free_space(&self, usage: &Usage) -> bool {
        let has_compacted = usage.store.oldest > self.last_round.oldest;
        let has_history = self.settings.retention.is_strict()
            || usage.history_bytes() > usage.bytes_max() / GAIN_DIVISOR;
        let round = self.round.filter(|it| matches!(it.reason, Reason::Memory | Reason::Garbage));
        self.compaction_bytes_max.is_some()
            || round.is_some_and(|it| it.left > 0)
            || self.is_discarding()
            || (has_compacted && usage.is_full() && has_history && !self.would_discard(usage))
            || (usage.may_compact() && self.has_expired_history(usage))
            || usage.awaits_member_compaction
            || self.has_known_garbage(usage)
    }

    /// Whether to report a full store. A loaded store has not yet counted its compacted values.
    pub(crate) fn is_known_full(&self, usage: &Usage) -> bool {
        let is_counted = usage.store.compactions >= usage.store.shards as u64;
        usage.is_full()
            && !self.is_discarding()
            && !self.can_make_room(usage, Shortage::Store, usage.lacking_bytes(0))
            && (is_counted || usage.quota.is_none() || !self.will_free_space(usage))
    }

    /// Estimates how much of the store's counted size is history that gives way to new data.
    pub(crate) fn discardable_bytes(&self, usage: &Usage) -> u64 {
        let history = u128::from(self.discardable(usage, usage.history_bytes()));
        (history * u128::from(usage.store.memory) / u128::from(usage.store.bytes.max(1))) as u64
    }

    /// Estimates how much the store can grow if it discards as much history as it may.
    pub(crate) fn store_available_bytes(&self, usage: &Usage) -> StoredBytes {
        let freed = self.discardable(usage, usage.history_bytes());
        let max = usage.bytes_max_at(usage.store.compression_savings);
        StoredBytes(max.saturating_add(freed).saturating_sub(usage.store.bytes))
    }

    /// An upper bound on how much of its history the store has space to write again. Compression
    /// and value files save at most as much of those values as they save in the whole store.
    pub(crate) fn restorable_bytes(&self, usage: &Usage) -> PlainBytes {
        let saved = usage.store.compression_savings;
        let exempt = usage.exempt_bytes;
        let freed = StoredBytes(self.discardable(usage, usage.history_bytes()));
        let kept = StoredBytes(usage.store.bytes).saturating_sub(freed);
        let memory = StoredBytes(usage.memory_max()) + StoredBytes(exempt);
        let quota = usage.shard_quota().unwrap_or(PlainBytes::MAX);
        let quota =
            quota.saturating_sub(kept.plain(saved.saturating_sub(self.discardable(usage, saved))));
        memory.saturating_sub(kept).plain(saved + exempt).min(quota)
    }

    /// Estimates how much of `history_bytes` may be freed.
    fn discardable(&self, usage: &Usage, history_bytes: u64) -> u64 {
        let is_strict = self.settings.retention.is_strict();
        if is_strict { self.expired(usage, history_bytes) } else { history_bytes }
    }

    /// The share of `history_bytes` whose revisions were compacted since the last round.
    fn expired(&self, usage: &Usage, history_bytes: u64) -> u64 {
        let since = |revision: Revision| revision.0.saturating_sub(self.last_round.oldest.0);
        let compacted = u128::from(history_bytes) * u128::from(since(usage.store.oldest));
        (compacted / u128::from(since(usage.store.revision).max(1))) as u64
    }

    /// Whether the store is full and the pause between compactions that free little has elapsed.
    fn may_compact_aggressively(&self, usage: &Usage) -> bool {
        let pause_ticks = usage.store.mutable / BYTES_PER_TICK;
        usage.is_full() && self.now - self.last_round.started_at >= pause_ticks
    }

    /// Whether the last compaction of a full store left enough dead values in memory for another.
    fn has_known_garbage(&self, usage: &Usage) -> bool {
        usage.is_full()
            && self.disk.has_headroom()
            && usage.store.known_garbage.saturating_sub(usage.exempt_bytes)
                > usage.bytes_max() / KNOWN_GARBAGE_DIVISOR
    }
}

/// Rewriting a store below this size costs so little that it is always compacted thoroughly.
const SELECTIVE_BYTES_MIN: u64 = 8 << 20;
/// Ticks without a new entry or a read after which the node is idle: 3 seconds.
const QUIET_TICKS: u64 = 300;
/// An idle node takes no snapshot for less log than this, which a restart replays quickly.
const QUIET_LOG_BYTES: u64 = 16 << 20;
/// The least disk space that justifies a snapshot of a store that has shrunk.
const SHRINK_BYTES_MIN: u64 = 16 << 20;
/// The maximum snapshot interval, as a multiple of the configured `snapshot_log_bytes`.
const SNAPSHOT_LOG_MAX: u64 = 4;
/// Converts a size to a number of changes to replay: 131,072, or one per KiB of keys.
const CHANGE_BYTES: u64 = 256;
/// The least number of deleted keys that triggers a compaction, at most once per 30 seconds.
const TOMBSTONES_MIN: u64 = 10_000;
const TOMBSTONE_TICKS: u64 = 3000;
/// A full store is compacted again if dead values still exceed 1/256 of its size limit.
const KNOWN_GARBAGE_DIVISOR: u64 = 256;
/// Limits how often a full store is compacted: a one-second pause for each 64 MiB of keys.
const BYTES_PER_TICK: u64 = (64 << 20) / 100;
