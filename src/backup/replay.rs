//! Applies archived log entries to a store, up to a recovery target and within a memory limit.
//!
//! # The time of an entry
//!
//! Log time cannot be compared with a recovery time, because it stands still while the cluster is
//! down. Replay uses an upper bound on the wall-clock time at which an entry was proposed, and
//! stops at the first entry whose bound is after the recovery time. A write that started later is
//! therefore never included.
//!
//! The bound is normally the segment's next mark. A node that lagged or restarted has seen entries
//! late, so the bound is tightened with the `Clock` entries of the same term: one leader proposed
//! them by one monotonic clock, at least once per second of writes.

use std::fmt;
use std::ops::ControlFlow;

use super::error::Error;
use super::names::format_time;
use super::segment::Segment;
use crate::proto::command::{Command, Revision, decode_stamped_entry};
use crate::proto::level::Levels;
use crate::raft::{EntryKind, Term};
use crate::store::snapshot::SnapshotMeta;
use crate::store::{self, Pace, Store};
use crate::wal::EntryMeta;

/// The state to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryTarget {
    Latest,
    /// The state at a wall-clock time in Unix milliseconds.
    Time(u64),
    Revision(Revision),
}

impl fmt::Display for RecoveryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoveryTarget::Latest => f.write_str("the latest state"),
            RecoveryTarget::Time(time_ms) => write!(f, "the state at {}", format_time(*time_ms)),
            RecoveryTarget::Revision(revision) => write!(f, "revision {revision}"),
        }
    }
}

/// The resources and the current time for a recovery.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryOptions {
    /// The options of the recovered store. Recovery fails if the store exceeds `split_bytes_max`.
    pub store: store::Options,
    /// The size below which memory compactions try to keep the store.
    pub store_bytes_max: u64,
    /// The memory that a loaded backup may need. A larger backup is refused before it is loaded.
    pub load_bytes_max: u64,
    /// The wall-clock time in Unix milliseconds.
    pub now_ms: u64,
}

/// A store to which archived entries are being applied.
pub(super) struct Replay {
    pub(super) store: Store,
    /// The index, term and membership at the last applied entry.
    pub(super) meta: SnapshotMeta,
    /// A time by which all applied entries had been proposed.
    pub(super) time_ms: u64,
    target: RecoveryTarget,
    options: RecoveryOptions,
    /// The timeline's location, for error messages.
    url: String,
    clock: Option<ClockEntry>,
    /// The store size at which the next memory compaction is due.
    compact_at_bytes: u64,
}

/// The last `Clock` entry.
#[derive(Clone, Copy)]
struct ClockEntry {
    term: Term,
    log_ms: u64,
    /// An upper bound on the wall-clock time at which the entry was proposed.
    wall_ms: u64,
    /// The log time of the last `Clock` entry whose bound came from a mark.
    calibrated_ms: u64,
}

impl Replay {
    /// Starts from a backup that was loaded as `store` and `meta`, and is from `time_ms`.
    pub(super) fn new(
        (store, meta): (Store, SnapshotMeta),
        time_ms: u64,
        target: RecoveryTarget,
        options: RecoveryOptions,
        url: String,
    ) -> Replay {
        let mut replay =
            Replay { store, meta, time_ms, target, options, url, clock: None, compact_at_bytes: 0 };
        replay.schedule_compaction();
        replay
    }

    /// Whether the target is a revision that the store has reached.
    pub(super) fn has_reached_revision(&self) -> bool {
        matches!(self.target, RecoveryTarget::Revision(last) if self.store.revision() >= last)
    }

    /// Applies the entries of a segment that follow the applied index. Breaks at the target.
    pub(super) fn apply_segment(&mut self, segment: &Segment) -> Result<ControlFlow<()>, Error> {
        for (entry, body) in segment.batches.iter().flat_map(|batch| batch.borrowed()) {
            if entry.index <= self.store.applied_index() {
                continue;
            }
            let marked_ms = segment.committed_by(entry.index);
            if self.apply(entry, body, marked_ms)?.is_break() || self.has_reached_revision() {
                return Ok(ControlFlow::Break(()));
            }
            if self.store.bytes() > self.compact_at_bytes {
                self.compact()?;
            }
        }
        // Nothing times leases here, but the store accumulates their changes.
        self.store.take_changed_leases();
        if segment.state_hash.is_some_and(|hash| hash != self.store.state_hash()) {
            return Err(Error::Diverged { url: self.url.clone(), index: segment.last_index() });
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Applies one entry, unless it is after the recovery time.
    fn apply(
        &mut self,
        entry: EntryMeta,
        body: &[u8],
        marked_ms: u64,
    ) -> Result<ControlFlow<()>, Error> {
        assert_eq!(entry.index, self.store.applied_index().next(), "replay skips no entry");
        let decoded = (entry.kind == EntryKind::Command).then(|| decode_stamped_entry(body));
        let log_ms = match decoded {
            Some(Ok((_, Command::Clock { now_ms }, _))) => Some(now_ms),
            _ => None,
        };
        let time_ms = self.entry_time(entry.term, log_ms, marked_ms);
        if matches!(self.target, RecoveryTarget::Time(last_ms) if time_ms > last_ms) {
            return Ok(ControlFlow::Break(()));
        }
        match decoded {
            Some(Ok((owner, mut command, stamp))) if Levels::OWN.supports(&command) => {
                self.limit_expiry(&mut command);
                self.store.apply_stamped(entry.index, owner, &command, stamp);
            }
            Some(_) => return Err(Error::Version { url: self.url.clone() }),
            None => self.store.advance(entry.index),
        }
        if entry.kind == EntryKind::Membership {
            self.meta.membership = body.to_vec();
        }
        (self.meta.index, self.meta.term) = (entry.index, entry.term);
        self.time_ms = self.time_ms.max(time_ms);
        Ok(ControlFlow::Continue(()))
    }

    /// An upper bound on the time at which an entry was proposed. `log_ms` is the time in a `Clock`
    /// entry, and `marked_ms` is the time by which the archiving node had seen the entry.
    fn entry_time(&mut self, term: Term, log_ms: Option<u64>, marked_ms: u64) -> u64 {
        let last = self.clock.filter(|last| last.term == term);
        let Some(log_ms) = log_ms else {
            let next_clock_ms = |last: ClockEntry| last.wall_ms.saturating_add(CLOCK_INTERVAL_MS);
            return last.map_or(marked_ms, |last| marked_ms.min(next_clock_ms(last)));
        };
        let last = last.filter(|last| log_ms.abs_diff(last.calibrated_ms) <= EXTRAPOLATION_MS_MAX);
        // Log time runs at least 7/8 as fast as the leader's monotonic clock.
        let extrapolated = last.map(|last| {
            let elapsed_ms = (log_ms.saturating_sub(last.log_ms) * 8).div_ceil(7);
            ClockEntry { log_ms, wall_ms: last.wall_ms.saturating_add(elapsed_ms), ..last }
        });
        let marked = ClockEntry { term, log_ms, wall_ms: marked_ms, calibrated_ms: log_ms };
        self.clock
            .insert(extrapolated.filter(|it| it.wall_ms < marked_ms).unwrap_or(marked))
            .wall_ms
    }

    /// Drops the leases that would take an expiry beyond the target revision. Each expired lease
    /// that has keys creates a revision of its own.
    fn limit_expiry(&self, command: &mut Command<'_>) {
        if let (RecoveryTarget::Revision(last), Command::ExpireLeases { ids }) =
            (self.target, command)
        {
            let has_keys = |id| self.store.lease(id).is_some_and(|lease| !lease.keys.is_empty());
            let mut changes = (0..ids.len()).filter(|at| has_keys(ids[*at]));
            let allowed = usize::try_from(last.0 - self.store.revision().0).unwrap_or(usize::MAX);
            if let Some(excess) = changes.nth(allowed) {
                ids.truncate(excess);
            }
        }
    }

    /// Frees the versions that history compactions have made unreadable, one shard at a time. The
    /// leader's store fitted at every log index, so a compacted store of the same limit fits too.
    fn compact(&mut self) -> Result<(), Error> {
        let is_full = self.store.counted_bytes() > self.options.store_bytes_max / 4 * 3;
        let before = self.store.compactions();
        while let Some(compaction) = self.store.next_compaction(is_full, is_full, before) {
            let mut compacted = compaction.run(&Pace::default()).map_err(Error::Store)?;
            compacted.force = is_full;
            self.store.adopt(compacted);
            self.store.take_unused();
            if self.store.compactions() - before >= COMPACTIONS_PER_ROUND_MAX {
                break;
            }
        }
        let limit = self.store.capacity().min(self.options.store.split_bytes_max);
        if self.store.bytes() >= limit {
            return Err(Error::TooLarge { bytes: limit, revision: self.store.revision() });
        }
        self.schedule_compaction();
        Ok(())
    }

    /// Lets the store grow by half of its size or of its free space, whichever is less.
    fn schedule_compaction(&mut self) {
        let (bytes, limit) = (self.store.bytes(), self.options.store_bytes_max);
        let free = limit.saturating_sub(self.store.counted_bytes());
        let growth = (bytes / 2).max(GROWTH_BYTES_MIN).min((free / 2).max(limit / 64));
        self.compact_at_bytes = bytes.saturating_add(growth).min(self.store.capacity());
    }
}

/// A leader proposes a `Clock` entry before any write that is this long after the previous one.
const CLOCK_INTERVAL_MS: u64 = 1000;
/// How far log time is trusted without a mark, which limits the effect of a wall-clock step or a
/// suspended leader.
const EXTRAPOLATION_MS_MAX: u64 = 30_000;
const GROWTH_BYTES_MIN: u64 = 32 << 20;
/// More than the splits, merges and compactions that all shards of a store can need.
const COMPACTIONS_PER_ROUND_MAX: u64 = 256;
