//! Applies archived log entries to a store, up to a recovery target and within a memory limit.
//!
//! # The time of an entry
//!
//! The time of a write is the stamp that its leader gave it, which `quicraft history` shows. Replay
//! stops before the first write that is stamped after the recovery time. It warns if that point is
//! uncertain:
//!
//! - A write from before feature level 9 has no stamp, only the time by which it was archived.
//! - If a clock was set back, a time can occur twice. Replay looks for this in the backup's history
//!   and in the segments that follow the stop.

use std::fmt;
use std::ops::ControlFlow;

use super::error::Error;
use super::names::format_time;
use super::segment::Segment;
use crate::proto::command::{Command, Op, Revision, decode_stamped_entry};
use crate::proto::level::Levels;
use crate::raft::{EntryKind, Index};
use crate::store::snapshot::SnapshotMeta;
use crate::store::{self, Pace, RevisionAtTime, Scratch, Store};
use crate::wal::EntryMeta;

/// The state to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryTarget {
    Latest,
    /// The state at a wall-clock time in Unix milliseconds.
    Time(u64),
    Revision(Revision),
}

impl RecoveryTarget {
    /// Whether the target is a time that excludes a write at `time_ms`.
    pub(super) fn is_before(self, time_ms: u64) -> bool {
        matches!(self, RecoveryTarget::Time(last_ms) if last_ms < time_ms)
    }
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
#[derive(Clone, Debug)]
pub struct RecoveryOptions {
    /// The options of the recovered store. Recovery fails if the store exceeds `split_bytes_max`.
    pub store: store::Options,
    pub scratch: Scratch,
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
    /// Why the recovered state may not be the one at the recovery time.
    pub(super) uncertainty: Option<&'static str>,
    /// Whether the target is a time, and a write after that time has been found.
    pub(super) has_reached_time: bool,
    /// The store size at which the next memory compaction is due.
    compact_at_bytes: u64,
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
        let is_ambiguous = matches!(target, RecoveryTarget::Time(time_ms)
            if matches!(store.revision_by_stamps(time_ms), RevisionAtTime::Ambiguous(..)));
        let mut replay = Replay {
            store,
            meta,
            time_ms,
            target,
            options,
            url,
            uncertainty: is_ambiguous.then_some(CLOCK_SET_BACK),
            has_reached_time: false,
            compact_at_bytes: 0,
        };
        replay.schedule_compaction();
        replay
    }

    /// Whether the target is a revision that the store has reached.
    pub(super) fn has_reached_revision(&self) -> bool {
        matches!(self.target, RecoveryTarget::Revision(last) if self.store.revision() >= last)
    }

    /// Processes the next segment. Breaks if no further segment is needed. The entries between the
    /// recovery time and `search_end` are searched for that time.
    pub(super) fn on_segment(
        &mut self,
        segment: &Segment,
        search_end: Index,
    ) -> Result<ControlFlow<()>, Error> {
        if !self.has_reached_time && self.apply_segment(segment)?.is_continue() {
            return Ok(ControlFlow::Continue(()));
        }
        let RecoveryTarget::Time(last_ms) = self.target else { return Ok(ControlFlow::Break(())) };
        self.has_reached_time = true;
        for (entry, body) in segment.batches.iter().flat_map(|batch| batch.borrowed()) {
            if entry.index > self.store.applied_index()
                && entry.kind == EntryKind::Command
                && let Ok((_, _, Some(stamp))) = decode_stamped_entry(body)
                && stamp.time_ms.is_some_and(|time_ms| time_ms <= last_ms)
            {
                self.uncertainty.get_or_insert(CLOCK_SET_BACK);
            }
        }
        let is_done = segment.last_index() >= search_end || self.uncertainty.is_some();
        Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Applies the entries of a segment that follow the applied index. Breaks at the target.
    fn apply_segment(&mut self, segment: &Segment) -> Result<ControlFlow<()>, Error> {
        for (entry, body) in segment.batches.iter().flat_map(|batch| batch.borrowed()) {
            if entry.index <= self.store.applied_index() {
                continue;
            }
            let marked_ms = segment.committed_by(entry.index);
            if self.apply(entry, body, marked_ms)?.is_break() || self.has_reached_revision() {
                return Ok(ControlFlow::Break(()));
            }
            self.store.maybe_spill(&self.options.scratch).map_err(Error::Store)?;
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
        // A stamp without a time has the time of the previous stamp.
        let (time_ms, uncertainty) = match &decoded {
            Some(Ok((_, _, Some(stamp)))) => (stamp.time_ms.unwrap_or(0), None),
            Some(Ok((_, command, None))) if self.needs_time(command) => {
                (marked_ms, Some(NO_STAMPS))
            }
            _ => (0, None),
        };
        if self.target.is_before(time_ms) {
            self.uncertainty = self.uncertainty.or(uncertainty);
            return Ok(ControlFlow::Break(()));
        }
        match decoded {
            Some(Ok((owner, mut command, stamp))) if Levels::OWN.supports(&command) => {
                self.limit_expiry(&mut command);
                if let Command::Write { op, .. } | Command::WriteOnce { op, .. } = &command {
                    self.store.check_values(op).map_err(|error| Error::Store(error.into()))?;
                }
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

    /// Whether a command without a stamp may be a client's change, rather than the cluster's own.
    fn needs_time(&self, command: &Command<'_>) -> bool {
        match command {
            Command::Write { op, .. } | Command::WriteOnce { op, .. } => {
                !self.store.expects_stamps() || !matches!(op, Op::Users(_))
            }
            command => matches!(command, Command::ExpireLeases { .. }),
        }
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
            self.store.maybe_spill(&self.options.scratch).map_err(Error::Store)?;
            if self.store.compactions() - before >= COMPACTIONS_PER_ROUND_MAX {
                break;
            }
        }
        let limit = self.store.capacity().min(self.options.store.split_bytes_max);
        if self.store.memory_bytes() >= limit || self.store.bytes() >= self.store.capacity() {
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

const NO_STAMPS: &str =
    "an older version did not record the times of its writes, so earlier writes may be missing";
const CLOCK_SET_BACK: &str = "the cluster's clock was set back, so that time occurred twice";
const GROWTH_BYTES_MIN: u64 = 32 << 20;
/// More than the splits, merges and compactions that all shards of a store can need.
const COMPACTIONS_PER_ROUND_MAX: u64 = 256;
