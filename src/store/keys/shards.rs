//! The readers' view of the shards.
//!
//! A shard holds the keys from its lower bound up to the next shard's, in its own arena, so a
//! memory compaction needs extra memory for only one shard. A small store has a single shard.
//!
//! [`Shards::arena`] finds the arena for a key. [`Shards::seek`] and [`Shards::after`] traverse the
//! skiplists of all shards as one list.
//!
//! The writer (`keyspace`) creates a new `Shards` whenever it replaces an arena. Existing readers
//! keep the old `Shards`, and with it the old arena.

use std::sync::Arc;

use super::arena::Arena;
use super::count_index::CountIndex;
use super::records::Node;
use super::skiplist;
use super::stamps::StampLog;
use crate::proto::command::Revision;

/// A contiguous key range and the arena that stores it.
#[derive(Clone)]
pub(crate) struct Shard {
    /// The inclusive lower bound of the shard's key range.
    pub(crate) from: Box<[u8]>,
    pub(crate) arena: Arc<Arena>,
    pub(crate) count_index: Arc<CountIndex>,
}

impl Shard {
    pub(crate) fn new(from: Box<[u8]>, arena: Arc<Arena>) -> Shard {
        Shard { from, arena, count_index: Arc::default() }
    }
}

/// An immutable list of shards.
pub(crate) struct Shards {
    /// The shards in key order. The first one has no lower bound.
    shards: Box<[Shard]>,
    /// The oldest revision whose data is still completely in memory.
    retained_from: u64,
    /// The stamps of the revisions; `None` in a view of only some shards.
    pub(crate) stamps: Option<Arc<StampLog>>,
}

impl Shards {
    pub(crate) fn new(shards: Box<[Shard]>, retained_from: Revision) -> Shards {
        assert!(!shards.is_empty(), "a store has at least one shard");
        Shards { shards, retained_from: retained_from.0, stamps: None }
    }

    pub(crate) fn with_stamps(self, stamps: Arc<StampLog>) -> Shards {
        Shards { stamps: Some(stamps), ..self }
    }

    pub(crate) fn retained_from(&self) -> u64 {
        self.retained_from
    }

    /// All shards in key order.
    pub(crate) fn all(&self) -> &[Shard] {
        &self.shards
    }

    /// The index of the shard whose range contains `key`.
    #[inline]
    pub(crate) fn shard_index(&self, key: &[u8]) -> usize {
        if self.shards.len() == 1 {
            0
        } else {
            self.shards[1..].partition_point(|it| *it.from <= *key)
        }
    }

    /// The arena of the shard whose range contains `key`.
    #[inline]
    pub(crate) fn arena(&self, key: &[u8]) -> &Arena {
        &self.shards[self.shard_index(key)].arena
    }

    /// Groups the keys by shard, and calls `each` with each shard's index and keys.
    pub(crate) fn by_shard<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        mut each: impl FnMut(usize, &mut dyn Iterator<Item = &'k [u8]>),
    ) {
        if self.shards.len() == 1 {
            let mut keys = keys;
            return each(0, &mut keys);
        }
        let mut sorted = vec![Vec::new(); self.shards.len()];
        keys.for_each(|key| sorted[self.shard_index(key)].push(key));
        for (number, keys) in sorted.into_iter().enumerate().filter(|(_, keys)| !keys.is_empty()) {
            each(number, &mut keys.into_iter());
        }
    }

    pub(crate) fn first(&self) -> Option<Node<'_>> {
        self.first_from(0)
    }

    pub(crate) fn last(&self) -> Option<Node<'_>> {
        self.last_before(self.shards.len())
    }

    /// The first node whose key is `>= key`, or `> key` if `after` is set.
    pub(crate) fn seek(&self, key: &[u8], after: bool) -> Option<Node<'_>> {
        let number = self.shard_index(key);
        let found = skiplist::seek(&self.shards[number].arena, key, after);
        found.or_else(|| self.first_from(number + 1))
    }

    /// The last node whose key is `< key`, or `<= key` if `or_at` is set.
    pub(crate) fn seek_before(&self, key: &[u8], or_at: bool) -> Option<Node<'_>> {
        let number = self.shard_index(key);
        let found = skiplist::seek_before(&self.shards[number].arena, key, or_at);
        found.or_else(|| self.last_before(number))
    }

    /// The successor of `node` in key order, crossing shard boundaries.
    #[inline]
    pub(crate) fn after<'a>(&'a self, node: Node<'a>) -> Option<Node<'a>> {
        node.next().or_else(|| self.first_after_shard(node))
    }

    /// The predecessor of `node` in key order, crossing shard boundaries.
    #[inline]
    pub(crate) fn before<'a>(&'a self, node: Node<'a>) -> Option<Node<'a>> {
        node.before().or_else(|| self.last_before(self.number_of(node)))
    }

    /// The first node in the shards after the one that contains `node`.
    pub(crate) fn first_after_shard(&self, node: Node<'_>) -> Option<Node<'_>> {
        self.first_from(self.number_of(node) + 1)
    }

    /// The shard that contains `node`.
    pub(crate) fn shard_of(&self, node: Node<'_>) -> &Shard {
        &self.shards[self.number_of(node)]
    }

    fn number_of(&self, node: Node<'_>) -> usize {
        let found = self.shards.iter().position(|it| std::ptr::eq(&*it.arena, node.arena));
        found.expect("the node belongs to one of the shards")
    }

    fn first_from(&self, number: usize) -> Option<Node<'_>> {
        self.shards[number..].iter().find_map(|it| skiplist::first(&it.arena))
    }

    fn last_before(&self, number: usize) -> Option<Node<'_>> {
        self.shards[..number].iter().rev().find_map(|it| skiplist::last(&it.arena))
    }
}
