//! Segment rotation, and updates of the mark file that lists the segments.

use std::sync::Arc;

use super::active::{ActiveSegment, BUFFER_BYTES_RETAINED, LogState};
use super::format::{Codec, HARD_BYTES, Kind, encode_vote, mix, record_bytes};
use super::mark::Mark;
use super::next_segment::{BlankSegment, NextSegment, SegmentSpec};
use super::scan::TailRecord;
use super::segment::{
    self, PREAMBLE_BYTES, REPAIR_SUFFIX, SEGMENT, SEGMENT_HEADER_BYTES, SegmentHeader, SegmentInfo,
};
use super::writer::Writer;
use super::{EntryLocation, Error, SegmentMap};
use crate::disk::{self, AlignedBuffer, BLOCK_BYTES, SpaceLimit};
use crate::raft::{HardState, Index, Term};

impl Writer {
    /// Updates the mark file, except during a repair. Returns false if the disk is full.
    pub(super) fn sync_mark(&mut self) -> Result<bool, Error> {
        if self.is_repairing { Ok(true) } else { self.write_mark() }
    }

    pub(super) fn write_mark(&mut self) -> Result<bool, Error> {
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
        // No segment can be deleted without a mark update, so the mark may use up the reserve.
        Ok(self.mark.update(disk, dir, change)?
            || self.reserve.spend(MARK_BYTES.min(self.reserve.reserved_bytes()), 0)
                && self.mark.update(disk, dir, change)?)
    }

    /// Writes a changed term or vote to the mark file. Returns false if the disk is full.
    pub(super) fn mark_vote(&mut self) -> Result<bool, Error> {
        let mark = self.mark.mark();
        let hard = self.hard;
        Ok((mark.term, mark.voted_for) == (hard.term, hard.voted_for) || self.sync_mark()?)
    }

    /// Persists the commit index for the next recovery: in a `Hard` record if other records are
    /// being written anyway, and otherwise as the commit hint in the mark file.
    pub(super) fn save_committed(&mut self, (index, term): (Index, Term)) -> Result<(), Error> {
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

    /// Starts the next segment, with space for a record of `bytes_min` bytes. Returns false if the
    /// disk is full. The segment gets its final name only once its preamble (hard state, snapshot
    /// mark and position) is durable.
    pub(super) fn rotate(&mut self, bytes_min: usize) -> Result<bool, Error> {
        // At most one segment may exist that the mark does not list.
        let is_listed = self.mark.mark().last_seq == self.next_seq - 1;
        if !is_listed && !self.sync_mark()? {
            return Ok(false);
        }
        let needed = self.needed_bytes(bytes_min);
        let blank = self.next_segment.take().filter(|blank| blank.bytes >= needed);
        let mut moved = match blank {
            Some(blank) => self.activate(blank)?,
            None => None,
        };
        // While a snapshot borrows the reserve, leave it the space: it frees more than it uses.
        if moved.is_none() && !self.reserve.is_lent() {
            moved =
                self.create_segment(needed, self.options.segment_bytes, self.reserve.bytes() / 2)?;
        }
        let Some(moved) = moved else {
            self.next_segment = NextSegment::Failed;
            return Ok(false);
        };
        self.relocate(&moved);
        self.mark_durable();
        self.sync_mark()?;
        self.prepare_next();
        Ok(true)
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
        // Keep the first segment small, so that zeroing it does not delay startup.
        let usual = self.options.segment_bytes.min(FIRST_SEGMENT_BYTES_MAX);
        let op = "create a segment in";
        let path = self.log_dir.dir.clone();
        let full = SpaceLimit::Disk;
        let no_space = Error::NoSpace { op, path, full };
        let Some(moved) = self.create_segment(self.needed_bytes(0), usual, 0)? else {
            return Err(no_space);
        };
        self.hard = hard;
        self.unsynced.synced.hard = hard;
        // At most one segment may exist that the mark does not list.
        let is_listed = self.mark.mark().last_seq + 2 >= self.next_seq;
        if !self.sync_mark()? && !is_listed {
            return Err(no_space);
        }
        self.prepare_next();
        Ok(moved)
    }

    /// The segment size needed for the carried-over records plus a record of `bytes_min` bytes.
    fn needed_bytes(&self, bytes_min: usize) -> u64 {
        let carried: usize =
            self.unsynced.carried.iter().map(|record| record.head.record_bytes()).sum();
        let needed = SEGMENT_HEADER_BYTES + PREAMBLE_BYTES + carried + bytes_min;
        needed.next_multiple_of(BLOCK_BYTES) as u64
    }

    /// Creates and activates a segment of `usual` bytes. On a full disk it falls back to a smaller
    /// one, and takes space from the reserve as long as `reserve_min` bytes remain there.
    fn create_segment(
        &mut self,
        needed: u64,
        usual: u64,
        reserve_min: u64,
    ) -> Result<Option<MovedRecords>, Error> {
        // Round up to blocks as the file does, or the space freed from the reserve falls short.
        let part =
            (self.reserve.bytes() / SMALL_SEGMENT_DIVISOR).next_multiple_of(BLOCK_BYTES as u64);
        let short = needed.max(part).min(needed.max(usual));
        let tries =
            [(needed.max(usual), 0), (short, 0), (short, short), (needed, 0), (needed, needed)];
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

    /// Makes `blank` the active segment and writes the carried-over records to it. Returns those
    /// records with their new locations, or `None`, with nothing changed, if the disk is full.
    fn activate(&mut self, blank: BlankSegment) -> Result<Option<MovedRecords>, Error> {
        let seq = self.next_seq;
        let salt = mix(self.options.salt_seed ^ mix(u64::from(seq)) ^ mix(!self.incarnation));
        let codec = Codec::new(salt);
        let LogState { hard, snapshot, last, crc } = self.unsynced.synced;
        let vote = encode_vote(hard);
        let mut preamble = vec![(Kind::Hard, 0, (hard.commit_index, hard.term), &vote[..])];
        preamble.extend(snapshot.map(|snapshot| (Kind::SnapMark, 0, snapshot, &[][..])));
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
        (self.last_ordinal, self.last_crc) = (self.durable, crc);
        for (kind, flags, at, body) in preamble {
            let offset = buffer.len() as u64;
            self.last_crc =
                codec.encode(&mut buffer, offset, self.next_header(kind, flags, at), body);
            self.last_ordinal += 1;
            locations.push(EntryLocation { segment: seq, offset: offset as u32 });
        }
        let mut blocks = AlignedBuffer::default();
        blocks.extend(&buffer);
        let suffix = if self.is_repairing { REPAIR_SUFFIX } else { SEGMENT };
        let path = segment::path(&self.log_dir.dir, seq, suffix);
        let written = blank.file.write_durable(0, blocks.padded());
        match written.and_then(|()| self.log_dir.disk.rename(&blank.path, &path)) {
            Err(disk::Error::NoSpace { .. }) => {
                // Best effort: recovery also removes temporary files.
                let _ = self.log_dir.disk.remove(&blank.path);
                (self.last_ordinal, self.last_crc) = (self.durable, crc);
                self.unsynced.carried = carried;
                return Ok(None);
            }
            done => done?,
        }
        self.log_dir.disk.sync_dir(&self.log_dir.dir)?;
        blocks.keep_last(BUFFER_BYTES_RETAINED);
        self.durable = self.last_ordinal;
        self.next_seq += 1;
        let map = blank.map.clone();
        self.opened.push(SegmentMap { seq, path: path.into(), codec: codec.clone(), map });
        let index_max = carried.iter().filter(|record| record.head.kind == Kind::Entry);
        let index_max = index_max.map(|record| record.head.index).max().unwrap_or_default();
        self.segments.push_back(SegmentInfo { seq, index_max });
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

    pub(super) fn prepare_next(&mut self) {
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
}

/// Carried-over records, in log order, with their new locations.
pub(super) type MovedRecords = Vec<(TailRecord, EntryLocation)>;

/// Large enough that the next segment is ready before this one is full, also under load.
const FIRST_SEGMENT_BYTES_MAX: u64 = 8 << 20;
/// On a full disk, the size of a segment is the reserve's size divided by this.
const SMALL_SEGMENT_DIVISOR: u64 = 8;
/// An upper bound on the disk space for a mark file and its directory entry.
const MARK_BYTES: u64 = 64 << 10;
