//! The recovery scan, which classifies WAL records as intact, torn or corrupt.
//!
//! Every file is synced, evicted from the page cache and read with pread, never through a memory
//! map, because only what is on the device can be trusted. Records are scanned in order. Each
//! segment but the last must be intact up to the start of the next. In the last segment, the scan
//! stops at the first offset without a valid record of the expected ordinal `b`. `D` is the highest
//! ordinal that any valid record, the mark or a segment header attests to be durable:
//!
//! | at that offset | verdict |
//! |---|---|
//! | `b <= D` | acknowledged records are corrupt: report them and resume at the next valid record |
//! | the file is truncated there | any number of acknowledged records may be lost: the tail is corrupt |
//! | only zeros up to the end | clean end |
//! | header never written (zero), or valid records after it | torn or reordered write: discard from `b` |
//! | header valid, and a sector of the body never written | torn write: discard from `b` |
//! | anything else | invalid bytes that no torn write explains: the tail is corrupt |
//!
//! Discarded bytes are first copied to `{seq}.torn`. They also stay in the segment, and the next
//! segment's header says where the valid records end. The valid records after `D` form
//! [`Scan::tail`]. They may not be durable, so they are rewritten before any is acknowledged.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};

use super::format::{BLOCK_BYTES, Kind, RecordHeader};
use super::loaded::{Segment, SegmentFile, UnreadSegment};
use super::mark::Mark;
use super::replay::Replay;
use super::segment::{self, SEGMENT_HEADER_BYTES, SegmentHeader, SegmentInfo, TORN, segment_path};
use super::{Corruption, EntryLocation, Error, LogDir, SegmentMap};
use crate::raft::Index;
use crate::task;

/// A valid record that is not known to be durable, and must be rewritten to a new segment.
#[derive(Debug)]
pub(super) struct TailRecord {
    pub(super) head: RecordHeader,
    pub(super) location: EntryLocation,
    pub(super) body: Vec<u8>,
}

/// The state of the recovery scan over all segments.
pub(super) struct Scan {
    log_dir: LogDir,
    mark: Mark,
    pub(super) replay: Replay,
    pub(super) segments: BTreeMap<u32, SegmentMap>,
    pub(super) segment_infos: VecDeque<SegmentInfo>,
    /// Ordinal and `body_crc` of the last record in `replay`; the CRC is not known after a loss.
    pub(super) ordinal: u64,
    pub(super) crc: Option<u32>,
    /// The last record number known to be durable, from a record, segment header or the mark file.
    pub(super) durable: u64,
    pub(super) incarnation: u64,
    pub(super) torn: Option<String>,
    /// If set, the scan writes nothing, not even the copy of a torn tail.
    pub(super) is_read_only: bool,
    pub(super) corruptions: Vec<Corruption>,
    /// The trailing records not known to be durable, in order. They are not yet in `replay`.
    pub(super) tail: Vec<TailRecord>,
    /// Whether corrupt or missing bytes follow the records in `tail`.
    suspect: bool,
    /// The previous segment's buffer, reused because faulting in new pages costs more than reading.
    buffer: Vec<u8>,
    /// The path of the last segment, and the offset from which it may be truncated. One blank
    /// record header precedes that offset, so that a later scan still finds a clean end.
    pub(super) unused: Option<(PathBuf, u64)>,
    /// The number and CRC of the record before the last segment, if that segment has no new data.
    empty_last: Option<(u64, Option<u32>)>,
}

impl Scan {
    pub(super) fn new(log_dir: LogDir, mark: Mark) -> Scan {
        Scan {
            log_dir,
            mark,
            replay: Replay::default(),
            segments: BTreeMap::new(),
            segment_infos: VecDeque::new(),
            ordinal: 0,
            crc: Some(0),
            durable: mark.durable,
            incarnation: mark.incarnation,
            torn: None,
            is_read_only: false,
            corruptions: Vec::new(),
            tail: Vec::new(),
            suspect: false,
            buffer: Vec::new(),
            unused: None,
            empty_last: None,
        }
    }

    /// Scans the segments `first_seq..=last_seq`.
    ///
    /// # Errors
    /// Disk errors, [`Error::Foreign`], [`Error::Version`]. Corruption is collected, not returned.
    pub(super) fn run(&mut self, first_seq: u32, last_seq: u32) -> Result<(), Error> {
        let mut segment = if first_seq <= last_seq {
            self.open(first_seq)?.map(|first| first.read(Vec::new())).transpose()?
        } else {
            None
        };
        for seq in first_seq..=last_seq {
            let next = if seq < last_seq { self.open(seq + 1)? } else { None };
            let end = next.as_ref().map(|next| next.header.first_ordinal - 1);
            let memory = std::mem::take(&mut self.buffer);
            segment = match next {
                Some(next) if next.is_large() => {
                    // Read the next segment in the background while scanning the current one.
                    Some(std::thread::scope(|scope| {
                        let reading = task::spawn_or_defer(scope, || next.read(memory));
                        self.visit(segment, end, false)?;
                        reading()
                    })?)
                }
                next => {
                    self.visit(segment, end, seq == last_seq)?;
                    next.map(|next| next.read(memory)).transpose()?
                }
            };
        }
        if self.ordinal < self.durable {
            self.record_loss_up_to(self.durable);
            if self.corruptions.is_empty() {
                self.corruptions.push(Corruption::new(
                    &self.log_dir.dir,
                    0,
                    "acknowledged records are missing",
                ));
            }
        }
        Ok(())
    }

    /// Scans a segment, if it exists. `end` is the ordinal of its last record according to the next
    /// segment's header, if there is one.
    fn visit(
        &mut self,
        segment: Option<Segment>,
        end: Option<u64>,
        is_last: bool,
    ) -> Result<(), Error> {
        let Some(segment) = segment else {
            if is_last {
                // The missing segment's length is unknown, but at least one record is lost.
                self.record_loss_up_to(self.durable.max(self.ordinal + 1));
            }
            return Ok(());
        };
        self.enter(&segment.header, &segment.path);
        match end {
            _ if is_last => self.scan_last(&segment)?,
            // If the next segment is missing, accept all valid records of this one.
            end => self.scan_segment(&segment, end.unwrap_or(u64::MAX)),
        }
        self.buffer = segment.bytes;
        Ok(())
    }

    /// Drops the last segment if it holds only the state records that start every segment. The new
    /// segment reuses its sequence number and replaces the file with an atomic rename.
    pub(super) fn drop_empty_last(&mut self) {
        if let Some((ordinal, crc)) = self.empty_last.take()
            && let Some(last) = self.segment_infos.pop_back()
        {
            self.segments.remove(&last.seq);
            (self.ordinal, self.crc) = (ordinal, crc);
        }
    }

    /// The file of a segment. After a crash, a repaired segment that the mark file lists keeps its
    /// temporary name until the WAL is opened for writing.
    fn path_of(&self, seq: u32) -> PathBuf {
        let LogDir { disk, dir, .. } = &self.log_dir;
        let repaired = segment::path(dir, seq, segment::REPAIR_SUFFIX);
        let is_listed = !self.mark.is_inferred() && seq <= self.mark.last_seq;
        let is_pending = self.is_read_only && is_listed && disk.open(&repaired).is_ok();
        if is_pending { repaired } else { segment_path(dir, seq) }
    }

    /// Opens a segment. If it is missing or has a bad header, records that and returns `None`.
    fn open(&mut self, seq: u32) -> Result<Option<UnreadSegment>, Error> {
        let path = self.path_of(seq);
        let lost = match UnreadSegment::open(&*self.log_dir.disk, path.clone())? {
            SegmentFile::Segment(segment) if segment.header.seq != seq => {
                format!("the header belongs to segment {:x}", segment.header.seq)
            }
            SegmentFile::Segment(segment) => {
                self.log_dir.identity.check(&path, segment.header.identity)?;
                segment.check_version(self.is_read_only)?;
                let shared = segment.map()?;
                self.segments.insert(seq, shared);
                self.segment_infos.push_back(SegmentInfo { seq, index_max: Index(0) });
                // Records written before this segment got its final name are known to be durable.
                let header = &segment.header;
                self.durable =
                    self.durable.max(header.first_ordinal - 1).max(header.initial_ordinal);
                self.incarnation = self.incarnation.max(header.incarnation);
                return Ok(Some(segment));
            }
            SegmentFile::Missing => "the segment is missing".to_owned(),
            SegmentFile::BadHeader(reason) => reason.to_owned(),
        };
        self.corruptions.push(Corruption::new(&path, 0, lost));
        Ok(None)
    }

    /// Checks that a segment continues the records scanned so far, and accounts for any loss.
    fn enter(&mut self, header: &SegmentHeader, path: &Path) {
        let before = header.first_ordinal - 1;
        if self.segment_infos.front().is_some_and(|first| first.seq == header.seq) {
            // Earlier segments were purged, unless the mark file lists them: then they are lost.
            if header.seq == self.mark.first_seq {
                (self.ordinal, self.crc) = (before, Some(header.prev_crc));
            } else {
                self.record_loss_up_to(before.max(self.ordinal + 1));
            }
        }
        if before > self.ordinal {
            self.record_loss_up_to(before);
        }
        if before < self.ordinal || self.crc.is_some_and(|crc| crc != header.prev_crc) {
            let reason = "the segment does not continue the previous one";
            self.corruptions.push(Corruption::new(path, 0, reason));
            self.replay.record_possible_truncation();
        }
        (self.ordinal, self.crc) = (before, Some(header.prev_crc));
    }

    /// Scans a segment other than the last, up to the record with ordinal `end`.
    fn scan_segment(&mut self, segment: &Segment, end: u64) {
        let mut offset = SEGMENT_HEADER_BYTES;
        while self.ordinal < end {
            offset = match self.step(segment, offset) {
                Some(next) => next,
                // Without the next segment's header, only the zeros show where the records end.
                None if end == u64::MAX && segment.is_blank_from(offset) => return,
                None => match self.skip_corrupt(segment, offset, end) {
                    Some(next) => next,
                    None => return,
                },
            }
        }
    }

    /// Scans the last segment and classifies its tail.
    fn scan_last(&mut self, segment: &Segment) -> Result<(), Error> {
        let heads = segment.headers_after(SEGMENT_HEADER_BYTES, self.ordinal);
        let attested = heads.map(|(_, head)| head.durable).max().unwrap_or(0);
        self.durable = self.durable.max(attested);
        let start = (self.ordinal, self.crc);
        let corruptions = self.corruptions.len();
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut is_preamble = true;
        while self.ordinal < self.durable {
            let next = self.step(segment, offset);
            let is_repeated = |head: RecordHeader| {
                matches!(head.kind, Kind::Hard | Kind::SnapMark | Kind::Position)
            };
            is_preamble &= segment.record_header(offset).is_none_or(is_repeated);
            let next = next.or_else(|| self.skip_corrupt(segment, offset, self.durable));
            let Some(next) = next else { return Ok(()) };
            offset = next;
        }
        offset = self.take_tail(segment, offset);
        self.classify_end(segment, offset)?;
        // Replace an empty last segment only if its successor will start with at least as many
        // records. Otherwise record numbers would fall below the durable one in the mark file.
        let is_intact = self.torn.is_none() && self.corruptions.len() == corruptions;
        let repeated = 2 + u64::from(self.replay.snapshot.is_some());
        let is_empty = self.tail.is_empty() && is_preamble && self.ordinal - start.0 <= repeated;
        self.empty_last = (is_intact && is_empty).then_some(start);
        Ok(())
    }

    /// Collects the valid records that are not known to be durable. Returns the offset after them.
    fn take_tail(&mut self, segment: &Segment, mut offset: usize) -> usize {
        let mut ordinal = self.ordinal;
        let mut crc = self.crc;
        while let Some((head, masked)) = segment.record(offset)
            && head.ordinal == ordinal + 1
            && crc.is_none_or(|crc| crc == head.prev_crc)
        {
            let body = segment.codec.unmask(masked, head.body_bytes as usize);
            let location = EntryLocation { segment: segment.header.seq, offset: offset as u32 };
            self.tail.push(TailRecord { head, location, body });
            (ordinal, crc) = (head.ordinal, Some(head.body_crc));
            offset += head.record_bytes();
        }
        offset
    }

    /// Replays the trailing, possibly unsynced records in place, for a WAL that is only being read.
    pub(super) fn apply_tail(&mut self) {
        for TailRecord { head, location, body } in std::mem::take(&mut self.tail) {
            if let Err(reason) = self.replay.apply(&head, &body, location) {
                let path = segment_path(&self.log_dir.dir, location.segment);
                self.corruptions.push(Corruption::new(&path, location.offset as usize, reason));
                self.replay.record_possible_truncation();
            }
            self.ordinal = head.ordinal;
        }
        if std::mem::take(&mut self.suspect) {
            self.replay.record_loss(1);
        }
    }

    /// Replays the record at `offset` if it is the expected one, and returns the offset after it.
    fn step(&mut self, segment: &Segment, offset: usize) -> Option<usize> {
        let head = segment.record_header(offset)?;
        let follows = self.crc.is_none_or(|crc| crc == head.prev_crc);
        if head.ordinal != self.ordinal + 1 || !follows {
            return None;
        }
        let location = EntryLocation { segment: segment.header.seq, offset: offset as u32 };
        let applied = match segment.body(offset, &head) {
            Some(masked) => {
                // Replay needs only hard state bodies, so entry bodies are not copied.
                let wanted = if head.kind == Kind::Hard { head.body_bytes as usize } else { 0 };
                self.replay.apply(&head, &segment.codec.unmask(masked, wanted), location)
            }
            None => {
                let reason = format!("checksum mismatch in the body of record {}", head.ordinal);
                self.corruptions.push(Corruption::new(&segment.path, offset, reason));
                self.replay.apply_header_only(&head)
            }
        };
        if let Err(reason) = applied {
            self.corruptions.push(Corruption::new(&segment.path, offset, reason));
            self.replay.record_possible_truncation();
        }
        self.durable = self.durable.max(head.durable);
        if head.kind == Kind::Entry
            && let Some(extent) =
                self.segment_infos.iter_mut().rev().find(|e| e.seq == location.segment)
        {
            extent.index_max = extent.index_max.max(head.index);
        }
        (self.ordinal, self.crc) = (head.ordinal, Some(head.body_crc));
        Some(offset + head.record_bytes())
    }

    /// Records and skips the corruption at `offset`. Returns the offset of the next valid record
    /// header with an ordinal of at most `end`, if any.
    fn skip_corrupt(&mut self, segment: &Segment, offset: usize, end: u64) -> Option<usize> {
        let next = segment
            .headers_after(offset + BLOCK_BYTES, self.ordinal + 1)
            .find(|(_, head)| head.ordinal <= end);
        let last = next.map_or(end, |(_, head)| head.ordinal - 1);
        let first = self.ordinal + 1;
        let end_is_known = last < u64::MAX;
        let last = if end_is_known { last } else { first };
        let reason = if first == last {
            format!("record {first} is missing or corrupt")
        } else {
            format!("records {first} to {last} are missing or corrupt")
        };
        self.corruptions.push(Corruption::new(&segment.path, offset, reason));
        self.record_loss_up_to(last);
        next.map(|(found, _)| found)
    }

    fn record_loss_up_to(&mut self, last: u64) {
        if last > self.ordinal {
            self.replay.record_loss(last - self.ordinal);
            (self.ordinal, self.crc) = (last, None);
        }
    }

    /// Classifies the end of the last segment according to the table in the module docs. All
    /// records known to be durable precede `offset`.
    fn classify_end(&mut self, segment: &Segment, offset: usize) -> Result<(), Error> {
        let expected = self.tail.last().map_or(self.ordinal, |last| last.head.ordinal) + 1;
        if segment.is_truncated_at(offset) {
            let reason = format!(
                "the file was truncated at record {expected}, and may have lost acknowledged \
                 records"
            );
            self.corruptions.push(Corruption::new(&segment.path, offset, reason));
            self.suspect = true;
            return Ok(());
        }
        if offset >= segment.bytes.len() || segment.is_blank_from(offset) {
            self.unused = Some((segment.path.clone(), (offset + BLOCK_BYTES) as u64));
            return Ok(());
        }
        let is_out_of_order = segment.headers_after(offset, expected).next().is_some();
        if !is_out_of_order && !segment.is_torn(offset) {
            let reason = format!(
                "record {expected} is corrupt in a way that a crash cannot explain, and may have \
                 been acknowledged"
            );
            self.corruptions.push(Corruption::new(&segment.path, offset, reason));
            self.suspect = true;
            return Ok(());
        }
        self.save_torn(segment, offset)
    }

    /// Saves a copy of the torn bytes that start at `offset`, and records a message about them.
    fn save_torn(&mut self, segment: &Segment, offset: usize) -> Result<(), Error> {
        let rest = &segment.bytes[offset..];
        let length = rest.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let copy = segment::path(&self.log_dir.dir, segment.header.seq, TORN);
        let mut torn = format!(
            "{} ends with a torn write ({length} bytes at offset {offset}) that was never \
             acknowledged; it was ignored",
            segment.path.display(),
        );
        if !self.is_read_only {
            let file = self.log_dir.disk.create(&copy)?;
            file.write_at(0, &rest[..length])?;
            file.sync()?;
            torn += &format!(" and saved to {}", copy.display());
        }
        self.torn = Some(torn);
        Ok(())
    }
}
