//! Batches of consecutive Raft log entries, encoded once in the replication wire format.
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | term, little-endian |
//! | 8 | 1 | kind ([`EntryKind`]) |
//! | 9 | 4 | length of the body, little-endian |
//! | 13 | length | body |
//!
//! Indexes are not encoded: the enclosing message carries the first, and the rest are consecutive.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::raft::{EntryKind, INDEX_MAX, Index, Term};

/// Bytes before the body of each entry in a batch.
pub const ENTRY_HEADER_BYTES: usize = 13;
/// Maximum entry body size: the largest client frame, plus headroom for what the leader adds.
pub const BODY_BYTES_MAX: usize = 65 << 20;

/// A Raft log entry. Clones share the body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: Index,
    pub term: Term,
    pub kind: EntryKind,
    /// The encoded command or membership, without the XOR mask that the WAL applies on disk.
    pub body: Bytes,
}

/// An entry without its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    pub index: Index,
    pub term: Term,
    pub kind: EntryKind,
    pub body_bytes: u32,
}

/// The error for bytes from a peer that are not a valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed batch at byte {offset}: {reason}")]
pub struct Malformed {
    /// The byte offset of the error in the batch.
    pub offset: usize,
    pub reason: &'static str,
}

/// One or more consecutive entries, possibly of different terms, in a shared buffer. Cloning and
/// slicing are cheap, but keep the entire buffer alive.
///
/// A batch is never empty, and all its entries are validated on construction.
#[derive(Clone, Debug)]
pub struct Batch {
    first: Index,
    buffer: Bytes,
    /// The end offset of each entry in `buffer`.
    ends: Arc<[u32]>,
    /// The entries of `buffer` that belong to this batch.
    range: Range<usize>,
}

impl Batch {
    /// Validates untrusted bytes and wraps them in a batch. Never panics, whatever the input.
    pub fn decode(first: Index, bytes: Bytes) -> Result<Batch, Malformed> {
        let fail = |offset, reason| Err(Malformed { offset, reason });
        if bytes.is_empty() || bytes.len() > u32::MAX as usize {
            return fail(0, "the batch is empty or at least 4 GiB");
        }
        if first.0 == 0 {
            return fail(0, "an entry with index 0");
        }
        let mut ends = Vec::new();
        let mut offset = 0;
        while offset < bytes.len() {
            let Some((_, kind, body)) = split_header(&bytes[offset..]) else {
                return fail(offset, "truncated entry header");
            };
            if EntryKind::from_u8(kind).is_none() {
                return fail(offset, "unknown entry kind");
            }
            if body > BODY_BYTES_MAX {
                return fail(offset, "entry body too large");
            }
            let end = offset + ENTRY_HEADER_BYTES + body;
            if end > bytes.len() {
                return fail(offset, "truncated entry body");
            }
            ends.push(end as u32);
            offset = end;
        }
        if first.0 > INDEX_MAX {
            return fail(0, "index overflow");
        }
        let range = 0..ends.len();
        Ok(Batch { first, buffer: bytes, ends: ends.into(), range })
    }

    pub fn first_index(&self) -> Index {
        self.first
    }

    pub fn last_index(&self) -> Index {
        self.first.plus(self.range.len() as u64 - 1)
    }

    /// The number of entries, at least one.
    #[expect(clippy::len_without_is_empty, reason = "a batch is never empty")]
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// The entries in wire format.
    pub fn bytes(&self) -> Bytes {
        self.buffer.slice(self.start(self.range.start)..self.start(self.range.end))
    }

    /// The entries in order; bodies share the batch's buffer.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Entry> + '_ {
        self.borrowed().map(|(EntryMeta { index, term, kind, .. }, body)| {
            let body = self.buffer.slice_ref(body);
            Entry { index, term, kind, body }
        })
    }

    /// Iterates over the entries with borrowed bodies, which avoids reference count updates.
    pub fn borrowed(&self) -> impl ExactSizeIterator<Item = (EntryMeta, &[u8])> + '_ {
        self.range.clone().map(|position| {
            let meta = self.meta(position);
            let end = self.start(position + 1);
            (meta, &self.buffer[end - meta.body_bytes as usize..end])
        })
    }

    /// The entries without their bodies.
    pub fn metas(&self) -> impl ExactSizeIterator<Item = EntryMeta> + '_ {
        self.range.clone().map(|position| self.meta(position))
    }

    /// The sub-batch that starts at `index`.
    ///
    /// # Panics
    /// When `index` is not in the batch.
    pub fn slice_from(&self, index: Index) -> Batch {
        self.slice(index, self.last_index())
    }

    /// The sub-batch of the entries `first..=last`.
    ///
    /// # Panics
    /// When the range is empty or not inside the batch.
    pub fn slice(&self, first: Index, last: Index) -> Batch {
        assert!(first >= self.first, "{first} is before the batch's first index {}", self.first);
        assert!(first <= last, "cannot slice a batch to the empty range {first}..={last}");
        assert!(
            last <= self.last_index(),
            "{last} is after the batch's last index {}",
            self.last_index()
        );
        let start = self.range.start + (first.0 - self.first.0) as usize;
        let end = start + (last.0 - first.0) as usize + 1;
        Batch { first, range: start..end, ..self.clone() }
    }

    /// The longest prefix of at most `bytes_max` bytes, but always at least one entry.
    pub fn take_bytes(&self, bytes_max: usize) -> Batch {
        let limit = self.start(self.range.start).saturating_add(bytes_max);
        let ends = &self.ends[self.range.clone()];
        let count = ends.partition_point(|end| *end as usize <= limit).max(1);
        self.slice(self.first, self.first.plus(count as u64 - 1))
    }

    /// The length of the encoded entries.
    pub fn byte_len(&self) -> usize {
        self.start(self.range.end) - self.start(self.range.start)
    }

    fn start(&self, position: usize) -> usize {
        if position == 0 { 0 } else { self.ends[position - 1] as usize }
    }

    fn meta(&self, position: usize) -> EntryMeta {
        let (term, kind, body) =
            split_header(&self.buffer[self.start(position)..]).expect("Batch entries are valid");
        EntryMeta {
            index: self.first.plus((position - self.range.start) as u64),
            term: Term(term),
            kind: EntryKind::from_u8(kind).expect("a Batch has only valid entry kinds"),
            body_bytes: body as u32,
        }
    }
}

/// Parses the term, kind and body length of the first entry in `bytes`.
fn split_header(bytes: &[u8]) -> Option<(u64, u8, usize)> {
    let (term, rest) = bytes.split_first_chunk::<8>()?;
    let (kind, rest) = rest.split_first()?;
    let (body, _) = rest.split_first_chunk::<4>()?;
    Some((u64::from_le_bytes(*term), *kind, u32::from_le_bytes(*body) as usize))
}

/// Collects entries into a [`Batch`].
#[derive(Debug)]
pub struct BatchBuilder {
    first: Index,
    buffer: Vec<u8>,
    ends: Vec<u32>,
}

impl BatchBuilder {
    /// A builder whose first entry will have this index (1 or more).
    ///
    /// # Panics
    /// If `first` is 0, which is not a valid entry index.
    pub fn new(first: Index) -> BatchBuilder {
        BatchBuilder::with_capacity(first, 0, 0)
    }

    /// A builder with capacity for `entries` entries totalling `bytes`, headers included.
    ///
    /// # Panics
    /// As [`BatchBuilder::new`].
    pub fn with_capacity(first: Index, entries: usize, bytes: usize) -> BatchBuilder {
        assert!(first.0 > 0, "log indexes start at 1");
        let buffer = Vec::with_capacity(bytes);
        let ends = Vec::with_capacity(entries);
        BatchBuilder { first, buffer, ends }
    }

    /// Adds one entry and returns its index.
    ///
    /// # Panics
    /// As [`BatchBuilder::push_parts`].
    pub fn push(&mut self, term: Term, kind: EntryKind, body: &[u8]) -> Index {
        self.push_parts(term, kind, &[body])
    }

    /// Adds one entry whose body is the concatenation of `parts`, and returns its index.
    ///
    /// # Panics
    /// If the body exceeds [`BODY_BYTES_MAX`] (callers check this when they accept the input), or
    /// the batch exceeds 4 GiB.
    pub fn push_parts(&mut self, term: Term, kind: EntryKind, parts: &[&[u8]]) -> Index {
        let body: usize = parts.iter().map(|part| part.len()).sum();
        assert!(body <= BODY_BYTES_MAX, "entry body too large: {body} bytes");
        self.buffer.extend_from_slice(&term.0.to_le_bytes());
        self.buffer.push(kind as u8);
        self.buffer.extend_from_slice(&(body as u32).to_le_bytes());
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        let end = u32::try_from(self.buffer.len());
        assert!(end.is_ok(), "batch too large: {} bytes", self.buffer.len());
        self.ends.extend(end);
        self.first.plus(self.ends.len() as u64 - 1)
    }

    /// The number of entries so far.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Encoded bytes so far.
    pub fn byte_len(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the finished batch.
    ///
    /// # Panics
    /// If no entry was added.
    pub fn finish(self) -> Batch {
        assert!(!self.ends.is_empty(), "cannot finish a batch that has no entries");
        let range = 0..self.ends.len();
        Batch { first: self.first, buffer: self.buffer.into(), ends: self.ends.into(), range }
    }
}
