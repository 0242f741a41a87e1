//! The sync thread's half of the WAL: encodes, writes and fsyncs records, and rotates segments.

use std::collections::VecDeque;
use std::sync::Arc;

use super::active::{ActiveSegment, Unsynced};
use super::format::{Kind, RecordHeader, encode_vote, record_bytes};
use super::mark::MarkFile;
use super::next_segment::NextSegment;
use super::segment::SegmentInfo;
use super::{Batch, EntryLocation, Error, LogDir, Options, Ordinal, Record, SegmentMap};
use crate::disk::{Lock, Reserve};
use crate::raft::{HardState, Index, Term};

/// The writer's durability report, which is passed to [`super::Log::on_persisted`].
#[derive(Debug)]
pub struct Persisted {
    /// All records up to this ordinal are durable.
    pub durable: Ordinal,
    /// Whether the disk has space for more records.
    pub space: DiskSpace,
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
    pub(super) log_dir: LogDir,
    pub(super) options: Options,
    pub(super) incarnation: u64,
    pub(super) mark: MarkFile,
    pub(super) reserve: Arc<Reserve>,
    /// The sequence number of the next segment.
    pub(super) next_seq: u32,
    /// Whether this writer is producing a repaired WAL that is not in use yet. See
    /// [`super::CorruptLog::repair`].
    pub(super) is_repairing: bool,
    /// The segment being written. `None` only until [`super::open`] creates the first one.
    pub(super) active: Option<ActiveSegment>,
    pub(super) next_segment: NextSegment,
    /// All segments, oldest first; the last is the active one.
    pub(super) segments: VecDeque<SegmentInfo>,
    /// Segments with a lower sequence number were made obsolete by a reset.
    pub(super) obsolete_before: u32,
    /// The on-disk ordinal and `body_crc` of the last encoded record.
    pub(super) last_ordinal: u64,
    pub(super) last_crc: u32,
    /// The last on-disk ordinal covered by an fsync.
    pub(super) durable: u64,
    pub(super) hard: HardState,
    pub(super) snapshot: Option<(Index, Term)>,
    /// The index and term of the last entry, or the log's base if there are no entries.
    pub(super) last: (Index, Term),
    pub(super) opened: Vec<SegmentMap>,
    /// The ordinal of the last durable [`Record`].
    pub(super) persisted: Ordinal,
    pub(super) unsynced: Unsynced,
    /// Records that are waiting for disk space.
    pub(super) backlog: VecDeque<(Ordinal, Record)>,
    /// The locations of the entries already encoded from the first batch in `backlog`.
    pub(super) partial: Vec<EntryLocation>,
    /// The disk space state and first segment in the last report.
    pub(super) reported: (DiskSpace, u32),
    pub(super) failure: Option<Error>,
    pub(super) _lock: Box<dyn Lock>,
}

impl Writer {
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
            writer.sync_mark()?;
            writer.next_segment.poll();
            if writer.next_segment.needs_retry() {
                writer.prepare_next();
            }
            if !writer.is_blocked() && writer.unsynced.purge_below.is_none() {
                let has_changed = writer.space() != writer.reported.0;
                return Ok(has_changed.then(|| writer.report()));
            }
            let before = (writer.persisted, writer.reported);
            let report = writer.write_all(Vec::new())?;
            let has_changed =
                !report.opened.is_empty() || before != (writer.persisted, writer.reported);
            Ok(has_changed.then_some(report))
        })
    }

    /// The disk space reserved for recovering from a full disk.
    pub fn reserve(&self) -> &Arc<Reserve> {
        &self.reserve
    }

    /// Whether the disk has space for more records.
    pub(super) fn space(&mut self) -> DiskSpace {
        self.next_segment.poll();
        match self.next_segment.has_failed() {
            _ if self.is_blocked() => DiskSpace::Exhausted,
            true => DiskSpace::Low,
            false => DiskSpace::Available,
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
                "record {ordinal:?} after {:?}",
                self.unsynced.encoded
            );
            if !self.process(ordinal, &record)? {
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
        if self.sync()? && self.mark_vote()? {
            self.persisted = self.unsynced.encoded;
        }
        self.purge()?;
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
            locations: if is_durable {
                std::mem::take(&mut self.unsynced.locations)
            } else {
                Vec::new()
            },
            opened: std::mem::take(&mut self.opened),
            first_segment,
        }
    }

    /// Processes one queued record. Returns false if the disk is full.
    fn process(&mut self, ordinal: Ordinal, record: &Record) -> Result<bool, Error> {
        match *record {
            Record::Entries(ref batch) => {
                if !self.write_entries(batch)? {
                    return Ok(false);
                }
                self.unsynced.locations.push((ordinal, std::mem::take(&mut self.partial)));
            }
            Record::Hard(hard) => {
                let at = (hard.commit_index, hard.term);
                if self.write(Kind::Hard, 0, at, &encode_vote(hard))?.is_none() {
                    return Ok(false);
                }
                self.hard = hard;
            }
            Record::Truncate { from, term_before } => {
                if self.write(Kind::Truncate, 0, (from, term_before), &[])?.is_none() {
                    return Ok(false);
                }
                self.last = (from.previous(), term_before);
            }
            Record::SnapMark { index, term } => {
                if self.write(Kind::SnapMark, 0, (index, term), &[])?.is_none() {
                    return Ok(false);
                }
                self.snapshot = self.snapshot.max(Some((index, term)));
            }
            Record::Reset { index, term } => {
                let at = (index, term);
                let Some(location) = self.write(Kind::Reset, 0, at, &[])? else { return Ok(false) };
                (self.last, self.obsolete_before) = (at, location.segment);
                self.snapshot = self.snapshot.max(Some(at));
                self.unsynced.purge_below = self.unsynced.purge_below.max(Some(Index(0)));
            }
            Record::Purge { below } => {
                self.unsynced.purge_below = self.unsynced.purge_below.max(Some(below));
            }
            // The commit hint is written after all other records, and never waits for space.
            Record::Committed { .. } => {}
        }
        Ok(true)
    }

    /// Encodes the remaining entries of a batch. Returns false if the disk fills up first.
    fn write_entries(&mut self, batch: &Batch) -> Result<bool, Error> {
        self.partial.reserve(batch.len() - self.partial.len());
        for (entry, body) in batch.borrowed().skip(self.partial.len()) {
            assert_eq!(entry.index, self.last.0.next(), "entries must follow the last one");
            let at = (entry.index, entry.term);
            let Some(location) = self.write(Kind::Entry, entry.kind as u8, at, body)? else {
                return Ok(false);
            };
            self.last = at;
            let extent = self.segments.back_mut().expect("the active segment is the last one");
            extent.index_max = extent.index_max.max(entry.index);
            self.partial.push(location);
        }
        Ok(true)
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
        // `sync` may itself rotate, so check again whether the record fits.
        if !self.fits(bytes) && !(self.sync()? && (self.fits(bytes) || self.rotate(bytes)?)) {
            return Ok(None);
        }
        let head = self.next_header(kind, flags, at);
        let active = self.active.as_mut().expect("a segment is active after rotation");
        let offset = active.end + active.buffer.len();
        self.last_crc = active.codec.encode(&mut active.buffer, offset as u64, head, body);
        self.last_ordinal += 1;
        Ok(Some(EntryLocation { segment: active.seq, offset: offset as u32 }))
    }

    pub(super) fn next_header(
        &self,
        kind: Kind,
        flags: u8,
        (index, term): (Index, Term),
    ) -> RecordHeader {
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
}
