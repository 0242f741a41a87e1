//! Schedules memory compactions and checkpoints, and handles completed and received snapshots.
//!
//! A *round* compacts, one at a time, the shards that have enough dead data, and then writes a
//! snapshot if one is needed. [`Node::should_compact`] lists all triggers for memory compaction.
//!
//! Later snapshots must rewrite whatever a compaction has moved. While memory and disk space
//! are plentiful, a round is therefore *selective*: it makes only the compactions that free enough
//! to justify those writes ([`Node::may_be_selective`]).

mod memory;
mod reclaim;
mod retention;

use self::memory::Backpressure;
use self::reclaim::Reclaim;
use super::{
    CheckpointJob, CompactionJob, Node, Output, ReceivedSnapshot, Responder, Response, SendResult,
    SnapshotAt,
};
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::proto::level;
use crate::proto::size::{CompressionRatio, PlainBytes, StoredBytes};
use crate::raft::{Event, Index};
use crate::store::snapshot::Copies;
use crate::store::{Adoption, CompactedShards, Store};

/// The state of snapshots and memory compactions.
///
/// `round`, `compactions` and `checkpoint` are independent: installing a snapshot cancels the
/// compaction round but not running jobs, and the shutdown checkpoint may overlap a compaction.
#[derive(Default)]
pub(super) struct Snapshots {
    pub(super) newest: Option<SnapshotAt>,
    /// The index of the snapshot before `newest`; 0 until this process has taken a snapshot.
    older: Index,
    /// Ticks until the retention of the log is reevaluated.
    purge_ticks: u32,
    /// Whether the newest snapshot was found corrupt, and must be rewritten from the store.
    pub(super) is_corrupt: bool,
    round: Option<CompactionRound>,
    last_round: LastRound,
    compactions: Compactions,
    checkpoint: CheckpointState,
    backoff: Backoff,
    backpressure: Backpressure,
    pub(super) reclaim: Reclaim,
    /// The copies that the last checkpoint keeps, and whether it removes the older snapshot.
    layout: Option<(Copies, bool)>,
    /// The copies with which the last checkpoint of this process was started.
    started_with: Option<Copies>,
    requests: SnapshotRequests,
    /// Bytes appended to the log since the last checkpoint started.
    pub(super) log_bytes: u64,
    /// The store's count of changed keys when the last checkpoint started.
    changes: u64,
    /// The store size at the start of the last two checkpoints, whose files are retained.
    retained_bytes: [u64; 2],
    /// The store size at the start of the latest round, minus the bytes freed since.
    start_bytes: u64,
    /// Ticks since the last appended entry or client read.
    quiet_ticks: u32,
    /// The index after which a follower will need the log once it has loaded or fetched a snapshot,
    /// and the ticks since the transfer.
    sent: Option<(Index, u32)>,
}

/// A series of shard compactions, optionally followed by a snapshot.
#[derive(Clone, Copy, Debug)]
struct CompactionRound {
    /// Whether heavy writes triggered this compaction round, so that another is likely to follow.
    is_for_growth: bool,
    needs_file: bool,
    is_selective: bool,
    /// Whether the round compacts in order to free disk space.
    is_reclaiming: bool,
    /// Whether only the cost of replay triggered this round. Such rounds are frequent, so they are
    /// always selective, and do not postpone the next regular round.
    is_minor: bool,
    /// Whether the round's last job was a compaction, so that a snapshot cannot starve the round.
    has_compacted: bool,
    /// The maximum number of compactions that this round may still start.
    left: usize,
    /// The number of compactions that the store had completed when this round started.
    compactions: u64,
}

/// The state at the start of the last compaction round, used to decide when the next one is due.
#[derive(Default)]
struct LastRound {
    age_ticks: u32,
    /// The store size at the start of the compaction round, minus the bytes freed since.
    store_bytes: u64,
    /// The oldest readable revision at the start of the compaction round.
    examined: Revision,
    /// The same for the last compaction round that was not selective.
    oldest: Revision,
    /// A running sum that spreads write throttling evenly; see [`Node::should_throttle`].
    throttle: u64,
    /// Whether a memory compaction failed, so that it must be retried after a delay.
    has_failed: bool,
}

impl LastRound {
    fn new(store: &Store) -> LastRound {
        let oldest = store.oldest();
        LastRound { store_bytes: store.bytes(), examined: oldest, oldest, ..LastRound::default() }
    }
}

/// The memory compactions, which run on another thread, one at a time.
#[derive(Default)]
struct Compactions {
    /// Whether a shard is being compacted or is catching up with later writes.
    is_running: bool,
    /// Compacted shards that have yet to replace the originals; `None` for a failed compaction.
    finished: Vec<Option<CompactedShards>>,
    /// Ticks for which the next compaction waits for the previous one's memory to be freed.
    freeing_ticks: u32,
}

/// Whether a checkpoint is being written to disk.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum CheckpointState {
    #[default]
    Idle,
    Writing,
    /// The checkpoint replaces a snapshot that was found corrupt before the checkpoint started.
    Rewriting,
}

/// The exponential backoff after failed checkpoints.
#[derive(Default)]
struct Backoff {
    /// The number of consecutive failures.
    failures: u32,
    pause_ticks: u32,
}

#[derive(Default)]
struct SnapshotRequests {
    /// The waiting snapshot requests, each with the minimum index that the snapshot must cover.
    waiting: Vec<(Responder, Index)>,
    /// Whether a checkpoint just failed, so that the snapshot requests still waiting are rejected.
    has_failed: bool,
}

impl Snapshots {
    /// Starts from a newly loaded store, with `log_bytes` of log after the `newest` snapshot.
    pub(super) fn new(newest: Option<SnapshotAt>, log_bytes: u64, store: &Store) -> Snapshots {
        Snapshots {
            newest,
            log_bytes,
            start_bytes: store.bytes(),
            retained_bytes: [store.bytes(), 0],
            last_round: LastRound::new(store),
            ..Snapshots::default()
        }
    }

    /// Assumes that the store still holds the versions of all compacted revisions, as it may if its
    /// snapshot was taken between a history compaction and the next memory compaction.
    pub(super) fn assume_unreclaimed(&mut self) {
        self.last_round.examined = Revision::default();
        self.last_round.oldest = Revision::default();
    }

    /// The index of the newest snapshot, or 0 if there is none.
    pub(super) fn newest_index(&self) -> Index {
        self.newest.as_ref().map_or(Index(0), |at| at.index)
    }

    pub(super) fn is_writing(&self) -> bool {
        self.checkpoint != CheckpointState::Idle
    }

    /// Whether a compaction round, a shard compaction or a checkpoint is in progress.
    fn is_running(&self) -> bool {
        self.round.is_some() || self.compactions.is_running || self.is_writing()
    }

    pub(super) fn advance(&mut self, ticks: u32) {
        self.reclaim.advance(ticks);
        self.quiet_ticks = self.quiet_ticks.saturating_add(ticks);
        self.last_round.age_ticks = self.last_round.age_ticks.saturating_add(ticks);
        self.backoff.pause_ticks = self.backoff.pause_ticks.saturating_sub(ticks);
        self.compactions.freeing_ticks = self.compactions.freeing_ticks.saturating_sub(ticks);
        let sent = self.sent.map(|(index, age)| (index, age.saturating_add(ticks)));
        self.sent = sent.filter(|(_, age)| *age < SNAPSHOT_LOAD_TICKS);
    }

    pub(super) fn on_read(&mut self) {
        self.quiet_ticks = 0;
    }

    pub(super) fn on_append(&mut self, bytes: usize) {
        self.log_bytes += bytes as u64;
        self.quiet_ticks = 0;
    }

    /// Records the result of sending a snapshot. Returns its index if it arrived.
    pub(super) fn on_sent(&mut self, result: SendResult, log_base: Index) -> Option<Index> {
        self.is_corrupt |= result == SendResult::Corrupt;
        if result == SendResult::NoSpace {
            self.sent = Some((log_base, 0));
        }
        let SendResult::Arrived(index) = result else { return None };
        self.sent = Some((index, 0));
        Some(index)
    }

    /// Queues finished compactions for [`Node::take_compacted`].
    pub(super) fn queue_compacted(&mut self, finished: &mut Vec<Option<CompactedShards>>) {
        self.compactions.finished.append(finished);
    }

    /// Queues a client request for a snapshot that covers `index`.
    pub(super) fn request(&mut self, responder: Responder, index: Index) {
        self.requests.waiting.push((responder, index));
    }

    /// Resets the state after a snapshot is installed, except for running jobs and requests.
    fn on_installed(&mut self, at: SnapshotAt, store: &Store) {
        let old = std::mem::replace(self, Snapshots::new(Some(at), 0, store));
        if old.is_writing() {
            self.checkpoint = CheckpointState::Writing;
        }
        self.compactions = Compactions { freeing_ticks: 0, ..old.compactions };
        self.requests.waiting = old.requests.waiting;
        self.reclaim = old.reclaim.after_install();
    }
}

impl Node {
    /// Starts or advances a compaction round (shard compactions, then a snapshot if needed). One
    /// starts when the log or store has grown or the node is idle. Also releases unused memory.
    pub(super) fn maybe_checkpoint(&mut self, output: &mut Output) {
        output.unused_arenas.append(&mut self.store.take_unused());
        self.respond_to_defragmentations();
        if self.is_settling() {
            return;
        }
        if !self.snapshots.is_running() {
            self.settle_forced_round();
            self.snapshots.round = self.due_round();
            if self.snapshots.round.is_some() {
                self.snapshots.start_bytes = self.store.bytes();
            }
            if let Some(round) = self.snapshots.round.filter(|round| !round.is_minor) {
                self.note_forced_round();
                if round.is_reclaiming {
                    self.snapshots.reclaim.on_round(self.store.oldest());
                }
                let before = self.snapshots.last_round.oldest;
                let oldest = if round.is_selective { before } else { self.store.oldest() };
                self.snapshots.last_round = LastRound { oldest, ..LastRound::new(&self.store) };
            }
        }
        let is_freeing = self.snapshots.compactions.freeing_ticks > 0 && self.store.has_retired()
            || self.is_pinned();
        if self.snapshots.compactions.is_running || self.snapshots.is_writing() || is_freeing {
            return;
        }
        if self.should_interrupt_round()
            && let Some(round) = self.snapshots.round
            && let Some(job) = self.start_checkpoint(round.is_for_growth)
        {
            self.snapshots.round =
                Some(CompactionRound { needs_file: false, has_compacted: false, ..round });
            output.checkpoint = Some(job);
            return;
        }
        output.compaction = self.next_compaction();
        if output.compaction.is_none()
            && let Some(round) = self.snapshots.round.take()
            && (round.needs_file
                || self.would_remove_files() && self.snapshots.backoff.pause_ticks == 0)
        {
            output.checkpoint = self.start_checkpoint(round.is_for_growth);
        }
    }

    /// Whether a snapshot must evict values before the next compaction. Compactions copy values
    /// from files into memory, which would block writes for the rest of a long round.
    fn should_interrupt_round(&self) -> bool {
        if !self.snapshots.round.is_some_and(|round| round.has_compacted) {
            return false;
        }
        let is_worthwhile = self.store.unsaved_bytes() >= self.replay_bytes_max();
        !self.snapshots.is_corrupt
            && self.snapshots.backoff.pause_ticks == 0
            && (self.should_evict()
                || self.is_step_pending()
                || is_worthwhile && self.needs_snapshot())
    }

    /// Plans a round of shard compactions and an optional snapshot, if either is due.
    fn due_round(&self) -> Option<CompactionRound> {
        let has_many = self.entries_after_snapshot() >= self.settings.memory.snapshot_entries
            && self.snapshots.backoff.pause_ticks == 0;
        let is_long = has_many || self.snapshots.log_bytes >= self.snapshot_interval();
        let is_wanted = !self.snapshots.requests.waiting.is_empty();
        let is_quiet = self.snapshots.quiet_ticks >= QUIET_TICKS && self.would_start_faster();
        let is_due_again = self.snapshots.last_round.has_failed
            && self.snapshots.last_round.age_ticks >= COMPACTION_RETRY_TICKS;
        let is_needed = is_due_again
            || self.should_retry_checkpoint()
            || self.has_shrunk()
            || self.lacks_second_copy();
        let needs_file = (is_long || is_wanted || is_quiet || is_needed) && self.needs_snapshot();
        let needs_resharding =
            !self.snapshots.last_round.has_failed && self.store.needs_resharding();
        let is_reclaiming = self.has_garbage();
        let should_compact = is_reclaiming
            || needs_resharding
            || self.must_compact()
            || self.should_compact() && self.may_compact();
        let is_slow = self.is_replay_slow() && self.needs_snapshot() || self.should_evict();
        let is_minor = !needs_file && !should_compact;
        let needs_file = needs_file || is_slow;
        let is_for_growth =
            is_long || is_slow || should_compact || self.is_store_full() || self.is_reclaiming();
        // Each shard may be compacted, and then merged with a neighbor.
        let left = 2 * self.store.shards() - 1;
        let compactions = self.store.compactions();
        (needs_file || should_compact).then(|| {
            let is_selective = self.may_be_selective() && !self.has_compacted_history();
            CompactionRound {
                is_for_growth,
                needs_file,
                is_selective: is_selective && !is_reclaiming,
                is_reclaiming,
                is_minor,
                has_compacted: false,
                left,
                compactions,
            }
        })
    }

    /// Whether dead data may stay in memory to save snapshot writes: the store is less than half
    /// full, the disk has space for two more snapshots, and rewriting the store is not trivial.
    fn may_be_selective(&self) -> bool {
        let bytes = self.store.bytes();
        (SELECTIVE_BYTES_MIN..self.arena_bytes_max() / 2).contains(&bytes)
            && bytes < self.disk_usage.headroom_bytes / 2
    }

    /// Whether the store is full, or has enough dead data to make a memory compaction worthwhile.
    fn may_compact(&self) -> bool {
        self.is_store_full() || self.store.is_worth_compacting()
    }

    /// The job that compacts the next shard in the current compaction round, if any is left.
    fn next_compaction(&mut self) -> Option<CompactionJob> {
        let is_full = self.is_store_full();
        let is_aggressive = self.is_nearly_full();
        let may_be_selective = self.may_be_selective();
        let round = self.snapshots.round.as_mut()?;
        round.left = round.left.checked_sub(1)?;
        round.has_compacted = true;
        let CompactionRound { is_for_growth, is_selective, is_minor, compactions, .. } = *round;
        let is_reclaiming = round.is_reclaiming;
        let repair =
            self.snapshots.is_corrupt.then(|| self.store.next_repair_compaction(compactions));
        let mut compaction = if let Some(repair) = repair.flatten() {
            repair
        } else if is_reclaiming {
            self.store.next_reclaiming_compaction(compactions)?
        } else if is_minor || is_selective && may_be_selective {
            self.store.next_profitable_compaction(compactions)?
        } else {
            self.store.next_compaction(is_full, is_aggressive, compactions)?
        };
        self.store.start_compaction(&compaction);
        let bytes_max = if is_reclaiming { self.step_bytes_max() } else { self.copy_bytes_max() };
        self.snapshots.reclaim.set_planned(compaction.limit_disk_bytes(bytes_max));
        self.snapshots.compactions.is_running = true;
        self.snapshots.backpressure.compacting_bytes_max =
            self.store.bytes().saturating_add(compaction.growth_bytes_max());
        Some(CompactionJob { compaction, is_for_growth })
    }

    /// Whether a checkpoint is needed because it would free space on a full disk, or because the
    /// last one is corrupt or failed. Retries back off exponentially.
    fn should_retry_checkpoint(&self) -> bool {
        let is_full = self.would_snapshot_free_space();
        let is_wanted = self.snapshots.is_corrupt || is_full || self.snapshots.backoff.failures > 0;
        self.snapshots.backoff.pause_ticks == 0 && (is_wanted || self.limits.needs_snapshot)
    }

    /// Whether most of a retained snapshot is obsolete, so that replacing it frees disk space.
    fn has_shrunk(&self) -> bool {
        let least = 2 * self.store.bytes() + SHRINK_BYTES_MIN;
        self.snapshots.retained_bytes.iter().any(|&bytes| bytes > least)
            && self.snapshots.backoff.pause_ticks == 0
    }

    /// Whether the node should have two copies of its files, but has one that the WAL cannot
    /// replace, as after a restore or a takeover. The next snapshot writes the second copy.
    fn lacks_second_copy(&self) -> bool {
        self.disk_usage.older_bytes == 0
            && self.log.base().0 > Index(0)
            && self.snapshots.started_with != Some(Copies::Two)
            && self.store.level() >= level::PARITY
            && self.snapshot_copies() == Copies::Two
    }

    /// Whether the store is small enough that shutdown may wait for a checkpoint.
    pub fn can_checkpoint_at_shutdown(&self) -> bool {
        self.store.bytes() <= LAST_BYTES_MAX
    }

    /// The final checkpoint at shutdown, if it would speed up the next start.
    pub fn last_checkpoint(&mut self) -> Option<CheckpointJob> {
        let needs_file =
            !self.snapshots.is_writing() && self.would_start_faster() && self.needs_snapshot();
        needs_file.then(|| self.start_checkpoint(false)).flatten()
    }

    /// Whether a new snapshot would cover more than the newest one, replace a corrupt one, or
    /// free disk space.
    fn needs_snapshot(&self) -> bool {
        self.store.applied_index() > self.snapshots.newest_index()
            || self.snapshots.is_corrupt
            || self.would_remove_files()
    }

    /// Whether so much log follows the newest snapshot that a new one would speed up a restart.
    fn would_start_faster(&self) -> bool {
        self.snapshots.log_bytes >= QUIET_LOG_BYTES.max(self.store.memory_bytes() / 4)
    }

    pub(super) fn start_checkpoint(&mut self, is_for_growth: bool) -> Option<CheckpointJob> {
        let applied = self.store.applied_index();
        let term = self.raft.term_at(applied)?;
        // Record the headroom now: the previous checkpoint may have ended in this same turn.
        self.update_disk_space();
        self.snapshots.checkpoint = if self.snapshots.is_corrupt {
            CheckpointState::Rewriting
        } else {
            CheckpointState::Writing
        };
        self.snapshots.log_bytes = 0;
        self.snapshots.changes = self.changes();
        self.snapshots.retained_bytes = [self.store.bytes(), self.snapshots.retained_bytes[0]];
        self.disk_usage.saved_arena_bytes = self.store.mutable_bytes();
        let mut checkpoint = self.store.checkpoint();
        checkpoint.copies = self.snapshot_copies();
        checkpoint.verify_all = self.snapshots.is_corrupt || self.is_dropping_copy();
        let unwritten_bytes = self.store.unwritten_bytes();
        let replaces_older = checkpoint.copies == Copies::One
            && (self.wants_disk_space()
                || self.disk_usage.may_displace_key_copies(unwritten_bytes));
        let depends_on_wal = checkpoint.copies == Copies::One
            && self.is_sole_voter()
            && self.store.evicted_bytes() > 0
            && (self.snapshots.is_corrupt || self.store.has_corrupt_values());
        self.snapshots.layout = Some((checkpoint.copies, replaces_older));
        self.snapshots.started_with = Some(checkpoint.copies);
        self.snapshots.reclaim.on_checkpoint_started();
        Some(CheckpointJob {
            checkpoint,
            at: SnapshotAt { index: applied, term },
            membership: self.raft.membership_at(applied).membership.clone(),
            is_for_growth,
            replaces_older: replaces_older.then_some(unwritten_bytes),
            last_copy_after: depends_on_wal.then(|| self.log.base().0),
        })
    }

    /// Whether to throttle a write of this size so that the running memory compaction can finish. A
    /// compaction frees memory only after it has caught up with all writes since it started. Once
    /// the store has grown by more than an allowance, an increasing share of writes is throttled,
    /// reaching 100% at twice the allowance, so writes slow down gradually instead of stopping.
    /// This check precedes the full-store check, since the compaction will free memory.
    pub(super) fn should_throttle(&mut self, own_bytes: u64) -> bool {
        if !self.snapshots.is_running() {
            return false;
        }
        let start_bytes = self.snapshots.start_bytes;
        let free = self.arena_bytes_max_at(self.store.saved_bytes()).saturating_sub(start_bytes);
        let allowance = (start_bytes / 2 + COMPACT_BYTES_MIN).min(free / 2);
        let bytes = self.store.bytes() + self.growth.store_bytes + own_bytes;
        let excess = bytes.saturating_sub(start_bytes + allowance).min(allowance);
        if excess == 0 {
            return false;
        }
        self.snapshots.last_round.throttle += excess;
        let must_wait = self.snapshots.last_round.throttle >= allowance;
        if must_wait {
            self.snapshots.last_round.throttle -= allowance;
        }
        must_wait
    }

    /// The amount of log that triggers a snapshot. A snapshot's cost grows with the store, so this
    /// is 2 × the store size, capped at what a restart can replay quickly.
    fn snapshot_interval(&self) -> u64 {
        let least = self.settings.snapshot_log_bytes;
        let store_bytes = self.snapshots.last_round.store_bytes;
        store_bytes.saturating_mul(2).clamp(least, least.saturating_mul(SNAPSHOT_LOG_MAX))
    }

    /// Whether replaying the log after a crash would cost more than a snapshot does now. Replay
    /// takes time per byte and per changed key.
    fn is_replay_slow(&self) -> bool {
        let Some(least) = self.settings.replay_bytes else { return false };
        let changes = self.changes().saturating_sub(self.snapshots.changes);
        let changed_bytes = changes * CHANGE_BYTES;
        let log_bytes = self.snapshots.log_bytes;
        log_bytes >= least && log_bytes >= self.replay_bytes_max()
            || changed_bytes >= least && changed_bytes >= self.store.mutable_bytes() / 4
    }

    /// The amount of log that justifies a snapshot. Replaying 1/16 of what a restart loads adds
    /// little.
    fn replay_bytes_max(&self) -> u64 {
        let least = self.settings.replay_bytes.unwrap_or(u64::MAX);
        least.max(2 * self.store.mutable_bytes()).max(self.store.memory_bytes() / 16)
    }

    fn changes(&self) -> u64 {
        let operations = self.store.operations();
        operations.puts + operations.deletes
    }

    /// Responds to the snapshot requests that are satisfied or have failed.
    pub(super) fn respond_to_snapshots(&mut self) {
        let newest = self.snapshots.newest_index();
        let failed = std::mem::take(&mut self.snapshots.requests.has_failed);
        for (responder, at_least) in std::mem::take(&mut self.snapshots.requests.waiting) {
            if newest >= at_least && !self.snapshots.is_corrupt {
                responder.respond(Response::Snapshot(newest));
            } else if failed {
                responder.refuse(Refusal::NoSpace);
            } else {
                self.snapshots.requests.waiting.push((responder, at_least));
            }
        }
    }

    /// Swaps finished compacted shards into the store. Runs after this iteration's writes are
    /// applied, because readers of the old shards must see those writes once they are acknowledged.
    pub(super) fn take_compacted(&mut self, output: &mut Output) {
        for compacted in std::mem::take(&mut self.snapshots.compactions.finished) {
            self.on_compacted(compacted, output);
        }
    }

    /// Replaces a shard with its compacted copy if that frees enough memory.
    fn on_compacted(&mut self, compacted: Option<CompactedShards>, output: &mut Output) {
        self.snapshots.compactions.is_running = false;
        self.snapshots.reclaim.set_planned(0);
        let Some(mut compacted) = compacted else {
            self.snapshots.last_round.has_failed = true;
            self.snapshots.reclaim.on_compaction_failed();
            // Out of memory: skip the remaining compactions. A snapshot needs no memory.
            self.snapshots.round.iter_mut().for_each(|round| round.left = 0);
            return;
        };
        self.snapshots.compactions.freeing_ticks = FREEING_TICKS;
        compacted.force |= self.is_store_full();
        let freed = compacted.freed_bytes();
        let copy = compacted.copy_report();
        match self.store.adopt(compacted) {
            Adoption::Adopted => {
                self.snapshots.reclaim.on_compacted(copy, true);
                if self.wants_disk_space() {
                    // A snapshot that did not fit may fit now.
                    self.snapshots.backoff.pause_ticks = 0;
                }
                self.snapshots.start_bytes = self.snapshots.start_bytes.saturating_sub(freed);
                self.snapshots.last_round.store_bytes =
                    self.snapshots.last_round.store_bytes.saturating_sub(freed);
            }
            Adoption::Behind(catch_up) => {
                self.snapshots.compactions.is_running = true;
                self.snapshots.reclaim.set_planned(copy.disk_bytes);
                output.catch_up = Some(*catch_up);
            }
            Adoption::Declined => self.snapshots.reclaim.on_compacted(copy, false),
        }
    }

    /// Handles a finished checkpoint.
    pub(super) fn on_checkpoint(&mut self, done: Option<SnapshotAt>, output: &mut Output) {
        self.snapshots.reclaim.on_checkpoint(done.is_some());
        let was_rewrite =
            std::mem::take(&mut self.snapshots.checkpoint) == CheckpointState::Rewriting;
        let Some(at) = done else {
            self.snapshots.requests.has_failed = true;
            self.tolerate_unsaved();
            let backoff = &mut self.snapshots.backoff;
            backoff.pause_ticks = RETRY_TICKS << backoff.failures.min(RETRY_DOUBLINGS);
            backoff.failures += 1;
            return;
        };
        self.store.on_checkpoint();
        self.snapshots.backoff.failures = 0;
        let newest = self.snapshots.newest_index();
        // A checkpoint at the same index overwrites the corrupt file.
        self.snapshots.is_corrupt &= at.index < newest || !was_rewrite;
        // Installing a snapshot has made the checkpoint obsolete if the layout is gone.
        let Some((copies, replaces_older)) = self.snapshots.layout.take() else { return };
        self.disk_usage.on_snapshot(self.snapshots.retained_bytes[0], copies, at.index > newest);
        self.log.snapshot_saved(at.index, at.term);
        if replaces_older && !self.snapshots.is_corrupt {
            self.snapshots.older = at.index;
        } else if at.index > newest {
            self.snapshots.older = newest;
        }
        self.snapshots.newest = Some(at);
        self.purge_unneeded(output);
    }

    /// Handles a snapshot from the leader. The Raft core decides whether to install it.
    pub(super) fn on_snapshot_received(&mut self, received: ReceivedSnapshot, output: &mut Output) {
        let ReceivedSnapshot { from, data, term, at, membership, store } = received;
        if store.level() > self.settings.levels.highest {
            output.level = Some(store.level());
            return;
        }
        let event = Event::SnapshotReceived {
            from,
            data,
            term,
            index: at.index,
            index_term: at.term,
            membership,
        };
        let effects = self.step(event, None, output);
        if effects.install_snapshot {
            self.store.replace(store);
            self.log_time.set(self.store.time_ms());
            self.comparison.forget();
            self.abandon_proposals();
            self.log.purge(at.index.next());
            self.snapshots.on_installed(at, &self.store);
            self.disk_usage.on_snapshot(self.store.bytes(), self.snapshot_copies(), true);
            self.disk_usage.saved_arena_bytes = self.store.mutable_bytes();
        }
    }

    /// Whether a memory compaction is due: the store is nearly full, or has much dead data. Unless
    /// the last compaction left dead values behind, the oldest readable revision must also have
    /// advanced since then, because otherwise there is nothing new to free.
    fn should_compact(&self) -> bool {
        if self.store.oldest() <= self.snapshots.last_round.oldest {
            return self.has_leftover_values() && self.may_compact_aggressively();
        }
        let bytes = self.store.bytes();
        let max = self.arena_bytes_max();
        let before = self.snapshots.last_round.store_bytes;
        let free = max.saturating_sub(before);
        let copied = before.min(self.store.copied_bytes(false));
        let allowed = (copied + COMPACT_BYTES_MIN).min((free / 2).max(max / 64));
        let has_grown = bytes.saturating_sub(before) >= allowed;
        has_grown && self.store.is_worth_compacting()
            || self.is_under_pressure()
            || self.may_compact_aggressively()
            || self.has_compacted_history()
    }

    /// Whether to reclaim memory although the store is not growing: 25% of it is dead, and half of
    /// the revisions since the last compaction round have been dropped from the history. Dead
    /// values that compactions have left behind count only beyond another 25%. Many deleted keys
    /// suffice too, however small they are, because each scan of their range has to skip them.
    fn has_compacted_history(&self) -> bool {
        let oldest = self.store.oldest().0;
        let newest = self.store.revision().0;
        let is_half_compacted = oldest - self.snapshots.last_round.examined.0 >= newest - oldest;
        let is_much = || {
            let quarter = self.store.bytes() / 4;
            let tolerated = if self.may_be_selective() { self.store.leftover_bytes() } else { 0 };
            self.store.dead_bytes() >= quarter.max(RECLAIM_BYTES_MIN)
                && self.store.reclaimable_bytes() >= quarter + tolerated.min(quarter)
        };
        let slows_scans = || {
            let keys = self.store.keys();
            oldest - self.snapshots.last_round.oldest.0 >= newest - oldest
                && self.store.nodes() >= keys + (keys / 4).max(RECLAIM_KEYS_MIN)
        };
        self.snapshots.last_round.age_ticks >= RECLAIM_TICKS
            && (is_half_compacted && is_much() || slows_scans())
    }

    /// Whether old revisions and deleted keys occupy space needed for new data. In a full store a
    /// small amount is enough. The leader then compacts history early, and each node compacts its
    /// memory.
    pub(super) fn is_under_pressure(&self) -> bool {
        let max = self.arena_bytes_max();
        self.is_nearly_full() && self.discardable(self.store.dead_bytes()) > max / 16
            || self.may_compact_aggressively()
                && self.discardable(self.store.reclaimable_bytes()) > max / RECLAIM_DIVISOR
    }

    /// Estimates how much the store can grow if it discards as much history as it may.
    pub(super) fn store_available_bytes(&self) -> StoredBytes {
        let freed = self.discardable(self.store.reclaimable_bytes());
        let max = self.arena_bytes_max_at(self.store.saved_bytes());
        StoredBytes(max.saturating_add(freed).saturating_sub(self.store.bytes()))
    }

    /// An upper bound on how much of its history the store has space to write again. Compression
    /// and value files save at most as much of those values as they save in the whole store.
    pub(super) fn restorable_bytes(&self) -> PlainBytes {
        let (saved, exempt) = (self.store.saved_bytes(), self.exempt_bytes());
        let freed = StoredBytes(self.discardable(self.store.reclaimable_bytes()));
        let kept = StoredBytes(self.store.bytes()).saturating_sub(freed);
        let memory = StoredBytes(self.arena_memory_max()) + StoredBytes(exempt);
        let quota = self.arena_quota().unwrap_or(PlainBytes::MAX);
        let quota = quota.saturating_sub(kept.plain(saved.saturating_sub(self.discardable(saved))));
        memory.saturating_sub(kept).plain(saved + exempt).min(quota)
    }

    /// Estimates how much of `history_bytes` may be freed. With a strict retention, that is the
    /// share of the revisions that were compacted since the last memory compaction.
    fn discardable(&self, history_bytes: u64) -> u64 {
        if !self.settings.retention.is_strict() {
            return history_bytes;
        }
        let since =
            |revision: Revision| revision.0.saturating_sub(self.snapshots.last_round.oldest.0);
        let compacted = u128::from(history_bytes) * u128::from(since(self.store.oldest()));
        (compacted / u128::from(since(self.store.revision()).max(1))) as u64
    }

    /// Whether the store is over 75% full, so that a compaction must free as much as possible.
    fn is_nearly_full(&self) -> bool {
        self.store.bytes() > self.arena_bytes_max() / 4 * 3
    }

    /// Whether the store is full and the pause between compactions that free little has elapsed.
    fn may_compact_aggressively(&self) -> bool {
        let pause_ticks = self.store.copied_bytes(true) / BYTES_PER_TICK;
        self.is_store_full() && u64::from(self.snapshots.last_round.age_ticks) >= pause_ticks
    }

    /// Whether a full store will soon free space, so that clients should retry instead of failing.
    pub(super) fn will_free_space(&self) -> bool {
        let has_new_revisions = self.store.revision() > self.snapshots.last_round.oldest;
        self.snapshots.compactions.is_running
            || has_new_revisions && self.is_under_pressure()
            || self.has_compacted_to_free()
            || self.awaits_member_compaction()
            || self.has_leftover_values()
    }

    /// Whether a full store with a strict retention awaits the memory compaction that frees what a
    /// history compaction has discarded.
    fn has_compacted_to_free(&self) -> bool {
        self.settings.retention.is_strict()
            && self.is_store_full()
            && self.store.oldest() > self.snapshots.last_round.oldest
    }

    /// Whether the last compaction of a full store left enough dead values to justify another.
    fn has_leftover_values(&self) -> bool {
        self.is_store_full()
            && self.disk_usage.has_headroom()
            && self.store.leftover_bytes() > self.arena_bytes_max() / LEFTOVER_DIVISOR
    }

    /// The size limit for the store's arenas (the shards' memory regions): the store limit minus
    /// everything else that [`Store::counted_bytes`] includes. The quota is converted at the
    /// store's compression ratio, and the memory limit at its ratio of total size to memory.
    pub(super) fn arena_bytes_max(&self) -> u64 {
        let compression =
            CompressionRatio::of(StoredBytes(self.store.bytes()), self.store.saved_bytes());
        let converted = |quota| compression.stored(quota).0;
        let memory = match self.exempt_bytes() {
            0 => self.arena_memory_max(),
            exempt => {
                let ratio = self.store.bytes() as f64 / (self.store.bytes() - exempt) as f64;
                (self.arena_memory_max() as f64 * ratio) as u64
            }
        };
        memory.min(self.arena_quota().map_or(u64::MAX, converted))
    }

    /// The share of the quota that is left for the arenas.
    fn arena_quota(&self) -> Option<PlainBytes> {
        let overhead = PlainBytes(self.store.overhead_bytes());
        self.settings.quota_bytes.map(|quota| quota.saturating_sub(overhead))
    }

    /// The limit for the arenas if they save this much, and further values are not compressed.
    fn arena_bytes_max_at(&self, saved_bytes: u64) -> u64 {
        let quota = self.arena_quota().map_or(u64::MAX, |quota| quota.stored(saved_bytes).0);
        self.arena_memory_max().saturating_add(self.exempt_bytes()).min(quota)
    }

    fn arena_memory_max(&self) -> u64 {
        self.store_bytes_max().saturating_sub(self.store.overhead_bytes())
    }
}

/// Growth of the store below this amount does not trigger a compaction.
const COMPACT_BYTES_MIN: u64 = 64 << 20;
/// Rewriting a store below this size costs so little that it is always compacted thoroughly.
const SELECTIVE_BYTES_MIN: u64 = 8 << 20;
/// Ticks without a new entry or a read after which the node is idle: 3 seconds.
const QUIET_TICKS: u32 = 300;
/// How long the next compaction waits for readers to release the shard memory that the previous
/// compaction replaced. Starting earlier would hold the memory of two extra shards.
const FREEING_TICKS: u32 = 10;
/// Ticks until a failed compaction is retried: 30 seconds.
const COMPACTION_RETRY_TICKS: u32 = 3000;
/// How long the log is retained for a follower that is loading a snapshot: 5 minutes.
const SNAPSHOT_LOAD_TICKS: u32 = 30_000;
/// The backoff after a failed checkpoint, which doubles from one second to about a minute.
const RETRY_TICKS: u32 = 100;
const RETRY_DOUBLINGS: u32 = 6;
/// An idle node takes no snapshot for less log than this, which a restart replays quickly.
const QUIET_LOG_BYTES: u64 = 16 << 20;
/// The least disk space that justifies a snapshot of a store that has shrunk.
const SHRINK_BYTES_MIN: u64 = 16 << 20;
/// The largest store for which shutdown waits for a final checkpoint.
const LAST_BYTES_MAX: u64 = 512 << 20;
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
