//! Prefetches the skiplist nodes that a forward scan will visit next.
//!
//! Keys written in random order have their nodes scattered in memory, so each step of a scan misses
//! the CPU caches. Higher skiplist levels point to nodes further ahead, and the stretches that
//! start at those nodes are prefetched in an interleaved way to overlap their misses.
//!
//! The scan calls [`Prefetch::visit`] for each node, which affects only the caches. Nodes that are
//! laid out in key order, as after a memory compaction, are left to the hardware prefetcher.

use super::arena::Offset;
use super::records::Node;
use super::skiplist;

pub(crate) struct Prefetch {
    next: Trigger,
    walkers: usize,
}

/// The point in the scan at which to prefetch again.
enum Trigger {
    /// Prefetch after the scan has visited this many more skiplist nodes.
    After(u32),
    /// When the scan reaches the node at this offset.
    At(Offset),
}

impl Prefetch {
    pub(crate) fn new() -> Prefetch {
        Prefetch { next: Trigger::After(INITIAL_DELAY), walkers: 2 }
    }

    /// Records that the scan has reached `node`, and prefetches if that is due.
    #[inline]
    pub(crate) fn visit(&mut self, node: Node<'_>) {
        match &mut self.next {
            Trigger::After(0) => self.prefetch_ahead(node),
            Trigger::After(left) => *left -= 1,
            Trigger::At(next) if *next != node.at => {}
            Trigger::At(_) => self.prefetch_ahead(node),
        }
    }

    #[cold]
    fn prefetch_ahead(&mut self, node: Node<'_>) {
        if is_sequential(node) {
            self.next = Trigger::After(IN_ORDER);
            return;
        }
        self.next = Trigger::At(prefetch_ahead(node, self.walkers));
        self.walkers = (2 * self.walkers).min(WALKERS_MAX);
    }
}

/// Whether the successors of `node` closely follow it in memory.
fn is_sequential(node: Node<'_>) -> bool {
    let nodes = std::iter::successors(Some(node), |node| node.next());
    let next = nodes.clone().skip(1).take(2);
    nodes.zip(next).all(|(node, next)| next.at.0.wrapping_sub(node.at.0) < NEAR_UNITS)
}

/// Prefetches `walkers` runs of skiplist nodes from `from` on. Returns the first node after them.
fn prefetch_ahead(from: Node<'_>, walkers: usize) -> Offset {
    let arena = from.arena;
    let mut starts = [Offset::NULL; WALKERS_MAX + 1];
    let mut last = Some(from);
    for start in &mut starts[..=walkers] {
        *start = last.map_or(Offset::NULL, |node| node.at);
        last = last.and_then(|node| skiplist::next_on(node, LEVEL));
    }
    let end = starts[walkers];
    let mut at = starts;
    let ends = &starts[1..];
    let mut active = true;
    while active {
        active = false;
        for (at, &end) in at.iter_mut().zip(ends).take(walkers) {
            let Some(node) = Node::at(arena, *at) else { continue };
            arena.prefetch(node.newest_offset(), 0);
            *at = node.next().map_or(Offset::NULL, |next| next.at);
            if *at == end {
                *at = Offset::NULL;
            } else if let Some(next) = Node::at(arena, *at) {
                next.prefetch();
                active = true;
            }
        }
    }
    end
}

/// The number of rows before the first prefetch, so that short scans do not prefetch.
const INITIAL_DELAY: u32 = 4;
/// The skiplist level whose nodes (1 in 16) start the runs of nodes that are prefetched together.
const LEVEL: usize = 2;
const WALKERS_MAX: usize = 8;
/// The distance within which nodes count as adjacent: 1 KiB, typical for a key and its versions.
const NEAR_UNITS: u32 = 1024 / 8;
/// The skiplist nodes to scan without prefetching after finding them sequential in memory.
const IN_ORDER: u32 = 64;
