//! Iterates over the changes of all shards in the order in which they were applied.
//!
//! [`Reader::changes`] merges the per-shard logs (`change_log`) from any readable revision, on any
//! thread and without locks. Watches use it, and so does a compacted shard to catch up with later
//! writes. Waiting for new changes is implemented in `watch`.

use std::ops::RangeInclusive;

use super::change_log::{ChangeId, Cursor, Entry};
use super::reader::{Reader, Versioned};
use super::records::Node;
use super::shard_writer::{CHANGE_BYTES, NODE_BYTES_MIN};
use super::shards::Shard;
use super::versions::Version;
use crate::proto::command::Revision;
use crate::proto::range::{End, KeyRange};

/// A put or deletion of one key.
#[derive(Clone, Copy)]
pub struct Change<'a> {
    node: Node<'a>,
    version: Version<'a>,
    /// The oldest readable revision; values from before it are not reported.
    oldest: u64,
}

/// The space that a memory compaction frees once a change has left the history.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplacedBytes {
    pub in_arena: u64,
    /// Long values, which may be in files only.
    pub in_extent: u64,
}

impl ReplacedBytes {
    pub fn add(&mut self, other: ReplacedBytes) {
        self.in_arena += other.in_arena;
        self.in_extent += other.in_extent;
    }
}

/// An iterator over changes, oldest first, up to a revision that is fixed when it is created.
#[derive(Clone)]
pub struct Changes<'a> {
    /// The cursor of the shard that has the next change, once [`Changes::select_front`] has run.
    front: Cursor<'a>,
    /// The cursors of the other shards that have changes left, each with its next change ID.
    others: Vec<(ChangeId, Cursor<'a>)>,
    /// The ID of the earliest pending change among the cursors in `others`.
    until: Option<ChangeId>,
    /// The oldest readable revision.
    oldest: u64,
}

impl<'a> Changes<'a> {
    /// Returns an iterator over the given shards' changes in the revisions `first..=last`.
    pub(crate) fn between(shards: &'a [Shard], first: u64, last: u64, oldest: u64) -> Changes<'a> {
        let cursor = |shard: &'a Shard| Cursor::between(&shard.arena, first, last);
        let mut changes =
            Changes { front: cursor(&shards[0]), others: Vec::new(), until: None, oldest };
        shards[1..].iter().for_each(|shard| changes.add(cursor(shard)));
        changes
    }

    fn add(&mut self, mut cursor: Cursor<'a>) {
        if let Some(Entry { id, .. }) = cursor.peek() {
            self.others.push((id, cursor));
            self.until = Some(self.until.map_or(id, |until| until.min(id)));
        }
    }

    /// Advances to the first change at or after revision `first`. Never moves backward.
    pub fn skip_to(&mut self, first: Revision) {
        self.front.skip_to(first.0);
        if self.until.is_some_and(|until| until.revision < first.0) {
            self.until = None;
            for (_, mut cursor) in std::mem::take(&mut self.others) {
                cursor.skip_to(first.0);
                self.add(cursor);
            }
        }
    }

    /// Skips the next `count` changes without visiting each one. They must exist and belong to the
    /// same revision.
    #[must_use]
    pub fn after(mut self, count: usize) -> Changes<'a> {
        self.select_front();
        let Some(Entry { id, .. }) = self.front.peek() else { return self };
        let mut at = id.sub;
        let end = id.sub + count as u32;
        while at < end {
            self.select_front();
            // Up to the next change of another shard, all are in `front`: skip them together.
            let until = self.until.filter(|until| until.revision == id.revision);
            let next = until.map_or(end, |until| until.sub.clamp(at + 1, end));
            self.front.advance_by(next - at);
            at = next;
        }
        self
    }

    /// Returns the next change if it belongs to `revision`.
    pub fn next_of(&mut self, revision: Revision) -> Option<Change<'a>> {
        self.select_front();
        let next = self.front.peek().filter(|next| next.id.revision == revision.0);
        next.and_then(|_| self.next())
    }

    /// Returns the next change together with its ID.
    #[inline]
    pub(crate) fn next_entry(&mut self) -> Option<Entry<'a>> {
        self.select_front();
        self.front.next()
    }

    /// Moves the cursor that has the next change to `front`.
    #[inline]
    fn select_front(&mut self) {
        if self.until.is_some() {
            self.settle_shards();
        }
    }

    fn settle_shards(&mut self) {
        let next = self.front.peek().map(|next| next.id);
        if next.is_some_and(|next| self.until.is_none_or(|until| next < until)) {
            return;
        }
        let first = self.others.iter().position(|(id, _)| Some(*id) == self.until);
        if let Some(first) = first {
            let (_, cursor) = self.others.swap_remove(first);
            let front = std::mem::replace(&mut self.front, cursor);
            self.others.extend(next.map(|next| (next, front)));
            self.until = self.others.iter().map(|(id, _)| *id).min();
        }
    }
}

impl<'a> Iterator for Changes<'a> {
    type Item = Change<'a>;

    #[inline]
    fn next(&mut self) -> Option<Change<'a>> {
        let Entry { node, version, .. } = self.next_entry()?;
        Some(Change { node, version, oldest: self.oldest })
    }
}

impl<'a> Change<'a> {
    pub fn revision(&self) -> Revision {
        Revision(self.version.revision())
    }

    pub fn key(&self) -> &'a [u8] {
        self.node.key()
    }

    /// The key's new value, or `None` if the change is a deletion.
    pub fn value(&self) -> Option<Versioned<'a>> {
        (!self.version.is_tombstone()).then(|| Versioned::of(self.version))
    }

    /// The key's previous value; `None` if it had none, or the preceding revision is compacted.
    pub fn prev_value(&self) -> Option<Versioned<'a>> {
        // A compacted value may still be in this node's memory. Hide it so that all nodes agree.
        let is_readable = self.version.revision() > self.oldest;
        let before = self.version.before().filter(|before| is_readable && !before.is_tombstone());
        before.map(Versioned::of)
    }

    /// Estimates the size of the version that the change has replaced, and of a deleted key.
    pub fn replaced_bytes(&self) -> ReplacedBytes {
        let mut bytes = ReplacedBytes { in_arena: CHANGE_BYTES, in_extent: 0 };
        if let Some(before) = self.version.before().filter(|before| !before.is_tombstone()) {
            bytes.in_arena += before.arena_bytes() as u64;
            bytes.in_extent = before.value_at().map_or(0, |_| before.value_bytes() as u64);
        }
        if self.version.is_tombstone() {
            bytes.in_arena +=
                (self.version.arena_bytes() + self.key().len()) as u64 + NODE_BYTES_MIN;
        }
        bytes
    }
}

impl Reader {
    /// The changes from revision `first` to the reader's revision, or `None` if `first` is
    /// compacted.
    pub fn changes(&self, first: Revision) -> Option<Changes<'_>> {
        self.changes_until(first, self.revision())
    }

    /// The changes in the revisions `first..=last`, or `None` if `first` is compacted. `last` must
    /// not be a future revision.
    pub fn changes_until(&self, first: Revision, last: Revision) -> Option<Changes<'_>> {
        (first >= self.oldest()).then(|| self.changes_within(first..=last))
    }

    /// Like [`Reader::changes_until`], as if the history had not been compacted beyond `oldest`.
    /// Returns `None` once a memory compaction has removed revision `first`.
    pub fn retained_changes(
        &self,
        first: Revision,
        last: Revision,
        oldest: Revision,
    ) -> Option<Changes<'_>> {
        let oldest = oldest.min(self.oldest()).max(self.retained_from());
        (first >= oldest).then(|| Changes::between(self.shards().all(), first.0, last.0, oldest.0))
    }

    /// The changes in the given revisions, which must be in memory. They may have been compacted.
    pub fn changes_within(&self, revisions: RangeInclusive<Revision>) -> Changes<'_> {
        let first = revisions.start().0;
        let last = revisions.end().0;
        Changes::between(self.shards().all(), first, last, self.oldest().0)
    }

    /// The revisions in `first..=last` that changed a key in `keys`, ascending. Searches the keys'
    /// versions instead of the change log, and returns `None` if that takes more than `steps`
    /// steps.
    pub fn revisions_of(
        &self,
        keys: &KeyRange<'_>,
        first: Revision,
        last: Revision,
        mut steps: usize,
    ) -> Option<Vec<Revision>> {
        let mut found = Vec::new();
        let mut node = self.first_node(keys);
        while let Some(here) = node.filter(|node| keys.contains(node.key())) {
            let mut version = here.version_at(last.0);
            while let Some(at) = version.filter(|version| version.revision() >= first.0) {
                steps = steps.checked_sub(1)?;
                found.push(Revision(at.revision()));
                version = at.before();
            }
            steps = steps.checked_sub(1)?;
            node = if keys.to == End::One { None } else { self.shards().after(here) };
        }
        found.sort_unstable();
        found.dedup();
        Some(found)
    }
}
