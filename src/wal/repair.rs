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

use super::mark::{Mark, MarkFile};
use super::replay::{Gap, Replay, Slot};
use super::scan::Scan;
use super::segment::{
    self, CORRUPT_SUFFIX, REPAIR_SUFFIX, SegmentInfo, parse, parse_name, segment_path,
};
use super::writer::{DiskSpace, LogState, StartPoint, Writer};
use super::{
    Batch, BatchBuilder, Corruption, Error, LogDir, Options, Ordinal, Record, SegmentMap,
    WriteOutcome,
};
use crate::disk::{Lock, SpaceLimit};
use crate::raft::{HardState, Index, Term};

/// A corrupt WAL. The directory stays locked while this value exists, and its segments are not
/// modified until [`CorruptLog::repair`].
#[derive(Debug)]
pub struct CorruptLog {
    log_dir: LogDir,
    options: Options,
    mark: Option<MarkFile>,
    replay: Replay,
    /// The log before [`CorruptLog::discard_through`]. A peer may need the discarded entries.
    undiscarded: Option<Replay>,
    segments: BTreeMap<u32, SegmentMap>,
    supplied: BTreeMap<Index, Batch>,
    corruptions: Vec<Corruption>,
    incarnation: u64,
    last_ordinal: u64,
    last_seq: u32,
    lock: Box<dyn Lock>,
}

/// The error for entries supplied for a WAL repair that do not match a range of missing entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the supplied entries are not the missing ones")]
pub struct UnexpectedEntries;

impl CorruptLog {
    pub(super) fn new(
        log_dir: LogDir,
        options: Options,
        mark: Option<MarkFile>,
        last_seq: u32,
        scan: Scan,
        lock: Box<dyn Lock>,
    ) -> CorruptLog {
        let Scan { mut replay, segments, corruptions, incarnation, ordinal, durable, .. } = scan;
        let known = mark.as_ref().map(|mark| *mark.mark());
        let hard = replay.hard;
        // The mark file has the latest term and vote: it is written whenever they change, before
        // any message that depends on the change is sent.
        if let Some(mark) = known.filter(|mark| mark.term >= hard.term) {
            let voted_for = if mark.term > hard.term {
                mark.voted_for
            } else {
                mark.voted_for.or(hard.voted_for)
            };
            replay.hard = HardState { term: mark.term, voted_for, ..hard };
        }
        let last_ordinal = ordinal.max(durable);
        CorruptLog {
            log_dir,
            options,
            mark,
            replay,
            undiscarded: None,
            segments,
            supplied: BTreeMap::new(),
            corruptions,
            incarnation,
            last_ordinal,
            last_seq,
            lock,
        }
    }

    /// All corruption found, in log order. Never empty.
    pub fn corruptions(&self) -> &[Corruption] {
        &self.corruptions
    }

    /// The first corruption, as an error.
    pub fn error(&self) -> Error {
        let first = self.corruptions.first().cloned();
        Error::Corrupt(
            first.unwrap_or_else(|| Corruption::new(&self.log_dir.dir, 0, "unknown cause")),
        )
    }

    /// Discards the entries up to `at`, intact or missing, because a valid snapshot covers them.
    pub fn discard_through(&mut self, at: (Index, Term)) {
        if at.0 > self.replay.base.0 {
            self.undiscarded.get_or_insert_with(|| self.replay.clone());
        }
        self.replay.discard_through(at);
    }

    /// The index after which the WAL starts. It is reliable only if the WAL is repairable.
    pub(crate) fn base_index(&self) -> Index {
        self.replay.base.0
    }

    /// The index and body of each intact membership entry.
    pub fn memberships(&self) -> Vec<(Index, Vec<u8>)> {
        self.replay.memberships(&self.segments)
    }

    /// Whether it is known exactly which entries are missing. If not, there is no way to know which
    /// entries this node acknowledged or how it voted.
    pub fn is_repairable(&self) -> bool {
        self.mark.is_some() && !self.replay.has_lost_end() && !self.replay.has_lost_start
    }

    /// The missing entries, in ascending order. Empty if the repair needs no entries from peers.
    pub fn missing(&self) -> &[Gap] {
        &self.replay.gaps
    }

    /// Permanently discards everything from the first lost entry on. An operator chooses this when
    /// no other node has the lost entries. Returns the last retained index, or `None` if the start
    /// of the WAL is lost too.
    pub fn salvage(&mut self) -> Result<Option<Index>, Error> {
        if self.replay.has_lost_start {
            return Ok(None);
        }
        if self.mark.is_none() {
            let extents =
                self.segments.keys().map(|seq| SegmentInfo { seq: *seq, index_max: Index(0) });
            let mark = Mark::from_log(self.log_dir.identity, self.replay.hard, &extents.collect());
            self.mark = Some(MarkFile::create(&*self.log_dir.disk, &self.log_dir.dir, mark)?);
        }
        self.replay.salvage();
        Ok(Some(self.replay.last_index()))
    }

    /// Accepts a peer's copy of the first entries of a gap. The peer's log must have `Gap::anchor`.
    ///
    /// # Errors
    /// [`UnexpectedEntries`] if the batch does not match a gap.
    pub fn supply(&mut self, batch: Batch) -> Result<(), UnexpectedEntries> {
        let first = batch.first_index();
        let last = batch.last_index();
        let position =
            self.replay.gaps.iter().position(|gap| gap.first == first).ok_or(UnexpectedEntries)?;
        let gap = &mut self.replay.gaps[position];
        if last > gap.last {
            return Err(UnexpectedEntries);
        }
        let anchor = gap.anchor;
        if batch.metas().any(|meta| meta.index == anchor.0 && meta.term != anchor.1) {
            return Err(UnexpectedEntries);
        }
        gap.first = last.next();
        if gap.first > gap.last {
            self.replay.gaps.remove(position);
        }
        self.supplied.insert(first, batch);
        Ok(())
    }

    /// Reads about `bytes_max` bytes (at least one entry) of `first..=last` for a peer's repair.
    /// `None` if this log lacks entry `first`, or `anchor`, the entry that proves the logs match.
    pub fn read(
        &self,
        anchor: (Index, Term),
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Option<Batch> {
        let mut replays = std::iter::once(&self.replay).chain(&self.undiscarded);
        replays.find_map(|replay| self.read_from(replay, anchor, first, last, bytes_max))
    }

    fn read_from(
        &self,
        replay: &Replay,
        anchor: (Index, Term),
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Option<Batch> {
        let term = match replay.slot(anchor.0)? {
            Slot::Intact(meta, _) => Some(meta.term),
            Slot::Lost(term) => term,
        };
        let is_trusted =
            |index| !replay.gaps.iter().any(|gap| gap.first <= index && index <= gap.last);
        let is_ours = term == Some(anchor.1)
            && (is_trusted(anchor.0) || replay.gaps.iter().any(|gap| gap.anchor == anchor));
        if !is_ours || !is_trusted(first) {
            return None;
        }
        let mut builder = BatchBuilder::new(first);
        let mut index = first;
        while index <= last
            && is_trusted(index)
            && (builder.is_empty() || builder.byte_len() < bytes_max)
        {
            let Ok(()) = self.copy(replay, index, &mut builder) else { break };
            index = index.next();
        }
        (!builder.is_empty()).then(|| builder.finish())
    }

    /// Rewrites the WAL and switches to the new copy. The caller must then reopen the WAL.
    ///
    /// # Errors
    /// [`Error::NoSpace`], other disk errors, and newly found corruption. The WAL is then either
    /// unchanged or repaired.
    ///
    /// # Panics
    /// If entries are still missing, or if it is unknown which ones are lost.
    pub fn repair(mut self) -> Result<(), Error> {
        assert!(self.replay.gaps.is_empty() && self.is_repairable(), "{:?}", self.replay.gaps);
        let mark = self.mark.take().expect("a WAL repair requires the mark file");
        let last = self.replay.last_index();
        self.replay.hard.commit_index = self.replay.hard.commit_index.min(last);
        let mut writer = self.writer(mark)?;
        writer.start(Vec::new(), self.replay.hard)?;
        let mut index = self.replay.base.0.next();
        let mut ordinal = Ordinal(0);
        let path = self.log_dir.dir.clone();
        let no_space = Error::NoSpace { op: "repair", path, full: SpaceLimit::Disk };
        while index <= last {
            let mut builder = BatchBuilder::new(index);
            while index <= last && builder.byte_len() < COPY_BYTES {
                self.copy(&self.replay, index, &mut builder)?;
                index = index.next();
            }
            ordinal.0 += 1;
            let persisted = writer.write_all(vec![(ordinal, Record::Entries(builder.finish()))])?;
            if persisted.space == DiskSpace::Exhausted {
                return Err(no_space);
            }
        }
        let outcome = writer.write_mark()?;
        if outcome == WriteOutcome::DiskFull {
            return Err(no_space);
        }
        self.quarantine_corrupt()?;
        // Opening the WAL would do this too, but commands that only read it cannot.
        let LogDir { disk, dir, .. } = &self.log_dir;
        let Some(mark) = MarkFile::open(&**disk, dir)? else { return Ok(()) };
        finish_repair(&self.log_dir, mark.mark(), &disk.list(dir)?)
    }

    /// Creates a writer for the repaired segments, which are stored next to the existing ones.
    fn writer(&mut self, mark: MarkFile) -> Result<Writer, Error> {
        // The writer holds the directory lock during the repair.
        let lock = std::mem::replace(&mut self.lock, Box::new(()));
        let options = Options { prepare_on_thread: false, ..self.options };
        let Replay { hard, snapshot, base, .. } = self.replay;
        let from = StartPoint {
            incarnation: self.incarnation,
            next_seq: self.last_seq + 1,
            segments: VecDeque::new(),
            obsolete_before: 0,
            ordinal: self.last_ordinal,
            state: LogState { hard, snapshot, last: base, crc: 0 },
            is_repairing: true,
        };
        Writer::new(self.log_dir.clone(), options, mark, lock, from)
    }

    /// Renames the corrupt segments for inspection, and deletes those kept by an earlier repair.
    fn quarantine_corrupt(&self) -> Result<(), Error> {
        for name in self
            .log_dir
            .disk
            .list(&self.log_dir.dir)?
            .iter()
            .filter(|name| name.ends_with(CORRUPT_SUFFIX))
        {
            self.log_dir.disk.remove(&self.log_dir.dir.join(name))?;
        }
        let mut paths: Vec<&PathBuf> =
            self.corruptions.iter().map(|corruption| &corruption.path).collect();
        paths.dedup();
        for path in paths {
            let name = path.file_name().and_then(|name| name.to_str());
            let Some(seq) = name.and_then(parse_name) else { continue };
            match self
                .log_dir
                .disk
                .rename(path, &segment::path(&self.log_dir.dir, seq, CORRUPT_SUFFIX))
            {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(self.log_dir.disk.sync_dir(&self.log_dir.dir)?)
    }

    /// Copies the entry at `index` into `builder`, from the supplied entries or from disk.
    fn copy(&self, replay: &Replay, index: Index, builder: &mut BatchBuilder) -> Result<(), Error> {
        let supplied = self.supplied.range(..=index).next_back();
        if let Some((first, batch)) = supplied
            && index <= batch.last_index()
        {
            let (meta, body) =
                batch.borrowed().nth((index.0 - first.0) as usize).expect("in range");
            builder.push(meta.term, meta.kind, body);
            return Ok(());
        }
        let Some(Slot::Intact(_, location)) = replay.slot(index) else { return Err(self.error()) };
        let Some(segment) = self.segments.get(&location.segment) else { return Err(self.error()) };
        let mut body = Vec::new();
        let read = segment.read_entry(location.offset, index, usize::MAX, &mut body)?;
        let (term, kind) = read.expect("a read without a size limit returns the entry");
        builder.push(term, kind, &body);
        Ok(())
    }
}

/// Completes or undoes a repair or a purge. Renames the repaired segments that the mark file
/// lists, and deletes other repaired segments and all segments before the first one listed.
pub(super) fn finish_repair(log_dir: &LogDir, mark: &Mark, names: &[String]) -> Result<(), Error> {
    let LogDir { disk, dir, .. } = log_dir;
    let mut is_changed = false;
    for seq in names.iter().filter_map(|name| parse(name, REPAIR_SUFFIX)) {
        let path = segment::path(dir, seq, REPAIR_SUFFIX);
        if mark.is_inferred() {
            // The mark file was lost, so it is unknown whether the repair was completed.
            continue;
        }
        if (mark.first_seq..=mark.last_seq).contains(&seq) {
            disk.rename(&path, &segment_path(dir, seq))?
        } else {
            disk.remove(&path)?
        }
        is_changed = true;
    }
    for seq in names.iter().filter_map(|name| parse_name(name)) {
        if seq < mark.first_seq {
            disk.remove(&segment_path(dir, seq))?;
            is_changed = true;
        }
    }
    if is_changed {
        disk.sync_dir(dir)?;
    }
    Ok(())
}

/// Entries are copied in batches of about this many bytes.
const COPY_BYTES: usize = 1 << 20;
