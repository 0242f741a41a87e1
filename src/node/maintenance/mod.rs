//! The maintenance planner: decides when to compact memory, write a snapshot and delay writes.
//!
//! It sees only a [`Usage`], ticks and the results of its jobs; `checkpoints` connects it to the
//! node. A *round* compacts, one at a time, the shards that have enough dead data, and then writes
//! a snapshot if one is needed. `triggers` has every [`Reason`] for a round.

mod disk;
mod history;
mod memory;
mod readers;
mod reclaim;
mod retention;
#[cfg(test)]
mod tests;
mod triggers;
mod usage;

pub(super) use self::disk::{DISK_BYTES_PER_BYTE, DiskUsage, THROTTLE_TICKS, THROTTLED};
pub(super) use self::history::Discard;
use self::history::HistoryDiscards;
use self::memory::Backpressure;
pub(super) use self::memory::Growth;
use self::readers::Pins;
pub use self::readers::ReaderEviction;
use self::reclaim::Reclaim;
pub(super) use self::reclaim::SETTLE_TICKS;
pub(super) use self::retention::Claimant;
use self::triggers::Reason;
pub use self::usage::Shortage;
pub(super) use self::usage::{Usage, WRITE_OVERHEAD_BYTES};
use super::{Settings, SnapshotAt};
use crate::proto::command::Revision;
use crate::raft::Index;
use crate::store::snapshot::Copies;
use crate::store::{CopyReport, Measures};

/// `round` and the running jobs are independent: installing a snapshot cancels only the round, and
/// the shutdown checkpoint may overlap a compaction.
pub(super) struct Maintenance {
    settings: Settings,
    /// Ticks since the store was loaded or installed. All `_at` and `_until` fields use this clock.
    now: u64,
    pub(super) disk: DiskUsage,
    newest: Option<SnapshotAt>,
    /// The index of the snapshot before `newest`; 0 until this process has taken a snapshot.
    older: Index,
    /// Whether the newest snapshot was found corrupt, and must be rewritten from the store.
    is_corrupt: bool,
    round: Option<Round>,
    last_round: LastRound,
    /// While a compaction is running, the size to which the shards may grow. The compaction
    /// duplicates all writes made in the meantime.
    compaction_bytes_max: Option<u64>,
    checkpoint: CheckpointState,
    /// The copies with which the last checkpoint of this process was started.
    started_with: Option<Copies>,
    /// The number of consecutive failed checkpoints, and the time of the next attempt.
    failures: u32,
    retry_at: u64,
    compaction_retry_at: u64,
    /// How long the next job waits for the previous compaction's memory to be freed.
    freeing_until: u64,
    backpressure: Backpressure,
    pins: Pins,
    reclaim: Reclaim,
    history: HistoryDiscards,
    /// Bytes appended to the log since the last checkpoint started.
    log_bytes: u64,
    /// The store at that time, and its size one checkpoint earlier. The files of both are retained.
    base: Measures,
    previous_base_bytes: u64,
    /// The size to which writes may grow the store until the running job makes further progress.
    paced_bytes_max: u64,
    /// The time of the last appended entry or client read.
    active_at: u64,
    /// When the log retention is reevaluated.
    purge_at: u64,
    /// The index of the last snapshot transfer, and the time when its claim on the log expires.
    sent: (Index, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// Compact a shard whose last compaction has a sequence number of at most `since`.
    Compaction {
        selection: Selection,
        since: u64,
        disk_bytes_max: u64,
    },
    Snapshot,
}

/// Which shards and extents a compaction copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// Those that free enough to justify the snapshot writes that the copy causes.
    Profitable,
    /// Those with noticeable dead data, because memory or disk space is not plentiful.
    Thorough { is_aggressive: bool },
    /// The emptiest files.
    Reclaim { space_is_needed: bool },
}

#[derive(Clone, Copy, Debug)]
struct Round {
    reason: Reason,
    /// Whether heavy writes triggered this round, so that another is likely to follow.
    is_for_growth: bool,
    /// Whether history was discarded for this round, which must therefore free all that it can.
    follows_discard: bool,
    needs_file: bool,
    selection: Selection,
    /// Whether the round's last job was a compaction, so that a snapshot cannot starve the round.
    has_compacted: bool,
    /// The maximum number of compactions that this round may still start.
    left: usize,
    /// The number of compactions that the store had completed when this round started.
    compactions: u64,
}

/// The start of the last round that examined all shards.
struct LastRound {
    started_at: u64,
    /// The store size at that time, minus the bytes freed since.
    store_bytes: u64,
    oldest: Revision,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckpointState {
    Idle,
    Writing(Layout),
    /// A snapshot has been installed since the checkpoint started.
    Obsolete,
}

/// How a checkpoint treats the existing files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) copies: Copies,
    pub(super) replaces_older: bool,
    /// Whether the newest snapshot was found corrupt before the checkpoint started.
    pub(super) is_rewrite: bool,
}

impl Maintenance {
    /// Starts from a newly loaded store, with `log_bytes` of log after the `newest` snapshot.
    pub(super) fn new(
        settings: Settings,
        disk: DiskUsage,
        newest: Option<SnapshotAt>,
        log_bytes: u64,
        store: &Measures,
    ) -> Maintenance {
        // A snapshot does not record which of its values have been compacted.
        let has_quota = settings.retention.is_strict() || settings.quota_bytes.is_some();
        let oldest = if has_quota { Revision::default() } else { store.oldest };
        Maintenance {
            settings,
            now: 0,
            disk,
            newest,
            older: Index(0),
            is_corrupt: false,
            round: None,
            last_round: LastRound { started_at: 0, store_bytes: store.bytes, oldest },
            compaction_bytes_max: None,
            checkpoint: CheckpointState::Idle,
            started_with: None,
            failures: 0,
            retry_at: 0,
            compaction_retry_at: 0,
            freeing_until: 0,
            backpressure: Backpressure::default(),
            pins: Pins::default(),
            reclaim: Reclaim::default(),
            history: HistoryDiscards::new(store),
            log_bytes,
            base: *store,
            previous_base_bytes: 0,
            paced_bytes_max: u64::MAX,
            active_at: 0,
            purge_at: 0,
            sent: (Index(0), 0),
        }
    }

    /// The next job, the reason for its round, and whether heavy writes have caused it. The caller
    /// reports the start of the job, or calls [`Maintenance::end_compactions`].
    pub(super) fn poll(&mut self, usage: &Usage) -> Option<(Job, Reason, bool)> {
        if self.is_settling() {
            return None;
        }
        if !self.is_running() {
            self.paced_bytes_max = u64::MAX;
            self.settle_forced_round(usage);
            self.round = self.start_round(usage);
        }
        let is_freeing = self.now < self.freeing_until && usage.store.retired > 0;
        if self.has_job() || is_freeing || self.is_pinned(usage) {
            return None;
        }
        let round = self.round.take()?;
        let job = if round.has_compacted && self.should_interrupt_round(usage, round.reason) {
            self.round = Some(Round { needs_file: false, has_compacted: false, ..round });
            Job::Snapshot
        } else if let Some(left) = round.left.checked_sub(1) {
            self.round = Some(Round { left, has_compacted: false, ..round });
            // Freeing memory and repairs must not depend on the snapshots between steps.
            let is_step =
                round.selection != Selection::Thorough { is_aggressive: true } && !self.is_corrupt;
            let disk_bytes_max =
                if is_step { self.step_bytes_max(usage) } else { self.copy_bytes_max(usage) };
            Job::Compaction { selection: round.selection, since: round.compactions, disk_bytes_max }
        } else {
            let frees_files = self.would_remove_files(usage) && self.now >= self.retry_at;
            (round.needs_file || frees_files).then_some(Job::Snapshot)?
        };
        self.paced_bytes_max = usage.store.bytes + usage.store.mutable + BURST_BYTES;
        Some((job, round.reason, round.is_for_growth))
    }

    fn start_round(&mut self, usage: &Usage) -> Option<Round> {
        let compaction = self.compaction_reason(usage);
        let snapshot = self.snapshot_reason(usage);
        let reason = compaction.or(snapshot)?;
        let is_for_growth = self.is_log_long(usage)
            || self.backlog_reason(usage).is_some()
            || compaction.is_some()
            || usage.is_full()
            || self.is_reclaiming(usage);
        let selection = self.selection(usage, reason);
        if let Selection::Thorough { .. } | Selection::Reclaim { space_is_needed: true } = selection
        {
            let Measures { bytes: store_bytes, oldest, .. } = usage.store;
            self.backpressure.forced_from = self.must_compact(usage).then_some(store_bytes);
            self.last_round = LastRound { started_at: self.now, store_bytes, oldest };
        }
        if reason == Reason::Garbage {
            self.reclaim.on_round(self.now, usage.store.oldest, self.wants_disk_space());
        }
        Some(Round {
            reason,
            is_for_growth,
            follows_discard: self.has_discarded_for_store(usage),
            needs_file: snapshot.is_some(),
            selection,
            has_compacted: false,
            // Each shard may be compacted, and then merged with a neighbor.
            left: 2 * usage.store.shards - 1,
            compactions: usage.store.compactions,
        })
    }

    /// Whether a memory compaction is worthwhile however little it frees.
    pub(super) fn needs_memory(&self, usage: &Usage) -> bool {
        usage.is_full() || self.round.is_some_and(|round| round.follows_discard)
    }

    /// Skips the remaining compactions of the round.
    pub(super) fn end_compactions(&mut self) {
        if let Some(round) = &mut self.round {
            round.left = 0;
        }
    }

    /// It copies at most `disk_bytes` out of files, while the shards may grow to `bytes_max`.
    pub(super) fn on_compaction_started(&mut self, disk_bytes: u64, bytes_max: u64) {
        if let Some(round) = &mut self.round {
            round.has_compacted = true;
        }
        self.compaction_bytes_max = Some(bytes_max);
        self.on_copy_measured(disk_bytes);
    }

    pub(super) fn on_copy_measured(&mut self, disk_bytes: u64) {
        self.reclaim.planned_bytes = disk_bytes;
    }

    /// `freed_bytes` is `None` if the store has declined the copy.
    pub(super) fn on_compacted(&mut self, copy: CopyReport, freed_bytes: Option<u64>) {
        self.compaction_bytes_max = None;
        self.freeing_until = self.now + FREEING_TICKS;
        self.reclaim.on_compacted(copy, freed_bytes.is_some());
        self.compaction_retry_at = 0;
        let Some(freed) = freed_bytes else { return };
        if self.wants_disk_space() {
            // A snapshot that did not fit may fit now.
            self.retry_at = 0;
        }
        self.last_round.store_bytes = self.last_round.store_bytes.saturating_sub(freed);
    }

    /// Memory has run out. The round's snapshot still follows, because it needs none.
    pub(super) fn on_compaction_failed(&mut self) {
        self.compaction_bytes_max = None;
        self.compaction_retry_at = self.now + COMPACTION_RETRY_TICKS;
        self.last_round.oldest = Revision::default();
        self.backpressure.forced_from = None;
        self.reclaim.on_compaction_failed();
        self.end_compactions();
    }

    pub(super) fn start_checkpoint(&mut self, usage: &Usage) -> Layout {
        // Record the headroom now: the previous checkpoint may have ended in this same turn.
        self.update_disk_space(usage);
        let copies = self.snapshot_copies(usage);
        let replaces_older = copies == Copies::One
            && (self.wants_disk_space()
                || self.disk.may_displace_key_copies(usage.store.unwritten));
        let layout = Layout { copies, replaces_older, is_rewrite: self.is_corrupt };
        self.checkpoint = CheckpointState::Writing(layout);
        self.started_with = Some(copies);
        self.previous_base_bytes = self.base.bytes;
        self.base = usage.store;
        self.log_bytes = 0;
        self.reclaim.has_unused_files = false;
        layout
    }

    /// Admits 1/3 of what a snapshot has written. Even with two copies, the next snapshot is then
    /// smaller than a large one, which bounds the memory for new values and the WAL to replay.
    pub(super) fn on_progress(&mut self, written_bytes: u64) {
        self.paced_bytes_max = self.paced_bytes_max.saturating_add(written_bytes / 3);
    }

    /// Whether writes may soon wait for the running snapshot.
    pub(super) fn is_urgent(&self, unevicted_bytes: u64) -> bool {
        self.wants_disk_space()
            || self.log_bytes >= BURST_BYTES / 16
            || unevicted_bytes > self.settings.store_bytes_max / 32
    }

    pub(super) fn on_checkpoint_failed(&mut self, usage: &Usage) {
        self.checkpoint = CheckpointState::Idle;
        self.reclaim.has_unused_files = true;
        self.reclaim.defragmentation = None;
        self.tolerate_unevicted(usage);
        self.retry_at = self.now + (RETRY_TICKS << self.failures.min(RETRY_DOUBLINGS));
        self.failures += 1;
    }

    /// Returns the index up to which this node no longer needs its log; `None` if `at` is obsolete.
    pub(super) fn on_snapshot(&mut self, at: SnapshotAt) -> Option<Index> {
        self.failures = 0;
        self.reclaim.copied_bytes = 0;
        self.reclaim.settled_at = self.now + u64::from(SETTLE_TICKS);
        let state = std::mem::replace(&mut self.checkpoint, CheckpointState::Idle);
        let CheckpointState::Writing(layout) = state else { return None };
        let newest = self.newest_index();
        // A checkpoint at the same index overwrites the corrupt file.
        self.is_corrupt &= at.index < newest || !layout.is_rewrite;
        self.disk.on_snapshot(self.base.bytes, layout.copies, at.index > newest);
        if layout.replaces_older && !self.is_corrupt {
            self.older = at.index;
        } else if at.index > newest {
            self.older = newest;
        }
        self.newest = Some(at);
        Some(self.older)
    }

    /// Starts again from an installed snapshot, except for the running jobs.
    pub(super) fn on_installed(&mut self, usage: &Usage, at: SnapshotAt) {
        self.disk.on_snapshot(usage.store.bytes, self.snapshot_copies(usage), true);
        *self = Maintenance {
            checkpoint: if self.is_writing() { CheckpointState::Obsolete } else { self.checkpoint },
            compaction_bytes_max: self.compaction_bytes_max.map(|_| 0),
            reclaim: self.reclaim.after_install(),
            ..Maintenance::new(self.settings.clone(), self.disk, Some(at), 0, &usage.store)
        };
    }

    pub(super) fn advance(&mut self, ticks: u32) {
        self.now += u64::from(ticks);
        self.disk.advance(ticks);
    }

    /// Records a client read, or the size of new entries.
    pub(super) fn on_activity(&mut self, log_bytes: usize) {
        self.log_bytes += log_bytes as u64;
        self.active_at = self.now;
    }

    pub(super) fn on_corruption(&mut self) {
        self.is_corrupt = true;
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    pub(super) fn newest(&self) -> Option<&SnapshotAt> {
        self.newest.as_ref()
    }

    /// The index of the newest snapshot, or 0 if there is none.
    pub(super) fn newest_index(&self) -> Index {
        self.newest.as_ref().map_or(Index(0), |at| at.index)
    }

    /// Checks the planner's state against itself and against the node, in every turn.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub(super) fn check_invariants(&self, usage: &Usage) {
        let Usage { store, applied, .. } = usage;
        let newest = self.newest_index();
        assert!(self.older <= newest, "snapshot {} is not older than {newest}", self.older);
        assert!(newest <= *applied, "snapshot {newest} is after the applied index {applied}");
        assert!(self.base.changes <= store.changes, "the last checkpoint belongs to another store");
        assert!(store.cheap_superseded <= store.superseded, "inconsistent measures: {store:?}");
        assert!(store.known_garbage <= store.estimated_garbage, "inconsistent measures: {store:?}");

        let latest = self.active_at.max(self.last_round.started_at).max(self.reclaim.started_at);
        assert!(latest <= self.now, "an event at tick {latest} is after tick {}", self.now);

        let is_compacting = self.compaction_bytes_max.is_some();
        let reserves_space = self.reclaim.planned_bytes > 0;
        assert!(is_compacting || !reserves_space, "disk space is reserved without a compaction");
        if let Some(round) = &self.round {
            assert!(round.compactions <= store.compactions, "the round belongs to another store");
            assert!(round.has_compacted || !is_compacting, "a compaction runs outside the round");
        }
    }

    fn is_writing(&self) -> bool {
        self.checkpoint != CheckpointState::Idle
    }

    fn has_job(&self) -> bool {
        self.compaction_bytes_max.is_some() || self.is_writing()
    }

    /// Whether a compaction round, a shard compaction or a checkpoint is in progress.
    fn is_running(&self) -> bool {
        self.round.is_some() || self.has_job()
    }
}

/// What writes may add during a job that makes no progress, in addition to the size of the keys.
const BURST_BYTES: u64 = 64 << 20;
/// How long the next compaction waits for readers to release the shard memory that the previous
/// compaction replaced. Starting earlier would hold the memory of two extra shards.
const FREEING_TICKS: u64 = 10;
/// Ticks until a failed compaction is retried: 30 seconds.
const COMPACTION_RETRY_TICKS: u64 = 3000;
/// The backoff after a failed checkpoint, which doubles from one second to about a minute.
const RETRY_TICKS: u64 = 100;
const RETRY_DOUBLINGS: u32 = 6;
