//! The event loop's side of the WAL: tracks entries, caches recent ones, and serves reads.

use std::collections::{BTreeMap, VecDeque};

use super::terms::Terms;
use super::{
    Batch, BatchBuilder, Entry, EntryLocation, Error, Ordinal, Persisted, Record, SegmentMap,
};
use crate::raft::{HardState, Index, Term};

/// The default size of the cache of durable entries, from which nearly caught-up followers are fed.
pub const MEMORY_BYTES: usize = 16 << 20;
/// The part of the cache that [`Log::release`] retains, for the peers that trail a new leader.
const RETAINED_BYTES: usize = 1 << 20;

/// The Raft log. Appends are visible immediately, and durable once [`Persisted`] confirms them.
///
/// # Invariants
/// - Entries are contiguous from [`Log::first_index`] to [`Log::last_index`].
/// - `locations` covers the durable prefix and `resident` a suffix, with no gap between them.
/// - A batch is evicted from memory only after it is durable.
#[derive(Debug)]
pub struct Log {
    terms: Terms,
    snapshot: Index,
    /// The on-disk locations of the durable entries, starting at `first_index`.
    locations: VecDeque<EntryLocation>,
    segments: BTreeMap<u32, SegmentMap>,
    resident: VecDeque<Resident>,
    resident_bytes: usize,
    cache_bytes: usize,
    pending: Vec<(Ordinal, Record)>,
    ordinal: Ordinal,
    persisted: Ordinal,
}

/// A batch cached in memory.
#[derive(Debug)]
struct Resident {
    ordinal: Ordinal,
    batch: Batch,
    is_persisted: bool,
}

impl Log {
    pub(super) fn new(
        terms: Terms,
        snapshot: Index,
        locations: VecDeque<EntryLocation>,
        segments: BTreeMap<u32, SegmentMap>,
        cache_bytes: usize,
    ) -> Log {
        Log {
            terms,
            snapshot,
            locations,
            segments,
            resident: VecDeque::new(),
            resident_bytes: 0,
            cache_bytes,
            pending: Vec::new(),
            ordinal: Ordinal(0),
            persisted: Ordinal(0),
        }
    }

    /// Appends entries to the end of the log.
    ///
    /// # Panics
    /// If the batch does not start right after the last index.
    pub fn append(&mut self, batch: Batch) -> Ordinal {
        assert_eq!(
            batch.first_index(),
            self.last_index().next(),
            "an appended batch must start right after the last log index"
        );
        batch.metas().for_each(|meta| self.terms.push(meta.term));
        self.resident_bytes += batch.byte_len();
        let ordinal = self.push(Record::Entries(batch.clone()));
        self.resident.push_back(Resident { ordinal, batch, is_persisted: false });
        ordinal
    }

    /// Saves term, vote and commit hint.
    pub fn save_hard_state(&mut self, hard: HardState) -> Ordinal {
        self.push(Record::Hard(hard))
    }

    /// Replaces the body of the membership file; see [`super::read_membership`].
    pub fn save_membership(&mut self, body: Vec<u8>) {
        self.push(Record::Membership(body));
    }

    /// Drops the entries at and after index `from`.
    ///
    /// # Panics
    /// If `from` is not in `first_index..=last_index + 1`.
    pub fn truncate(&mut self, from: Index) -> Ordinal {
        assert!(
            from > self.base().0,
            "cannot truncate at {from}: the log starts after {}",
            self.base().0
        );
        assert!(
            from <= self.last_index().next(),
            "cannot truncate at {from}: the last index is {}",
            self.last_index()
        );
        let keep = (from.0 - self.first_index().0) as usize;
        self.locations.truncate(keep);
        while let Some(last) = self.resident.pop_back_if(|last| last.batch.last_index() >= from) {
            self.resident_bytes -= last.batch.byte_len();
            if last.batch.first_index() < from {
                let batch = last.batch.slice(last.batch.first_index(), from.previous());
                self.resident_bytes += batch.byte_len();
                self.resident.push_back(Resident { batch, ..last });
            }
        }
        self.terms.truncate(from);
        let (_, term_before) = self.terms.last();
        self.push(Record::Truncate { from, term_before })
    }

    /// Discards all entries and restarts the log after `index`, the last index of an installed,
    /// durable snapshot.
    pub fn reset(&mut self, index: Index, term: Term) -> Ordinal {
        self.terms = Terms::new((index, term));
        self.snapshot = self.snapshot.max(index);
        self.locations.clear();
        self.resident.clear();
        self.resident_bytes = 0;
        self.push(Record::Reset { index, term })
    }

    /// Records that a durable snapshot covers the entries up to `index`, so they may be purged.
    pub fn snapshot_saved(&mut self, index: Index, term: Term) -> Ordinal {
        self.snapshot = self.snapshot.max(index);
        self.push(Record::SnapMark { index, term })
    }

    /// Removes the entries before `below` that are durable and covered by a snapshot. Only entire
    /// segments are deleted from disk, so some purged entries may reappear after a restart.
    pub fn purge(&mut self, below: Index) {
        let durable = self.first_index().plus(self.locations.len() as u64);
        let below = below.min(self.snapshot.next()).min(durable);
        if below <= self.first_index() {
            return;
        }
        self.locations.drain(..(below.0 - self.first_index().0) as usize);
        self.terms.discard_through(below.previous());
        while self.resident.front().is_some_and(|front| front.batch.last_index() < below) {
            self.drop_front();
        }
        self.push(Record::Purge { below });
    }

    /// Persists the commit index lazily, as a hint for the next recovery.
    ///
    /// # Panics
    /// If the log does not contain `index`.
    pub fn save_commit_hint(&mut self, index: Index) {
        let term = self.terms.term(index).expect("committed entries are in the log");
        self.push(Record::Committed { index, term });
    }

    /// Whether a snapshot at `index` would allow at least one segment to be deleted.
    pub fn is_freed_by(&self, index: Index) -> bool {
        let next = index.next().0.checked_sub(self.first_index().0);
        let kept = next.and_then(|next| self.locations.get(next as usize));
        let oldest = self.segments.keys().next();
        self.segments.len() > 1 && kept.is_none_or(|kept| Some(&kept.segment) > oldest)
    }

    /// Takes the records queued for the writer, in order.
    pub fn take_pending(&mut self) -> Vec<(Ordinal, Record)> {
        std::mem::take(&mut self.pending)
    }

    /// Handles a durability report from the writer. Reports must arrive in order.
    pub fn on_persisted(&mut self, report: Persisted) {
        assert!(report.durable >= self.persisted, "durable ordinal fell to {:?}", report.durable);
        self.persisted = report.durable;
        self.segments.extend(report.opened.into_iter().map(|segment| (segment.seq, segment)));
        self.segments.retain(|seq, _| *seq >= report.first_segment);
        for located in report.locations {
            // Skip batches that were dropped by a truncation or reset in the meantime.
            let Ok(at) = self.resident.binary_search_by_key(&located.0, |cached| cached.ordinal)
            else {
                continue;
            };
            let cached = &mut self.resident[at];
            cached.is_persisted = true;
            // A purge never goes past the durable entries, so `locations` always ends right before
            // this batch's first entry.
            self.locations.extend(located.1.into_iter().take(cached.batch.len()));
            let end = self.terms.base().0.plus(self.locations.len() as u64);
            assert_eq!(end, cached.batch.last_index(), "entry locations must end with the batch");
        }
        self.evict(self.last_index(), self.cache_bytes);
    }

    /// Lets the entries up to `last` leave the cache early, because no reader needs them. New
    /// entries then reuse memory that is still in the CPU caches.
    pub fn release(&mut self, last: Index) {
        self.evict(last, RETAINED_BYTES);
    }

    /// Evicts durable entries up to `last` while the cache exceeds `bytes_max`.
    fn evict(&mut self, last: Index, bytes_max: usize) {
        let is_evictable = |it: &Resident| it.is_persisted && it.batch.last_index() <= last;
        while self.resident_bytes > bytes_max && self.resident.front().is_some_and(is_evictable) {
            self.drop_front();
        }
    }

    /// The sequence number of the last WAL record that is durable.
    pub fn persisted(&self) -> Ordinal {
        self.persisted
    }

    /// The last index that is durable.
    pub fn persisted_index(&self) -> Index {
        self.base().0.plus(self.locations.len() as u64)
    }

    /// The index and term that precede the first entry.
    pub fn base(&self) -> (Index, Term) {
        self.terms.base()
    }

    /// The index of the first readable entry, or of the next entry if the log is empty.
    pub fn first_index(&self) -> Index {
        self.base().0.next()
    }

    /// The index of the last entry or, if the log is empty, the index that precedes the log.
    pub fn last_index(&self) -> Index {
        self.terms.last().0
    }

    /// The term at `index`. `None` unless `index` is in the log or directly precedes it.
    pub fn term(&self, index: Index) -> Option<Term> {
        self.terms.term(index)
    }

    pub fn memory_bytes(&self) -> usize {
        self.resident_bytes
    }

    /// The size of the entries that are not yet durable.
    pub fn unpersisted_bytes(&self) -> usize {
        let waiting = self.resident.iter().rev().take_while(|cached| !cached.is_persisted);
        waiting.map(|cached| cached.batch.byte_len()).sum()
    }

    /// Reads entries from `first..=last`, up to `bytes_max` bytes but at least one entry. Recent
    /// entries come from the cache without copying; older ones are read from disk and verified.
    ///
    /// # Errors
    /// [`Error::Purged`] if `first` is before the first index, [`Error::Corrupt`] if an entry on
    /// disk fails verification.
    ///
    /// # Panics
    /// When `first..=last` is empty or ends after the last index.
    pub fn read(&self, first: Index, last: Index, bytes_max: usize) -> Result<Vec<Batch>, Error> {
        assert!(first <= last, "cannot read the empty log range {first}..={last}");
        assert!(
            last <= self.last_index(),
            "cannot read up to {last}: the last index is {}",
            self.last_index()
        );
        if first < self.first_index() {
            return Err(Error::Purged { index: first, first: self.first_index() });
        }

        let memory_first = self
            .resident
            .front()
            .map_or(self.last_index().next(), |front| front.batch.first_index());
        let mut batches = Vec::new();
        let mut left = bytes_max;

        if first < memory_first {
            let stop = last.min(memory_first.previous());
            let batch = self.read_disk(first, stop, bytes_max)?;
            left = left.saturating_sub(batch.byte_len());
            let is_partial = batch.last_index() < stop;
            batches.push(batch);
            if is_partial {
                return Ok(batches);
            }
        }

        let skip = self.resident.partition_point(|cached| cached.batch.last_index() < first);
        for cached in self.resident.iter().skip(skip) {
            if cached.batch.first_index() > last {
                break;
            }

            let from = first.max(cached.batch.first_index());
            let wanted = cached.batch.slice(from, last.min(cached.batch.last_index()));
            let part = wanted.take_bytes(left);
            if part.byte_len() > left && !batches.is_empty() {
                break;
            }

            left = left.saturating_sub(part.byte_len());
            let is_partial = part.len() < wanted.len();
            batches.push(part);
            if is_partial {
                break;
            }
        }

        Ok(batches)
    }

    /// Reads the entry at `index`.
    ///
    /// # Errors
    /// As [`Log::read`].
    ///
    /// # Panics
    /// If `index` is past the last index.
    pub fn entry(&self, index: Index) -> Result<Entry, Error> {
        let batches = self.read(index, index, 0)?;
        let entry = batches.first().and_then(|batch| batch.entries().next());
        Ok(entry.expect("a read returns at least one entry"))
    }

    fn read_disk(&self, first: Index, last: Index, bytes_max: usize) -> Result<Batch, Error> {
        let mut builder = BatchBuilder::new(first);
        let mut body = Vec::new();
        let mut next = first;
        while next <= last {
            let location = self.locations[(next.0 - self.first_index().0) as usize];
            let bytes_left = bytes_max.saturating_sub(builder.byte_len());
            let limit = if builder.is_empty() { usize::MAX } else { bytes_left };
            let segment = self
                .segments
                .get(&location.segment)
                .expect("the WAL segment of every entry in the log is still mapped");
            let read = segment.read_entry(location.offset, next, limit, &mut body)?;
            let Some((term, kind)) = read else { break };
            builder.push(term, kind, &body);
            next = next.next();
        }
        Ok(builder.finish())
    }

    fn drop_front(&mut self) {
        if let Some(front) = self.resident.pop_front() {
            self.resident_bytes -= front.batch.byte_len();
        }
    }

    fn push(&mut self, record: Record) -> Ordinal {
        self.ordinal.0 += 1;
        self.pending.push((self.ordinal, record));
        self.ordinal
    }
}
