//! An interval tree that finds the watched key ranges containing a given key.
//!
//! [`Ranges::insert`] assigns an ID to a range, and [`Ranges::wait`] marks the range as waiting.
//! [`Ranges::take`] returns the waiting ranges that contain a key, and clears their waiting flag. A
//! lookup costs one search plus one step per result. Ranges that are not waiting cost nothing,
//! however many of them contain the key.
//!
//! The tree is a treap ordered by range start. Each node tracks the waiting range with the greatest
//! end in its subtree, so a search skips subtrees that end before the key. Priorities are derived
//! from a secret seed, so that clients cannot choose ranges that make the tree deep.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::proto::range::{End, KeyRange};

/// An owned key range.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    /// The start key, followed by the end key if the range has one.
    bytes: Arc<[u8]>,
    from_bytes: u32,
    to: Kind,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    One,
    Before,
    Open,
}

/// An interval tree of key ranges, each of which is either waiting or not.
#[derive(Debug)]
pub(super) struct Ranges {
    nodes: Vec<Node>,
    free: Vec<u32>,
    root: u32,
    seed: u64,
}

#[derive(Debug)]
struct Node {
    /// The node's key range. `None` if the node is on the free list.
    keys: Option<Keys>,
    is_waiting: bool,
    left: u32,
    right: u32,
    /// The ID of the range with the greatest end in this subtree, among those awaiting a change.
    widest: u32,
}

/// The null node ID.
const NONE: u32 = u32::MAX;

impl Keys {
    /// A copy of a range whose keys have at most [`KEY_BYTES_MAX`] bytes.
    ///
    /// [`KEY_BYTES_MAX`]: crate::proto::limits::KEY_BYTES_MAX
    pub(super) fn new(keys: &KeyRange<'_>) -> Keys {
        let (to, end) = match keys.to {
            End::One => (Kind::One, &[][..]),
            End::Before(end) => (Kind::Before, end),
            End::Open => (Kind::Open, &[][..]),
        };
        let from_bytes = u32::try_from(keys.from.len()).expect("the key length limit fits in u32");
        Keys { bytes: [keys.from, end].concat().into(), from_bytes, to }
    }

    #[inline]
    pub(super) fn range(&self) -> KeyRange<'_> {
        let (from, end) = self.bytes.split_at(self.from_bytes as usize);
        let to = match self.to {
            Kind::One => End::One,
            Kind::Before => End::Before(end),
            Kind::Open => End::Open,
        };
        KeyRange { from, to }
    }

    /// A sort key for the range's end. Unbounded ends sort last, and a single-key range ends just
    /// after its key.
    fn end(&self) -> (bool, &[u8], bool) {
        let KeyRange { from, to } = self.range();
        match to {
            End::One => (false, from, true),
            End::Before(end) => (false, end, false),
            End::Open => (true, &[], false),
        }
    }
}

impl Ranges {
    pub(super) fn new(seed: u64) -> Ranges {
        Ranges { nodes: Vec::new(), free: Vec::new(), root: NONE, seed }
    }

    pub(super) fn len(&self) -> usize {
        self.nodes.len() - self.free.len()
    }

    /// Copies the ranges among `count` IDs from `first` on; `None` beyond the highest ID.
    pub(super) fn with_ids(&self, first: usize, count: usize) -> Option<Vec<Keys>> {
        let nodes = self.nodes.get(first..)?.iter().take(count);
        Some(nodes.filter_map(|node| node.keys.clone()).collect())
    }

    /// Adds a key range, not yet marked as waiting for a change, and returns its reusable ID.
    pub(super) fn insert(&mut self, keys: Keys) -> u32 {
        let node =
            Node { keys: Some(keys), is_waiting: false, left: NONE, right: NONE, widest: NONE };
        let id = match self.free.pop() {
            Some(id) => {
                self.nodes[id as usize] = node;
                id
            }
            None => {
                self.nodes.push(node);
                u32::try_from(self.nodes.len() - 1).expect("the watch count fits in u32")
            }
        };
        let (before, after) = self.split(self.root, id);
        let before = self.merge(before, id);
        self.root = self.merge(before, after);
        id
    }

    pub(super) fn remove(&mut self, id: u32) {
        self.root = self.remove_below(self.root, id);
        let node = &mut self.nodes[id as usize];
        (node.keys, node.is_waiting) = (None, false);
        self.free.push(id);
    }

    /// Marks a range as waiting for a change.
    pub(super) fn wait(&mut self, id: u32) {
        self.nodes[id as usize].is_waiting = true;
        let mut at = self.root;
        loop {
            let widest = self.node(at).widest;
            if widest == NONE || self.keys(widest).end() < self.keys(id).end() {
                self.nodes[at as usize].widest = id;
            }
            match self.order(id, at) {
                Ordering::Equal => return,
                Ordering::Less => at = self.node(at).left,
                Ordering::Greater => at = self.node(at).right,
            }
        }
    }

    pub(super) fn is_waiting(&self, id: u32) -> bool {
        self.node(id).is_waiting
    }

    pub(super) fn any_waiting(&self) -> bool {
        self.root != NONE && self.node(self.root).widest != NONE
    }

    /// Appends the waiting ranges that contain `key` to `taken`, and clears their waiting flag.
    pub(super) fn take(&mut self, key: &[u8], taken: &mut Vec<u32>) {
        self.take_below(self.root, key, taken);
    }

    /// The first range that starts after `key`, whether or not it is waiting.
    pub(super) fn first_after(&self, key: &[u8]) -> Option<Keys> {
        let (mut at, mut first) = (self.root, None);
        while at != NONE {
            if self.keys(at).range().from > key {
                first = Some(self.keys(at));
                at = self.node(at).left;
            } else {
                at = self.node(at).right;
            }
        }
        first.cloned()
    }

    /// Appends all waiting ranges to `taken`, and clears their waiting flag.
    pub(super) fn take_all(&mut self, taken: &mut Vec<u32>) {
        for (id, node) in (0..).zip(&mut self.nodes) {
            node.widest = NONE;
            if std::mem::take(&mut node.is_waiting) {
                taken.push(id);
            }
        }
    }

    fn take_below(&mut self, at: u32, key: &[u8], taken: &mut Vec<u32>) {
        if at == NONE || self.node(at).widest == NONE {
            return;
        }
        if self.keys(self.node(at).widest).end() <= (false, key, false) {
            return;
        }
        let before = taken.len();
        self.take_below(self.node(at).left, key, taken);
        let keys = self.keys(at).range();
        if keys.from <= key {
            if self.node(at).is_waiting && keys.contains(key) {
                self.nodes[at as usize].is_waiting = false;
                taken.push(at);
            }
            self.take_below(self.node(at).right, key, taken);
        }
        if taken.len() > before {
            self.update(at);
        }
    }

    fn remove_below(&mut self, at: u32, id: u32) -> u32 {
        let Node { left, right, .. } = *self.node(at);
        match self.order(id, at) {
            Ordering::Equal => self.merge(left, right),
            Ordering::Less => {
                let left = self.remove_below(left, id);
                self.join(at, left, right)
            }
            Ordering::Greater => {
                let right = self.remove_below(right, id);
                self.join(at, left, right)
            }
        }
    }

    /// Splits the subtree at `at` into the ranges that sort before `id` and those after it.
    fn split(&mut self, at: u32, id: u32) -> (u32, u32) {
        if at == NONE {
            return (NONE, NONE);
        }
        let Node { left, right, .. } = *self.node(at);
        if self.order(id, at).is_lt() {
            let (before, after) = self.split(left, id);
            (before, self.join(at, after, right))
        } else {
            let (before, after) = self.split(right, id);
            (self.join(at, left, before), after)
        }
    }

    /// Merges two subtrees. All ranges in `first` must sort before those in `second`.
    fn merge(&mut self, first: u32, second: u32) -> u32 {
        if first == NONE || second == NONE {
            return first.min(second);
        }
        if self.priority(first) > self.priority(second) {
            let Node { left, right, .. } = *self.node(first);
            let right = self.merge(right, second);
            self.join(first, left, right)
        } else {
            let Node { left, right, .. } = *self.node(second);
            let left = self.merge(first, left);
            self.join(second, left, right)
        }
    }

    /// Sets the children of node `at`, and returns `at`.
    fn join(&mut self, at: u32, left: u32, right: u32) -> u32 {
        let node = &mut self.nodes[at as usize];
        (node.left, node.right) = (left, right);
        self.update(at);
        at
    }

    /// Recomputes `widest`, the waiting range with the greatest end in the subtree of node `at`.
    fn update(&mut self, at: u32) {
        let Node { left, right, is_waiting, .. } = *self.node(at);
        let below = [left, right].into_iter().filter(|&child| child != NONE);
        let below = below.map(|child| self.node(child).widest);
        let all = below.chain(is_waiting.then_some(at)).filter(|&id| id != NONE);
        let widest = all.max_by(|&a, &b| self.keys(a).end().cmp(&self.keys(b).end()));
        self.nodes[at as usize].widest = widest.unwrap_or(NONE);
    }

    /// Compares two ranges by start key, then by ID.
    fn order(&self, a: u32, b: u32) -> Ordering {
        let from = |id| self.keys(id).range().from;
        from(a).cmp(from(b)).then(a.cmp(&b))
    }

    fn priority(&self, id: u32) -> u64 {
        // The finalizer of splitmix64.
        let mut mixed = (u64::from(id) ^ self.seed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn node(&self, id: u32) -> &Node {
        &self.nodes[id as usize]
    }

    fn keys(&self, id: u32) -> &Keys {
        self.node(id).keys.as_ref().expect("every node in the interval tree has a key range")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::test_size::test_size;

    /// A small generator of test data (xorshift64*).
    struct Random(u64);

    impl Random {
        fn below(&mut self, bound: u64) -> u64 {
            self.0 ^= self.0 >> 12;
            self.0 ^= self.0 << 25;
            self.0 ^= self.0 >> 27;
            (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % bound
        }

        fn key(&mut self) -> Vec<u8> {
            (0..self.below(4)).map(|_| self.below(3) as u8).collect()
        }
    }

    #[test]
    fn a_key_takes_the_waiting_ranges_that_contain_it() {
        let mut random = Random(5);
        let mut ranges = Ranges::new(7);
        let mut model: BTreeMap<u32, (Keys, bool)> = BTreeMap::new();
        let mut found = 0;
        let steps = test_size(12_000, 60_000);
        for _ in 0..steps {
            let number = random.below(model.len() as u64 + 1) as usize;
            let known = model.keys().nth(number).copied();
            match (random.below(8), known) {
                (0 | 1, _) if model.len() < 200 => {
                    let from = random.key();
                    let to = random.key();
                    let to = match random.below(3) {
                        0 => End::One,
                        1 => End::Open,
                        _ => End::Before(&to),
                    };
                    let keys = Keys::new(&KeyRange { from: &from, to });
                    let id = ranges.insert(keys.clone());
                    assert!(model.insert(id, (keys, false)).is_none());
                }
                (2, Some(id)) => {
                    ranges.remove(id);
                    model.remove(&id);
                }
                (3..6, Some(id)) => {
                    ranges.wait(id);
                    model.get_mut(&id).unwrap().1 = true;
                }
                (6, Some(_)) if random.below(100) == 0 => {
                    let mut taken = Vec::new();
                    ranges.take_all(&mut taken);
                    let waiting = model.iter_mut().filter(|(_, range)| range.1);
                    let all: Vec<u32> =
                        waiting.map(|(id, range)| (range.1 = false, *id).1).collect();
                    assert_eq!(taken, all);
                }
                _ => {
                    let key = random.key();
                    let mut taken = Vec::new();
                    ranges.take(&key, &mut taken);
                    let hit = model.iter_mut().filter(|(_, (keys, is_waiting))| {
                        *is_waiting && keys.range().contains(&key)
                    });
                    let hit: Vec<u32> = hit.map(|(id, range)| (range.1 = false, *id).1).collect();
                    taken.sort_unstable();
                    assert_eq!(taken, hit, "{key:?}");
                    found += hit.len();
                }
            }
            assert_eq!(ranges.len(), model.len());
            assert_eq!(ranges.any_waiting(), model.values().any(|(_, is_waiting)| *is_waiting));
            assert!(
                model.iter().all(|(&id, (_, is_waiting))| ranges.is_waiting(id) == *is_waiting)
            );
        }
        assert!(found > steps / 6, "{found}");
        let mut taken = Vec::new();
        let mut none = Vec::new();
        ranges.take_all(&mut taken);
        assert_eq!(taken.len(), model.values().filter(|(_, is_waiting)| *is_waiting).count());
        ranges.take(b"", &mut none);
        assert!(none.is_empty() && !ranges.any_waiting());
    }

    #[test]
    fn the_tree_stays_shallow_whatever_the_order_of_the_ranges() {
        let mut ranges = Ranges::new(3);
        for number in 0..20_000_u32 {
            ranges.insert(Keys::new(&KeyRange::key(&number.to_be_bytes())));
        }
        fn depth(ranges: &Ranges, at: u32) -> u32 {
            if at == NONE {
                return 0;
            }
            let Node { left, right, .. } = *ranges.node(at);
            1 + depth(ranges, left).max(depth(ranges, right))
        }
        let depth = depth(&ranges, ranges.root);
        assert!(depth < 60, "{depth}");
    }
}
