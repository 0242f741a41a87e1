//! The hash index from key to skiplist node: linear hashing over cache-line-sized buckets.
//!
//! Point reads and overwrites use it instead of searching the skiplist. [`find`] runs on any
//! thread. The writer calls [`insert`] for new keys; nodes are never removed and the table never
//! shrinks, but a memory compaction builds a new index of the right size.
//!
//! The table grows by splitting one bucket at a time, during which a reader could miss a node. The
//! split sequence number detects this like a seqlock: it is odd during a split and has a new value
//! afterward. The reader then falls back to the skiplist.
//!
//! Buckets are allocated in segments. The first segment has 8 buckets, and each later one doubles
//! the total, up to 2^16 buckets per segment. A segment in fresh memory costs nothing until it is
//! used. Recycled memory must be zeroed, but it is used only for compacted copies, which allocate
//! all their buckets up front.

use std::sync::atomic::Ordering;

use super::arena::{Arena, ArenaWriter, Offset, UNIT_BYTES, fence};
use super::bucket::{self, BUCKET_WORDS, Bucket};
use super::records::{self, Key, Node};
use super::versions::Version;

/// Allocates the initial buckets in a new arena.
pub(crate) fn init(writer: &mut ArenaWriter) {
    records::set_split_sequence(writer, 0);
    let first = new_segment(writer, FIRST_BUCKETS);
    records::set_segment(writer, 0, first.expect("the initial hash buckets fit in any arena"));
}

/// Sizes an empty index that has no readers for `keys` keys, so that inserting them causes no
/// splits.
pub(crate) fn reserve(writer: &mut ArenaWriter, keys: u64) {
    let wanted = keys.div_ceil(KEYS_PER_BUCKET).min(u64::from(BUCKETS_MAX)) as u32;
    let mut count = FIRST_BUCKETS;
    while count < wanted && grow(writer, count) {
        count += 1;
    }
    records::set_split_sequence(writer, 2 * (count - FIRST_BUCKETS));
}

pub(crate) enum Lookup<'a> {
    /// The key's skiplist node.
    Node(Node<'a>),
    Missing,
    /// A concurrent bucket split may have hidden the key, so the caller must search the skiplist.
    Contended,
}

pub(crate) fn find<'a>(arena: &'a Arena, key: Key<'_>) -> Lookup<'a> {
    let sequence = records::split_sequence(arena);
    let bucket = Bucket::new(arena, bucket_offset(arena, bucket_of(key.hash, buckets(sequence))));
    if let Some(node) = bucket.find(key) {
        return Lookup::Node(node);
    }
    // Orders the bucket reads before rereading the sequence; pairs with the fence in `split`.
    fence(Ordering::Acquire);
    let undisturbed = sequence.is_multiple_of(2) && records::split_sequence(arena) == sequence;
    if undisturbed { Lookup::Missing } else { Lookup::Contended }
}

/// Hashes the keys and passes them to `each` in groups sized for [`warm_up`].
pub(crate) fn for_groups<'k>(
    arena: &Arena,
    mut keys: impl Iterator<Item = &'k [u8]>,
    mut each: impl FnMut(&[Key<'k>]),
) {
    loop {
        let mut group = [Key { bytes: &[], hash: 0 }; WARM_UP_GROUP];
        let mut len = 0;
        for (slot, key) in group.iter_mut().zip(&mut keys) {
            (*slot, len) = (Key::new(arena, key), len + 1);
        }
        if len > 0 {
            each(&group[..len]);
        }
        if len < WARM_UP_GROUP {
            return;
        }
    }
}

/// Loads the buckets, nodes and newest versions of these keys into the CPU caches. The loads of
/// different keys overlap, so a group costs little more than one key. Calls `next` on each newest
/// version for further prefetching, and returns a bit mask of the keys that have no node.
pub(crate) fn warm_up<'a>(arena: &'a Arena, keys: &[Key<'_>], next: impl Fn(Version<'a>)) -> u32 {
    assert!(keys.len() <= WARM_UP_GROUP, "too many keys to prefetch: {}", keys.len());
    let count = buckets(records::split_sequence(arena));
    let mut offsets = [Offset::NULL; WARM_UP_GROUP];
    let mut touched = 0;
    for (key, at) in keys.iter().zip(&mut offsets) {
        *at = bucket_offset(arena, bucket_of(key.hash, count));
        touched ^= arena.word(*at, 0) as u32;
    }
    for (key, &at) in keys.iter().zip(&offsets) {
        Bucket::new(arena, at).prefetch_candidate(key.hash);
    }
    let mut absent = 0;
    for (i, (key, at)) in keys.iter().zip(&mut offsets).enumerate() {
        let found = Bucket::new(arena, *at).find(*key);
        *at = found.map_or(Offset::NULL, Node::newest_offset);
        absent |= u32::from(found.is_none()) << i;
    }
    let newest = offsets[..keys.len()].iter().filter(|at| !at.is_null());
    let newest = newest.map(|&at| Version { arena, at });
    touched ^= newest.clone().fold(0, |touched, version| touched ^ version.revision() as u32);
    newest.for_each(next);
    // Keep the compiler from eliminating the loads, whose values are unused.
    std::hint::black_box(touched);
    absent
}

/// Prefetches the bucket of a new key.
pub(crate) fn prefetch(arena: &Arena, key: Key<'_>) {
    let count = buckets(records::split_sequence(arena));
    arena.prefetch(bucket_offset(arena, bucket_of(key.hash, count)), 0);
}

/// Inserts the node of a new key. `keys` is the number of nodes, including the new one.
pub(crate) fn insert(
    writer: &mut ArenaWriter,
    next_split: &mut NextSplit,
    hash: u64,
    node: Offset,
    keys: u64,
) {
    let mut count = buckets(records::split_sequence(writer.arena()));
    if keys > u64::from(count) * KEYS_PER_BUCKET {
        split(writer, count);
        count = buckets(records::split_sequence(writer.arena()));
        *next_split = NextSplit::prepare(writer.arena(), count);
    }
    let at = bucket_offset(writer.arena(), bucket_of(hash, count));
    bucket::push(writer, at, node, hash);
    next_split.step(writer.arena());
}

/// Prefetch state for the next bucket split, which rehashes every node in the bucket. The overflow
/// chain can only be followed sequentially, so each insertion prefetches one more of its nodes.
#[derive(Default)]
pub(crate) struct NextSplit {
    /// The last prefetched node of the overflow chain.
    chain: Option<Offset>,
}

impl NextSplit {
    /// Prefetches the nodes of the next bucket to split in a table of `count` buckets, and the
    /// bucket to split after that.
    fn prepare(arena: &Arena, count: u32) -> NextSplit {
        let from = |count: u32| bucket_offset(arena, count - (1 << count.ilog2()));
        let bucket = Bucket::new(arena, from(count));
        bucket.prefetch_nodes();
        arena.prefetch(from(count + 1), 0);
        NextSplit { chain: bucket.chain().map(|node| node.at) }
    }

    fn step(&mut self, arena: &Arena) {
        let next = self.chain.and_then(|at| Node { arena, at }.next_in_bucket());
        next.into_iter().for_each(Node::prefetch);
        self.chain = next.map(|node| node.at);
    }
}

/// Adds bucket number `count` and moves its keys into it. Does nothing if the arena is full, which
/// only slows lookups; the leader starts rejecting writes long before that.
fn split(writer: &mut ArenaWriter, count: u32) {
    if count >= BUCKETS_MAX || !grow(writer, count) {
        return;
    }
    let sequence = records::split_sequence(writer.arena());
    records::set_split_sequence(writer, sequence + 1);
    // Orders the sequence update before the bucket writes; pairs with the fence in `find`.
    fence(Ordering::Release);
    let from = bucket_offset(writer.arena(), count - (1 << count.ilog2()));
    let to = bucket_offset(writer.arena(), count);
    bucket::split(writer, from, to, |hash| bucket_of(hash, count + 1) == count);
    records::set_split_sequence(writer, sequence + 2);
}

/// Allocates a segment if `bucket` is the first one in it. Returns false if the arena is full.
fn grow(writer: &mut ArenaWriter, bucket: u32) -> bool {
    let (segment, index) = segment_of(bucket);
    if index > 0 {
        return true;
    }
    match new_segment(writer, bucket.min(SEGMENT_BUCKETS_MAX)) {
        Some(at) => records::set_segment(writer, segment, at),
        None => return false,
    }
    true
}

/// Allocates a cache-line-aligned segment of buckets.
fn new_segment(writer: &mut ArenaWriter, buckets: u32) -> Option<Offset> {
    let next = (writer.arena().used_bytes() / UNIT_BYTES as u64) as usize;
    let skip = next.next_multiple_of(BUCKET_WORDS) - next;
    let at = writer.alloc_zeros(skip + buckets as usize * BUCKET_WORDS)?;
    Some(Offset(at.0 + skip as u32))
}

/// The number of hash buckets, given the split sequence number (twice the number of splits).
#[inline]
fn buckets(split_sequence: u32) -> u32 {
    FIRST_BUCKETS + split_sequence / 2
}

/// The bucket number for a hash in a table of `count` buckets.
#[inline]
fn bucket_of(hash: u64, count: u32) -> u32 {
    let low = hash as u32;
    let level = count.ilog2();
    let wide = low & ((2 << level) - 1);
    if wide < count { wide } else { low & ((1 << level) - 1) }
}

/// The segment that contains a bucket, and the bucket's index within that segment.
#[inline]
fn segment_of(bucket: u32) -> (usize, usize) {
    if bucket < FIRST_BUCKETS {
        return (0, bucket as usize);
    }
    let level = bucket.ilog2();
    if level < SEGMENT_BUCKETS_MAX.ilog2() {
        let segment = level - FIRST_BUCKETS.ilog2() + 1;
        return (segment as usize, (bucket - (1 << level)) as usize);
    }
    let segment = SEGMENTS_GROWING + bucket / SEGMENT_BUCKETS_MAX - 1;
    (segment as usize, (bucket % SEGMENT_BUCKETS_MAX) as usize)
}

#[inline]
fn bucket_offset(arena: &Arena, bucket: u32) -> Offset {
    let (segment, index) = segment_of(bucket);
    Offset(records::segment(arena, segment).0 + (index * BUCKET_WORDS) as u32)
}

/// The keys per prefetch group: slightly more than a CPU core's outstanding cache misses.
const WARM_UP_GROUP: usize = 16;
const FIRST_BUCKETS: u32 = 8;
const SEGMENT_BUCKETS_MAX: u32 = 1 << 16;
/// The number of segments that are smaller than the maximum segment size.
const SEGMENTS_GROWING: u32 = SEGMENT_BUCKETS_MAX.ilog2() - FIRST_BUCKETS.ilog2() + 1;
/// The maximum number of buckets, with all segments allocated.
const BUCKETS_MAX: u32 =
    (records::SEGMENTS_MAX as u32 - SEGMENTS_GROWING + 1) * SEGMENT_BUCKETS_MAX;
/// The average keys per 11-entry hash bucket. More would save memory but lengthen overflow chains.
const KEYS_PER_BUCKET: u64 = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_size::test_size;

    #[test]
    fn buckets_follow_each_other_through_the_segments() {
        let mut expected = (0, 0);
        for bucket in 0..test_size(4 * SEGMENT_BUCKETS_MAX, BUCKETS_MAX) {
            let (segment, index) = segment_of(bucket);
            assert!(
                (segment, index) == expected || (segment, index) == (expected.0 + 1, 0),
                "bucket {bucket} at {segment}, {index}"
            );
            expected = (segment, index + 1);
        }
    }

    #[test]
    fn a_split_moves_keys_of_one_bucket_only() {
        for count in [8_u32, 9, 64, 65, 100, 127, 128, 200] {
            for hash in (0..5000_u64).map(|i| i.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 7) {
                let old = bucket_of(hash, count);
                let new = bucket_of(hash, count + 1);
                assert!(old < count);
                assert!(new == old || (new == count && old == count - (1 << count.ilog2())));
            }
        }
    }
}
