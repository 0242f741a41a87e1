//! A bucket of the hash index, which occupies one CPU cache line.
//!
//! Each entry stores a few bits of the key's hash next to the node's offset, so a lookup normally
//! visits only the matching node. Any thread can search a [`Bucket`]. The writer adds a node with
//! [`push`] and rebuilds a bucket with a [`BucketBuilder`].
//!
//! A node is written before any link to it. Nodes that do not fit go into an overflow chain that
//! runs from later to earlier allocations, so a reader can never observe a cycle.
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 11 | tags: bits 32 to 39 of the hash of each entry's node, with 0 mapped to 1; 0 marks an unused entry; filled in order |
//! | 11 | 1 | unused |
//! | 12 | 4 | filter: for each node in the overflow chain, the bit selected by bits 40 to 44 of its hash is set |
//! | 16 | 4 | head of the overflow chain |
//! | 20 | 11 x 4 | node offsets of the inline entries |

use super::arena::{Arena, ArenaWriter, Offset};
use super::records::{self, Key, Node};

/// The size of a bucket in 8-byte words, which is also its alignment.
pub(crate) const BUCKET_WORDS: usize = 8;

/// A read-only view of a bucket in an arena.
#[derive(Clone, Copy)]
pub(crate) struct Bucket<'a> {
    arena: &'a Arena,
    at: Offset,
}

impl<'a> Bucket<'a> {
    #[inline]
    pub(crate) fn new(arena: &'a Arena, at: Offset) -> Bucket<'a> {
        Bucket { arena, at }
    }

    #[inline]
    pub(crate) fn find(self, key: Key<'_>) -> Option<Node<'a>> {
        self.candidates(key.hash).find(|node| node.key() == key.bytes)
    }

    /// The skiplist nodes in this bucket whose key may have this hash: almost always exactly one if
    /// such a key exists, and none otherwise.
    #[inline]
    fn candidates(self, hash: u64) -> impl Iterator<Item = Node<'a>> {
        let tags = Tags::load(self.arena, self.at);
        let entries = tags.entries(hash).filter_map(move |entry| self.entry(entry));
        let chain = if tags.has_in_chain(hash) { self.chain() } else { None };
        entries.chain(std::iter::successors(chain, |node| node.next_in_bucket()))
    }

    /// All nodes in the bucket: the inline entries, then the overflow chain.
    fn nodes(self) -> impl Iterator<Item = Node<'a>> {
        self.entries().chain(std::iter::successors(self.chain(), |node| node.next_in_bucket()))
    }

    /// Prefetches the first node whose key may have this hash, without reading any node.
    #[inline]
    pub(crate) fn prefetch_candidate(self, hash: u64) {
        let tags = Tags::load(self.arena, self.at);
        let candidate = match tags.entries(hash).next() {
            Some(entry) => self.entry(entry),
            None if tags.has_in_chain(hash) => self.chain(),
            None => None,
        };
        candidate.into_iter().for_each(Node::prefetch);
    }

    /// Prefetches the nodes of the inline entries and the head of the overflow chain.
    pub(crate) fn prefetch_nodes(self) {
        self.entries().chain(self.chain()).for_each(Node::prefetch);
    }

    fn entries(self) -> impl Iterator<Item = Node<'a>> {
        (0..Tags::load(self.arena, self.at).len()).map_while(move |entry| self.entry(entry))
    }

    #[inline]
    fn entry(self, entry: usize) -> Option<Node<'a>> {
        Node::at(self.arena, Offset(self.arena.half(self.at, ENTRIES_HALF + entry)))
    }

    /// The head of the overflow chain.
    #[inline]
    pub(crate) fn chain(self) -> Option<Node<'a>> {
        Node::at(self.arena, Offset(self.arena.half(self.at, CHAIN_HALF)))
    }
}

/// Adds a skiplist node to the bucket at `at`. It must be allocated after all others in the bucket.
pub(crate) fn push(writer: &mut ArenaWriter, at: Offset, node: Offset, hash: u64) {
    let mut tags = Tags::load(writer.arena(), at);
    let len = tags.len();
    if len < ENTRIES {
        writer.set_half(at, ENTRIES_HALF + len, node.0);
        tags.add(len, hash);
    } else {
        let first = Offset(writer.arena().half(at, CHAIN_HALF));
        records::set_next_in_bucket(writer, node, first);
        writer.set_half(at, CHAIN_HALF, node.0);
        tags.add_to_chain(hash);
    }
    tags.store(writer, at);
}

/// Splits the bucket `from`, moving the nodes whose hash satisfies `moves` to the empty bucket
/// `to`.
pub(crate) fn split(
    writer: &mut ArenaWriter,
    from: Offset,
    to: Offset,
    moves: impl Fn(u64) -> bool,
) {
    let arena = std::sync::Arc::clone(writer.arena());
    let mut builders = [from, to].map(BucketBuilder::new);
    // Rebuilding `from` in place is safe: its builder never writes more entries than have already
    // been read.
    for node in Bucket::new(&arena, from).nodes() {
        let hash = Key::new(&arena, node.key()).hash;
        builders[usize::from(moves(hash))].add(writer, node.at, hash);
    }
    builders.into_iter().for_each(|builder| builder.finish(writer));
}

/// Rebuilds the contents of a bucket during a split.
struct BucketBuilder {
    at: Offset,
    tags: Tags,
    /// The number of inline entries in use.
    len: usize,
    /// The tail of the overflow chain.
    last: Option<Offset>,
}

impl BucketBuilder {
    fn new(at: Offset) -> BucketBuilder {
        BucketBuilder { at, tags: Tags(0), len: 0, last: None }
    }

    fn add(&mut self, writer: &mut ArenaWriter, node: Offset, hash: u64) {
        if self.len < ENTRIES {
            writer.set_half(self.at, ENTRIES_HALF + self.len, node.0);
            self.tags.add(self.len, hash);
            self.len += 1;
            return;
        }
        self.end_chain_with(writer, node);
        self.last = Some(node);
        self.tags.add_to_chain(hash);
    }

    fn end_chain_with(&self, writer: &mut ArenaWriter, node: Offset) {
        match self.last {
            None => writer.set_half(self.at, CHAIN_HALF, node.0),
            Some(last) => {
                assert!(node < last, "a bucket's overflow chain must have descending offsets");
                records::set_next_in_bucket(writer, last, node);
            }
        }
    }

    fn finish(self, writer: &mut ArenaWriter) {
        self.end_chain_with(writer, Offset::NULL);
        self.tags.store(writer, self.at);
    }
}

/// A hash bucket's header: one hash byte per entry, and a Bloom filter for the overflow chain.
#[derive(Clone, Copy)]
struct Tags(u128);

impl Tags {
    #[inline]
    fn load(arena: &Arena, at: Offset) -> Tags {
        Tags(u128::from(arena.word(at, 0)) | u128::from(arena.word(at, 1)) << 64)
    }

    fn store(self, writer: &mut ArenaWriter, at: Offset) {
        writer.set_word(at, 0, self.0 as u64);
        writer.set_word(at, 1, (self.0 >> 64) as u64);
    }

    /// The number of inline entries in use.
    #[inline]
    fn len(self) -> usize {
        let bits = u128::BITS - (self.0 & IN_USE).leading_zeros();
        bits.div_ceil(8) as usize
    }

    /// The indexes of the entries whose tag matches `hash`.
    #[inline]
    fn entries(self, hash: u64) -> impl Iterator<Item = usize> {
        // A byte of `differ` is zero where the tag matches. Only in that case does none of the
        // three ORed terms set the byte's high bit.
        let differ = self.0 ^ (ONES * tag(hash));
        let mut equal = !(((differ & LOW_BITS) + LOW_BITS) | differ | LOW_BITS) & IN_USE;
        std::iter::from_fn(move || {
            let entry = (equal != 0).then(|| equal.trailing_zeros() as usize / 8);
            equal &= equal.wrapping_sub(1);
            entry
        })
    }

    #[inline]
    fn has_in_chain(self, hash: u64) -> bool {
        self.0 & filter_bit(hash) != 0
    }

    /// Sets the tag of entry `len`, the first unused entry.
    fn add(&mut self, len: usize, hash: u64) {
        self.0 |= tag(hash) << (8 * len);
    }

    fn add_to_chain(&mut self, hash: u64) {
        self.0 |= filter_bit(hash);
    }
}

#[inline]
fn tag(hash: u64) -> u128 {
    u128::from((hash >> 32) as u8).max(1)
}

#[inline]
fn filter_bit(hash: u64) -> u128 {
    1 << (FILTER_SHIFT + (hash >> 40) % 32)
}

/// The number of inline entries per bucket: as many as fit in a cache line.
const ENTRIES: usize = 11;
/// A mask that covers the tags of all inline entries.
const IN_USE: u128 = (1 << (8 * ENTRIES)) - 1;
const FILTER_SHIFT: u64 = 96;
const CHAIN_HALF: usize = 4;
const ENTRIES_HALF: usize = 5;
const ONES: u128 = u128::MAX / 255;
const LOW_BITS: u128 = ONES * 127;

const _: () = assert!(ENTRIES_HALF + ENTRIES == 2 * BUCKET_WORDS);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_found_by_its_tag_and_by_no_other() {
        let hashes: Vec<u64> = (0..11).map(|i| (i * 77 % 256) << 32).collect();
        let mut tags = Tags(0);
        for (entry, &hash) in hashes.iter().enumerate() {
            assert_eq!(tags.len(), entry);
            tags.add(entry, hash);
        }
        assert_eq!(tags.len(), ENTRIES);
        for byte in 0..256_u64 {
            let hash = byte << 32;
            let expected = hashes.iter().position(|&other| tag(other) == tag(hash));
            assert_eq!(tags.entries(hash).collect::<Vec<_>>(), Vec::from_iter(expected));
        }
        let of_chain = 31 << 40;
        tags.add_to_chain(of_chain);
        assert_eq!(tags.len(), ENTRIES);
        assert!(tags.has_in_chain(of_chain) && !tags.has_in_chain(30 << 40));
        assert_eq!(tags.entries(0).count(), 1);
    }
}
