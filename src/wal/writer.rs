//! The sync thread's half of the WAL: encodes, writes and fsyncs records, rotates and purges
//! segments, and updates the mark file that lists them.
//!
//! A file is never written again after a write to it failed for lack of space, because the kernel
//! may later report success for pages that it has dropped.

use std::collections::VecDeque;
use std::sync::Arc;

use super::active::{ActiveSegment, BUFFER_BYTES_RETAINED};
use super::format::{Codec, HARD_BYTES, Kind, RecordHeader, encode_vote, mix, record_bytes};
use super::free_space::{FreeBytes, FreeSpace};
use super::mark::{Mark, MarkFile};
use super::membership;
use super::next_segment::{BlankSegment, NextSegment, SegmentSpec};
use super::scan::TailRecord;
use super::segment::{
    self, PREAMBLE_BYTES, REPAIR_SUFFIX, SEGMENT, SEGMENT_HEADER_BYTES, SegmentHeader, SegmentInfo,
    TORN, path, segment_path,
};
use super::{
    Batch, EntryLocation, Error, LogDir, Options, Ordinal, Record, SegmentMap, WriteOutcome,
};
use crate::disk::{self, AlignedBuffer, BLOCK_BYTES, Lock, Reserve, SpaceLimit};
use crate::raft::{HardState, Index, Term};

/// The writer's durability report, which is passed to [`super::Log::on_persisted`].
#[derive(Debug)]
pub struct Persisted {
    /// All records up to this ordinal are durable.
    pub durable: Ordinal,
    pub space: DiskSpace,
    pub free: FreeBytes,
    /// The on-disk locations of the entries of each newly durable batch.
    pub(super) locations: Vec<(Ordinal, Vec<EntryLocation>)>,
    pub(super) opened: Vec<SegmentMap>,
    /// The oldest remaining segment. Earlier segments have been deleted.
    pub(super) first_segment: u32,
}

/// How much disk space the WAL has for further records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskSpace {
    /// The next segment is ready or being preallocated.
    #[default]
    Available,
    /// The disk is too full to preallocate the next segment. Only the rest of the active segment
    /// remains, so writes that add data must be rejected.
    Low,
    /// The active segment is full too. Records are queued in order, and [`Writer::idle`] writes
    /// them once space is available. This is not a failure, and nothing is lost.
    Exhausted,
}

/// Writes WAL records to disk from a single thread, and holds the directory lock.
///
/// Records are numbered consecutively, and the first error is permanent. A segment is never written
/// again after a write to it failed for lack of space: the records that it may lack are kept in
/// `carried` and written first to the next segment.
#[derive(Debug)]
pub struct Writer {
    log_dir: LogDir,
    options: Options,
    incarnation: u64,
    pub(super) mark: MarkFile,
    reserve: Arc<Reserve>,
    next_seq: u32,
    /// Whether this writer is producing a repaired WAL that is not in use yet. See
    /// [`super::CorruptLog::repair`].
    is_repairing: bool,
    /// The segment being written. `None` only until [`super::open`] creates the first one.
    active: Option<ActiveSegment>,
    next_segment: NextSegment,
    /// All segments, oldest first; the last is the active one.
    segments: VecDeque<SegmentInfo>,
    /// Segments with a lower sequence number are obsolete, because a snapshot replaced the log.
    pub(super) obsolete_before: u32,
    /// The on-disk ordinal and `body_crc` of the last encoded record.
    last_ordinal: u64,
    last_crc: u32,
    /// The on-disk sequence number of the last record covered by an fsync.
    durable: u64,
    pub(super) hard: HardState,
    pub(super) snapshot: Option<(Index, Term)>,
    /// The index and term of the last entry or, if the log is empty, those that precede the log.
    pub(super) last: (Index, Term),
    opened: Vec<SegmentMap>,
    /// The ordinal of the last durable [`Record`].
    persisted: Ordinal,
    unsynced: Unsynced,
    /// Records that are waiting for disk space.
    backlog: VecDeque<(Ordinal, Record)>,
    /// The locations of the entries already encoded from the first batch in `backlog`.
    partial: Vec<EntryLocation>,
    /// The disk space state and oldest segment that were last reported to the `Log`.
    reported: (DiskSpace, u32),
    /// The body of the membership file, if the disk was too full for it.
    unwritten_membership: Option<Vec<u8>>,
    free_space: FreeSpace,
    failure: Option<Error>,
    _lock: Box<dyn Lock>,
}

/// Records rewritten to a new WAL segment, in log order, with their new locations.
pub(super) type MovedRecords = Vec<(TailRecord, EntryLocation)>;

/// WAL writer state for records that are not yet durable.
#[derive(Debug, Default)]
struct Unsynced {
    /// The log state as of the last fsync.
    synced: LogState,
    /// Records whose write failed on a full disk. They are carried over to the next segment.
    carried: Vec<TailRecord>,
    /// The ordinal of the last encoded record.
    encoded: Ordinal,
    /// The on-disk entry locations of each batch not yet reported as durable.
    locations: Vec<(Ordinal, Vec<EntryLocation>)>,
    /// The index below which to purge entries. The purge waits if the mark file cannot be written.
    purge_below: Option<Index>,
}

/// The state repeated at the start of each segment, and the `body_crc` of the last record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogState {
    pub(super) hard: HardState,
    pub(super) snapshot: Option<(Index, Term)>,
    pub(super) last: (Index, Term),
    pub(super) crc: u32,
}

/// The existing WAL that a new writer continues.
pub(super) struct StartPoint {
    /// How many times the WAL had been opened before this writer was created.
    pub(super) incarnation: u64,
    pub(super) next_seq: u32,
    pub(super) segments: VecDeque<SegmentInfo>,
    pub(super) obsolete_before: u32,
    /// The on-disk ordinal of the last record.
    pub(super) ordinal: u64,
    pub(super) state: LogState,
    pub(super) is_repairing: bool,
}

impl Writer {
    /// Creates a writer, which has no active segment until [`Writer::start`].
    pub(super) fn new(
        log_dir: LogDir,
        options: Options,
        mark: MarkFile,
        lock: Box<dyn Lock>,
        from: StartPoint,
    ) -> Result<Writer, Error> {
        let reserve =
            Reserve::open(Arc::clone(&log_dir.disk), &log_dir.dir, options.segment_bytes)?;
        for SegmentInfo { seq, .. } in &from.segments {
            log_dir.disk.require(&segment_path(&log_dir.dir, *seq));
        }
        Ok(Writer {
            log_dir,
            options,
            incarnation: from.incarnation + 1,
            mark,
            reserve: Arc::new(reserve),
            next_seq: from.next_seq,
            is_repairing: from.is_repairing,
            active: None,
            next_segment: NextSegment::Idle,
            segments: from.segments,
            obsolete_before: from.obsolete_before,
            last_ordinal: from.ordinal,
            last_crc: from.state.crc,
            durable: from.ordinal,
            hard: from.state.hard,
            snapshot: from.state.snapshot,
            last: from.state.last,
            opened: Vec::new(),
            persisted: Ordinal(0),
            unsynced: Unsynced::default(),
            backlog: VecDeque::new(),
            partial: Vec::new(),
            reported: (DiskSpace::Available, 0),
            unwritten_membership: None,
            free_space: FreeSpace::new(options.segment_bytes),
            failure: None,
            _lock: lock,
        })
    }

    /// Writes the records and makes them durable with one fsync, plus one per filled segment and
    /// one for the mark if the term or vote changed. Nothing may be acknowledged before this
    /// returns.
    ///
    /// # Errors
    /// The first failure is permanent: the state on disk is unknown until the next recovery, and
    /// every later call returns the same error.
    pub fn write_and_sync(&mut self, records: Vec<(Ordinal, Record)>) -> Result<Persisted, Error> {
        self.latched(|writer| writer.write_all(records))
    }

    /// Updates the mark file, so that recovery can detect the loss of the last records. Call this
    /// about 100 ms after the last write, and periodically while the disk is full, because it also
    /// retries preallocation and queued records. Returns a report if anything changed since the
    /// last one.
    ///
    /// # Errors
    /// As [`Writer::write_and_sync`].
    pub fn idle(&mut self) -> Result<Option<Persisted>, Error> {
        self.latched(|writer| {
            // On a full disk, the next call repeats both writes.
            let _ = writer.sync_mark()?;
            if let Some(body) = &writer.unwritten_membership {
                let outcome = membership::write(&writer.log_dir, body)?;
                if outcome == WriteOutcome::Done {
                    writer.unwritten_membership = None;
                }
            }

            writer.next_segment.poll();
            if writer.next_segment.needs_retry() {
                writer.prepare_next();
            }
            if !writer.is_blocked() && writer.unsynced.purge_below.is_none() {
                let has_changed = writer.free_space.measure(&writer.log_dir)
                    || writer.space() != writer.reported.0;
                return Ok(has_changed.then(|| writer.report()));
            }
            let before = (writer.persisted, writer.reported);
            let has_other_space = writer.free_space.measure(&writer.log_dir);
            let report = writer.write_all(Vec::new())?;
            let has_changed = has_other_space
                || !report.opened.is_empty()
                || before != (writer.persisted, writer.reported);
            Ok(has_changed.then_some(report))
        })
    }

    /// Makes the next [`Writer::idle`] write to the disk and fsync, even if nothing has changed.
    pub fn request_probe(&mut self) {
        self.mark.touch();
    }

    /// The disk space reserved for recovering from a full disk.
    pub fn reserve(&self) -> &Arc<Reserve> {
        &self.reserve
    }

    pub(crate) fn free_bytes(&mut self) -> FreeBytes {
        self.free_space.poll(&self.log_dir, &self.reserve)
    }

    pub(super) fn space(&mut self) -> DiskSpace {
        self.next_segment.poll();
        if self.is_blocked() {
            DiskSpace::Exhausted
        } else if self.next_segment.has_failed() {
            DiskSpace::Low
        } else {
            DiskSpace::Available
        }
    }

    /// Whether any records are waiting for disk space.
    fn is_blocked(&self) -> bool {
        !self.backlog.is_empty() || self.persisted < self.unsynced.encoded
    }

    /// The first failure, if there was one.
    pub fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    fn latched<T>(
        &mut self,
        work: impl FnOnce(&mut Writer) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        work(self).inspect_err(|failure| self.failure = Some(failure.clone()))
    }

    pub(super) fn write_all(
        &mut self,
        records: Vec<(Ordinal, Record)>,
    ) -> Result<Persisted, Error> {
        self.backlog.extend(records);
        let mut committed = None;
        while let Some((ordinal, record)) = self.backlog.pop_front() {
            assert!(
                ordinal > self.unsynced.encoded,
                "WAL record {ordinal:?} is out of order: it follows {:?}",
                self.unsynced.encoded
            );
            let outcome = self.process(ordinal, &record)?;
            if outcome == WriteOutcome::DiskFull {
                self.backlog.push_front((ordinal, record));
                self.apply_purges_early();
                break;
            }
            if let Record::Committed { index, term } = record {
                committed = Some((index, term));
            }
            self.unsynced.encoded = ordinal;
        }
        if let Some(committed) = committed {
            self.save_committed(committed)?;
        }

        // Records are reported as durable only once the mark file has their term and vote too.
        let outcome = match self.sync()? {
            WriteOutcome::Done => self.mark_vote()?,
            WriteOutcome::DiskFull => WriteOutcome::DiskFull,
        };
        if outcome == WriteOutcome::Done {
            self.persisted = self.unsynced.encoded;
        }

        self.purge()?;
        self.next_segment.poll();
        Ok(self.report())
    }

    pub(super) fn report(&mut self) -> Persisted {
        let space = self.space();
        if space != self.reported.0 {
            match space {
                DiskSpace::Available => tracing::info!("disk space is available for the WAL again"),
                DiskSpace::Low => tracing::warn!(
                    "the disk of {} is full: writes that add data are rejected until space is \
                     freed",
                    self.log_dir.dir.display()
                ),
                DiskSpace::Exhausted => tracing::warn!(
                    "the disk of {} is full: WAL writes are blocked until space is freed",
                    self.log_dir.dir.display()
                ),
            }
        }
        let first_segment = self.segments.front().map_or(0, |segment| segment.seq);
        self.reported = (space, first_segment);
        let is_durable = self.persisted == self.unsynced.encoded;
        Persisted {
            durable: self.persisted,
            space,
            free: self.free_bytes(),
            locations: if is_durable {
                std::mem::take(&mut self.unsynced.locations)
            } else {
                Vec::new()
            },
            opened: std::mem::take(&mut self.opened),
            first_segment,
        }
    }

    /// Processes one queued record.
    fn process(&mut self, ordinal: Ordinal, record: &Record) -> Result<WriteOutcome, Error> {
        match *record {
            Record::Entries(ref batch) => {
                self.free_space.on_write(batch.byte_len());
                let outcome = self.write_entries(batch)?;
                if outcome == WriteOutcome::DiskFull {
                    return Ok(WriteOutcome::DiskFull);
                }
                self.unsynced.locations.push((ordinal, std::mem::take(&mut self.partial)));
            }
            Record::Hard(hard) => {
                let at = (hard.commit_index, hard.term);
                let location = self.write(Kind::Hard, 0, at, &encode_vote(hard))?;
                if location.is_none() {
                    return Ok(WriteOutcome::DiskFull);
                }
                self.hard = hard;
            }
            Record::Truncate { from, term_before } => {
                let location = self.write(Kind::Truncate, 0, (from, term_before), &[])?;
                if location.is_none() {
                    return Ok(WriteOutcome::DiskFull);
                }
                self.last = (from.previous(), term_before);
            }
            Record::SnapMark { index, term } => {
                self.free_space.invalidate();
                let location = self.write(Kind::SnapMark, 0, (index, term), &[])?;
                if location.is_none() {
                    return Ok(WriteOutcome::DiskFull);
                }
                self.snapshot = self.snapshot.max(Some((index, term)));
                self.waive_covered_segments();
            }
            Record::Reset { index, term } => {
                let at = (index, term);
                let Some(location) = self.write(Kind::Reset, 0, at, &[])? else {
                    return Ok(WriteOutcome::DiskFull);
                };
                self.last = at;
                self.obsolete_before = location.segment;
                self.snapshot = self.snapshot.max(Some(at));
                // Request a purge: at any index, it removes the segments that are now obsolete.
                self.unsynced.purge_below = self.unsynced.purge_below.max(Some(Index(0)));
            }
            Record::Purge { below } => {
                self.unsynced.purge_below = self.unsynced.purge_below.max(Some(below));
            }
            Record::Membership(ref body) => self.write_membership(body)?,
            // The commit hint is written after all other records, and never waits for space.
            Record::Committed { .. } => {}
        }

        Ok(WriteOutcome::Done)
    }

    /// Encodes the remaining entries of a batch, until the disk is full.
    fn write_entries(&mut self, batch: &Batch) -> Result<WriteOutcome, Error> {
        self.partial.reserve(batch.len() - self.partial.len());
        for (entry, body) in batch.borrowed().skip(self.partial.len()) {
            assert_eq!(entry.index, self.last.0.next(), "log indexes must be consecutive");
            let at = (entry.index, entry.term);
            let Some(location) = self.write(Kind::Entry, entry.kind as u8, at, body)? else {
                return Ok(WriteOutcome::DiskFull);
            };
            self.last = at;
            let extent = self.segments.back_mut().expect("the WAL has an active segment");
            extent.index_max = extent.index_max.max(entry.index);
            self.partial.push(location);
        }
        Ok(WriteOutcome::Done)
    }

    /// Encodes one record into the active segment, rotating first if it does not fit. `None` if the
    /// disk is full.
    pub(super) fn write(
        &mut self,
        kind: Kind,
        flags: u8,
        at: (Index, Term),
        body: &[u8],
    ) -> Result<Option<EntryLocation>, Error> {
        let bytes = record_bytes(body.len());
        let outcome = self.make_space(bytes)?;
        if outcome == WriteOutcome::DiskFull {
            return Ok(None);
        }

        let head = self.next_header(kind, flags, at);
        let active = self.active.as_mut().expect("a segment is active after rotation");
        let offset = active.end + active.buffer.len();
        self.last_crc = active.codec.encode(&mut active.buffer, offset as u64, head, body);
        self.last_ordinal += 1;
        Ok(Some(EntryLocation { segment: active.seq, offset: offset as u32 }))
    }

    /// Fsyncs the active segment and starts the next one, unless a record of `bytes` bytes fits.
    fn make_space(&mut self, bytes: usize) -> Result<WriteOutcome, Error> {
        if self.fits(bytes) {
            return Ok(WriteOutcome::Done);
        }

        // The next segment's header states that all earlier records are durable.
        let outcome = self.sync()?;
        if outcome == WriteOutcome::DiskFull {
            return Ok(WriteOutcome::DiskFull);
        }

        // On a full disk, `sync` has already rotated, to carry its records over.
        if self.fits(bytes) {
            return Ok(WriteOutcome::Done);
        }
        self.rotate(bytes)
    }

    fn next_header(&self, kind: Kind, flags: u8, (index, term): (Index, Term)) -> RecordHeader {
        RecordHeader {
            kind,
            flags,
            body_bytes: 0,
            ordinal: self.last_ordinal + 1,
            durable: self.durable,
            index,
            term,
            prev_crc: self.last_crc,
            body_crc: 0,
        }
    }

    /// Applies queued snapshot, purge and reset records ahead of their turn. They free disk space,
    /// so they must not wait behind records that need space.
    fn apply_purges_early(&mut self) {
        for (_, record) in &self.backlog {
            match *record {
                Record::SnapMark { index, term } => {
                    self.snapshot = self.snapshot.max(Some((index, term)));
                }
                Record::Purge { below } => {
                    self.unsynced.purge_below = self.unsynced.purge_below.max(Some(below));
                }
                // A reset is queued only after the installed snapshot is durable.
                Record::Reset { index, term } => {
                    self.snapshot = self.snapshot.max(Some((index, term)));
                    self.unsynced.purge_below = self.unsynced.purge_below.max(Some(index.next()));
                }
                Record::Entries(_)
                | Record::Hard(_)
                | Record::Truncate { .. }
                | Record::Membership(_)
                | Record::Committed { .. } => {}
            }
        }
    }

    /// Whether a record of `bytes` bytes can be appended to the active segment.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.unsynced.carried.is_empty()
            && self.active.as_ref().is_some_and(|active| active.fits(bytes))
    }

    /// Writes and fsyncs the buffered records. On a full disk they are carried over to the next
    /// segment, if there is space for one.
    pub(super) fn sync(&mut self) -> Result<WriteOutcome, Error> {
        if self.unsynced.carried.is_empty()
            && let Some(active) = &mut self.active
        {
            match active.sync(self.options.io) {
                Err(disk::Error::NoSpace { .. }) => self.unsynced.carried = active.take_unwritten(),
                synced => synced?,
            }
        }
        if !self.unsynced.carried.is_empty() {
            return self.rotate(0);
        }
        self.mark_durable();
        Ok(WriteOutcome::Done)
    }

    /// Marks all encoded records as durable.
    pub(super) fn mark_durable(&mut self) {
        self.durable = self.last_ordinal;
        let Writer { hard, snapshot, last, last_crc: crc, .. } = *self;
        self.unsynced.synced = LogState { hard, snapshot, last, crc };
    }

    /// Updates the mark file, except during a repair.
    fn sync_mark(&mut self) -> Result<WriteOutcome, Error> {
        if self.is_repairing { Ok(WriteOutcome::Done) } else { self.write_mark() }
    }

    pub(super) fn write_mark(&mut self) -> Result<WriteOutcome, Error> {
        let durable = self.durable;
        let hard = self.unsynced.synced.hard;
        let incarnation = self.incarnation;
        let first = self.segments.front().map_or(1, |segment| segment.seq);
        let last = self.segments.back().map_or(0, |segment| segment.seq);
        let disk = &*self.log_dir.disk;
        let dir = &*self.log_dir.dir;
        let change = |mark: &mut Mark| {
            mark.incarnation = incarnation;
            mark.durable = durable;
            (mark.first_seq, mark.last_seq) = (first, last);
            (mark.term, mark.voted_for) = (hard.term, hard.voted_for);
        };
        let outcome = self.mark.update(disk, dir, change)?;
        if outcome == WriteOutcome::Done {
            return Ok(WriteOutcome::Done);
        }

        // Deleting segments requires a mark file update, so it may use all reserved disk space.
        let has_freed = self.reserve.spend(MARK_BYTES.min(self.reserve.reserved_bytes()), 0);
        if has_freed { self.mark.update(disk, dir, change) } else { Ok(WriteOutcome::DiskFull) }
    }

    /// Replaces the membership file, using reserved disk space if necessary. If there is still no
    /// space, [`Writer::idle`] retries: waiting here would block `member remove` on a full disk.
    fn write_membership(&mut self, body: &[u8]) -> Result<(), Error> {
        let mut outcome = membership::write(&self.log_dir, body)?;
        if outcome == WriteOutcome::DiskFull {
            let has_freed =
                self.reserve.spend(membership::file_bytes(body), self.reserve.bytes() / 2);
            if has_freed {
                outcome = membership::write(&self.log_dir, body)?;
            }
        }

        self.unwritten_membership = match outcome {
            WriteOutcome::Done => None,
            WriteOutcome::DiskFull => Some(body.to_vec()),
        };
        Ok(())
    }

    /// Writes a changed term or vote to the mark file.
    fn mark_vote(&mut self) -> Result<WriteOutcome, Error> {
        let mark = self.mark.mark();
        let hard = self.hard;
        if (mark.term, mark.voted_for) == (hard.term, hard.voted_for) {
            return Ok(WriteOutcome::Done);
        }
        self.sync_mark()
    }

    /// Persists the commit index for the next recovery: in a `Hard` record if other records are
    /// being written anyway, and otherwise as the commit hint in the mark file.
    fn save_committed(&mut self, (index, term): (Index, Term)) -> Result<(), Error> {
        self.hard.commit_index = self.hard.commit_index.max(index);
        let hard = self.hard;
        let is_written = self.active.as_ref().is_some_and(|active| !active.buffer.is_empty());
        if is_written && self.fits(record_bytes(HARD_BYTES)) {
            let at = (hard.commit_index, hard.term);
            self.write(Kind::Hard, 0, at, &encode_vote(hard))?;
            return Ok(());
        }
        self.mark.save_commit_hint((index, term))
    }

    /// Starts the next segment, with space for a record of `bytes_min` bytes. The segment gets its
    /// final name only once its preamble (hard state, snapshot mark and position) is durable.
    fn rotate(&mut self, bytes_min: usize) -> Result<WriteOutcome, Error> {
        // Recovery accepts at most one segment that the mark file does not list.
        let is_listed = self.mark.mark().last_seq == self.next_seq - 1;
        if !is_listed {
            let outcome = self.sync_mark()?;
            if outcome == WriteOutcome::DiskFull {
                return Ok(WriteOutcome::DiskFull);
            }
        }

        let needed = self.needed_bytes(bytes_min);
        let blank = self.next_segment.take().filter(|blank| blank.bytes >= needed);
        let mut moved = match blank {
            Some(blank) => self.activate(blank)?,
            None => None,
        };
        // Leave reserved disk space to a snapshot in progress, which will free more than it uses.
        if moved.is_none() && !self.reserve.is_lent() {
            moved =
                self.create_segment(needed, self.options.segment_bytes, self.reserve.bytes() / 2)?;
        }
        let Some(moved) = moved else {
            self.next_segment = NextSegment::Failed;
            return Ok(WriteOutcome::DiskFull);
        };

        self.relocate(&moved);
        self.mark_durable();
        // On a full disk, the segment stays unlisted until the next rotation at the latest.
        let _ = self.sync_mark()?;
        self.prepare_next();
        Ok(WriteOutcome::Done)
    }

    /// Starts the first segment after recovery. The `tail` records are copied into it before it
    /// gets its final name, because the originals are not known to be durable. Returns those
    /// records with their new locations.
    ///
    /// # Errors
    /// [`Error::NoSpace`] and other disk errors.
    pub(super) fn start(
        &mut self,
        tail: Vec<TailRecord>,
        hard: HardState,
    ) -> Result<MovedRecords, Error> {
        self.mark_durable();
        self.unsynced.carried = tail;
        // Keep the first segment small, because startup waits for its allocation.
        let preferred_bytes = self.options.segment_bytes.min(FIRST_SEGMENT_BYTES_MAX);
        let op = "create a segment in";
        let path = self.log_dir.dir.clone();
        let full = SpaceLimit::Disk;
        let no_space = Error::NoSpace { op, path, full };
        let Some(moved) = self.create_segment(self.needed_bytes(0), preferred_bytes, 0)? else {
            return Err(no_space);
        };
        self.hard = hard;
        self.unsynced.synced.hard = hard;
        // Recovery accepts at most one segment that the mark file does not list.
        let is_listed = self.mark.mark().last_seq + 2 >= self.next_seq;
        let outcome = self.sync_mark()?;
        if outcome == WriteOutcome::DiskFull && !is_listed {
            return Err(no_space);
        }
        self.prepare_next();
        Ok(moved)
    }

    /// The segment size that fits the records awaiting a rewrite, plus one of `bytes_min` bytes.
    fn needed_bytes(&self, bytes_min: usize) -> u64 {
        let carried: usize =
            self.unsynced.carried.iter().map(|record| record.head.record_bytes()).sum();
        let needed = SEGMENT_HEADER_BYTES + PREAMBLE_BYTES + carried + bytes_min;
        needed.next_multiple_of(BLOCK_BYTES) as u64
    }

    /// Creates and activates a segment of `preferred_bytes`. On a full disk it falls back to a
    /// smaller one, and uses the emergency disk reserve as long as `reserve_min` bytes remain.
    fn create_segment(
        &mut self,
        needed: u64,
        preferred_bytes: u64,
        reserve_min: u64,
    ) -> Result<Option<MovedRecords>, Error> {
        // Round up to whole blocks, or shrinking the ballast file would free too little space.
        let part =
            (self.reserve.bytes() / SMALL_SEGMENT_DIVISOR).next_multiple_of(BLOCK_BYTES as u64);
        let short = needed.max(part).min(needed.max(preferred_bytes));
        let tries = [
            (needed.max(preferred_bytes), 0),
            (short, 0),
            (short, short),
            (needed, 0),
            (needed, needed),
        ];
        for (bytes, spent) in tries {
            if spent > 0 && !self.reserve.spend(spent, reserve_min) {
                continue;
            }
            match self.spec(bytes).preallocate() {
                Err(Error::NoSpace { .. }) => {}
                created => {
                    if let Some(moved) = self.activate(created?)? {
                        return Ok(Some(moved));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Makes `blank` the active segment and writes the records awaiting a rewrite to it. Returns
    /// them with their new locations, or `None`, with nothing changed, if the disk is full.
    fn activate(&mut self, blank: BlankSegment) -> Result<Option<MovedRecords>, Error> {
        let seq = self.next_seq;
        let salt = mix(self.options.salt_seed ^ mix(u64::from(seq)) ^ mix(!self.incarnation));
        let codec = Codec::new(salt);

        // Repeat the durable state, so that the earlier segments can be purged.
        let LogState { hard, snapshot, last, crc } = self.unsynced.synced;
        let vote = encode_vote(hard);
        let mut preamble = vec![(Kind::Hard, 0, (hard.commit_index, hard.term), &vote[..])];
        if let Some(snapshot) = snapshot {
            preamble.push((Kind::SnapMark, 0, snapshot, &[][..]));
        }
        preamble.push((Kind::Position, 0, last, &[][..]));
        let repeated = preamble.len();

        let carried = std::mem::take(&mut self.unsynced.carried);
        preamble.extend(carried.iter().map(|TailRecord { head, body, .. }| {
            (head.kind, head.flags, (head.index, head.term), &body[..])
        }));

        let header = SegmentHeader {
            prev_crc: crc,
            identity: self.log_dir.identity,
            incarnation: self.incarnation,
            seq,
            first_ordinal: self.durable + 1,
            salt,
            bytes: blank.bytes,
            initial_ordinal: self.durable + preamble.len() as u64,
        };
        let mut buffer = header.encode();

        let mut locations = Vec::new();
        self.last_ordinal = self.durable;
        self.last_crc = crc;
        for (kind, flags, at, body) in preamble {
            let offset = buffer.len() as u64;
            self.last_crc =
                codec.encode(&mut buffer, offset, self.next_header(kind, flags, at), body);
            self.last_ordinal += 1;
            locations.push(EntryLocation { segment: seq, offset: offset as u32 });
        }
        let mut blocks = AlignedBuffer::default();
        blocks.extend(&buffer);

        // The segment gets its name only after these records are durable.
        let suffix = if self.is_repairing { REPAIR_SUFFIX } else { SEGMENT };
        let path = segment::path(&self.log_dir.dir, seq, suffix);
        let written = blank.file.write_durable(0, blocks.padded());
        match written.and_then(|()| self.log_dir.disk.rename(&blank.path, &path)) {
            Err(disk::Error::NoSpace { .. }) => {
                // Best effort: recovery also removes temporary files.
                let _ = self.log_dir.disk.remove(&blank.path);
                self.last_ordinal = self.durable;
                self.last_crc = crc;
                self.unsynced.carried = carried;
                return Ok(None);
            }
            done => done?,
        }
        self.log_dir.disk.require(&path);
        self.log_dir.disk.sync_dir(&self.log_dir.dir)?;

        blocks.keep_last(BUFFER_BYTES_RETAINED);
        self.durable = self.last_ordinal;
        self.next_seq += 1;
        let map = blank.map.clone();
        self.opened.push(SegmentMap { seq, path: path.into(), codec: codec.clone(), map });

        let entries = carried.iter().filter(|record| record.head.kind == Kind::Entry);
        let index_max = entries.map(|record| record.head.index).max().unwrap_or_default();
        self.segments.push_back(SegmentInfo { seq, index_max });
        self.waive_covered_segments();
        if carried.iter().any(|record| record.head.kind == Kind::Reset) {
            self.obsolete_before = seq;
        }

        self.active = Some(ActiveSegment::new(seq, codec, blank, buffer.len(), blocks));
        Ok(Some(carried.into_iter().zip(locations.split_off(repeated)).collect()))
    }

    /// Updates the locations of entries that were carried over to a new segment.
    fn relocate(&mut self, moved: &MovedRecords) {
        let all = self
            .unsynced
            .locations
            .iter_mut()
            .flat_map(|(_, locations)| locations)
            .chain(&mut self.partial);
        for location in all {
            if let Ok(at) = moved.binary_search_by_key(location, |(record, _)| record.location) {
                *location = moved[at].1;
            }
        }
    }

    fn prepare_next(&mut self) {
        let spec = self.spec(self.options.segment_bytes);
        let is_retry = self.next_segment.has_failed();
        let reserve = Arc::clone(&self.reserve);
        self.next_segment =
            NextSegment::start(spec, reserve, self.options.prepare_on_thread, is_retry);
    }

    fn spec(&self, bytes: u64) -> SegmentSpec {
        let seq = self.next_seq;
        let io = self.options.io;
        let bytes = bytes.next_multiple_of(BLOCK_BYTES as u64);
        SegmentSpec { log_dir: self.log_dir.clone(), seq, bytes, io }
    }

    /// Declares that a restart does not need the segments that the newest snapshot covers. They
    /// are kept only for followers, and as a fallback for a corrupt snapshot.
    fn waive_covered_segments(&self) {
        let Some((covered, _)) = self.snapshot else { return };
        let sealed = self.segments.iter().take(self.segments.len().saturating_sub(1));
        for SegmentInfo { seq, .. } in sealed.take_while(|it| it.index_max <= covered) {
            self.log_dir.disk.waive(&segment_path(&self.log_dir.dir, *seq));
        }
    }

    /// Carries out a pending purge. A segment is deleted if a snapshot install made it obsolete, or
    /// if all its entries are below the purge index and covered by a durable snapshot. The mark
    /// file is updated first, so a crash leaves only files that the next recovery deletes.
    pub(super) fn purge(&mut self) -> Result<(), Error> {
        let Some(below) = self.unsynced.purge_below else { return Ok(()) };
        let covered = self.snapshot.map_or(Index(0), |snapshot| snapshot.0.next());
        let below = below.min(covered);
        // Keep segments that a log reset made obsolete until the reset record is durable.
        let obsolete_before =
            if self.unsynced.carried.is_empty() { self.obsolete_before } else { 0 };
        let others = self.segments.len().saturating_sub(1);
        let is_obsolete = |it: &&SegmentInfo| it.seq < obsolete_before || it.index_max < below;
        let count = self.segments.iter().take(others).take_while(is_obsolete).count();
        let removed: Vec<SegmentInfo> = self.segments.drain(..count).collect();
        if count > 0 {
            let outcome = self.sync_mark()?;
            if outcome == WriteOutcome::DiskFull {
                removed.into_iter().rev().for_each(|extent| self.segments.push_front(extent));
                return Ok(());
            }
        }

        self.unsynced.purge_below =
            self.unsynced.purge_below.filter(|_| !self.unsynced.carried.is_empty());
        for SegmentInfo { seq, .. } in &removed {
            let dir = &self.log_dir.dir;
            for file in [segment_path(dir, *seq), path(dir, *seq, TORN)] {
                match self.log_dir.disk.remove(&file) {
                    Err(e) if !e.is_not_found() => return Err(e.into()),
                    Ok(()) | Err(_) => {}
                }
            }
        }
        if count > 0 {
            self.log_dir.disk.sync_dir(&self.log_dir.dir)?;
        }
        Ok(())
    }
}

/// The size of the first segment after startup: large enough to last until the next one is ready.
const FIRST_SEGMENT_BYTES_MAX: u64 = 8 << 20;
/// On a full disk, a new segment has the size of the emergency disk reserve divided by this.
const SMALL_SEGMENT_DIVISOR: u64 = 8;
/// An upper bound on the disk space for a mark file and its directory entry.
const MARK_BYTES: u64 = 64 << 10;
