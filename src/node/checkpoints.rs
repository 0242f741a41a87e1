//! When a checkpoint or a compaction is due, and what follows from one that is complete or
//! received.
//!
//! A *round* compacts the parts of the store that are worth it, one after the other. Then it writes
//! a snapshot, if one is wanted.

use super::{
    Answer, Asker, CheckpointJob, CompactionJob, Node, Output, ReceivedSnapshot, SnapshotAt,
};
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::raft::{Event, Index};
use crate::store::{Adoption, Compacted};
use crate::wal::Room;

/// The state of snapshots and checkpoints.
#[derive(Default)]
pub(super) struct Snapshots {
    pub(super) newest: Option<SnapshotAt>,
    /// The round under way.
    pub(super) round: Option<Round>,
    /// A part is being compacted or brought up to date.
    pub(super) compacting: bool,
    /// Ticks for which the next compaction still waits for the memory of the last one.
    pub(super) freeing_ticks: u32,
    /// A checkpoint's file is not written yet.
    pub(super) writing: bool,
    /// The newest one was found damaged. It is written again from the store, which is sound.
    pub(super) is_suspect: bool,
    /// The checkpoint under way was begun for that reason, or also for it.
    pub(super) is_mending: bool,
    /// Bytes that were added to the log since the newest was begun.
    pub(super) log_bytes: u64,
    /// Ticks since the last entry or read of a client.
    pub(super) quiet_ticks: u32,
    /// Ticks since the begin of the last round.
    pub(super) age_ticks: u32,
    /// The last compaction failed. Another round is due after a while.
    pub(super) is_due_again: bool,
    /// The size of the store at the begin of the last round, without what that has freed.
    pub(super) store_bytes: u64,
    /// The share that recent writes have added towards the next write that must wait for a
    /// checkpoint; see `outruns_checkpoint`.
    pub(super) beyond: u64,
    /// The oldest readable revision at the last round.
    pub(super) oldest: Revision,
    /// Requests that wait for a snapshot, and the least index of each.
    pub(super) wanted: Vec<(Asker, Index)>,
    /// The last checkpoint failed, and the waiting requests must be told.
    pub(super) failed: bool,
    /// The index of the last snapshot that a follower has received, and the ticks since then.
    pub(super) sent: Option<(Index, u32)>,
    /// Compactions that have ended, for the store to move to.
    pub(super) compacted: Vec<Option<Compacted>>,
    /// Checkpoints that have failed since the last good one, and the ticks until the next try.
    pub(super) failures: u32,
    pub(super) pause_ticks: u32,
}

/// Some compactions, and a snapshot after them; see the module.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// It is due because of heavy writes. If these go on, another one follows.
    is_for_growth: bool,
    needs_file: bool,
    /// How many more compactions it may have.
    left: usize,
    /// The store's compactions before it.
    compactions: u64,
}

impl Snapshots {
    /// Whether a round is under way.
    pub(super) fn is_running(&self) -> bool {
        self.round.is_some() || self.compacting || self.writing
    }

    /// So many ticks have passed since the last turn, and a client has read or not.
    pub(super) fn count(&mut self, ticks: u32, was_read: bool) {
        self.quiet_ticks = if was_read { 0 } else { self.quiet_ticks.saturating_add(ticks) };
        self.age_ticks = self.age_ticks.saturating_add(ticks);
        self.pause_ticks = self.pause_ticks.saturating_sub(ticks);
        self.freeing_ticks = self.freeing_ticks.saturating_sub(ticks);
        let sent = self.sent.map(|(index, age)| (index, age.saturating_add(ticks)));
        self.sent = sent.filter(|(_, age)| *age < STARTING_TICKS);
    }
}

impl Node {
    /// Begins a round when the log or the store has grown enough since the last, or when the node
    /// is idle, and goes on with the one under way. Also frees memory without readers.
    pub(super) fn maybe_checkpoint(&mut self, output: &mut Output) {
        output.unread.append(&mut self.store.take_unread());
        if !self.snapshots.is_running() {
            self.snapshots.round = self.due_round();
            if self.snapshots.round.is_some() {
                self.snapshots.is_due_again = false;
                self.snapshots.age_ticks = 0;
                self.snapshots.beyond = 0;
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
            output.checkpoint = self.begin_checkpoint(round.is_for_growth);
        }
    }

    /// The round that is due now, if one is.
    fn due_round(&self) -> Option<Round> {
        let is_long = self.snapshots.log_bytes >= self.snapshot_interval();
        let is_wanted = !self.snapshots.wanted.is_empty();
        let is_quiet = self.snapshots.quiet_ticks >= QUIET_TICKS && self.would_start_faster();
        let is_due_again = self.snapshots.is_due_again && self.snapshots.age_ticks >= AGAIN_TICKS;
        let is_needed = is_due_again || self.is_wanted_again();
        let needs_file = (is_long || is_wanted || is_quiet || is_needed) && self.lacks_file();
        let has_unfit_parts = !self.snapshots.is_due_again && self.store.has_unfit_parts();
        let should_compact = has_unfit_parts || self.should_compact() && self.may_compact();
        let is_for_growth = is_long || should_compact || self.is_store_full();
        let (left, compactions) = (self.store.parts(), self.store.compactions());
        let round = Round { is_for_growth, needs_file, left, compactions };
        (needs_file || should_compact).then_some(round)
    }

    /// Whether a compaction would free something.
    fn may_compact(&self) -> bool {
        self.is_store_full() || self.store.is_worth_compacting()
    }

    /// The next compaction of the round, if there is one.
    fn next_compaction(&mut self) -> Option<CompactionJob> {
        let (is_full, squeezes) = (self.is_store_full(), self.is_nearly_full());
        let round = self.snapshots.round.as_mut()?;
        round.left = round.left.checked_sub(1)?;
        let Round { is_for_growth, compactions, .. } = *round;
        let compaction = self.store.next_compaction(is_full, squeezes, compactions)?;
        self.snapshots.compacting = true;
        Some(CompactionJob { compaction, is_for_growth })
    }

    /// Whether the disk is full and a checkpoint would free a part of it, or the last one is
    /// damaged or has failed. The pause after each failure doubles.
    fn is_wanted_again(&self) -> bool {
        let is_full = self.room != Room::Ample && self.log.is_freed_by(self.store.applied_index());
        let is_wanted = self.snapshots.is_suspect || is_full || self.snapshots.failures > 0;
        self.snapshots.pause_ticks == 0 && is_wanted
    }

    /// Whether a checkpoint takes only a moment, so that a node which is about to stop waits for
    /// it.
    pub fn checkpoints_soon(&self) -> bool {
        self.store.bytes() <= LAST_BYTES_MAX
    }

    /// The checkpoint of a node that is about to stop, if it makes the next start faster.
    pub fn last_checkpoint(&mut self) -> Option<CheckpointJob> {
        let needs_file = !self.snapshots.writing && self.would_start_faster() && self.lacks_file();
        needs_file.then(|| self.begin_checkpoint(false)).flatten()
    }

    /// Whether a new snapshot would hold more than the newest one, or replace a damaged one.
    fn lacks_file(&self) -> bool {
        let newest = self.snapshots.newest.as_ref().map_or(Index(0), |at| at.index);
        self.store.applied_index() > newest || self.snapshots.is_suspect
    }

    /// Whether the log after the newest snapshot is long beside the store.
    fn would_start_faster(&self) -> bool {
        self.snapshots.log_bytes >= QUIET_LOG_BYTES.max(self.store.bytes() / 4)
    }

    fn begin_checkpoint(&mut self, is_for_growth: bool) -> Option<CheckpointJob> {
        let applied = self.store.applied_index();
        let term = self.raft.term_at(applied)?;
        self.snapshots.writing = true;
        self.snapshots.log_bytes = 0;
        let mut checkpoint = self.store.checkpoint();
        checkpoint.reads_all = self.snapshots.is_suspect;
        self.snapshots.is_mending = self.snapshots.is_suspect;
        Some(CheckpointJob {
            checkpoint,
            at: SnapshotAt { index: applied, term },
            membership: self.raft.membership_at(applied).membership.clone(),
            is_for_growth,
        })
    }

    /// Whether a write of so many bytes must wait for the round that is under way. Its compactions
    /// have to catch up with the writes since their begin before memory is freed. Beyond an
    /// ample amount an increasing share of the writes must wait, evenly spread, and from twice that
    /// amount on all. So writes are slowed down to the speed of the checkpoint, and not stopped
    /// until it is done. This rule comes before the one for a full store, since room will be freed.
    pub(super) fn outruns_checkpoint(&mut self, own_bytes: u64) -> bool {
        let begun_with = self.snapshots.store_bytes;
        let room = self.arena_bytes_max().saturating_sub(begun_with);
        let ample = (begun_with / 2 + COMPACT_BYTES_MIN).min(room / 2);
        let bytes = self.store.bytes() + self.growth.store_bytes + own_bytes;
        let beyond = bytes.saturating_sub(begun_with + ample).min(ample);
        if !self.snapshots.is_running() || beyond == 0 {
            return false;
        }
        self.snapshots.beyond += beyond;
        let must_wait = self.snapshots.beyond >= ample;
        if must_wait {
            self.snapshots.beyond -= ample;
        }
        must_wait
    }

    /// Bytes of log that make a snapshot due. A snapshot costs as much as the store is large. So a
    /// large store waits for twice its size in log, up to the amount that a restart can read in
    /// time.
    fn snapshot_interval(&self) -> u64 {
        let (least, held) = (self.settings.snapshot_log_bytes, self.snapshots.store_bytes);
        held.saturating_mul(2).clamp(least, least.saturating_mul(SNAPSHOT_LOG_MAX))
    }

    /// Answers the requests whose snapshot is complete.
    pub(super) fn answer_snapshots(&mut self) {
        let newest = self.snapshots.newest.as_ref().map_or(Index(0), |at| at.index);
        let failed = std::mem::take(&mut self.snapshots.failed);
        for (asker, at_least) in std::mem::take(&mut self.snapshots.wanted) {
            if newest >= at_least && !self.snapshots.is_suspect {
                asker.answer(Answer::Snapshot(newest));
            } else if failed {
                asker.refuse(Refusal::NoSpace);
            } else {
                self.snapshots.wanted.push((asker, at_least));
            }
        }
    }

    /// The store moves to the compacted parts that have arrived. This comes after the writes of the
    /// turn: whoever reads the old parts must see them before they are answered.
    pub(super) fn take_compacted(&mut self, output: &mut Output) {
        for compacted in std::mem::take(&mut self.snapshots.compacted) {
            self.on_compacted(compacted, output);
        }
    }

    /// The store moves to a compacted part, if that frees enough.
    fn on_compacted(&mut self, compacted: Option<Compacted>, output: &mut Output) {
        self.snapshots.compacting = false;
        let Some(mut compacted) = compacted else {
            self.snapshots.is_due_again = true;
            // There was no memory, and a snapshot needs none.
            self.snapshots.round.iter_mut().for_each(|round| round.left = 0);
            return;
        };
        self.snapshots.freeing_ticks = FREEING_TICKS;
        compacted.is_wanted |= self.is_store_full();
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

    /// A checkpoint is durable. The log is cut back to the checkpoint before it, so that it
    /// completes both snapshots.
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
        // The file of the same name is written anew.
        self.snapshots.is_suspect &= at.index < newest || !self.snapshots.is_mending;
        if at.index <= newest {
            return;
        }
        self.log.snapshot_saved(at.index, at.term);
        let older = self.snapshots.newest.replace(at).map_or(Index(0), |older| older.index);
        self.cut_log(older.min(self.needed_after()), output);
    }

    /// On a full disk only that part of the log is kept which the newest snapshot lacks.
    pub(super) fn spare_disk(&mut self, output: &mut Output) {
        let newest = self.snapshots.newest.as_ref().filter(|_| !self.snapshots.is_suspect);
        if let (Room::Reserve | Room::None, Some(newest)) = (self.room, newest) {
            self.cut_log(newest.index, output);
        }
    }

    fn cut_log(&mut self, cut: Index, output: &mut Output) {
        if cut > self.log.base().0 {
            self.step(Event::Compact(cut), None, output);
            self.log.purge(cut.next());
        }
    }

    /// The log is kept for followers that lag and were heard lately, up to a limit: entries cost
    /// less than a snapshot. One that has received a snapshot may be silent while it loads that.
    fn needed_after(&self) -> Index {
        let is_long =
            self.raft.log_bytes() > self.snapshot_interval().saturating_mul(LAGGARDS_LOG_MAX);
        let followers = self.raft.followers().into_iter();
        let followers = followers.filter(|&(_, _, alive)| alive).map(|(_, index, _)| index);
        let starting = self.snapshots.sent.map(|(index, _)| index);
        let needed = followers.chain(starting).filter(|_| !is_long).min();
        needed.unwrap_or(Index(u64::MAX))
    }

    /// A snapshot came from a leader; the core decides whether it replaces what is here.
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
            self.log_time.know(self.store.time_ms());
            self.comparison.forget();
            self.abandon_proposals();
            self.log.purge(at.index.next());
            let (compacting, writing) = (self.snapshots.compacting, self.snapshots.writing);
            let wanted = std::mem::take(&mut self.snapshots.wanted);
            let (store_bytes, oldest) = (self.store.bytes(), self.store.oldest());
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
}

/// A store that has grown by less needs no compaction.
pub(super) const COMPACT_BYTES_MIN: u64 = 64 << 20;
/// Ticks without a new entry and without a read after which it is quiet: 3 seconds.
const QUIET_TICKS: u32 = 300;
/// Readers soon leave the arena that a compaction has replaced. The next one waits so long for
/// that, since it would take the memory of a second part.
const FREEING_TICKS: u32 = 10;
/// Ticks until a failed compaction is tried again: 30 seconds.
const AGAIN_TICKS: u32 = 3000;
/// A follower that starts with a snapshot needs the log after it for so long at most: 5 minutes.
const STARTING_TICKS: u32 = 30_000;
/// The pause after a checkpoint that failed: a second, and a minute in the end.
const RETRY_TICKS: u32 = 100;
const RETRY_DOUBLINGS: u32 = 6;
/// A restart reads this much log in a moment.
const QUIET_LOG_BYTES: u64 = 16 << 20;
/// A node that is to stop would wait too long for a larger store.
const LAST_BYTES_MAX: u64 = 512 << 20;
/// A large store is written again after this much log, in units of the log that makes a small
/// store's snapshot due.
const SNAPSHOT_LOG_MAX: u64 = 4;
/// Log that is kept for followers that lag, in units of the log that makes a new snapshot due.
const LAGGARDS_LOG_MAX: u64 = 4;
