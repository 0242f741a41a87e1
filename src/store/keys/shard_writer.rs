//! The writer's view of one shard: its arena, skiplist and hash index.
//!
//! [`ShardWriter::put`] and [`ShardWriter::delete`] change a key at a revision, while readers share
//! the arena. The revisions of each key must be ascending. A shard is also built by a memory
//! compaction and by loading a snapshot. Limits and sessions are enforced by the store.

use std::collections::VecDeque;
use std::sync::Arc;

use super::arena::{Arena, ArenaWriter, Offset};
use super::baseline::Baseline;
use super::change_log::{ChangeId, ChangeLog, ChangeRef};
use super::count::SizeCounts;
use super::dictionaries::DictionarySet;
use super::extents::{ExtentRef, Extents, ValueWriter};
use super::frozen::FrozenShard;
use super::index::{self, Lookup, NextSplit};
use super::records::{self, Key, Node};
use super::skiplist::{self, Hint, Position, Tail};
use super::value::Value;
use super::versions::{self, Content, CopiedValue, Version, VersionHeader};
use crate::lock::Mutex;
use crate::proto::compression::Compression;
use crate::proto::lease::LeaseId;
use crate::proto::txn::{NewLease, NewValue};
use crate::store::Error;

/// The write handle for one shard.
pub(crate) struct ShardWriter {
    writer: ArenaWriter,
    values: ValueWriter,
    tail: Tail,
    next_split: NextSplit,
    /// The insert positions that the last [`Self::warm_up`] found for new keys, in batch order.
    positions: VecDeque<Position>,
    counts: SizeCounts,
    /// The bytes of superseded versions and deleted keys.
    superseded_bytes: u64,
    /// How much larger all versions in the shard would be without compression.
    pub(crate) saved_bytes: u64,
    /// The dictionaries that the shard's versions may use, including the dead versions.
    pub(crate) dictionaries: DictionarySet,
    changes: ChangeLog,
    /// Which parts of this shard are already in snapshot files. Only the checkpoint thread uses it.
    baseline: Arc<Mutex<Baseline>>,
    /// The size of the arena in the last checkpoint, and in the last completed one.
    frozen_bytes: u64,
    written_bytes: u64,
    /// Whether new long values are stored in extents.
    uses_extents: bool,
    /// The shard's size at its last failed split. The next attempt waits until the size doubles.
    pub(crate) unsplit_bytes: u64,
    /// The sequence number of this shard's last memory compaction, even if its copy was discarded.
    pub(crate) compaction: u64,
    /// The oldest readable revision during that compaction; 0 if there has been none.
    pub(crate) compacted_below: u64,
}

/// The state of a key before it is written.
enum PrevState {
    /// The key has a skiplist node. `live` is its newest version, or `None` if the key is deleted.
    Node { node: Offset, live: Option<LiveVersion> },
    /// The key has no skiplist node.
    Missing { belongs_last: bool },
}

/// The metadata of a live key's current version.
#[derive(Clone, Copy, Default)]
struct LiveVersion {
    create_revision: u64,
    version: u64,
    lease: LeaseId,
    value_bytes: usize,
}

impl PrevState {
    fn of(node: Node<'_>) -> PrevState {
        let live = node.live_at(u64::MAX).map(|live| {
            let VersionHeader { create_revision, version, lease, .. } = live.header();
            let value_bytes = live.value_bytes();
            LiveVersion { create_revision, version, lease: LeaseId(lease), value_bytes }
        });
        PrevState::Node { node: node.at, live }
    }

    fn live(&self) -> Option<LiveVersion> {
        match *self {
            PrevState::Node { live, .. } => live,
            PrevState::Missing { .. } => None,
        }
    }
}

impl ShardWriter {
    pub(crate) fn new(arena_bytes: u64, hash_seed: u64) -> Result<ShardWriter, Error> {
        Ok(ShardWriter::in_arena(Arena::reserve(arena_bytes)?, hash_seed))
    }

    fn in_arena(mut writer: ArenaWriter, hash_seed: u64) -> ShardWriter {
        records::new_root(&mut writer, hash_seed);
        index::init(&mut writer);
        ShardWriter {
            dictionaries: DictionarySet::default(),
            ..ShardWriter::of_image(writer, SizeCounts::default())
        }
    }

    pub(crate) fn of_image(writer: ArenaWriter, counts: SizeCounts) -> ShardWriter {
        let tail = Tail::from_arena(writer.arena());
        let changes = ChangeLog::open(writer.arena());
        let next_split = NextSplit::default();
        let positions = VecDeque::new();
        ShardWriter {
            writer,
            values: ValueWriter::default(),
            tail,
            next_split,
            positions,
            counts,
            superseded_bytes: 0,
            saved_bytes: 0,
            dictionaries: DictionarySet::ALL,
            changes,
            baseline: Arc::default(),
            frozen_bytes: 0,
            written_bytes: 0,
            uses_extents: false,
            unsplit_bytes: 0,
            compaction: 0,
            compacted_below: 0,
        }
    }

    /// Sets whether new long values go into extents, which a memory compaction need not copy.
    pub(crate) fn use_extents(&mut self, uses_extents: bool) {
        self.uses_extents = uses_extents;
    }

    /// The size of the arena and the extents, including dead versions.
    pub(crate) fn bytes(&self) -> u64 {
        self.arena().used_bytes() + self.values.bytes()
    }

    /// The writer for the shard's long values, which also keeps their size statistics.
    pub(crate) fn values(&self) -> &ValueWriter {
        &self.values
    }

    pub(crate) fn arena(&self) -> &Arc<Arena> {
        self.writer.arena()
    }

    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        self.writer.image()
    }

    /// See [`ValueWriter::seal`].
    pub(crate) fn seal_extent(&mut self, may_be_evicted: bool) {
        self.values.seal(may_be_evicted);
    }

    /// Takes a point-in-time image of the shard for another thread to read.
    pub(crate) fn freeze(&mut self) -> FrozenShard {
        self.changes.end_chunk(&mut self.writer);
        let fragmented_bytes = self.values.fragmented_bytes();
        let dead_bytes = self.compactable_bytes();
        let (writer, baseline) = (&mut self.writer, &self.baseline);
        let mut frozen =
            FrozenShard::of(writer, baseline, self.counts, fragmented_bytes, dead_bytes);
        frozen.saved_bytes = self.saved_bytes;
        self.frozen_bytes = self.arena().used_bytes();
        frozen.dictionaries = self.dictionaries;
        frozen
    }

    /// Records that the last frozen image is in a snapshot.
    pub(crate) fn on_written(&mut self) {
        self.written_bytes = self.frozen_bytes;
        self.values.on_written(self.arena().extents());
    }

    /// The most of the arena that the next snapshot writes. Every change makes the arena grow, and
    /// a few can cause all chunks to be rewritten.
    pub(crate) fn unwritten_arena_bytes(&self) -> u64 {
        let bytes = self.arena().used_bytes();
        if bytes == self.written_bytes { 0 } else { bytes }
    }

    pub(crate) fn counts(&self) -> SizeCounts {
        self.counts
    }

    /// A lower bound on the bytes that a memory compaction would free if history were discarded.
    pub(crate) fn superseded_bytes(&self) -> u64 {
        self.superseded_bytes
    }

    /// Estimates the memory held by old versions and deleted keys, excluding what a memory
    /// compaction would not free.
    pub(crate) fn dead_bytes(&self) -> u64 {
        let others = self.counts.keys * KEY_OVERHEAD_BYTES + self.values.fragmented_bytes();
        self.bytes().saturating_sub(self.counts.live_bytes + others)
    }

    /// Estimates the bytes that a memory compaction would free if all history were discarded. More
    /// accurate than [`Self::dead_bytes`] for many small keys.
    pub(crate) fn compactable_bytes(&self) -> u64 {
        self.superseded_bytes.max(self.dead_bytes()) + self.changes.count() * CHANGE_BYTES
    }

    /// The number of puts and deletes logged since the shard was created, compacted or loaded.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.count()
    }

    /// The plain length of the key's current value; 0 if the key does not exist.
    pub(crate) fn value_bytes(&self, key: &[u8]) -> usize {
        current_value(self.arena(), self.key(key)).len()
    }

    /// The lease of the key's current version; `None` if the key does not exist.
    pub(crate) fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        self.before(self.key(key)).live().map(|live| live.lease)
    }

    /// Prefetches the data needed to write these keys into the CPU caches, and finds the insert
    /// positions of the new keys.
    pub(crate) fn warm_up<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        self.positions.clear();
        let arena = self.writer.arena();
        let known = keys.filter(|key| {
            let is_new = self.tail.precedes(arena, key);
            if is_new {
                index::prefetch(arena, Key::new(arena, key));
            }
            !is_new
        });
        index::for_groups(arena, known, |group| {
            let absent = index::warm_up(arena, group, Version::prefetch_head_and_jump);
            let is_absent = |&(i, _): &(usize, &Key<'k>)| absent >> i & 1 == 1;
            let new = group.iter().enumerate().filter(is_absent).map(|(_, key)| *key);
            skiplist::search(arena, &self.tail, new, &mut self.positions);
        });
    }

    /// Writes `key`. Returns its previous lease (`None` if it did not exist) and its new lease.
    pub(crate) fn put(
        &mut self,
        at: ChangeId,
        key: &[u8],
        value: NewValue<'_>,
        lease: NewLease,
    ) -> (Option<LeaseId>, LeaseId) {
        let key = self.key(key);
        match value {
            NewValue::Set(value) => self.set(at, key, [value, &[]], None, lease),
            NewValue::Compressed(value) => {
                self.set(at, key, [value.frame, &[]], Some(value.compression), lease)
            }
            NewValue::Append(more) => self.extend(at, key, more, lease),
            NewValue::Keep => self.extend(at, key, &[], lease),
        }
    }

    /// Appends `more` to the value of `key`. The value stays compressed only if it is unchanged.
    fn extend(
        &mut self,
        at: ChangeId,
        key: Key<'_>,
        more: &[u8],
        lease: NewLease,
    ) -> (Option<LeaseId>, LeaseId) {
        let arena = Arc::clone(self.arena());
        let old = current_value(&arena, key);
        let compression = old.compression().filter(|_| more.is_empty());
        let old = if more.is_empty() { old.stored() } else { old.read() };
        let old = old.expect("the value was readable just before the write: check the disk");
        self.set(at, key, [&old, more], compression, lease)
    }

    /// Deletes `key`. Returns its lease, or `None` if the key did not exist.
    pub(crate) fn delete(&mut self, at: ChangeId, key: &[u8]) -> Option<LeaseId> {
        let key = self.key(key);
        self.add_tombstone(self.before(key), at, key)
    }

    /// Like [`Self::delete`], for a node that a scan has found, which saves the index lookup.
    pub(crate) fn delete_node(&mut self, at: ChangeId, node: Node<'_>) -> Option<LeaseId> {
        assert!(std::ptr::eq(node.arena, &**self.arena()), "the node belongs to another arena");
        self.add_tombstone(PrevState::of(node), at, self.key(node.key()))
    }

    fn add_tombstone(&mut self, before: PrevState, at: ChangeId, key: Key<'_>) -> Option<LeaseId> {
        let old = before.live()?;
        self.change(before, key, at.sub, VersionHeader::of_deletion(at.revision), [&[], &[]]);
        Some(old.lease)
    }

    fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        Key::new(self.arena(), bytes)
    }

    fn set(
        &mut self,
        at: ChangeId,
        key: Key<'_>,
        value: [&[u8]; 2],
        compression: Option<Compression>,
        lease: NewLease,
    ) -> (Option<LeaseId>, LeaseId) {
        let before = self.before(key);
        let live = before.live();
        let old = live.map(|live| live.lease);
        let new = match lease {
            NewLease::None => LeaseId::NONE,
            NewLease::Attach(id) | NewLease::Own { id, .. } => id,
            NewLease::Keep => old.unwrap_or_default(),
        };
        let revision = at.revision;
        let (create_revision, version) =
            live.map_or((revision, 1), |live| (live.create_revision, live.version + 1));
        let (lease, tombstone) = (new.0, false);
        let header =
            VersionHeader { revision, create_revision, version, lease, tombstone, compression };
        self.change(before, key, at.sub, header, value);
        (old, new)
    }

    /// Adds the newest version of a key, and appends it to the change log with the sub-revision
    /// `sub`.
    fn change(
        &mut self,
        before: PrevState,
        key: Key<'_>,
        sub: u32,
        header: VersionHeader,
        value: [&[u8]; 2],
    ) {
        let change = self.push(before, key, header, Content::Bytes(value));
        let id = ChangeId { revision: header.revision, sub };
        if self.changes.add(&mut self.writer, id, change).is_none() {
            self.exhausted();
        }
    }

    /// Links a version to the key's node, creating the node if needed, and updates the statistics.
    fn push(
        &mut self,
        before: PrevState,
        key: Key<'_>,
        header: VersionHeader,
        content: Content<'_>,
    ) -> ChangeRef {
        let live = before.live();
        let node = match before {
            PrevState::Node { node, .. } => node,
            PrevState::Missing { belongs_last } => self.insert(key, belongs_last),
        };
        let was_removed =
            live.is_none() && Node { arena: self.arena(), at: node }.newest().is_some();
        let content = self.store_long_value(content);
        let version = versions::push(&mut self.writer, node, header, content)
            .unwrap_or_else(|| self.exhausted());
        if let Some(LiveVersion { value_bytes, .. }) = live {
            self.counts.keys -= 1;
            self.counts.live_bytes -= (key.bytes.len() + value_bytes) as u64;
            self.superseded_bytes += VERSION_BYTES_MIN + value_bytes as u64;
        }
        let node_bytes = NODE_BYTES_MIN + key.bytes.len() as u64;
        if header.tombstone {
            self.superseded_bytes += VERSION_BYTES_MIN + node_bytes;
        } else if was_removed {
            self.superseded_bytes = self.superseded_bytes.saturating_sub(node_bytes);
        }
        if !header.tombstone {
            self.counts.keys += 1;
            self.counts.live_bytes += (key.bytes.len() + content.len()) as u64;
        }
        if let Some(compression) = header.compression {
            self.saved_bytes += u64::from(compression.plain_bytes) - content.len() as u64;
        }
        self.dictionaries.record(header.compression);
        ChangeRef { node, version }
    }

    /// Moves a long value into an extent. If that allocation fails, the value goes into the arena.
    fn store_long_value<'a>(&mut self, content: Content<'a>) -> Content<'a> {
        let at = match content {
            Content::Bytes(value) if self.uses_extents && content.len() >= LONG_BYTES_MIN => {
                self.values.add(self.writer.arena().extents(), value)
            }
            Content::Bytes(_) | Content::InExtent(..) => None,
        };
        at.map_or(content, |at| Content::InExtent(at, content.len()))
    }

    fn before(&self, key: Key<'_>) -> PrevState {
        if self.tail.precedes(self.arena(), key.bytes) {
            return PrevState::Missing { belongs_last: true };
        }
        let Lookup::Node(node) = index::find(self.arena(), key) else {
            return PrevState::Missing { belongs_last: false };
        };
        PrevState::of(node)
    }

    fn insert(&mut self, key: Key<'_>, belongs_last: bool) -> Offset {
        let hint = if belongs_last { Hint::Last } else { self.hint(key) };
        let node = skiplist::insert(&mut self.writer, &mut self.tail, key, hint)
            .unwrap_or_else(|| self.exhausted());
        self.counts.nodes += 1;
        index::insert(&mut self.writer, &mut self.next_split, key.hash, node, self.counts.nodes);
        node
    }

    /// The insert position that [`Self::warm_up`] found for a new key, if any.
    fn hint(&mut self, key: Key<'_>) -> Hint {
        let skipped = self.positions.iter().position(|position| position.matches(key));
        let position = skipped.and_then(|skipped| self.positions.drain(..=skipped).next_back());
        position.map_or(Hint::None, Hint::Position)
    }

    /// Panics because the arena is full. The leader rejects writes long before that, so this
    /// indicates a bug or arena sizes that differ between nodes.
    fn exhausted(&self) -> ! {
        let arena = self.writer.arena();
        panic!(
            "the arena is exhausted: {} of {} bytes used by {} keys",
            arena.used_bytes(),
            arena.capacity_bytes(),
            self.counts.nodes
        )
    }

    /// Creates an empty shard sized for `keys` keys and up to `bytes` bytes; see
    /// [`Self::complete`].
    pub(crate) fn with_capacity(
        writer: ArenaWriter,
        hash_seed: u64,
        keys: u64,
        bytes: u64,
    ) -> ShardWriter {
        let mut shard = ShardWriter::in_arena(writer, hash_seed);
        shard.writer.advise_huge_pages(bytes);
        index::reserve(&mut shard.writer, keys);
        shard
    }

    /// Disables huge pages for the unused memory, before the shard starts to serve writes.
    pub(crate) fn complete(&mut self) {
        self.writer.advise_huge_pages(self.arena().used_bytes());
    }

    /// Attaches the extents loaded from a snapshot, before the shard has any readers. Returns
    /// `None` if there are too many extents.
    pub(crate) fn restore_values(
        &mut self,
        all: &[ExtentRef],
        fragmented_bytes: u64,
    ) -> Option<()> {
        let extents = Extents::default();
        for extent in all {
            self.values.share(&extents, extent.clone(), 0, true)?;
        }
        self.values.add_fragmented(fragmented_bytes);
        self.writer.set_extents(extents);
        Some(())
    }

    /// Records the snapshot files from which the arena was loaded, so later snapshots reuse them.
    pub(crate) fn set_baseline(&mut self, baseline: Baseline) {
        *self.baseline.lock() = baseline;
        self.written_bytes = self.arena().used_bytes();
    }

    /// Adds another shard's extent (region of long values) without copying it; `dead` of its bytes
    /// are obsolete. Returns the extent's number in this shard, or `None` if there are too many.
    pub(crate) fn share(&mut self, extent: ExtentRef, dead: u64, is_full: bool) -> Option<u32> {
        let extents = self.writer.arena().extents();
        let number = self.values.share(extents, extent, dead, is_full)?;
        self.superseded_bytes += if is_full { 0 } else { dead };
        Some(number)
    }

    /// Corrects the estimate of reclaimable memory from a compacted copy that was then discarded.
    pub(crate) fn adopt_dead_stats(&mut self, image: &ShardWriter) {
        self.superseded_bytes = image.superseded_bytes;
        self.unsplit_bytes = self.unsplit_bytes.max(image.unsplit_bytes);
        self.values.adopt_dead_stats(&image.values);
    }

    /// Adds `bytes`, a snapshot's count of obsolete data, to the estimate of reclaimable memory.
    pub(crate) fn add_dead(&mut self, bytes: u64) {
        self.superseded_bytes += bytes;
    }

    /// The revision of the key's newest version; 0 if it has none.
    pub(crate) fn revision(&self, key: &[u8]) -> u64 {
        let Lookup::Node(node) = index::find(self.arena(), self.key(key)) else { return 0 };
        node.newest().map_or(0, Version::revision)
    }

    /// Adds a copied version, and appends it to the change log with the sub-revision `sub`.
    pub(crate) fn add(&mut self, key: &[u8], sub: u32, header: VersionHeader, value: &[u8]) {
        let key = self.key(key);
        let before = self.before(key);
        self.change(before, key, sub, header, [value, &[]]);
    }

    /// Adds a new key with all its versions, oldest first. They are not appended to the change log;
    /// instead each is passed to `added`, for a later [`Self::add_changes`].
    pub(crate) fn add_new<'a>(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = (VersionHeader, CopiedValue<'a>)>,
        mut added: impl FnMut(u64, ChangeRef),
    ) {
        let key = self.key(key);
        let belongs_last = self.tail.precedes(self.arena(), key.bytes);
        let node = self.insert(key, belongs_last);
        let mut live = None;
        for (header, value) in versions {
            let content = value.content();
            let change = self.push(PrevState::Node { node, live }, key, header, content);
            added(header.revision, change);
            let value_bytes = content.len();
            live = (!header.tombstone)
                .then_some(LiveVersion { value_bytes, ..LiveVersion::default() });
        }
    }

    /// Appends changes to the change log in their original order. Their versions must exist.
    pub(crate) fn add_changes(
        &mut self,
        changes: impl ExactSizeIterator<Item = (ChangeId, ChangeRef)>,
    ) {
        if self.changes.add_all(&mut self.writer, changes).is_none() {
            self.exhausted();
        }
    }

    /// Prefetches the hash bucket that [`Self::add_new`] will need for this key.
    pub(crate) fn prefetch(&self, key: &[u8]) {
        index::prefetch(self.arena(), self.key(key));
    }
}

/// The newest value of a key; empty if the key does not exist.
fn current_value<'a>(arena: &'a Arena, key: Key<'_>) -> Value<'a> {
    let Lookup::Node(node) = index::find(arena, key) else { return Value::default() };
    node.live_at(u64::MAX).map(Version::plain).unwrap_or_default()
}

/// The minimum length of a long value, which is stored in an extent.
const LONG_BYTES_MIN: usize = if cfg!(test) { 16 } else { 96 };
/// An upper bound on the overhead per key: its skiplist node and links, its version header and its
/// hash index entry.
pub(super) const KEY_OVERHEAD_BYTES: u64 = 96;
/// The size of a change-log slot.
pub(super) const CHANGE_BYTES: u64 = 8;
/// The minimum overhead of a version record. `NODE_BYTES_MIN` is the same for a skiplist node.
const VERSION_BYTES_MIN: u64 = 16;
pub(super) const NODE_BYTES_MIN: u64 = 24;
