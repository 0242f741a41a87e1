//! The parts of the keys, as readers see them.
//!
//! A part has all keys from its first one up to the first one of the next part, in an arena of its
//! own. So a compaction needs memory for one part only. A small store has one part.
//!
//! **In and out:** [`Parts::arena`] finds the part of a key. [`Parts::seek`] and [`Parts::after`]
//! walk through the nodes of all parts as through one list. The writer (`keyspace`) publishes
//! revisions, and makes new `Parts` when it replaces an arena.
//!
//! **Always:** readers keep the parts that they have. Nothing is published in them after they were
//! replaced.

use std::sync::Arc;
#[cfg(not(model_check))]
use std::sync::atomic::{AtomicU64, Ordering};

#[cfg(model_check)]
use loom::sync::atomic::{AtomicU64, Ordering};

use super::arena::Arena;
use super::records::Node;
use super::skiplist;
use crate::proto::command::Revision;

/// A part of the keys.
#[derive(Clone)]
pub(crate) struct Part {
    /// The least key that belongs to it.
    pub(crate) from: Box<[u8]>,
    pub(crate) arena: Arc<Arena>,
}

/// All parts, and the revisions that can be read in them.
pub(crate) struct Parts {
    /// In the order of their keys. To the first one belong all keys before the second one.
    parts: Box<[Part]>,
    /// The newest revision that readers may see.
    published: AtomicU64,
    /// The oldest revision that readers may ask for.
    oldest: AtomicU64,
    /// The oldest revision of which everything is still here.
    held_from: u64,
}

impl Parts {
    pub(crate) fn new(parts: Box<[Part]>, held_from: Revision) -> Parts {
        assert!(!parts.is_empty(), "a store has at least one part");
        let (published, oldest) = (AtomicU64::new(0), AtomicU64::new(held_from.0));
        Parts { parts, published, oldest, held_from: held_from.0 }
    }

    /// The newest revision that readers may see; all that happened up to it is visible to the
    /// caller.
    #[inline]
    pub(crate) fn published(&self) -> u64 {
        self.published.load(Ordering::Acquire)
    }

    /// The oldest revision that readers may ask for.
    pub(crate) fn oldest(&self) -> u64 {
        self.oldest.load(Ordering::Acquire)
    }

    pub(crate) fn held_from(&self) -> u64 {
        self.held_from
    }

    /// Lets readers see everything up to `revision`. Only for the writer.
    pub(crate) fn publish(&self, revision: Revision) {
        self.published.store(revision.0, Ordering::Release);
    }

    /// Sets the oldest revision for readers, as far as it is here. Only for the writer.
    pub(crate) fn set_oldest(&self, revision: Revision) {
        self.oldest.store(revision.0.max(self.held_from), Ordering::Release);
    }

    /// All parts in the order of their keys.
    pub(crate) fn all(&self) -> &[Part] {
        &self.parts
    }

    /// The number of the part that has this key, or would have it.
    #[inline]
    pub(crate) fn number(&self, key: &[u8]) -> usize {
        if self.parts.len() == 1 {
            0
        } else {
            self.parts[1..].partition_point(|it| *it.from <= *key)
        }
    }

    /// The arena for this key.
    #[inline]
    pub(crate) fn arena(&self, key: &[u8]) -> &Arena {
        &self.parts[self.number(key)].arena
    }

    /// Passes on the keys of each part together, with its number.
    pub(crate) fn by_part<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        mut each: impl FnMut(usize, &mut dyn Iterator<Item = &'k [u8]>),
    ) {
        if self.parts.len() == 1 {
            let mut keys = keys;
            return each(0, &mut keys);
        }
        let mut sorted = vec![Vec::new(); self.parts.len()];
        keys.for_each(|key| sorted[self.number(key)].push(key));
        for (number, keys) in sorted.into_iter().enumerate().filter(|(_, keys)| !keys.is_empty()) {
            each(number, &mut keys.into_iter());
        }
    }

    pub(crate) fn first(&self) -> Option<Node<'_>> {
        self.first_from(0)
    }

    pub(crate) fn last(&self) -> Option<Node<'_>> {
        self.last_before(self.parts.len())
    }

    /// The first node with a key not below `key` (or above it, if `after`).
    pub(crate) fn seek(&self, key: &[u8], after: bool) -> Option<Node<'_>> {
        let number = self.number(key);
        let found = skiplist::seek(&self.parts[number].arena, key, after);
        found.or_else(|| self.first_from(number + 1))
    }

    /// The last node with a key below `key` (or not above it, if `or_at`).
    pub(crate) fn seek_before(&self, key: &[u8], or_at: bool) -> Option<Node<'_>> {
        let number = self.number(key);
        let found = skiplist::seek_before(&self.parts[number].arena, key, or_at);
        found.or_else(|| self.last_before(number))
    }

    /// The node after one of these.
    #[inline]
    pub(crate) fn after<'a>(&'a self, node: Node<'a>) -> Option<Node<'a>> {
        node.next().or_else(|| self.first_behind(node))
    }

    /// The node before one of these.
    #[inline]
    pub(crate) fn before<'a>(&'a self, node: Node<'a>) -> Option<Node<'a>> {
        node.before().or_else(|| self.last_before(self.number_of(node)))
    }

    /// The first node behind the part of this one.
    pub(crate) fn first_behind(&self, node: Node<'_>) -> Option<Node<'_>> {
        self.first_from(self.number_of(node) + 1)
    }

    fn number_of(&self, node: Node<'_>) -> usize {
        let found = self.parts.iter().position(|it| std::ptr::eq(&*it.arena, node.arena));
        found.expect("the node is in one of the parts")
    }

    fn first_from(&self, number: usize) -> Option<Node<'_>> {
        self.parts[number..].iter().find_map(|it| skiplist::first(&it.arena))
    }

    fn last_before(&self, number: usize) -> Option<Node<'_>> {
        self.parts[..number].iter().rev().find_map(|it| skiplist::last(&it.arena))
    }
}
