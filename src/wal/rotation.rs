//! Segment rotation, and updates of the mark file that lists the segments.

use std::sync::Arc;

use super::active::{Active, BUFFER_BYTES_KEPT, State};
use super::format::{Codec, HARD_BYTES, Kind, encode_vote, mix, record_bytes};
use super::mark::Mark;
use super::next_segment::{Blank, NextSegment, Plan};
use super::scan::Tail;
use super::segment::{
    self, Extent, MENDING, OPENING_BYTES, SEGMENT, SEGMENT_HEADER_BYTES, SegmentHeader,
};
use super::writer::Writer;
use super::{Error, Place, SegmentMap};
use crate::disk::{self, BLOCK_BYTES, Blocks, Full};
use crate::raft::{HardState, Index, Term};

impl Writer {
    /// Updates the mark file, except during a repair. Returns false if the disk is full.
    pub(super) fn sync_mark(&mut self) -> Result<bool, Error> {
        if self.is_mending { Ok(true) } else { self.write_mark() }
    }

    pub(super) fn write_mark(&mut self) -> Result<bool, Error> {
        let (durable, hard, incarnation) =
            (self.durable, self.undone.synced.hard, self.incarnation);
        let first = self.segments.front().map_or(1, |segment| segment.seq);
        let last = self.segments.back().map_or(0, |segment| segment.seq);
        let (disk, dir) = (&*self.home.disk, &*self.home.dir);
        let change = |mark: &mut Mark| {
            mark.incarnation = incarnation;
            mark.durable = durable;
            (mark.first_seq, mark.last_seq) = (first, last);
            (mark.term, mark.voted_for) = (hard.term, hard.voted_for);
        };
        // No segment can be deleted without a mark update, so the mark may use up the reserve.
        Ok(self.mark.update(disk, dir, change)?
            || self.reserve.spend(MARK_BYTES.min(self.reserve.held_bytes()), 0)
                && self.mark.update(disk, dir, change)?)
    }

    /// Writes a changed term or vote to the mark file. Returns false if the disk is full.
    pub(super) fn mark_vote(&mut self) -> Result<bool, Error> {
        let (mark, hard) = (self.mark.mark(), self.hard);
        Ok((mark.term, mark.voted_for) == (hard.term, hard.voted_for) || self.sync_mark()?)
    }

    /// Persists the commit index for the next recovery: in a `Hard` record if other records are
    /// being written anyway, and otherwise as the commit hint in the mark file.
    pub(super) fn keep_committed(&mut self, (index, term): (Index, Term)) -> Result<(), Error> {
        self.hard.commit_index = self.hard.commit_index.max(index);
        let hard = self.hard;
        let is_written = self.active.as_ref().is_some_and(|active| !active.buffer.is_empty());
        if is_written && self.fits(record_bytes(HARD_BYTES)) {
            let at = (hard.commit_index, hard.term);
            self.write(Kind::Hard, 0, at, &encode_vote(hard))?;
            return Ok(());
        }
        self.mark.note_committed((index, term))
    }

    /// Starts the next segment, with space for a record of `bytes_min` bytes. Returns false if the
    /// disk is full. The segment gets its final name only once its preamble (hard state, snapshot
    /// mark and position) is durable.
    pub(super) fn rotate(&mut self, bytes_min: usize) -> Result<bool, Error> {
        // At most one segment may exist that the mark does not list.
        let is_named = self.mark.mark().last_seq == self.next_seq - 1;
        if !is_named && !self.sync_mark()? {
            return Ok(false);
        }
        let needed = self.needed_bytes(bytes_min);
        let blank = self.ahead.take().filter(|blank| blank.bytes >= needed);
        let mut moved = match blank {
            Some(blank) => self.enter(blank)?,
            None => None,
        };
        // While a snapshot borrows the reserve, leave it the space: it frees more than it uses.
        if moved.is_none() && !self.reserve.is_lent() {
            moved = self.make(needed, self.options.segment_bytes, self.reserve.bytes() / 2)?;
        }
        let Some(moved) = moved else {
            self.ahead = NextSegment::Failed;
            return Ok(false);
        };
        self.relocate(&moved);
        self.settle();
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
    pub(super) fn begin(&mut self, tail: Vec<Tail>, hard: HardState) -> Result<Moved, Error> {
        self.settle();
        self.undone.carried = tail;
        // Keep the first segment small, so that zeroing it does not delay startup.
        let usual = self.options.segment_bytes.min(FIRST_SEGMENT_BYTES_MAX);
        let (op, path, full) = ("create a segment in", self.home.dir.clone(), Full::Disk);
        let no_room = Error::NoSpace { op, path, full };
        let Some(moved) = self.make(self.needed_bytes(0), usual, 0)? else { return Err(no_room) };
        self.hard = hard;
        self.undone.synced.hard = hard;
        // At most one segment may exist that the mark does not list.
        let is_named = self.mark.mark().last_seq + 2 >= self.next_seq;
        if !self.sync_mark()? && !is_named {
            return Err(no_room);
        }
        self.prepare_next();
        Ok(moved)
    }

    /// The segment size needed for the carried-over records plus a record of `bytes_min` bytes.
    fn needed_bytes(&self, bytes_min: usize) -> u64 {
        let carried: usize =
            self.undone.carried.iter().map(|record| record.head.record_bytes()).sum();
        let needed = SEGMENT_HEADER_BYTES + OPENING_BYTES + carried + bytes_min;
        needed.next_multiple_of(BLOCK_BYTES) as u64
    }

    /// Creates and activates a segment of `usual` bytes. On a full disk it falls back to a smaller
    /// one, and takes space from the reserve as long as `reserve_min` bytes remain there.
    fn make(&mut self, needed: u64, usual: u64, kept: u64) -> Result<Option<Moved>, Error> {
        // Round up to blocks as the file does, or the space freed from the reserve falls short.
        let part = (self.reserve.bytes() / SHORT_PART).next_multiple_of(BLOCK_BYTES as u64);
        let short = needed.max(part).min(needed.max(usual));
        let tries =
            [(needed.max(usual), 0), (short, 0), (short, short), (needed, 0), (needed, needed)];
        for (bytes, spent) in tries {
            if spent > 0 && !self.reserve.spend(spent, kept) {
                continue;
            }
            match self.plan(bytes).carry_out() {
                Err(Error::NoSpace { .. }) => {}
                made => {
                    if let Some(moved) = self.enter(made?)? {
                        return Ok(Some(moved));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Makes `blank` the active segment and writes the carried-over records to it. Returns those
    /// records with their new locations, or `None`, with nothing changed, if the disk is full.
    fn enter(&mut self, blank: Blank) -> Result<Option<Moved>, Error> {
        let seq = self.next_seq;
        let salt = mix(self.options.salt_seed ^ mix(u64::from(seq)) ^ mix(!self.incarnation));
        let codec = Codec::new(salt);
        let State { hard, snapshot, last, crc } = self.undone.synced;
        let vote = encode_vote(hard);
        let mut opening = vec![(Kind::Hard, 0, (hard.commit_index, hard.term), &vote[..])];
        opening.extend(snapshot.map(|snapshot| (Kind::SnapMark, 0, snapshot, &[][..])));
        opening.push((Kind::Position, 0, last, &[][..]));
        let repeated = opening.len();
        let carried = std::mem::take(&mut self.undone.carried);
        opening.extend(carried.iter().map(|Tail { head, body, .. }| {
            (head.kind, head.flags, (head.index, head.term), &body[..])
        }));
        let header = SegmentHeader {
            prev_crc: crc,
            identity: self.home.identity,
            incarnation: self.incarnation,
            seq,
            first_ordinal: self.durable + 1,
            salt,
            bytes: blank.bytes,
            born_ordinal: self.durable + opening.len() as u64,
        };
        let mut buffer = header.encode();
        let mut places = Vec::new();
        (self.last_ordinal, self.last_crc) = (self.durable, crc);
        for (kind, flags, at, body) in opening {
            let offset = buffer.len() as u64;
            self.last_crc = codec.encode(&mut buffer, offset, self.head(kind, flags, at), body);
            self.last_ordinal += 1;
            places.push(Place { segment: seq, offset: offset as u32 });
        }
        let mut blocks = Blocks::default();
        blocks.extend(&buffer);
        let ending = if self.is_mending { MENDING } else { SEGMENT };
        let path = segment::path(&self.home.dir, seq, ending);
        let written = blank.file.write_durable(0, blocks.padded());
        match written.and_then(|()| self.home.disk.rename(&blank.path, &path)) {
            Err(disk::Error::NoSpace { .. }) => {
                // Best effort: recovery also removes temporary files.
                let _ = self.home.disk.remove(&blank.path);
                (self.last_ordinal, self.last_crc) = (self.durable, crc);
                self.undone.carried = carried;
                return Ok(None);
            }
            done => done?,
        }
        self.home.disk.sync_dir(&self.home.dir)?;
        blocks.keep_last(BUFFER_BYTES_KEPT);
        self.durable = self.last_ordinal;
        self.next_seq += 1;
        let map = blank.map.clone();
        self.opened.push(SegmentMap { seq, path: path.into(), codec: codec.clone(), map });
        let index_max = carried.iter().filter(|record| record.head.kind == Kind::Entry);
        let index_max = index_max.map(|record| record.head.index).max().unwrap_or_default();
        self.segments.push_back(Extent { seq, index_max });
        if carried.iter().any(|record| record.head.kind == Kind::Reset) {
            self.dead_before = seq;
        }
        self.active = Some(Active::new(seq, codec, blank, buffer.len(), blocks));
        Ok(Some(carried.into_iter().zip(places.split_off(repeated)).collect()))
    }

    /// Updates the locations of entries that were carried over to a new segment.
    fn relocate(&mut self, moved: &Moved) {
        let all =
            self.undone.located.iter_mut().flat_map(|(_, places)| places).chain(&mut self.partial);
        for place in all {
            if let Ok(at) = moved.binary_search_by_key(place, |(record, _)| record.place) {
                *place = moved[at].1;
            }
        }
    }

    pub(super) fn prepare_next(&mut self) {
        let plan = self.plan(self.options.segment_bytes);
        let again = self.ahead.has_failed();
        let reserve = Arc::clone(&self.reserve);
        self.ahead = NextSegment::start(plan, reserve, self.options.prepare_on_thread, again);
    }

    fn plan(&self, bytes: u64) -> Plan {
        let (seq, io) = (self.next_seq, self.options.io);
        let bytes = bytes.next_multiple_of(BLOCK_BYTES as u64);
        Plan { home: self.home.clone(), seq, bytes, io }
    }
}

/// Carried-over records, in log order, with their new locations.
pub(super) type Moved = Vec<(Tail, Place)>;

/// Large enough that the next segment is ready before this one is full, also under load.
const FIRST_SEGMENT_BYTES_MAX: u64 = 8 << 20;
/// On a full disk, the size of a segment is the reserve's size divided by this.
const SHORT_PART: u64 = 8;
/// An upper bound on the disk space for a mark file and its directory entry.
const MARK_BYTES: u64 = 64 << 10;
