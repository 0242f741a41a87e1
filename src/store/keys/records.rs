//! The layout of the arena's root and skiplist nodes, and typed views of them. Version records are
//! described in `versions.rs`.
//!
//! Integers are little-endian, offsets are in units of 8 bytes, and records are unit-aligned.
//! Snapshots store arenas in this same format, so it is covered by the snapshot format version.
//!
//! The root record, at unit 1:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | seed of the key hashes |
//! | 8 | 4 | twice the number of bucket splits, odd during one |
//! | 12 | 4 | unused |
//! | 16 | 16 x 8 | links of the skiplist head, laid out as in a node |
//! | 144 | 1024 x 4 | offsets of the index's bucket segments |
//! | 4240 | 4 | newest change-log chunk (`change_log.rs`) |
//! | 4244 | 4 | unused |
//!
//! A skiplist node, one for each live or deleted key:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | newest version; 0 if there is none yet |
//! | 4 | 4 | next node in the bucket's overflow chain, if any (`bucket.rs`) |
//! | 8 | 4 | previous node in key order; 0 for the first |
//! | 12 | 4 | low 16 bits of the key length, height (8 bits), high 8 bits of the key length |
//! | 16 | height x 8 | links: the next node at each level (low 4 bytes) and the first 4 bytes of its key (high, big-endian) |
//! | 16 + 8 x height | | key |

use super::arena::{Arena, ArenaWriter, Offset, word_of};
use super::hash;
use crate::proto::limits::KEY_BYTES_MAX;

pub(crate) const ROOT: Offset = Offset(1);
/// The maximum skiplist height. With a branching factor of 4, it is enough for 4 billion keys.
pub(crate) const HEIGHT_MAX: usize = 16;
/// The maximum number of bucket segments in the hash index.
pub(crate) const SEGMENTS_MAX: usize = 1024;

/// A read-only view of a skiplist node in an arena.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    pub(crate) arena: &'a Arena,
    pub(crate) at: Offset,
}

impl<'a> Node<'a> {
    /// The node at `at`, unless that is [`Offset::NULL`].
    #[inline]
    pub(crate) fn at(arena: &'a Arena, at: Offset) -> Option<Node<'a>> {
        (!at.is_null()).then_some(Node { arena, at })
    }

    #[inline]
    pub(crate) fn key(self) -> &'a [u8] {
        let meta = self.meta();
        let len = (meta & 0xffff | meta >> 24 << 16) as usize;
        let height = self.height();
        // SAFETY: `new_node` allocated `NODE_WORDS + height` words and `len` bytes, and node
        // offsets come only from acquire loads of links or from the writer itself.
        unsafe { self.arena.payload(self.at, NODE_WORDS + height, len) }
    }

    /// The number of skiplist levels on which the node is linked.
    #[inline]
    pub(crate) fn height(self) -> usize {
        (self.meta() >> 16 & 0xff) as usize
    }

    #[inline]
    fn meta(self) -> u32 {
        self.arena.half(self.at, NODE_META_HALF)
    }

    /// Prefetches the node and the start of its key.
    #[inline]
    pub(crate) fn prefetch(self) {
        self.arena.prefetch(self.at, 0);
        self.arena.prefetch(self.at, NODE_WORDS + 2);
    }

    #[inline]
    pub(crate) fn before(self) -> Option<Node<'a>> {
        Node::at(self.arena, Offset(self.arena.half(self.at, NODE_BEFORE_HALF)))
    }

    #[inline]
    pub(crate) fn next(self) -> Option<Node<'a>> {
        Node::at(self.arena, Link::load(self.arena, self.at, 0).to)
    }

    #[inline]
    pub(crate) fn next_in_bucket(self) -> Option<Node<'a>> {
        Node::at(self.arena, Offset(self.arena.half(self.at, NODE_BUCKET_HALF)))
    }

    /// The offset of the key's newest version; [`Offset::NULL`] if it has none yet.
    #[inline]
    pub(crate) fn newest_offset(self) -> Offset {
        Offset(self.arena.half(self.at, NODE_NEWEST_HALF))
    }
}

/// A skiplist link: the next node's offset and key prefix. The prefix lets most search steps avoid
/// reading that node.
#[derive(Clone, Copy)]
pub(crate) struct Link {
    pub(crate) to: Offset,
    pub(crate) prefix: u32,
}

impl Link {
    /// Loads the link on `level` of the node (or [`ROOT`]) at `at`.
    #[inline]
    pub(crate) fn load(arena: &Arena, at: Offset, level: usize) -> Link {
        let word = arena.word(at, NODE_WORDS + level);
        Link { to: Offset(word as u32), prefix: (word >> 32) as u32 }
    }

    /// The word index of the link on `level` within a node.
    pub(crate) fn at_level(level: usize) -> usize {
        NODE_WORDS + level
    }

    /// Stores this link on `level` of the node (or [`ROOT`]) at `at`.
    #[inline]
    pub(crate) fn store(self, writer: &mut ArenaWriter, at: Offset, level: usize) {
        writer.set_word(at, NODE_WORDS + level, self.word());
    }

    #[inline]
    fn word(self) -> u64 {
        (u64::from(self.prefix) << 32) | u64::from(self.to.0)
    }
}

/// The first 4 bytes of a key as an order-preserving integer.
#[inline]
pub(crate) fn prefix(key: &[u8]) -> u32 {
    u32::from_be_bytes(first_bytes(key))
}

/// The first 8 bytes of a key as an order-preserving integer.
#[inline]
pub(crate) fn long_prefix(key: &[u8]) -> u64 {
    u64::from_be_bytes(first_bytes(key))
}

/// The first `N` bytes of a key, zero-padded if the key is shorter.
#[inline]
fn first_bytes<const N: usize>(key: &[u8]) -> [u8; N] {
    key.first_chunk().copied().unwrap_or_else(|| {
        let mut bytes = [0; N];
        bytes[..key.len()].copy_from_slice(key);
        bytes
    })
}

/// Allocates the root record, which must be the arena's first record.
pub(crate) fn new_root(writer: &mut ArenaWriter, seed: u64) {
    let at = writer.alloc_zeros(ROOT_WORDS).expect("the root record fits in any arena");
    assert_eq!(at, ROOT, "the root must be the arena's first record");
    writer.set_word(ROOT, 0, seed);
}

/// The arena's seed for key hashes.
pub(crate) fn seed(arena: &Arena) -> u64 {
    arena.word(ROOT, 0)
}

/// A key together with its precomputed hash under an arena's seed.
#[derive(Clone, Copy)]
pub(crate) struct Key<'k> {
    pub(crate) bytes: &'k [u8],
    pub(crate) hash: u64,
}

impl<'k> Key<'k> {
    #[inline]
    pub(crate) fn new(arena: &Arena, bytes: &'k [u8]) -> Key<'k> {
        Key { bytes, hash: hash::hash64(seed(arena), bytes) }
    }
}

/// Allocates a skiplist node without linking it in. `before` holds its predecessor (or the root) on
/// each of its levels. Returns `None` if the arena is full.
pub(crate) fn new_node(writer: &mut ArenaWriter, key: &[u8], before: &[Offset]) -> Option<Offset> {
    let height = before.len();
    let len = key.len();
    assert!((1..=HEIGHT_MAX).contains(&height), "invalid skiplist height {height}");
    assert!(len <= KEY_BYTES_MAX, "a key of {len} bytes is too long");
    let back = if before[0] == ROOT { Offset::NULL } else { before[0] };
    let mut words = [0; NODE_WORDS + HEIGHT_MAX];
    words[1] = word_of([back.0, (len & 0xffff | height << 16 | len >> 16 << 24) as u32]);
    for (level, (word, &at)) in words[NODE_WORDS..].iter_mut().zip(before).enumerate() {
        *word = Link::load(writer.arena(), at, level).word();
    }
    writer.alloc(&words[..NODE_WORDS + height], [key, &[]])
}

pub(crate) fn set_newest(writer: &mut ArenaWriter, at: Offset, version: Offset) {
    writer.set_half(at, NODE_NEWEST_HALF, version.0);
}

/// Sets the key-order predecessor of the node at `at`.
pub(crate) fn set_before(writer: &mut ArenaWriter, at: Offset, before: Offset) {
    writer.set_half(at, NODE_BEFORE_HALF, before.0);
}

/// Sets the successor of the node at `at` in its bucket's overflow chain.
pub(crate) fn set_next_in_bucket(writer: &mut ArenaWriter, at: Offset, next: Offset) {
    writer.set_half(at, NODE_BUCKET_HALF, next.0);
}

/// The hash index's split sequence number: twice the number of splits, odd during a split.
pub(crate) fn split_sequence(arena: &Arena) -> u32 {
    arena.half(ROOT, ROOT_SPLITS_HALF)
}

pub(crate) fn set_split_sequence(writer: &mut ArenaWriter, sequence: u32) {
    writer.set_half(ROOT, ROOT_SPLITS_HALF, sequence);
}

/// The offset of a segment of hash buckets.
pub(crate) fn segment(arena: &Arena, segment: usize) -> Offset {
    Offset(arena.half(ROOT, ROOT_SEGMENTS_HALF + segment))
}

pub(crate) fn set_segment(writer: &mut ArenaWriter, segment: usize, at: Offset) {
    assert!(segment < SEGMENTS_MAX, "hash index segment {segment} is out of range");
    writer.set_half(ROOT, ROOT_SEGMENTS_HALF + segment, at.0);
}

/// The offset of the newest change-log chunk.
pub(crate) fn newest_changes(arena: &Arena) -> Offset {
    Offset(arena.half(ROOT, ROOT_CHANGES_HALF))
}

pub(crate) fn set_newest_changes(writer: &mut ArenaWriter, at: Offset) {
    writer.set_half(ROOT, ROOT_CHANGES_HALF, at.0);
}

/// The number of words before the skiplist links. It is the same for the root and for nodes, so a
/// search need not distinguish them.
const NODE_WORDS: usize = 2;
const NODE_NEWEST_HALF: usize = 0;
const NODE_BUCKET_HALF: usize = 1;
const NODE_BEFORE_HALF: usize = 2;
const NODE_META_HALF: usize = 3;
const _: () =
    assert!(NODE_BEFORE_HALF == 2 && NODE_META_HALF == 3, "back link and length share a word");
const ROOT_SPLITS_HALF: usize = 2;
const ROOT_SEGMENTS_HALF: usize = (NODE_WORDS + HEIGHT_MAX) * 2;
const ROOT_CHANGES_HALF: usize = ROOT_SEGMENTS_HALF + SEGMENTS_MAX;
const ROOT_WORDS: usize = ROOT_CHANGES_HALF / 2 + 1;
const _: () = assert!(KEY_BYTES_MAX < 1 << 24);
