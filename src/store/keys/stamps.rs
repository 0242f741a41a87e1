//! The author and time of each revision in the history.
//!
//! The log is a sequence of self-contained chunks, so that a history compaction frees whole chunks
//! and a checkpoint shares them. Each chunk has its own author table. A record applies from its
//! revision until the next record, so consecutive revisions with the same stamp cost nothing.
//!
//! | field | present | content |
//! |---|---|---|
//! | header | always | varint: author number × 4, + 2 if the time follows, + 1 if the distance follows |
//! | distance | unless it is 1 | varint: revisions since the previous record, or since the revision before the chunk |
//! | time | unless it is unchanged | zigzag varint: milliseconds since the previous record, or since 0 |
//! | author | if its number is new | a length byte and an encoded [`Author`]; empty if unknown |
//!
//! The writer appends to the open chunk without a lock, before it publishes the revision.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use serde::{Deserialize, Serialize};

use super::hash::hash64;
use crate::lock::Mutex;
use crate::proto::author::{AUTHOR_BYTES_MAX, Author, Stamp};
use crate::proto::command::Revision;
use crate::proto::decode;

/// A [`Stamp`] whose author is still encoded. The default is the unknown stamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RawStamp<'a> {
    /// Unix milliseconds; 0 if unknown.
    pub(crate) time_ms: u64,
    /// An encoded [`Author`]; empty if unknown.
    pub(crate) author: &'a [u8],
}

impl RawStamp<'_> {
    /// Returns `None` if the author is unknown.
    pub(crate) fn decode(self) -> Option<Stamp> {
        let author: Author = decode(self.author, "author").ok()?;
        Some(Stamp { time_ms: (self.time_ms > 0).then_some(self.time_ms), author })
    }
}

/// The records from revision `first` up to the next chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    first: u64,
    #[serde(with = "serde_bytes")]
    records: Vec<u8>,
}

/// The part of the log that readers share with the writer.
pub(crate) struct StampLog {
    chunks: Mutex<ChunkList>,
    /// The records of the open chunk. They are overwritten only after it is sealed under the lock.
    open: Box<[AtomicU8]>,
    open_bytes: AtomicUsize,
}

#[derive(Default)]
struct ChunkList {
    sealed: VecDeque<Arc<Chunk>>,
    /// The first revision of the open chunk, if there is one.
    open_first: Option<u64>,
}

impl StampLog {
    /// A copy of the open chunk. `list` must be the locked chunk list.
    fn open_chunk(&self, list: &ChunkList) -> Option<Arc<Chunk>> {
        let first = list.open_first?;
        let written = &self.open[..self.open_bytes.load(Ordering::Acquire)];
        let records = written.iter().map(|byte| byte.load(Ordering::Relaxed)).collect();
        Some(Arc::new(Chunk { first, records }))
    }

    /// The chunk that covers `revision`, and the first revision of the next chunk.
    fn find(&self, revision: u64) -> Option<(Arc<Chunk>, u64)> {
        let list = self.chunks.lock();
        if list.open_first.is_some_and(|first| first <= revision) {
            return Some((self.open_chunk(&list)?, u64::MAX));
        }
        let next = list.sealed.partition_point(|chunk| chunk.first <= revision);
        let end = list.sealed.get(next).map(|chunk| chunk.first).or(list.open_first);
        Some((Arc::clone(&list.sealed[next.checked_sub(1)?]), end.unwrap_or(u64::MAX)))
    }
}

/// The write handle of the log.
pub(crate) struct StampWriter {
    log: Arc<StampLog>,
    /// The memory used by the sealed chunks.
    sealed_bytes: u64,
    open: Option<OpenChunk>,
}

/// The encoder state of the open chunk.
struct OpenChunk {
    first: u64,
    bytes: usize,
    /// The revision, time and author number of the last record.
    revision: u64,
    time_ms: u64,
    author: usize,
    authors: Vec<Box<[u8]>>,
    /// A hash table with linear probing: an author's number plus 1, or 0 in an empty slot.
    slots: Box<[u16]>,
}

impl StampWriter {
    pub(crate) fn new() -> StampWriter {
        let open = Box::new([const { AtomicU8::new(0) }; CHUNK_BYTES]);
        let log = StampLog { chunks: Mutex::default(), open, open_bytes: AtomicUsize::new(0) };
        StampWriter { log: Arc::new(log), sealed_bytes: 0, open: None }
    }

    pub(crate) fn log(&self) -> Arc<StampLog> {
        Arc::clone(&self.log)
    }

    /// The memory that grows with the history.
    pub(crate) fn bytes(&self) -> u64 {
        self.sealed_bytes + self.open.as_ref().map_or(0, |open| open.bytes as u64)
    }

    /// Sets the stamp of `revision` and all later ones. Revisions must ascend.
    #[inline]
    pub(crate) fn record(&mut self, revision: Revision, stamp: RawStamp<'_>) {
        let last = match &self.open {
            Some(open) => Some(open.last()),
            None => (self.sealed_bytes == 0).then(RawStamp::default),
        };
        if last != Some(stamp) {
            self.append(revision.0, stamp);
        }
    }

    fn append(&mut self, revision: u64, stamp: RawStamp<'_>) {
        if self.open.as_ref().is_some_and(OpenChunk::is_full) {
            self.seal();
        }
        let log = &*self.log;
        let Some(open) = &mut self.open else {
            let open = self.open.insert(OpenChunk::new(revision));
            open.append(log, revision, stamp);
            log.chunks.lock().open_first = Some(revision);
            return;
        };
        open.append(log, revision, stamp);
    }

    fn seal(&mut self) {
        let mut list = self.log.chunks.lock();
        if let Some(chunk) = self.log.open_chunk(&list) {
            self.sealed_bytes += chunk.bytes();
            list.sealed.push_back(chunk);
        }
        list.open_first = None;
        self.open = None;
    }

    /// Frees the chunks that cover only revisions before `oldest`, which must not be in the future.
    pub(crate) fn compact(&mut self, oldest: Revision) {
        // Start a new chunk, so that a slowly growing one is freed too.
        if let Some(open) = self.open.as_ref().filter(|open| open.first < oldest.0) {
            let (revision, time_ms) = (open.revision.max(oldest.0), open.time_ms);
            let author = open.last().author.to_vec();
            self.seal();
            self.append(revision, RawStamp { time_ms, author: &author });
        }
        let mut list = self.log.chunks.lock();
        while let Some(end) = list.sealed.get(1).map(|next| next.first).or(list.open_first)
            && end <= oldest.0
            && let Some(chunk) = list.sealed.pop_front()
        {
            self.sealed_bytes -= chunk.bytes();
        }
    }

    /// All chunks, for a snapshot. Only the open one is copied.
    pub(crate) fn chunks(&self) -> Vec<Arc<Chunk>> {
        let list = self.log.chunks.lock();
        list.sealed.iter().cloned().chain(self.log.open_chunk(&list)).collect()
    }

    /// Fills an empty log from a snapshot at revision `newest`. `None` if the chunks are invalid.
    pub(crate) fn restore(&mut self, chunks: Vec<Chunk>, newest: Revision) -> Option<()> {
        let is_valid = chunks.is_sorted_by(|a, b| a.first < b.first)
            && chunks.iter().all(|chunk| (1..=newest.0).contains(&chunk.first));
        is_valid.then_some(())?;
        self.sealed_bytes = chunks.iter().map(Chunk::bytes).sum();
        self.log.chunks.lock().sealed = chunks.into_iter().map(Arc::new).collect();
        Some(())
    }
}

impl OpenChunk {
    fn new(first: u64) -> OpenChunk {
        let (authors, slots) = (Vec::new(), vec![0; 2 * AUTHORS_MAX].into());
        OpenChunk { first, bytes: 0, revision: first - 1, time_ms: 0, author: 0, authors, slots }
    }

    #[inline]
    fn last(&self) -> RawStamp<'_> {
        RawStamp { time_ms: self.time_ms, author: &self.authors[self.author] }
    }

    fn is_full(&self) -> bool {
        self.bytes + RECORD_BYTES_MAX > CHUNK_BYTES || self.authors.len() == AUTHORS_MAX
    }

    fn append(&mut self, log: &StampLog, revision: u64, stamp: RawStamp<'_>) {
        let known = self.authors.len();
        let author = self.number_of(stamp.author);
        let distance = revision - self.revision;
        let elapsed = stamp.time_ms.wrapping_sub(self.time_ms).cast_signed();
        let flags = u64::from(elapsed != 0) << 1 | u64::from(distance != 1);
        self.push_varint(log, (author as u64) << 2 | flags);
        if distance != 1 {
            self.push_varint(log, distance);
        }
        if elapsed != 0 {
            self.push_varint(log, (elapsed << 1 ^ elapsed >> 63).cast_unsigned());
        }
        if author == known {
            let length = u8::try_from(stamp.author.len()).expect("an author's size is limited");
            self.push(log, length);
            stamp.author.iter().for_each(|&byte| self.push(log, byte));
        }
        (self.revision, self.time_ms, self.author) = (revision, stamp.time_ms, author);
        log.open_bytes.store(self.bytes, Ordering::Release);
    }

    /// The number of an author in this chunk. Adds the author if it is new.
    fn number_of(&mut self, author: &[u8]) -> usize {
        let mut slot = hash64(0, author) as usize;
        loop {
            slot %= 2 * AUTHORS_MAX;
            let Some(number) = usize::from(self.slots[slot]).checked_sub(1) else {
                self.authors.push(author.into());
                self.slots[slot] = self.authors.len() as u16;
                return self.authors.len() - 1;
            };
            if *self.authors[number] == *author {
                return number;
            }
            slot += 1;
        }
    }

    fn push_varint(&mut self, log: &StampLog, mut value: u64) {
        while value >= 0x80 {
            self.push(log, value as u8 | 0x80);
            value >>= 7;
        }
        self.push(log, value as u8);
    }

    fn push(&mut self, log: &StampLog, byte: u8) {
        log.open[self.bytes].store(byte, Ordering::Relaxed);
        self.bytes += 1;
    }
}

impl Chunk {
    pub(crate) fn bytes(&self) -> u64 {
        (self.records.len() + CHUNK_OVERHEAD_BYTES) as u64
    }
}

/// A cursor over the records of a chunk.
struct Decoder<'a> {
    rest: &'a [u8],
    revision: u64,
    time_ms: u64,
    authors: Vec<&'a [u8]>,
}

impl<'a> Decoder<'a> {
    fn new(chunk: &'a Chunk) -> Decoder<'a> {
        Decoder { rest: &chunk.records, revision: chunk.first - 1, time_ms: 0, authors: Vec::new() }
    }

    fn varint(&mut self) -> Option<u64> {
        let value;
        (value, self.rest) = postcard::take_from_bytes::<u64>(self.rest).ok()?;
        Some(value)
    }
}

impl<'a> Iterator for Decoder<'a> {
    type Item = (u64, RawStamp<'a>);

    fn next(&mut self) -> Option<(u64, RawStamp<'a>)> {
        let header = self.varint()?;
        let distance = if header & 1 == 0 { 1 } else { self.varint()? };
        let zigzag = if header & 2 == 0 { 0 } else { self.varint()? };
        self.revision = self.revision.checked_add(distance)?;
        self.time_ms = self.time_ms.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg());
        let number = usize::try_from(header >> 2).ok()?;
        if number == self.authors.len() {
            let length = *self.rest.split_off_first()?;
            self.authors.push(self.rest.split_off(..usize::from(length))?);
        }
        let author = *self.authors.get(number)?;
        Some((self.revision, RawStamp { time_ms: self.time_ms, author }))
    }
}

impl StampLog {
    /// The known stamps of these published revisions, which must ascend. Each chunk that covers one
    /// of them is decoded once.
    pub(crate) fn stamps(&self, revisions: &[u64]) -> Vec<(u64, Stamp)> {
        let mut found = Vec::new();
        let mut left = revisions;
        while let Some(&first) = left.first() {
            let Some((chunk, end)) = self.find(first) else {
                left = &left[1..];
                continue;
            };
            let covered;
            (covered, left) = left.split_at(left.partition_point(|&it| it < end).max(1));
            let mut records = Decoder::new(&chunk).peekable();
            let mut stamp = RawStamp::default();
            for &revision in covered {
                while let Some((_, next)) = records.next_if(|(from, _)| *from <= revision) {
                    stamp = next;
                }
                found.extend(stamp.decode().map(|stamp| (revision, stamp)));
            }
        }
        found
    }
}

/// The revision that was current at a wall-clock time, according to the stamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RevisionAtTime {
    Exact(Revision),
    /// A clock was set back, so each of these revisions was current at that time.
    Ambiguous(Revision, Revision),
    /// The oldest readable revision has a later time.
    Compacted {
        oldest_ms: u64,
    },
    /// The revision in question has no time.
    Unknown,
}

impl StampWriter {
    /// Finds the last revision in `oldest..=newest` that is stamped at or before `time_ms`. Decodes
    /// only the first record of the chunks that are not next to that time.
    pub(crate) fn revision_at(&self, time_ms: u64, oldest: u64, newest: u64) -> RevisionAtTime {
        let mut chunks = self.chunks();
        chunks.drain(..chunks.partition_point(|chunk| chunk.first <= oldest).saturating_sub(1));
        let starts_later = |chunk: &Arc<Chunk>| {
            Decoder::new(chunk).next().is_some_and(|(_, stamp)| stamp.time_ms > time_ms)
        };
        let first = chunks.iter().position(starts_later).unwrap_or(chunks.len()).saturating_sub(1);
        let last = chunks.iter().rposition(|chunk| !starts_later(chunk)).unwrap_or(0);
        let records = chunks.iter().enumerate().flat_map(|(at, chunk)| {
            Decoder::new(chunk).take(if at == first || at == last { usize::MAX } else { 1 })
        });
        let records = records.map(|(from, stamp)| (from, stamp.time_ms));
        let (mut previous_ms, mut oldest_ms, mut found) = (0, 0, RevisionAtTime::Unknown);
        for (from, stamp_ms) in records.filter(|it| it.0 <= newest).chain([(newest + 1, 0)]) {
            if from <= oldest {
                oldest_ms = stamp_ms;
            } else if (stamp_ms > time_ms || from > newest) && (1..=time_ms).contains(&previous_ms)
            {
                let revision = Revision(from - 1);
                if let RevisionAtTime::Exact(earlier) = found {
                    return RevisionAtTime::Ambiguous(earlier, revision);
                }
                found = RevisionAtTime::Exact(revision);
            }
            previous_ms = stamp_ms;
        }
        match found {
            RevisionAtTime::Unknown if oldest_ms > time_ms => {
                RevisionAtTime::Compacted { oldest_ms }
            }
            found => found,
        }
    }
}

/// The maximum size of a chunk, which a lookup decodes in about 0.1 ms.
const CHUNK_BYTES: usize = 32 << 10;
/// The maximum number of authors in a chunk.
const AUTHORS_MAX: usize = 2048;
/// The size of a header, two 64-bit varints and an author with its length.
const RECORD_BYTES_MAX: usize = 2 + 2 * 10 + 1 + AUTHOR_BYTES_MAX;
/// The memory that a sealed chunk needs in addition to its records.
const CHUNK_OVERHEAD_BYTES: usize = 80;

const _: () = assert!(AUTHOR_BYTES_MAX <= u8::MAX as usize);

#[cfg(test)]
mod tests {
    use super::RevisionAtTime::{Ambiguous, Compacted, Exact, Unknown};
    use super::*;

    #[test]
    fn a_time_resolves_to_one_revision_unless_a_clock_was_set_back() {
        let mut writer = StampWriter::new();
        for revision in 2..=40_000 {
            let time_ms = 10 * if revision <= 30_000 { revision } else { revision - 100 };
            writer.record(Revision(revision), RawStamp { time_ms, author: b"a" });
        }
        let at = |time_ms, oldest| writer.revision_at(time_ms, oldest, 40_000);
        let boundary = writer.chunks()[1].first;
        for revision in [2, 500, boundary - 1, boundary] {
            assert_eq!(at(revision * 10, 1), Exact(Revision(revision)));
            assert_eq!(at(revision * 10 + 9, revision), Exact(Revision(revision)));
        }
        assert_eq!(at(u64::MAX, 1), Exact(Revision(40_000)));
        assert_eq!(at(299_500, 1), Ambiguous(Revision(29_950), Revision(30_050)));
        assert_eq!(at(19, 1), Unknown);
        assert_eq!(at(19, boundary + 5), Compacted { oldest_ms: boundary * 10 + 50 });
    }
}
