//! Lock-free reads of the store at a fixed revision, from any thread.
//!
//! A [`Reader`] is cheap to clone. [`Reader::get`] and [`Reader::scan`] borrow keys and values
//! directly from the arena.
//!
//! Only the writer creates readers, and a reader never changes: it sees no write or history
//! compaction that follows its creation. Whatever the writer hands over together with a reader,
//! such as the permissions, therefore belongs to the same state.
//!
//! A read sees the state at revision `at`. An `at` beyond [`Reader::revision`] means that revision.
//! Reads before [`Reader::oldest`] see only the versions that are still in memory.
//!
//! A scan has no shortcut past deleted keys: it visits each of them. Only the count of a long range
//! takes a lock, which it shares with other such counts (`count_index`).

use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use super::count;
use super::dictionaries::Dictionaries;
use super::index::{self, Lookup};
use super::prefetch::Prefetch;
use super::records::{Key, Node};
use super::shards::Shards;
use super::value::Value;
use super::versions::Version;
use crate::proto::author::Stamp;
use crate::proto::command::Revision;
use crate::proto::range::{End, KeyRange};

/// A handle for reading the store as it was at one moment. It keeps the arenas that it reads alive.
#[derive(Clone)]
pub struct Reader {
    shards: Arc<Shards>,
    oldest: Revision,
    revision: Revision,
}

/// A key's value and its metadata at some revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versioned<'a> {
    pub value: Value<'a>,
    /// The revision that last modified the key.
    pub revision: Revision,
    /// The revision that created the key, or re-created it after its last deletion.
    pub create_revision: Revision,
    /// The number of writes since the key was created; 1 for a new key.
    pub version: u64,
    /// The ID of the key's lease; 0 for none.
    pub lease: u64,
}

/// A key with its value and metadata, as returned by a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    pub key: &'a [u8],
    pub value: Value<'a>,
    /// The revision that last modified the key.
    pub revision: Revision,
    /// The revision that created the key, or re-created it after its last deletion.
    pub create_revision: Revision,
    /// The number of writes since the key was created; 1 for a new key.
    pub version: u64,
    /// The ID of the key's lease; 0 for none.
    pub lease: u64,
}

/// The key range and direction of a scan. To resume after a row, exclude its key in `from`, or in
/// `to` for a reverse scan.
#[derive(Clone, Copy, Debug)]
pub struct Range<'a> {
    pub from: Bound<&'a [u8]>,
    pub to: Bound<&'a [u8]>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
}

/// An iterator over a key range. Rows borrow from the reader (`'a`), not from the bounds (`'k`).
pub struct Scan<'a, 'k> {
    shards: &'a Shards,
    at: u64,
    /// Whether `at` has been compacted, in which case the count index cannot be used.
    is_compacted: bool,
    range: Range<'k>,
    next: Option<Node<'a>>,
    ahead: Prefetch,
}

impl Reader {
    /// Creates a reader for these revisions, whose changes must be complete.
    pub(crate) fn new(shards: Arc<Shards>, readable: RangeInclusive<Revision>) -> Reader {
        let (oldest, revision) = readable.into_inner();
        Reader { shards, oldest, revision }
    }

    pub(crate) fn shards(&self) -> &Shards {
        &self.shards
    }

    /// Narrows the reader to the shards that overlap `first..end`, and releases the memory of the
    /// other shards.
    pub(crate) fn narrow(self, first: &[u8], end: Option<&[u8]>) -> Reader {
        let all = &self.shards.all()[self.shards.shard_index(first)..];
        let more = all[1..].partition_point(|shard| end.is_none_or(|end| *shard.from < *end));
        let shards = Shards::new(all[..=more].into(), self.retained_from());
        Reader { shards: Arc::new(shards), ..self }
    }

    pub fn dictionaries(&self) -> &Dictionaries {
        self.shards.all()[0].arena.dictionaries()
    }

    /// The store's revision when the reader was created, which is the newest that it can read.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The oldest revision that can be read.
    pub fn oldest(&self) -> Revision {
        self.oldest
    }

    /// The oldest revision for which this reader still has every key version in memory. Transaction
    /// results can be computed from this revision on, even if the history has been compacted since.
    pub(crate) fn retained_from(&self) -> Revision {
        Revision(self.shards.retained_from())
    }

    /// The author and time of these revisions, by ascending revision. Omits the revisions that are
    /// compacted, in the future, or without a recorded author.
    pub fn stamps(&self, revisions: impl IntoIterator<Item = Revision>) -> Vec<(u64, Stamp)> {
        let readable = self.oldest.0..=self.revision.0;
        let revisions = revisions.into_iter().map(|revision| revision.0);
        let mut revisions: Vec<u64> = revisions.filter(|it| readable.contains(it)).collect();
        revisions.sort_unstable();
        revisions.dedup();
        self.shards.stamps.as_ref().map_or_else(Vec::new, |log| log.stamps(&revisions))
    }

    pub fn get(&self, key: &[u8], at: Revision) -> Option<Versioned<'_>> {
        self.node(key)?.live_at(at.min(self.revision).0).map(Versioned::of)
    }

    pub fn row(&self, key: &[u8], at: Revision) -> Option<Row<'_>> {
        let node = self.node(key)?;
        node.live_at(at.min(self.revision).0).map(|version| Row::of(node, version))
    }

    #[inline]
    pub(crate) fn node(&self, key: &[u8]) -> Option<Node<'_>> {
        let arena = self.shards.arena(key);
        match index::find(arena, Key::new(arena, key)) {
            Lookup::Node(node) => Some(node),
            Lookup::Missing => None,
            Lookup::Contended => self.shards.seek(key, false).filter(|node| node.key() == key),
        }
    }

    /// The node at which to start visiting a key range. It may be a deleted key or past the range.
    pub(crate) fn first_node(&self, keys: &KeyRange<'_>) -> Option<Node<'_>> {
        match keys.to {
            End::One => self.node(keys.from),
            End::Before(_) | End::Open => self.shards.seek(keys.from, false),
        }
    }

    /// Prefetches the data that [`Reader::get`] needs for a batch of keys into the CPU caches.
    pub fn warm_up<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.shards.by_shard(keys, |number, keys| {
            let arena = &*self.shards.all()[number].arena;
            index::for_groups(arena, keys, |group| {
                index::warm_up(arena, group, Version::prefetch_value);
            });
        });
    }

    /// Scans `range` at revision `at`. The first row costs a skiplist search, and each further row
    /// one step.
    pub fn scan<'k>(&self, range: Range<'k>, at: Revision) -> Scan<'_, 'k> {
        let mut scan = Scan {
            shards: &self.shards,
            at: at.min(self.revision).0,
            is_compacted: at < self.oldest,
            range,
            next: None,
            ahead: Prefetch::new(),
        };
        scan.next = scan.start(if range.reverse { range.to } else { range.from });
        scan
    }

    /// Estimates whether the ranges contain at least `keys` keys in total, including deleted keys.
    pub fn has_many<'k>(
        &self,
        ranges: impl IntoIterator<Item = KeyRange<'k>>,
        mut keys: usize,
    ) -> bool {
        ranges.into_iter().filter(|range| range.to != End::One).any(|range| {
            let first = self.first_node(&range);
            keys -= estimate(&self.shards, first, |key| range.contains(key), keys);
            keys == 0
        })
    }
}

/// Like [`count::estimate`], but continues across shards, and returns at most `max`.
fn estimate<'a>(
    shards: &'a Shards,
    mut next: Option<Node<'a>>,
    inside: impl Fn(&[u8]) -> bool,
    max: usize,
) -> usize {
    let mut left = max;
    while let Some(first) = next.filter(|first| left > 0 && inside(first.key())) {
        left = left.saturating_sub(count::estimate(first, &inside, left));
        next = shards.first_after_shard(first);
    }
    max - left
}

impl<'a> Range<'a> {
    /// The range of all keys, ascending.
    pub const ALL: Range<'static> =
        Range { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false };

    /// Converts a [`KeyRange`] into an ascending range.
    pub fn of(keys: &KeyRange<'a>) -> Range<'a> {
        let to = match keys.to {
            End::One => Bound::Included(keys.from),
            End::Before(end) => Bound::Excluded(end),
            End::Open => Bound::Unbounded,
        };
        Range { from: Bound::Included(keys.from), to, reverse: false }
    }

    /// The first skiplist node above the range.
    fn end<'n>(&self, shards: &'n Shards) -> Option<Node<'n>> {
        match self.to {
            Bound::Included(to) => shards.seek(to, true),
            Bound::Excluded(to) => shards.seek(to, false),
            Bound::Unbounded => None,
        }
    }

    fn is_above_from(&self, key: &[u8]) -> bool {
        match self.from {
            Bound::Included(from) => from <= key,
            Bound::Excluded(from) => from < key,
            Bound::Unbounded => true,
        }
    }

    fn is_below_to(&self, key: &[u8]) -> bool {
        match self.to {
            Bound::Included(to) => key <= to,
            Bound::Excluded(to) => key < to,
            Bound::Unbounded => true,
        }
    }
}

impl<'a> Scan<'a, '_> {
    /// Repositions the scan at `key`, or at the next key in scan direction if `key` does not exist.
    /// The scan never leaves its range.
    pub fn seek(&mut self, key: &[u8]) {
        let inside = if self.range.reverse {
            self.range.is_below_to(key)
        } else {
            self.range.is_above_from(key)
        };
        self.ahead = Prefetch::new();
        self.next = match (inside, self.range.reverse) {
            (true, _) => self.start(Bound::Included(key)),
            (false, false) => self.start(self.range.from),
            (false, true) => self.start(self.range.to),
        };
    }

    fn start(&self, end: Bound<&[u8]>) -> Option<Node<'a>> {
        match (end, self.range.reverse) {
            (end, false) => first_from(self.shards, end),
            (Bound::Included(key), true) => self.shards.seek_before(key, true),
            (Bound::Excluded(key), true) => self.shards.seek_before(key, false),
            (Bound::Unbounded, true) => self.shards.last(),
        }
    }

    /// Returns the next row, visiting at most `steps` keys (including deleted ones) and deducting
    /// them from `steps`.
    ///
    /// # Errors
    /// If the steps run out, the last visited key, after which a new scan can resume.
    pub fn next_within(&mut self, steps: &mut usize) -> Result<Option<Row<'a>>, &'a [u8]> {
        Ok(self.next_live_within(steps)?.map(|(node, version)| Row::of(node, version)))
    }

    /// Like [`Scan::next_within`], but does not decode the row.
    #[inline]
    pub(crate) fn next_live_within(
        &mut self,
        steps: &mut usize,
    ) -> Result<Option<(Node<'a>, Version<'a>)>, &'a [u8]> {
        while let Some(node) = self.step() {
            *steps = steps.saturating_sub(1);
            if let Some(version) = node.live_at(self.at) {
                return Ok(Some((node, version)));
            }
            if *steps == 0 {
                return Err(node.key());
            }
        }
        Ok(None)
    }

    /// Returns the scan's current skiplist node, if it is in the range, and advances the scan. The
    /// node may belong to a deleted key.
    #[inline]
    fn step(&mut self) -> Option<Node<'a>> {
        let node = self.next.take()?;
        if self.range.reverse {
            if self.range.is_above_from(node.key()) {
                self.next = self.shards.before(node);
                return Some(node);
            }
        } else if self.range.is_below_to(node.key()) {
            self.ahead.visit(node);
            self.next = node.next().or_else(|| {
                self.ahead = Prefetch::new();
                self.shards.first_after_shard(node)
            });
            return Some(node);
        }
        None
    }
}

/// The first node that satisfies a lower bound.
fn first_from<'a>(shards: &'a Shards, from: Bound<&[u8]>) -> Option<Node<'a>> {
    match from {
        Bound::Included(key) => shards.seek(key, false),
        Bound::Excluded(key) => shards.seek(key, true),
        Bound::Unbounded => shards.first(),
    }
}

impl<'a> Iterator for Scan<'a, '_> {
    type Item = Row<'a>;

    fn count(self) -> usize {
        let Scan { shards, at, is_compacted, range, next, .. } = self;
        let Some(next) = next else { return 0 };
        let (first, end) = if range.reverse {
            let is_inside = range.is_above_from(next.key());
            (first_from(shards, range.from).filter(|_| is_inside), shards.after(next))
        } else {
            (Some(next).filter(|next| range.is_below_to(next.key())), range.end(shards))
        };
        let inside = |key: &[u8]| end.is_none_or(|end| key < end.key());
        let is_indexed = !is_compacted
            && estimate(shards, first, inside, INDEXED_NODES_MIN) == INDEXED_NODES_MIN;
        let mut count = 0;
        let mut first = first;
        while let Some(from) = first {
            let end = end.filter(|end| std::ptr::eq(end.arena, from.arena));
            count += if is_indexed {
                shards.shard_of(from).count_index.count(from, end, at)
            } else {
                count::live(from, end, at)
            };
            first = if end.is_some() { None } else { shards.first_after_shard(from) };
        }
        count
    }

    #[inline]
    fn next(&mut self) -> Option<Row<'a>> {
        loop {
            let node = self.step()?;
            if let Some(version) = node.live_at(self.at) {
                return Some(Row::of(node, version));
            }
        }
    }
}

impl<'a> Row<'a> {
    #[inline]
    fn of(node: Node<'a>, version: Version<'a>) -> Row<'a> {
        let Versioned { value, revision, create_revision, version, lease } = Versioned::of(version);
        Row { key: node.key(), value, revision, create_revision, version, lease }
    }

    /// The row's value and metadata, without its key.
    pub fn versioned(&self) -> Versioned<'a> {
        let Row { value, revision, create_revision, version, lease, .. } = *self;
        Versioned { value, revision, create_revision, version, lease }
    }
}

impl<'a> Versioned<'a> {
    #[inline]
    pub(crate) fn of(version: Version<'a>) -> Versioned<'a> {
        let header = version.header();
        Versioned {
            value: version.value(header.compression),
            revision: Revision(header.revision),
            create_revision: Revision(header.create_revision),
            version: header.version,
            lease: header.lease,
        }
    }
}

/// The estimated number of nodes from which a count uses the count index. Frontends treat such a
/// range as a long read, so it may wait for the index's lock.
const INDEXED_NODES_MIN: usize = 4096;
