//! A cache of key counts for one shard, which makes the cost of counting a long range independent
//! of its length. Every page of a list has such a count.
//!
//! The nodes on one skiplist level are *fences*, which divide the shard into *stretches*. A
//! [`Table`] holds the number of keys in each stretch at one revision. A count walks only the
//! partial stretches at both ends of its range, and the stretches that the table lacks so far. A
//! count at another revision first corrects the nearest table with the change log.
//!
//! Only readers build the index, so it costs writes nothing, and snapshots do not contain it. A
//! table takes 12 bytes per 256 keys, and beyond [`TABLES_MAX`] the least recently used is dropped.
//!
//! # Invariants
//!
//! - An index belongs to one arena, in which nodes are never moved or unlinked, and published
//!   revisions never change. A table therefore never becomes invalid. Whatever replaces the arena
//!   (a memory compaction, a loaded snapshot, a repair) starts with an empty index.
//! - Tables exist only for revisions that were readable in the arena. Its change log has every
//!   change between two such revisions, even after the history has been compacted.

use super::arena::{Arena, Offset};
use super::change_log::{Cursor, Entry};
use super::count::{self, STRETCH_LEVEL, Span};
use super::records::{Link, Node, ROOT};
use crate::lock::Mutex;

/// The cached key counts of one arena.
#[derive(Default)]
pub(crate) struct CountIndex {
    /// Tables of distinct revisions, the most recently used last. A reader holds the lock while it
    /// fills a table, so that concurrent readers share one walk.
    tables: Mutex<Vec<Table>>,
}

/// The key counts of an arena's stretches at one revision.
#[derive(Clone)]
struct Table {
    revision: u64,
    /// All stretches in key order. A stretch may contain fences that were inserted after it.
    stretches: Vec<Stretch>,
}

/// The keys from one fence up to the next one in the table.
#[derive(Clone, Copy)]
struct Stretch {
    /// The stretch's first node; [`ROOT`] for the first stretch.
    fence: Offset,
    /// The number of live keys, if they have been counted.
    keys: Option<u32>,
}

/// A key that a change created or deleted.
struct Transition<'a> {
    node: Node<'a>,
    is_created: bool,
}

impl CountIndex {
    /// Like [`count::live`]. The revision `at` must be readable in the arena of this index.
    pub(crate) fn count(&self, first: Node<'_>, end: Option<Node<'_>>, at: u64) -> usize {
        let mut tables = self.tables.lock();
        let mut table = take_table(&mut tables, first.arena, at).unwrap_or_else(|| Table::new(at));
        let count = table.count(first, end);
        if tables.len() == TABLES_MAX {
            tables.remove(0);
        }
        tables.push(table);
        count
    }

    #[cfg(test)]
    pub(crate) fn tables(&self) -> usize {
        self.tables.lock().len()
    }
}

/// Returns a table for revision `at`, derived from the nearest one in `tables`. Returns `None` if
/// there is none, or if counting the keys again is cheaper.
fn take_table(tables: &mut Vec<Table>, arena: &Arena, at: u64) -> Option<Table> {
    let nearest = (0..tables.len()).min_by_key(|&index| tables[index].revision.abs_diff(at))?;
    let from = tables[nearest].revision;
    if from == at {
        return Some(tables.remove(nearest));
    }
    let (transitions, cost) =
        transitions(arena, from.min(at), from.max(at), tables[nearest].replay_cost_max())?;
    // One table follows the newest revision, so that counts during writes do not evict the tables
    // of lists at older revisions. Lists at nearby revisions share a table.
    let is_newest = tables.iter().all(|table| table.revision < at);
    let mut table = if is_newest || cost <= SHARED_COST_MAX {
        tables.remove(nearest)
    } else {
        tables[nearest].clone()
    };
    for Transition { node, is_created } in transitions {
        let position = table.position(node);
        if let Some(keys) = &mut table.stretches[position].keys {
            // Going backward, a count can be negative until all transitions have been applied.
            *keys = keys.wrapping_add_signed(if is_created == (from < at) { 1 } else { -1 });
        }
    }
    table.revision = at;
    Some(table)
}

/// The creations and deletions after revision `after` up to `last`, and the cost of replaying them
/// in visited nodes. Returns `None` if the cost exceeds `cost_max`.
fn transitions(
    arena: &Arena,
    after: u64,
    last: u64,
    cost_max: usize,
) -> Option<(Vec<Transition<'_>>, usize)> {
    let mut found = Vec::new();
    let mut cost = 0;
    for Entry { node, version, .. } in Cursor::between(arena, after + 1, last) {
        count::record_visit();
        cost += 1;
        let existed = version.before().is_some_and(|before| !before.is_tombstone());
        if existed == version.is_tombstone() {
            found.push(Transition { node, is_created: !existed });
            cost += SEARCH_COST;
        }
        if cost > cost_max {
            return None;
        }
    }
    Some((found, cost))
}

impl Table {
    fn new(revision: u64) -> Table {
        Table { revision, stretches: vec![Stretch { fence: ROOT, keys: None }] }
    }

    /// The highest cost at which correcting this table is cheaper than building it again.
    fn replay_cost_max(&self) -> usize {
        let counted = self.stretches.iter().filter(|stretch| stretch.keys.is_some()).count();
        SHARED_COST_MAX.max(counted * STRETCH_NODES / 2)
    }

    /// Counts the keys from `first` up to but excluding `end`.
    fn count<'a>(&mut self, first: Node<'a>, end: Option<Node<'a>>) -> usize {
        let arena = first.arena;
        std::iter::once(first).chain(end).for_each(|node| self.split_around(node));
        // The stretches `low..high` are completely inside the range.
        let low = match self.position(first) {
            0 if first.before().is_none() => 0,
            position => position + 1,
        };
        let high = end.map_or(self.stretches.len(), |end| self.position(end));
        if low >= high {
            return count::live(first, end, self.revision);
        }
        let start = |position: usize| match self.stretches.get(position) {
            Some(_) if position == 0 => Some(first),
            stretch => stretch.map(|stretch| Node { arena, at: stretch.fence }),
        };
        let head = count::live(first, start(low), self.revision);
        let tail = start(high).map_or(0, |fence| count::live(fence, end, self.revision));
        let missing: Vec<usize> =
            (low..high).filter(|&position| self.stretches[position].keys.is_none()).collect();
        let spans = missing
            .iter()
            .map(|&position| Span { first: start(position), end: start(position + 1) });
        let mut counts = vec![0; missing.len()];
        count::live_in_each(arena, spans, self.revision, &mut counts);
        for (position, keys) in missing.into_iter().zip(counts) {
            self.stretches[position].keys = Some(keys);
        }
        let inside = self.stretches[low..high].iter().filter_map(|stretch| stretch.keys);
        head + inside.map(|keys| keys as usize).sum::<usize>() + tail
    }

    /// The position of the stretch that contains `node`.
    fn position(&self, node: Node<'_>) -> usize {
        let key = node.key();
        self.stretches[1..].partition_point(|stretch| {
            count::record_visit();
            Node { arena: node.arena, at: stretch.fence }.key() <= key
        })
    }

    /// Splits the stretch that contains `node` at all fences inside it, so that a walk from `node`
    /// to either end of its stretch is short.
    fn split_around(&mut self, node: Node<'_>) {
        let position = self.position(node);
        let end = self.stretches.get(position + 1).map_or(Offset::NULL, |next| next.fence);
        let next = |&fence: &Offset| {
            count::record_visit();
            Some(Link::load(node.arena, fence, STRETCH_LEVEL).to).filter(|&next| next != end)
        };
        let fences = std::iter::successors(Some(self.stretches[position].fence), next);
        let parts: Vec<Stretch> = fences.map(|fence| Stretch { fence, keys: None }).collect();
        if parts.len() > 1 {
            self.stretches.splice(position..=position, parts);
        }
    }
}

/// The maximum number of revisions for which an index keeps a table.
pub(crate) const TABLES_MAX: usize = 16;
/// The average number of nodes in a stretch.
const STRETCH_NODES: usize = 1 << (2 * STRETCH_LEVEL);
/// The approximate cost of finding a node's stretch, in visited nodes.
const SEARCH_COST: usize = 16;
/// Two revisions share a table if correcting it costs no more than walking a stretch.
const SHARED_COST_MAX: usize = STRETCH_NODES;
