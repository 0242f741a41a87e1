//! Archive segments: consecutive committed log entries, with the times at which they were seen.
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | magic `QCARCSEG` |
//! | 8 | 4 | version, 1 |
//! | 12 | 4 | number of marks, m |
//! | 16 | 8 | timeline ID |
//! | 24 | 8 | index of the first entry |
//! | 32 | 8 | a time by which all entries were committed |
//! | 40 | 8 | state hash after the last entry, or 0 |
//! | 48 | 16 × m | marks: an index and a time |
//! | | | the entries, encoded as a [`Batch`] |
//! | | 32 | BLAKE3 hash of all preceding bytes |

use bytes::{Buf, BufMut, Bytes};

use super::error::Error;
use crate::raft::{INDEX_MAX, Index};
use crate::wal::{BODY_BYTES_MAX, Batch};

/// A run of committed log entries. Times are Unix milliseconds on the wall clock.
#[derive(Clone, Debug)]
pub struct Segment {
    /// One or more consecutive batches.
    pub batches: Vec<Batch>,
    /// A time by which all entries were committed.
    pub time_ms: u64,
    /// Earlier times for individual entries, in ascending order of index. Only entries without a
    /// stamp need them, and only earlier versions have written them.
    pub marks: Vec<Mark>,
    /// The store's state hash after the last entry, if known. Recovery compares it.
    pub state_hash: Option<u64>,
}

/// The observation that all entries up to `index` were committed by `time_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub index: Index,
    pub time_ms: u64,
}

impl Segment {
    pub fn first_index(&self) -> Index {
        self.batches.first().expect("a segment has entries").first_index()
    }

    pub fn last_index(&self) -> Index {
        self.batches.last().expect("a segment has entries").last_index()
    }

    /// The last entry that has another body in `other`, which are consecutive batches.
    pub fn last_difference(&self, other: &[Batch]) -> Option<Index> {
        let first = self.first_index().max(other.first()?.first_index());
        let [own, other] = [&self.batches[..], other].map(|batches| {
            batches.iter().flat_map(Batch::borrowed).skip_while(move |(it, _)| it.index < first)
        });
        own.zip(other).filter(|(own, other)| own.1 != other.1).map(|(own, _)| own.0.index).last()
    }

    /// The earliest recorded time by which the entry at `index` was committed.
    pub(super) fn committed_by(&self, index: Index) -> u64 {
        let mark = self.marks.get(self.marks.partition_point(|mark| mark.index < index));
        mark.map_or(self.time_ms, |mark| mark.time_ms.min(self.time_ms))
    }

    /// Encodes the segment for the timeline with the given ID, omitting irrelevant marks.
    ///
    /// # Panics
    /// If there are no batches, or they are not consecutive.
    pub fn encode(&self, timeline: u64) -> Bytes {
        let follows = |pair: &[Batch]| pair[0].last_index().next() == pair[1].first_index();
        assert!(self.batches.windows(2).all(follows), "a segment's batches are consecutive");
        let mut marks: Vec<Mark> = Vec::new();
        for mark in &self.marks {
            let index = mark.index.min(self.last_index());
            if index >= marks.last().map_or(self.first_index(), |last| last.index.next()) {
                marks.push(Mark { index, ..*mark });
            }
        }
        let entry_bytes: usize = self.batches.iter().map(Batch::byte_len).sum();
        let size = HEADER_BYTES + marks.len() * MARK_BYTES + entry_bytes + blake3::OUT_LEN;
        let mut bytes = Vec::with_capacity(size);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(marks.len() as u32);
        let header = [timeline, self.first_index().0, self.time_ms, self.state_hash.unwrap_or(0)];
        let marks = marks.iter().flat_map(|mark| [mark.index.0, mark.time_ms]);
        header.into_iter().chain(marks).for_each(|number| bytes.put_u64_le(number));
        self.batches.iter().for_each(|batch| bytes.put_slice(&batch.bytes()));
        let hash = blake3::hash(&bytes);
        bytes.put_slice(hash.as_bytes());
        bytes.into()
    }

    /// Verifies and decodes a segment of the given timeline that was read from `url`.
    ///
    /// # Errors
    /// [`Error::Corrupt`], [`Error::Version`].
    pub fn decode(mut bytes: Bytes, timeline: u64, url: &str) -> Result<Segment, Error> {
        let corrupt = |reason| Error::corrupt(url.to_owned(), reason);
        if bytes.len() < HEADER_BYTES + blake3::OUT_LEN || !bytes.starts_with(MAGIC) {
            return Err(corrupt("not an archive segment"));
        }
        let hash = bytes.split_off(bytes.len() - blake3::OUT_LEN);
        if blake3::hash(&bytes).as_bytes()[..] != hash[..] {
            return Err(corrupt("checksum mismatch"));
        }
        bytes.advance(MAGIC.len());
        if bytes.get_u32_le() != VERSION {
            return Err(Error::Version { url: url.to_owned() });
        }
        let mark_count = bytes.get_u32_le() as usize;
        let [owner, first, time_ms, state_hash] = std::array::from_fn(|_| bytes.get_u64_le());
        if owner != timeline {
            return Err(corrupt("the segment belongs to another cluster"));
        }
        if mark_count > bytes.len() / MARK_BYTES {
            return Err(corrupt("too many marks"));
        }
        let mark = |_| Mark { index: Index(bytes.get_u64_le()), time_ms: bytes.get_u64_le() };
        let marks: Vec<Mark> = (0..mark_count).map(mark).collect();
        if !marks.is_sorted_by_key(|mark| mark.index) {
            return Err(corrupt("the marks are not in order"));
        }
        if first >= INDEX_MAX.saturating_sub(bytes.len() as u64) {
            return Err(corrupt("the index is out of range"));
        }
        let batch = Batch::decode(Index(first), bytes).map_err(|error| corrupt(error.reason))?;
        let state_hash = Some(state_hash).filter(|hash| *hash != 0);
        Ok(Segment { batches: vec![batch], time_ms, marks, state_hash })
    }
}

const MAGIC: &[u8; 8] = b"QCARCSEG";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 48;
const MARK_BYTES: usize = 16;
/// The size limit of a segment: the largest entry, plus a generous run of ordinary entries.
pub(super) const SEGMENT_BYTES_MAX: u64 = BODY_BYTES_MAX as u64 + (24 << 20);
