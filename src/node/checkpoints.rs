//! Schedules memory compactions and checkpoints, and handles completed and received snapshots.
//!
//! A *round* compacts, one at a time, the shards that have enough dead data, and then writes a
//! snapshot if one is needed. [`Node::should_compact`] lists all triggers for memory compaction.

use super::{
    CheckpointJob, CompactionJob, Node, Output, ReceivedSnapshot, Responder, Response, SnapshotAt,
};
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::raft::{Event, Index};
use crate::store::{Adoption, CompactedShards};
use crate::wal::DiskSpace;

/// The state of snapshots and checkpoints.
#[derive(Default)]
pub(super) struct Snapshots {
    pub(super) newest: Option<SnapshotAt>,
    /// The round in progress.
    pub(super) round: Option<Round>,
    /// Whether a shard is being compacted or is catching up with later writes.
    compacting: bool,
    /// Ticks for which the next compaction waits for the previous one's memory to be freed.
    freeing_ticks: u32,
    /// Whether a checkpoint is being written to disk.
    writing: bool,
    /// Whether the newest snapshot was found corrupt, and must be rewritten from the store.
    pub(super) is_suspect: bool,
    /// Whether the checkpoint in progress was started after that corruption was found.
    is_rewriting: bool,
    /// Bytes appended to the log since the last checkpoint started.
    pub(super) log_bytes: u64,
    /// Ticks since the last appended entry or client read.
    pub(super) quiet_ticks: u32,
    /// Ticks since the start of the last round.
    age_ticks: u32,
    /// Whether the last compaction failed, so that another round is due after a delay.
    is_due_again: bool,
    /// The store size at the start of the last round, minus what that round has freed.
    pub(super) store_bytes: u64,
    /// The accumulator that decides which writes are throttled; see `should_throttle`.
    throttle: u64,
    /// The oldest readable revision at the start of the last round.
    pub(super) oldest: Revision,
    /// Requests waiting for a snapshot, each with the minimum index that it must cover.
    pub(super) wanted: Vec<(Responder, Index)>,
    /// Whether the last checkpoint failed, so that the waiting requests must be rejected.
    pub(super) failed: bool,
    /// The index of the last snapshot delivered to a follower, and the ticks since then.
    pub(super) sent: Option<(Index, u32)>,
    /// Finished compactions that the store has yet to adopt.
    pub(super) compacted: Vec<Option<CompactedShards>>,
    /// The number of consecutive failed checkpoints, which determines the retry backoff.
    failures: u32,
    pause_ticks: u32,
}

/// A series of shard compactions, optionally followed by a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// Whether heavy writes triggered the round, so that another is likely to follow.
    is_for_growth: bool,
    needs_file: bool,
    /// The maximum number of further compactions in this round.
    left: usize,
    /// The store's compaction count at the start of the round.
    compactions: u64,
}

impl Snapshots {
    /// Whether a round is in progress.
    fn is_running(&self) -> bool {
        self.round.is_some() || self.compacting || self.writing
    }

    /// Advances the timers by `ticks`. `was_read` means that a client has read since the last turn.
    pub(super) fn advance(&mut self, ticks: u32, was_read: bool) {
        self.quiet_ticks = if was_read { 0 } else { self.quiet_ticks.saturating_add(ticks) };
        self.age_ticks = self.age_ticks.saturating_add(ticks);
        self.pause_ticks = self.pause_ticks.saturating_sub(ticks);
        self.freeing_ticks = self.freeing_ticks.saturating_sub(ticks);
        let sent = self.sent.map(|(index, age)| (index, age.saturating_add(ticks)));
        self.sent = sent.filter(|(_, age)| *age < STARTING_TICKS);
    }
}

impl Node {
    /// Starts a round if the log or the store has grown enough or the node is idle, and advances
    /// the round in progress. Also releases memory that no reader uses.
    pub(super) fn maybe_checkpoint(&mut self, output: &mut Output) {
        output.unread.append(&mut self.store.take_unused());
        if !self.snapshots.is_running() {
            self.snapshots.round = self.due_round();
            if self.snapshots.round.is_some() {
                self.snapshots.is_due_again = false;
                self.snapshots.age_ticks = 0;
                self.snapshots.throttle = 0;
                self.snapshots.store_bytes = self.store.bytes();
                self.snapshots.oldest = self.store.oldest();
            }
        }
        let is_freeing = self.snapshots.freeing_ticks > 0 && self.store.has_retired();
        if self.snapshots.compacting || self.snapshots.writing || is_freeing {
            return;
        }
        output.compaction = self.next_compaction();
        if output.compaction.is_none()
            && let Some(round) = self.snapshots.round.take().filter(|round| round.needs_file)
        {
            output.checkpoint = self.start_checkpoint(round.is_for_growth);
        }
    }

    /// Plans a new round, if one is due.
    fn due_round(&self) -> Option<Round> {
        let is_long = self.snapshots.log_bytes >= self.snapshot_interval();
        let is_wanted = !self.snapshots.wanted.is_empty();
        let is_quiet = self.snapshots.quiet_ticks >= QUIET_TICKS && self.would_start_faster();
        let is_due_again =
            self.snapshots.is_due_again && self.snapshots.age_ticks >= COMPACTION_RETRY_TICKS;
        let is_needed = is_due_again || self.is_wanted_again();
        let needs_file = (is_long || is_wanted || is_quiet || is_needed) && self.lacks_file();
        let needs_resharding = !self.snapshots.is_due_again && self.store.needs_resharding();
        let should_compact = needs_resharding || self.should_compact() && self.may_compact();
        let is_for_growth = is_long || should_compact || self.is_store_full();
        let left = self.store.shards();
        let compactions = self.store.compactions();
        let round = Round { is_for_growth, needs_file, left, compactions };
        (needs_file || should_compact).then_some(round)
    }

    /// Whether a compaction would free something.
    fn may_compact(&self) -> bool {
        self.is_store_full() || self.store.is_worth_compacting()
    }

    /// The next compaction of the round, if there is one.
    fn next_compaction(&mut self) -> Option<CompactionJob> {
        let is_full = self.is_store_full();
        let squeezes = self.is_nearly_full();
        let round = self.snapshots.round.as_mut()?;
        round.left = round.left.checked_sub(1)?;
        let Round { is_for_growth, compactions, .. } = *round;
        let compaction = self.store.next_compaction(is_full, squeezes, compactions)?;
        self.snapshots.compacting = true;
        Some(CompactionJob { compaction, is_for_growth })
    }

    /// Whether a checkpoint is needed because it would free space on a full disk, or because the
    /// last one is corrupt or failed. Retries back off exponentially.
    fn is_wanted_again(&self) -> bool {
        let is_full = self.disk_space != DiskSpace::Available
            && self.log.is_freed_by(self.store.applied_index());
        let is_wanted = self.snapshots.is_suspect || is_full || self.snapshots.failures > 0;
        self.snapshots.pause_ticks == 0 && is_wanted
    }

    /// Whether the store is small enough that shutdown may wait for a checkpoint.
    pub fn checkpoints_soon(&self) -> bool {
        self.store.bytes() <= LAST_BYTES_MAX
    }

    /// The final checkpoint at shutdown, if it would speed up the next start.
    pub fn last_checkpoint(&mut self) -> Option<CheckpointJob> {
        let needs_file = !self.snapshots.writing && self.would_start_faster() && self.lacks_file();
        needs_file.then(|| self.start_checkpoint(false)).flatten()
    }

    /// Whether a new snapshot would cover more than the newest one, or replace a corrupt one.
    fn lacks_file(&self) -> bool {
        let newest = self.snapshots.newest.as_ref().map_or(Index(0), |at| at.index);
        self.store.applied_index() > newest || self.snapshots.is_suspect
    }

    /// Whether the log after the newest snapshot is long compared with the store.
    fn would_start_faster(&self) -> bool {
        self.snapshots.log_bytes >= QUIET_LOG_BYTES.max(self.store.bytes() / 4)
    }

    fn start_checkpoint(&mut self, is_for_growth: bool) -> Option<CheckpointJob> {
        let applied = self.store.applied_index();
        let term = self.raft.term_at(applied)?;
        self.snapshots.writing = true;
        self.snapshots.log_bytes = 0;
        let mut checkpoint = self.store.checkpoint();
        checkpoint.verify_all = self.snapshots.is_suspect;
        self.snapshots.is_rewriting = self.snapshots.is_suspect;
        Some(CheckpointJob {
            checkpoint,
            at: SnapshotAt { index: applied, term },
            membership: self.raft.membership_at(applied).membership.clone(),
            is_for_growth,
        })
    }

    /// Whether a write of this size must wait for the round in progress, whose compactions free
    /// memory only after catching up with all writes since they started. Once the store has grown
    /// by more than an allowance, an increasing and evenly spread share of writes is throttled,
    /// reaching 100% at twice the allowance. Writes thus slow down to the speed of the round
    /// instead of stopping. This check precedes the full-store limit, since the round will free
    /// memory.
    pub(super) fn should_throttle(&mut self, own_bytes: u64) -> bool {
        let start_bytes = self.snapshots.store_bytes;
        let free = self.arena_bytes_max().saturating_sub(start_bytes);
        let allowance = (start_bytes / 2 + COMPACT_BYTES_MIN).min(free / 2);
        let bytes = self.store.bytes() + self.growth.store_bytes + own_bytes;
        let excess = bytes.saturating_sub(start_bytes + allowance).min(allowance);
        if !self.snapshots.is_running() || excess == 0 {
            return false;
        }
        self.snapshots.throttle += excess;
        let must_wait = self.snapshots.throttle >= allowance;
        if must_wait {
            self.snapshots.throttle -= allowance;
        }
        must_wait
    }

    /// The amount of log that triggers a snapshot. A snapshot's cost grows with the store, so this
    /// is 2 × the store size, capped at what a restart can replay quickly.
    fn snapshot_interval(&self) -> u64 {
        let least = self.settings.snapshot_log_bytes;
        let store_bytes = self.snapshots.store_bytes;
        store_bytes.saturating_mul(2).clamp(least, least.saturating_mul(SNAPSHOT_LOG_MAX))
    }

    /// Responds to the snapshot requests that are satisfied or have failed.
    pub(super) fn respond_to_snapshots(&mut self) {
        let newest = self.snapshots.newest.as_ref().map_or(Index(0), |at| at.index);
        let failed = std::mem::take(&mut self.snapshots.failed);
        for (responder, at_least) in std::mem::take(&mut self.snapshots.wanted) {
            if newest >= at_least && !self.snapshots.is_suspect {
                responder.respond(Response::Snapshot(newest));
            } else if failed {
                responder.refuse(Refusal::NoSpace);
            } else {
                self.snapshots.wanted.push((responder, at_least));
            }
        }
    }

    /// Adopts the compacted shards that have arrived. Runs after the turn's writes are applied,
    /// because readers of the old shards must see those writes once they are acknowledged.
    pub(super) fn take_compacted(&mut self, output: &mut Output) {
        for compacted in std::mem::take(&mut self.snapshots.compacted) {
            self.on_compacted(compacted, output);
        }
    }

    /// Adopts a compacted shard if that frees enough memory.
    fn on_compacted(&mut self, compacted: Option<CompactedShards>, output: &mut Output) {
        self.snapshots.compacting = false;
        let Some(mut compacted) = compacted else {
            self.snapshots.is_due_again = true;
            // Out of memory: skip the remaining compactions. A snapshot needs no memory.
            self.snapshots.round.iter_mut().for_each(|round| round.left = 0);
            return;
        };
        self.snapshots.freeing_ticks = FREEING_TICKS;
        compacted.force |= self.is_store_full();
        let freed = compacted.freed_bytes();
        match self.store.adopt(compacted) {
            Adoption::Adopted => {
                self.snapshots.store_bytes = self.snapshots.store_bytes.saturating_sub(freed);
            }
            Adoption::Behind(catch_up) => {
                self.snapshots.compacting = true;
                output.catch_up = Some(*catch_up);
            }
            Adoption::Declined => {}
        }
    }

    /// Handles a finished checkpoint. The log is purged only up to the previous snapshot, so that
    /// the node can recover from either snapshot.
    pub(super) fn on_checkpoint(&mut self, done: Option<SnapshotAt>, output: &mut Output) {
        self.snapshots.writing = false;
        let Some(at) = done else {
            self.snapshots.failed = true;
            self.snapshots.pause_ticks =
                RETRY_TICKS << self.snapshots.failures.min(RETRY_DOUBLINGS);
            self.snapshots.failures += 1;
            return;
        };
        self.snapshots.failures = 0;
        let newest = self.snapshots.newest.as_ref().map_or(Index(0), |newest| newest.index);
        // A checkpoint at the same index overwrites the corrupt file.
        self.snapshots.is_suspect &= at.index < newest || !self.snapshots.is_rewriting;
        if at.index <= newest {
            return;
        }
        self.log.snapshot_saved(at.index, at.term);
        let older = self.snapshots.newest.replace(at).map_or(Index(0), |older| older.index);
        self.purge_log(older.min(self.needed_after()), output);
    }

    /// On a full disk, purges the log up to the newest snapshot instead of the previous one.
    pub(super) fn purge_if_disk_full(&mut self, output: &mut Output) {
        let newest = self.snapshots.newest.as_ref().filter(|_| !self.snapshots.is_suspect);
        if let (DiskSpace::Low | DiskSpace::Exhausted, Some(newest)) = (self.disk_space, newest) {
            self.purge_log(newest.index, output);
        }
    }

    fn purge_log(&mut self, cut: Index, output: &mut Output) {
        if cut > self.log.base().0 {
            self.step(Event::Compact(cut), None, output);
            self.log.purge(cut.next());
        }
    }

    /// The index after which the log is retained, up to a limit, for live followers that lag:
    /// entries are cheaper than a snapshot. A follower that is loading a snapshot may be silent.
    fn needed_after(&self) -> Index {
        let is_long =
            self.raft.log_bytes() > self.snapshot_interval().saturating_mul(LAGGING_LOG_MAX);
        let followers = self.raft.followers().into_iter();
        let followers = followers.filter(|&(_, _, alive)| alive).map(|(_, index, _)| index);
        let starting = self.snapshots.sent.map(|(index, _)| index);
        let needed = followers.chain(starting).filter(|_| !is_long).min();
        needed.unwrap_or(Index(u64::MAX))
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
            let compacting = self.snapshots.compacting;
            let writing = self.snapshots.writing;
            let wanted = std::mem::take(&mut self.snapshots.wanted);
            let store_bytes = self.store.bytes();
            let oldest = self.store.oldest();
            let compacted = std::mem::take(&mut self.snapshots.compacted);
            self.snapshots = Snapshots {
                compacted,
                newest: Some(at),
                compacting,
                writing,
                store_bytes,
                oldest,
                wanted,
                ..Snapshots::default()
            };
        }
    }

    /// Whether a memory compaction is due. Nothing can be freed until history has been compacted,
    /// unless the last compaction left dead data. After that, one is due if the store is full, or
    /// has much dead data and has grown by the amount to copy or by half its free space.
    fn should_compact(&self) -> bool {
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
    fn is_nearly_full(&self) -> bool {
        self.store.bytes() > self.arena_bytes_max() / 4 * 3
    }

    /// Whether the store is full, and enough time has passed to allow another low-yield compaction.
    fn may_squeeze(&self) -> bool {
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
    fn has_left_dead(&self) -> bool {
        self.is_store_full() && self.store.leftover_bytes() > self.arena_bytes_max() / LEFT_SHARE
    }

    /// The size limit for the store's arenas: the store limit minus the sessions, which are stored
    /// outside the arenas.
    pub(super) fn arena_bytes_max(&self) -> u64 {
        self.settings.store_bytes_max.saturating_sub(self.store.metadata_bytes())
    }
}

/// Growth of the store below this amount does not trigger a compaction.
const COMPACT_BYTES_MIN: u64 = 64 << 20;
/// Ticks without a new entry or a read after which the node is idle: 3 seconds.
const QUIET_TICKS: u32 = 300;
/// How long the next compaction waits for readers to release the arena that the previous one
/// replaced. Starting earlier would hold the memory of two extra shards.
const FREEING_TICKS: u32 = 10;
/// Ticks until a failed compaction is retried: 30 seconds.
const COMPACTION_RETRY_TICKS: u32 = 3000;
/// How long the log is retained for a follower that is loading a snapshot: 5 minutes.
const STARTING_TICKS: u32 = 30_000;
/// The backoff after a failed checkpoint, which doubles from one second to about a minute.
const RETRY_TICKS: u32 = 100;
const RETRY_DOUBLINGS: u32 = 6;
/// A restart replays this much log quickly, so an idle node takes no snapshot for less.
const QUIET_LOG_BYTES: u64 = 16 << 20;
/// The largest store for which shutdown waits for a final checkpoint.
const LAST_BYTES_MAX: u64 = 512 << 20;
/// The maximum snapshot interval, as a multiple of the configured `snapshot_log_bytes`.
const SNAPSHOT_LOG_MAX: u64 = 4;
/// The maximum log retained for lagging followers, as a multiple of the snapshot interval.
const LAGGING_LOG_MAX: u64 = 4;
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
