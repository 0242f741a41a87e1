//! The change log of one shard: all key changes in the order in which they were applied.
//!
//! The writer appends each change to a [`ChangeLog`] in the arena, at the cost of one 8-byte store
//! unless a mark is needed. A [`Cursor`] reads changes from any readable revision, on any thread
//! and without locks. `changes` merges the logs of several shards.
//!
//! The log contains the changes of all readable revisions, even after a restart or a memory
//! compaction, which drops only the changes of compacted revisions.
//!
//! The log is a doubly linked list of chunks. The chunks in an arena image are always full, and the
//! writer appends new chunks after them. A chunk has this layout:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | previous chunk |
//! | 4 | 4 | capacity c, in slots |
//! | 8 | 4 | next chunk |
//! | 12 | 4 | unused |
//! | 16 | c x 8 | slots: offsets of the key's node (low 4 bytes) and its version (high); 0 if unused |
//!
//! The changes of a revision are numbered from 0 across all shards (the sub-revision). A reader
//! assumes that a revision's changes in this log are numbered consecutively from 0. Where that is
//! wrong, because other shards have changes in between, the change is preceded by a *mark*: an
//! entry without a node, whose version offset points to the revision and sub-revision (8 bytes
//! each).

use super::arena::{Arena, ArenaWriter, Offset, word_of};
use super::records::{self, Node};
use super::versions::Version;

/// A change's position in the global order of changes: its revision and sub-revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeId {
    pub(crate) revision: u64,
    /// The sub-revision: the number of earlier changes in the same revision.
    pub(crate) sub: u32,
}

impl ChangeId {
    /// The ID of the next change, given that it belongs to `revision`.
    #[inline]
    pub(crate) fn next(self, revision: u64) -> ChangeId {
        let count = if revision == self.revision { self.sub + 1 } else { 0 };
        ChangeId { revision, sub: count }
    }
}

/// The arena offsets of a change's skiplist node and version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangeRef {
    pub(crate) node: Offset,
    pub(crate) version: Offset,
}

/// The writer's handle for appending to a shard's change log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangeLog {
    chunk: Offset,
    /// The number of used slots in the newest chunk, out of `capacity`.
    used: u32,
    capacity: u32,
    /// The number of changes appended through this handle.
    count: u64,
    /// The ID of the last appended change.
    last: ChangeId,
}

impl ChangeLog {
    /// Opens the change log of a new or restored arena for appending. The newest chunk, if any,
    /// must be full, and the next change must start a new revision.
    pub(crate) fn open(arena: &Arena) -> ChangeLog {
        let chunk = records::newest_changes(arena);
        let capacity = if chunk.is_null() { 0 } else { chunk_capacity(arena, chunk) };
        ChangeLog { chunk, used: capacity, capacity, count: 0, last: ChangeId::default() }
    }

    /// The number of changes appended through this handle.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Appends a change, which must be later than all others. Returns `None` if the arena is full.
    #[inline]
    pub(crate) fn add(
        &mut self,
        writer: &mut ArenaWriter,
        id: ChangeId,
        change: ChangeRef,
    ) -> Option<()> {
        if let Some(mark) = self.mark(writer, id)? {
            self.push(writer, mark)?;
        }
        self.push(writer, change)?;
        self.count += 1;
        Some(())
    }

    #[inline]
    fn push(&mut self, writer: &mut ArenaWriter, change: ChangeRef) -> Option<()> {
        if self.used == self.capacity {
            let capacity = self.capacity.saturating_mul(2).clamp(CAPACITY_MIN, CAPACITY_MAX);
            let chunk = writer.alloc_zeros(CHUNK_WORDS + capacity as usize)?;
            writer.set_half(chunk, CAPACITY_HALF, capacity);
            self.link(writer, chunk);
            (self.used, self.capacity) = (0, capacity);
        }
        writer.set_word(self.chunk, CHUNK_WORDS + self.used as usize, change.word());
        self.used += 1;
        Some(())
    }

    /// Allocates a log entry that records `id`, unless the previous change's ID implies it.
    #[inline]
    fn mark(&mut self, writer: &mut ArenaWriter, id: ChangeId) -> Option<Option<ChangeRef>> {
        let follows = id == self.last.next(id.revision);
        self.last = id;
        if follows {
            return Some(None);
        }
        let version = writer.alloc(&[id.revision, id.sub.into()], [&[], &[]])?;
        Some(Some(ChangeRef { node: Offset::NULL, version }))
    }

    /// Appends all changes as one exactly sized chunk. Returns `None` if the arena is full.
    pub(crate) fn add_all(
        &mut self,
        writer: &mut ArenaWriter,
        changes: impl ExactSizeIterator<Item = (ChangeId, ChangeRef)>,
    ) -> Option<()> {
        let mut words = Vec::with_capacity(CHUNK_WORDS + changes.len());
        words.extend([0; CHUNK_WORDS]);
        for (id, change) in changes {
            words.extend(self.mark(writer, id)?.map(ChangeRef::word));
            words.push(change.word());
        }
        let capacity = u32::try_from(words.len() - CHUNK_WORDS).ok()?;
        if capacity > 0 {
            words[0] = word_of([0, capacity]);
            let chunk = writer.alloc(&words, [&[], &[]])?;
            self.link(writer, chunk);
            (self.used, self.capacity) = (capacity, capacity);
        }
        Some(())
    }

    /// Shrinks the newest log chunk to its used slots, so that the next change starts a new chunk.
    pub(crate) fn end_chunk(&mut self, writer: &mut ArenaWriter) {
        if self.used < self.capacity {
            writer.set_half(self.chunk, CAPACITY_HALF, self.used);
            self.capacity = self.used;
        }
    }

    fn link(&mut self, writer: &mut ArenaWriter, chunk: Offset) {
        writer.set_half(chunk, BEFORE_HALF, self.chunk.0);
        if !self.chunk.is_null() {
            writer.set_half(self.chunk, AFTER_HALF, chunk.0);
        }
        records::set_newest_changes(writer, chunk);
        self.chunk = chunk;
    }
}

impl ChangeRef {
    fn word(self) -> u64 {
        u64::from(self.version.0) << 32 | u64::from(self.node.0)
    }
}

/// An iterator over one shard's changes in a range of revisions, oldest first.
#[derive(Clone, Copy)]
pub(crate) struct Cursor<'a> {
    arena: &'a Arena,
    /// The last revision to return.
    last: u64,
    chunk: Offset,
    next: u32,
    /// The previous change's revision and sub-revision, from which the next sub-revision follows.
    before: ChangeId,
}

/// A change read from the change log, with its ID.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) id: ChangeId,
    pub(crate) node: Node<'a>,
    pub(crate) version: Version<'a>,
}

impl<'a> Cursor<'a> {
    /// Returns a cursor over this arena's changes in the revisions `first..=last`.
    pub(crate) fn between(arena: &'a Arena, first: u64, last: u64) -> Cursor<'a> {
        let cursor = |chunk| Cursor { arena, last, chunk, next: 0, before: ChangeId::default() };
        let mut chunk = records::newest_changes(arena);
        while !chunk.is_null() && !is_before(arena, chunk, 0, first) {
            let before = Offset(arena.half(chunk, BEFORE_HALF));
            if before.is_null() {
                return cursor(chunk);
            }
            chunk = before;
        }
        let mut cursor = cursor(chunk);
        cursor.search(first);
        cursor
    }

    /// Advances to the first change at or after revision `first`. Never moves backward.
    pub(crate) fn skip_to(&mut self, first: u64) {
        while !self.chunk.is_null() {
            let after = Offset(self.arena.half(self.chunk, AFTER_HALF));
            if after.is_null() || !is_before(self.arena, after, 0, first) {
                break;
            }
            (self.chunk, self.next) = (after, 0);
        }
        self.search(first);
    }

    /// Binary-searches the current chunk for the first change at or after revision `first`.
    fn search(&mut self, first: u64) {
        let end = if self.chunk.is_null() { 0 } else { chunk_capacity(self.arena, self.chunk) };
        let mut low = self.next;
        let mut high = end;
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(self.arena, self.chunk, middle, first) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        self.next = low;
    }

    /// Returns the next change without consuming it.
    #[inline]
    pub(crate) fn peek(&mut self) -> Option<Entry<'a>> {
        loop {
            let (node, version) = self.slot()?;
            let revision = version.revision();
            if revision > self.last {
                return None;
            }
            if let Some(node) = node {
                return Some(Entry { id: self.before.next(revision), node, version });
            }
            let count = self.arena.word(version.at, 1) as u32;
            self.before = ChangeId { revision, sub: count.saturating_sub(1) };
            self.next += 1;
        }
    }

    /// Consumes the next change, whose ID the caller obtained from `peek`.
    #[inline]
    pub(crate) fn advance(&mut self, id: ChangeId) {
        (self.before, self.next) = (id, self.next + 1);
    }

    /// Skips `count` consecutive changes of one revision, in constant time per chunk.
    pub(crate) fn advance_by(&mut self, mut count: u32) {
        let Some(Entry { id, .. }) = self.peek().filter(|_| count > 0) else { return };
        self.before = ChangeId { sub: id.sub + count - 1, ..id };
        while !self.chunk.is_null() {
            let left = chunk_capacity(self.arena, self.chunk) - self.next;
            if count <= left {
                self.next += count;
                break;
            }
            count -= left;
            (self.chunk, self.next) = (Offset(self.arena.half(self.chunk, AFTER_HALF)), 0);
        }
    }

    /// Reads the next log entry: a key's skiplist node and version, or no node for an explicit ID.
    #[inline]
    fn slot(&mut self) -> Option<(Option<Node<'a>>, Version<'a>)> {
        if self.chunk.is_null() {
            return None;
        }
        if self.next == chunk_capacity(self.arena, self.chunk) {
            let after = Offset(self.arena.half(self.chunk, AFTER_HALF));
            if after.is_null() {
                return None;
            }
            (self.chunk, self.next) = (after, 0);
        }
        slot(self.arena, self.chunk, self.next)
    }
}

impl<'a> Iterator for Cursor<'a> {
    type Item = Entry<'a>;

    #[inline]
    fn next(&mut self) -> Option<Entry<'a>> {
        let entry = self.peek()?;
        self.advance(entry.id);
        Some(entry)
    }
}

/// The change IDs that the log records explicitly, because their sub-revisions skip; ascending.
pub(crate) fn marks(arena: &Arena) -> Vec<ChangeId> {
    let mut marks = Vec::new();
    let mut chunk = records::newest_changes(arena);
    while !chunk.is_null() {
        for number in (0..chunk_capacity(arena, chunk)).rev() {
            let word = arena.word(chunk, CHUNK_WORDS + number as usize);
            if word != 0 && word as u32 == 0 {
                let at = Offset((word >> 32) as u32);
                let revision = arena.word(at, 0);
                let count = arena.word(at, 1) as u32;
                marks.push(ChangeId { revision, sub: count });
            }
        }
        chunk = Offset(arena.half(chunk, BEFORE_HALF));
    }
    marks.reverse();
    marks
}

/// Reads a slot of a change-log chunk. Returns `None` if the slot is unused.
#[inline]
fn slot(arena: &Arena, chunk: Offset, index: u32) -> Option<(Option<Node<'_>>, Version<'_>)> {
    let word = arena.word(chunk, CHUNK_WORDS + index as usize);
    let [node, version] = [word as u32, (word >> 32) as u32].map(Offset);
    (word != 0).then_some((Node::at(arena, node), Version { arena, at: version }))
}

/// Whether the given slot holds a change with a revision before `first`.
fn is_before(arena: &Arena, chunk: Offset, at: u32, first: u64) -> bool {
    slot(arena, chunk, at).is_some_and(|(_, version)| version.revision() < first)
}

fn chunk_capacity(arena: &Arena, chunk: Offset) -> u32 {
    arena.half(chunk, CAPACITY_HALF)
}

/// The size of a change-log chunk's header, in words.
const CHUNK_WORDS: usize = 2;
const BEFORE_HALF: usize = 0;
const CAPACITY_HALF: usize = 1;
const AFTER_HALF: usize = 2;
/// The capacity of the first chunk. Capacities then double, so a small store has a small log.
const CAPACITY_MIN: u32 = 64;
/// The maximum chunk capacity, which makes a 64 KiB chunk that is quick to allocate.
const CAPACITY_MAX: u32 = 8190;
