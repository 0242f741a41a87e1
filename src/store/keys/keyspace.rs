//! All keys for their one writer: a tree for each part.
//!
//! **In and out:** [`Keyspace::put`] and [`Keyspace::delete`] change a key at a revision.
//! [`Keyspace::publish`] shows the revision to readers. [`Keyspace::replace`] puts compacted trees
//! in the place of some neighbouring parts.
//!
//! **Left out:** which parts are compacted, which `image` knows.

use std::ops::Range;
use std::sync::Arc;

use super::arena::Arena;
use super::change_log::Moment;
use super::count::Counts;
use super::frozen::Frozen;
use super::parts::{Part, Parts};
use super::reader::Reader;
use super::tree::Tree;
use super::versions::VersionHeader;
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::txn::{NewLease, NewValue};
use crate::store::Error;

/// The keys and their writer; see the module.
pub(crate) struct Keyspace {
    /// One for each of the `parts`, in the same order.
    trees: Vec<Tree>,
    parts: Arc<Parts>,
    /// The moment of the last change.
    last: Moment,
    /// The bytes of all trees.
    bytes: u64,
    /// The room in the fullest arena.
    room: u64,
}

/// The tree of a part, and the least key that belongs to it.
pub(crate) type NewPart = (Box<[u8]>, Tree);

impl Keyspace {
    /// Without keys, in one part.
    pub(crate) fn new(arena_bytes: u64, seed: u64, oldest: Revision) -> Result<Keyspace, Error> {
        let tree = Tree::new(arena_bytes, seed)?;
        Ok(Keyspace::of(vec![(Box::default(), tree)], oldest))
    }

    /// These parts, in the order of their keys. All revisions from this one on are in them.
    pub(crate) fn of(parts: Vec<NewPart>, held_from: Revision) -> Keyspace {
        let (trees, parts) = split(parts);
        let parts = Arc::new(Parts::new(parts.into(), held_from));
        let mut all = Keyspace { trees, parts, last: Moment::default(), bytes: 0, room: 0 };
        all.measure();
        all
    }

    pub(crate) fn trees(&self) -> &[Tree] {
        &self.trees
    }

    pub(crate) fn trees_mut(&mut self) -> &mut [Tree] {
        &mut self.trees
    }

    pub(crate) fn parts(&self) -> &Arc<Parts> {
        &self.parts
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.parts))
    }

    /// Bytes in use, dead versions included.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes that can be added whatever their keys are: the room in the fullest arena, but for a
    /// sixteenth that is kept free.
    pub(crate) fn room(&self) -> u64 {
        self.room
    }

    pub(crate) fn counts(&self) -> Counts {
        self.trees.iter().map(Tree::counts).fold(Counts::default(), Counts::plus)
    }

    /// The sum of a number of each tree.
    pub(crate) fn sum(&self, number: impl Fn(&Tree) -> u64) -> u64 {
        self.trees.iter().map(number).sum()
    }

    /// Lets readers see all changes up to `revision`.
    pub(crate) fn publish(&mut self, revision: Revision) {
        self.parts.publish(revision);
    }

    /// Sets the oldest revision for readers.
    pub(crate) fn set_oldest(&mut self, revision: Revision) {
        self.parts.set_oldest(revision);
    }

    /// Whether long values come into extents from now on.
    pub(crate) fn use_extents(&mut self, uses_extents: bool) {
        self.trees.iter_mut().for_each(|tree| tree.use_extents(uses_extents));
    }

    /// The present length of the key's value; 0 if the key does not exist.
    pub(crate) fn value_bytes(&self, key: &[u8]) -> usize {
        self.trees[self.parts.number(key)].value_bytes(key)
    }

    /// Whether the key exists now.
    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.trees[self.parts.number(key)].exists(key)
    }

    /// Loads the data for writing these keys into the processor's caches.
    pub(crate) fn warm_up<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        let trees = &mut self.trees;
        self.parts.by_part(keys, |number, keys| trees[number].warm_up(keys));
    }

    /// Writes `key`. Returns its old lease, if it existed, and its new one.
    pub(crate) fn put(
        &mut self,
        revision: u64,
        key: &[u8],
        value: NewValue<'_>,
        lease: NewLease,
    ) -> (Option<LeaseId>, LeaseId) {
        let at = self.last.next(revision);
        self.last = at;
        self.change(key, |tree| tree.put(at, key, value, lease))
    }

    /// Removes `key`. Returns its lease if it existed.
    pub(crate) fn delete(&mut self, revision: u64, key: &[u8]) -> Option<LeaseId> {
        let at = self.last.next(revision);
        let old = self.change(key, |tree| tree.delete(at, key))?;
        self.last = at;
        Some(old)
    }

    /// Adds a version that another store has made.
    pub(crate) fn add(&mut self, key: &[u8], header: VersionHeader, value: &[u8]) {
        self.last = self.last.next(header.revision);
        let count = self.last.count;
        self.change(key, |tree| tree.add(key, count, header, value));
    }

    #[inline]
    fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Tree) -> T) -> T {
        let tree = &mut self.trees[self.parts.number(key)];
        let before = tree.bytes();
        let changed = change(tree);
        self.bytes += tree.bytes() - before;
        self.room = self.room.min(room(tree));
        changed
    }

    /// Freezes all bytes, for another thread.
    pub(crate) fn freeze(&mut self) -> Frozen {
        let all = self.trees.iter_mut().zip(self.parts.all());
        let frozen = all.filter(|(tree, _)| tree.counts().nodes > 0).map(|(tree, part)| {
            let mut frozen = tree.freeze();
            frozen.from.clone_from(&part.from);
            frozen
        });
        let mut parts: Vec<_> = frozen.collect();
        if parts.is_empty() {
            parts.push(self.trees[0].freeze());
        }
        Frozen { parts }
    }

    /// Replaces some neighbouring parts by others with the same keys. Everything from `held_from`
    /// on is in them. Returns the old arenas.
    pub(crate) fn replace(
        &mut self,
        run: Range<usize>,
        new: Vec<NewPart>,
        held_from: Revision,
    ) -> Vec<Arc<Arena>> {
        let old = Arc::clone(&self.parts);
        let (trees, new) = split(new);
        let mut parts = old.all().to_vec();
        parts.splice(run.clone(), new);
        self.trees.splice(run.clone(), trees);
        let held_from = held_from.max(Revision(old.held_from()));
        self.parts = Arc::new(Parts::new(parts.into(), held_from));
        self.parts.set_oldest(Revision(old.oldest()));
        self.parts.publish(Revision(old.published()));
        self.measure();
        old.all()[run].iter().map(|part| Arc::clone(&part.arena)).collect()
    }

    /// Notes that revisions before this one are incomplete.
    pub(crate) fn hold_from(&mut self, revision: Revision) {
        self.replace(0..0, Vec::new(), revision);
    }

    fn measure(&mut self) {
        self.bytes = self.sum(Tree::bytes);
        self.room = self.trees.iter().map(room).min().unwrap_or(0);
    }
}

fn split(parts: Vec<NewPart>) -> (Vec<Tree>, Vec<Part>) {
    let arena = |tree: &Tree| Arc::clone(tree.arena());
    parts
        .into_iter()
        .map(|(from, tree)| {
            let part = Part { from, arena: arena(&tree) };
            (tree, part)
        })
        .unzip()
}

/// The room in a tree's arena, but for a sixteenth.
#[inline]
fn room(tree: &Tree) -> u64 {
    let arena = tree.arena();
    (arena.capacity_bytes() / 16 * 15).saturating_sub(arena.used_bytes())
}
