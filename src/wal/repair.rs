//! Repairs a WAL that has lost entries.
//!
//! [`CorruptLog::missing`] lists the missing entries, and [`CorruptLog::supply`] accepts copies
//! from other nodes. [`CorruptLog::repair`] then rewrites the entire WAL next to the old one, and
//! switches to it atomically with one write of the mark file.
//!
//! Nothing is repaired in place: a crash before the switch leaves the corrupt WAL unchanged, and a
//! crash after it leaves the repaired one. Corrupt files are renamed and kept for inspection.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use super::active::Undone;
use super::damage::Damage;
use super::mark::{Mark, MarkFile};
use super::next_segment::NextSegment;
use super::replay::{Gap, Replay, Slot};
use super::scan::Scan;
use super::segment::{self, DAMAGED, Extent, parse_name};
use super::writer::{Room, Writer};
use super::{Batch, BatchBuilder, Error, Home, Options, Ordinal, Record, SegmentMap};
use crate::disk::{Full, Lock, Reserve};
use crate::raft::{HardState, Index, Term};

/// A corrupt WAL. The directory stays locked while this value exists, and its segments are not
/// modified until [`CorruptLog::repair`].
#[derive(Debug)]
pub struct Damaged {
    home: Home,
    options: Options,
    mark: Option<MarkFile>,
    replay: Replay,
    segments: BTreeMap<u32, SegmentMap>,
    supplied: BTreeMap<Index, Batch>,
    damages: Vec<Damage>,
    incarnation: u64,
    last_ordinal: u64,
    last_seq: u32,
    lock: Box<dyn Lock>,
}

/// The error for supplied entries that do not match a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the supplied entries are not the missing ones")]
pub struct NotWanted;

impl Damaged {
    pub(super) fn new(
        home: Home,
        options: Options,
        (mark, last_seq): (Option<MarkFile>, u32),
        scan: Scan,
        lock: Box<dyn Lock>,
    ) -> Damaged {
        let Scan { mut replay, segments, damages, incarnation, ordinal, durable, .. } = scan;
        let known = mark.as_ref().map(|mark| *mark.mark());
        let hard = replay.hard;
        // The mark has the latest term and vote: it is written whenever they change, before any
        // message that depends on the change is sent.
        if let Some(mark) = known.filter(|mark| mark.term >= hard.term) {
            let voted_for = match mark.term > hard.term {
                true => mark.voted_for,
                false => mark.voted_for.or(hard.voted_for),
            };
            replay.hard = HardState { term: mark.term, voted_for, ..hard };
        }
        let last_ordinal = ordinal.max(durable);
        Damaged {
            home,
            options,
            mark,
            replay,
            segments,
            supplied: BTreeMap::new(),
            damages,
            incarnation,
            last_ordinal,
            last_seq,
            lock,
        }
    }

    /// All corruption found, in log order. Never empty.
    pub fn damages(&self) -> &[Damage] {
        &self.damages
    }

    /// The first corruption, as an error.
    pub fn error(&self) -> Error {
        let first = self.damages.first().cloned();
        Error::Corrupt(first.unwrap_or_else(|| Damage::new(&self.home.dir, 0, "unknown cause")))
    }

    /// Discards the entries and gaps up to `at`, which a valid snapshot covers.
    pub fn forget(&mut self, at: (Index, Term)) {
        self.replay.forget(at);
    }

    /// Whether it is known exactly which entries are missing. If not, there is no way to know which
    /// entries this node acknowledged or how it voted.
    pub fn is_mendable(&self) -> bool {
        self.mark.is_some() && !self.replay.has_lost_end() && !self.replay.is_baseless
    }

    /// The missing entries, in ascending order. Empty if the repair needs no entries from peers.
    pub fn wanted(&self) -> &[Gap] {
        &self.replay.gaps
    }

    /// Permanently discards everything from the first lost entry on. An operator chooses this when
    /// no other node has the lost entries. Returns the last retained index, or `None` if the start
    /// of the WAL is lost too.
    ///
    /// # Errors
    /// Disk errors.
    pub fn give_up(&mut self) -> Result<Option<Index>, Error> {
        if self.replay.is_baseless {
            return Ok(None);
        }
        if self.mark.is_none() {
            let extents = self.segments.keys().map(|seq| Extent { seq: *seq, index_max: Index(0) });
            let mark = Mark::of_log(self.home.identity, self.replay.hard, &extents.collect());
            self.mark = Some(MarkFile::create(&*self.home.disk, &self.home.dir, mark)?);
        }
        self.replay.give_up();
        Ok(Some(self.replay.last_index()))
    }

    /// Accepts the leading entries of a gap. They must come from a log that has the gap's anchor.
    ///
    /// # Errors
    /// [`UnexpectedEntries`] if the batch does not match a gap.
    pub fn supply(&mut self, batch: Batch) -> Result<(), NotWanted> {
        let (first, last) = (batch.first_index(), batch.last_index());
        let place = self.replay.gaps.iter().position(|gap| gap.first == first).ok_or(NotWanted)?;
        let gap = &mut self.replay.gaps[place];
        if last > gap.last {
            return Err(NotWanted);
        }
        let anchor = gap.anchor;
        if batch.metas().any(|meta| meta.index == anchor.0 && meta.term != anchor.1) {
            return Err(NotWanted);
        }
        gap.first = last.next();
        if gap.first > gap.last {
            self.replay.gaps.remove(place);
        }
        self.supplied.insert(first, batch);
        Ok(())
    }

    /// Reads `first..=last` for a peer whose log also contains `anchor`: about `bytes_max` bytes,
    /// but at least one entry. `None` if this log lacks the anchor or the entry `first`.
    pub fn read(
        &self,
        anchor: (Index, Term),
        (first, last): (Index, Index),
        bytes_max: usize,
    ) -> Option<Batch> {
        let term = match self.slot(anchor.0)? {
            Slot::Whole(meta, _) => Some(meta.term),
            Slot::Lost(term) => term,
        };
        let is_sure =
            |index| !self.replay.gaps.iter().any(|gap| gap.first <= index && index <= gap.last);
        let is_ours = term == Some(anchor.1)
            && (is_sure(anchor.0) || self.replay.gaps.iter().any(|gap| gap.anchor == anchor));
        if !is_ours || !is_sure(first) {
            return None;
        }
        let mut builder = BatchBuilder::new(first);
        let mut index = first;
        while index <= last
            && is_sure(index)
            && (builder.is_empty() || builder.byte_len() < bytes_max)
        {
            let Ok(()) = self.copy(index, &mut builder) else { break };
            index = index.next();
        }
        (!builder.is_empty()).then(|| builder.finish())
    }

    /// Rewrites the WAL and switches to the new copy. The caller must then reopen the WAL.
    ///
    /// # Errors
    /// [`Error::NoSpace`], other disk errors, and newly found corruption. The corrupt WAL is then
    /// unchanged.
    ///
    /// # Panics
    /// If entries are still missing, or if it is unknown which ones are lost.
    pub fn mend(mut self) -> Result<(), Error> {
        assert!(self.replay.gaps.is_empty() && self.is_mendable(), "{:?}", self.replay.gaps);
        let mark = self.mark.take().expect("a WAL without a mark is not repairable");
        let last = self.replay.last_index();
        self.replay.hard.commit_index = self.replay.hard.commit_index.min(last);
        let mut writer = self.writer(mark)?;
        writer.begin(Vec::new(), self.replay.hard)?;
        let mut index = self.replay.base.0.next();
        let mut ordinal = Ordinal(0);
        while index <= last {
            let mut builder = BatchBuilder::new(index);
            while index <= last && builder.byte_len() < COPY_BYTES {
                self.copy(index, &mut builder)?;
                index = index.next();
            }
            ordinal.0 += 1;
            let persisted = writer.write_all(vec![(ordinal, Record::Entries(builder.finish()))])?;
            if persisted.room == Room::None {
                return Err(Error::NoSpace { op: "repair", path: self.home.dir, full: Full::Disk });
            }
        }
        if !writer.write_mark()? {
            return Err(Error::NoSpace { op: "repair", path: self.home.dir, full: Full::Disk });
        }
        self.keep_damaged()
    }

    /// Creates a writer for the repaired segments, which are stored next to the existing ones.
    fn writer(&mut self, mark: MarkFile) -> Result<Writer, Error> {
        // The writer holds the directory lock during the repair.
        let lock = std::mem::replace(&mut self.lock, Box::new(()));
        let reserve =
            Reserve::open(Arc::clone(&self.home.disk), &self.home.dir, self.options.segment_bytes)?;
        Ok(Writer {
            home: self.home.clone(),
            options: Options { prepare_on_thread: false, ..self.options },
            incarnation: self.incarnation + 1,
            mark,
            reserve: Arc::new(reserve),
            next_seq: self.last_seq + 1,
            is_mending: true,
            active: None,
            ahead: NextSegment::Idle,
            segments: VecDeque::new(),
            dead_before: 0,
            last_ordinal: self.last_ordinal,
            last_crc: 0,
            durable: self.last_ordinal,
            hard: self.replay.hard,
            snapshot: self.replay.snapshot,
            last: self.replay.base,
            opened: Vec::new(),
            done: Ordinal(0),
            undone: Undone::default(),
            backlog: VecDeque::new(),
            partial: Vec::new(),
            reported: (Room::Ample, 0),
            failure: None,
            _lock: lock,
        })
    }

    /// Renames the corrupt segments for inspection, and deletes those kept by an earlier repair.
    fn keep_damaged(&self) -> Result<(), Error> {
        for name in
            self.home.disk.list(&self.home.dir)?.iter().filter(|name| name.ends_with(DAMAGED))
        {
            self.home.disk.remove(&self.home.dir.join(name))?;
        }
        let mut paths: Vec<&PathBuf> = self.damages.iter().map(|damage| &damage.path).collect();
        paths.dedup();
        for path in paths {
            let name = path.file_name().and_then(|name| name.to_str());
            let Some(seq) = name.and_then(parse_name) else { continue };
            match self.home.disk.rename(path, &segment::path(&self.home.dir, seq, DAMAGED)) {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(self.home.disk.sync_dir(&self.home.dir)?)
    }

    fn slot(&self, index: Index) -> Option<Slot> {
        let place = index.0.checked_sub(self.replay.base.0.0 + 1)?;
        self.replay.slots.get(place as usize).copied()
    }

    /// Copies the entry at `index` into `builder`, from the supplied entries or from disk.
    fn copy(&self, index: Index, builder: &mut BatchBuilder) -> Result<(), Error> {
        let supplied = self.supplied.range(..=index).next_back();
        if let Some((first, batch)) = supplied
            && index <= batch.last_index()
        {
            let (meta, body) = batch.lent().nth((index.0 - first.0) as usize).expect("in range");
            builder.push(meta.term, meta.kind, body);
            return Ok(());
        }
        let Some(Slot::Whole(_, place)) = self.slot(index) else { return Err(self.error()) };
        let Some(segment) = self.segments.get(&place.segment) else { return Err(self.error()) };
        let mut body = Vec::new();
        let read = segment.read_entry(place.offset, index, usize::MAX, &mut body)?;
        let (term, kind) = read.expect("the read has no size limit");
        builder.push(term, kind, &body);
        Ok(())
    }
}

/// Entries are copied in batches of about this many bytes.
const COPY_BYTES: usize = 1 << 20;
