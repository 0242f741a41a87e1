//! Counts the keys in a range many times faster than a scan would.
//!
//! Following a skiplist link usually misses the CPU caches, so several stretches of the list are
//! walked in an interleaved way to overlap their misses.
//!
//! [`live`] counts the keys that exist at a revision, and [`estimate`] approximates the number of
//! skiplist nodes in a range. `count_index` caches the counts of long ranges.

use super::arena::{Arena, Offset};
use super::records::Node;
use super::skiplist;

/// The size statistics of one or more shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SizeCounts {
    /// The number of skiplist nodes, including the nodes of deleted keys.
    pub(crate) nodes: u64,
    /// The number of live keys.
    pub(crate) keys: u64,
    /// The total size of the live keys and their stored values.
    pub(crate) live_bytes: u64,
}

impl SizeCounts {
    pub(crate) fn plus(self, other: SizeCounts) -> SizeCounts {
        SizeCounts {
            nodes: self.nodes + other.nodes,
            keys: self.keys + other.keys,
            live_bytes: self.live_bytes + other.live_bytes,
        }
    }
}

/// The skiplist nodes of one arena from `first` up to but excluding `end`. `None` is the end of the
/// skiplist.
#[derive(Clone, Copy)]
pub(crate) struct Span<'a> {
    pub(crate) first: Option<Node<'a>>,
    pub(crate) end: Option<Node<'a>>,
}

impl<'a> Span<'a> {
    /// Divides the span into stretches of about 256 nodes, and returns the bounds of each.
    fn stretches(self) -> impl Iterator<Item = (Offset, Offset)> {
        let Span { mut first, end } = self;
        let offset = |node: Option<Node<'a>>| node.map_or(Offset::NULL, |node| node.at);
        std::iter::from_fn(move || {
            let from = first.filter(|from| from.at != offset(end))?;
            first = stretch_end(from, end).or(end);
            Some((from.at, offset(first)))
        })
    }
}

/// Counts the keys that exist at revision `at`, from the node `first` up to but excluding the node
/// `end`.
pub(crate) fn live(first: Node<'_>, end: Option<Node<'_>>, at: u64) -> usize {
    let mut count = [0];
    live_in_each(first.arena, std::iter::once(Span { first: Some(first), end }), at, &mut count);
    count[0] as usize
}

/// Adds the number of keys that exist at revision `at` in each span to the matching element of
/// `counts`.
pub(crate) fn live_in_each<'a>(
    arena: &'a Arena,
    spans: impl Iterator<Item = Span<'a>>,
    at: u64,
    counts: &mut [u32],
) {
    let mut stretches = spans
        .enumerate()
        .flat_map(|(number, span)| span.stretches().map(move |bounds| (number, bounds)));
    let mut walkers = [RangeCounter::default(); WALKERS];
    loop {
        let mut active = false;
        for walker in &mut walkers {
            if walker.is_live(arena, at) {
                counts[walker.span] += 1;
            }
            if walker.at == walker.end {
                let Some(next) = stretches.next() else { continue };
                (walker.span, (walker.at, walker.end)) = next;
            }
            walker.step(arena);
            active = true;
        }
        if !active {
            return;
        }
    }
}

/// Estimates the number of skiplist nodes, including deleted keys, from `first` for as long as
/// their keys satisfy `inside`. Stops once the estimate reaches `max`.
///
/// The first nodes are counted individually, and later ones are sampled on ever higher skiplist
/// levels, so the result is exact for a short range and has a small relative error for a long one.
pub(crate) fn estimate(first: Node<'_>, inside: impl Fn(&[u8]) -> bool, max: usize) -> usize {
    let mut next = Some(first);
    let mut count = 0;
    for visit in 0.. {
        let Some(node) = next.filter(|node| count < max && inside(node.key())) else { break };
        record_visit();
        // Each skiplist level contains 1/4 of the nodes of the level below.
        let level = visit / VISITS_PER_LEVEL;
        count += 1 << (2 * level);
        next = skiplist::next_on(node, level);
    }
    count
}

/// The end of the skiplist subrange that starts at `from`, or `None` if it extends to `end`.
fn stretch_end<'a>(from: Node<'a>, end: Option<Node<'a>>) -> Option<Node<'a>> {
    let next = skiplist::next_on(from, STRETCH_LEVEL);
    next.filter(|next| end.is_none_or(|end| next.key() < end.key()))
}

/// The progress of counting the keys in one subrange of the skiplist.
#[derive(Clone, Copy, Default)]
struct RangeCounter {
    /// The next skiplist node to visit. Counting stops before the node `end`.
    at: Offset,
    end: Offset,
    /// The previously visited node, whose newest version is being prefetched.
    waiting: Offset,
    /// The number of the span to which the subrange belongs.
    span: usize,
}

impl RangeCounter {
    /// Whether the key of the previously visited node exists at revision `at`.
    #[inline]
    fn is_live(&mut self, arena: &Arena, at: u64) -> bool {
        let node = Node::at(arena, std::mem::take(&mut self.waiting));
        node.is_some_and(|node| node.live_at(at).is_some())
    }

    #[inline]
    fn step(&mut self, arena: &Arena) {
        record_visit();
        let node = Node { arena, at: self.at };
        arena.prefetch(node.newest_offset(), 0);
        self.waiting = self.at;
        self.at = node.next().map_or(Offset::NULL, |next| next.at);
        arena.prefetch(self.at, 0);
    }
}

/// Records the visit of a node or a change, so that tests can measure the cost of a count.
#[inline]
pub(crate) fn record_visit() {
    #[cfg(test)]
    VISITS.set(VISITS.get() + 1);
}

#[cfg(test)]
thread_local! {
    /// The number of nodes and changes that counts have visited on this thread.
    pub(crate) static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The number of subranges counted together. At two cache misses each, they about saturate a core.
const WALKERS: usize = 8;
/// The skiplist level whose nodes (1 in 256) divide a key range into subranges for counting.
pub(crate) const STRETCH_LEVEL: usize = 4;
/// The number of nodes that an estimate visits before it moves up one skiplist level.
const VISITS_PER_LEVEL: usize = 64;
