//! The writer's view of the whole key space, with one [`ShardWriter`] per shard.
//!
//! [`Keyspace::put`] and [`Keyspace::delete`] change a key at a revision, and [`Keyspace::publish`]
//! makes the revision visible to new readers. [`Keyspace::replace`] replaces adjacent shards with
//! their compacted copies; `image` decides which shards to compact.

use std::ops::Range;
use std::sync::Arc;

use super::arena::Arena;
use super::change_log::ChangeId;
use super::count::SizeCounts;
use super::dictionaries::{Dictionaries, DictionarySet};
use super::divided::DividedExtents;
use super::extents::{Extent, ExtentRef};
use super::frozen::FrozenKeys;
use super::read_cache::ReadCache;
use super::reader::Reader;
use super::records::Node;
use super::shard_writer::ShardWriter;
use super::shards::{Shard, Shards};
use super::stamps::StampWriter;
use super::versions::VersionHeader;
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::txn::{NewLease, NewValue};
use crate::store::Error;

/// The write handle for all shards.
pub(crate) struct Keyspace {
    /// The write handle of each shard, in the same order as `shards`.
    writers: Vec<ShardWriter>,
    shards: Arc<Shards>,
    /// The newest revision whose changes are complete, at which new readers read.
    published: Revision,
    /// The oldest revision that new readers may request.
    oldest: Revision,
    /// The author and time of each revision, which must be recorded before it is published.
    pub(crate) stamps: StampWriter,
    pub(crate) read_cache: Arc<ReadCache>,
    /// The ID of the last change.
    last: ChangeId,
    /// The size of all shards.
    bytes: u64,
    /// The size of their extents, and of those that were evicted at the last measurement.
    pub(crate) extent_bytes: u64,
    pub(crate) evicted_bytes: u64,
    /// The size of the extents that had a file at the last measurement.
    pub(crate) written_bytes: u64,
    /// See [`DividedExtents::abandoned_bytes`].
    pub(crate) abandoned_bytes: u64,
    /// How much larger all shards would be without compression.
    saved_bytes: u64,
    /// The number of live keys in all shards.
    keys: u64,
    /// The usable free space in the fullest arena.
    free_bytes: u64,
}

/// A shard's inclusive lower key bound, and its writer.
pub(crate) type NewShard = (Box<[u8]>, ShardWriter);

impl Keyspace {
    /// Creates an empty key space with one shard.
    pub(crate) fn new(arena_bytes: u64, seed: u64, oldest: Revision) -> Result<Keyspace, Error> {
        let writer = ShardWriter::new(arena_bytes, seed)?;
        Ok(Keyspace::of(vec![(Box::default(), writer)], oldest))
    }

    /// Creates a key space from shards in key order that hold all revisions since `retained_from`.
    pub(crate) fn of(shards: Vec<NewShard>, retained_from: Revision) -> Keyspace {
        let (writers, shards) = split(shards);
        let stamps = StampWriter::new();
        let shards = Arc::new(Shards::new(shards.into(), retained_from).with_stamps(stamps.log()));
        let mut all = Keyspace {
            writers,
            shards,
            published: Revision(0),
            oldest: retained_from,
            stamps,
            read_cache: Arc::default(),
            last: ChangeId::default(),
            bytes: 0,
            extent_bytes: 0,
            evicted_bytes: 0,
            written_bytes: 0,
            abandoned_bytes: 0,
            saved_bytes: 0,
            keys: 0,
            free_bytes: 0,
        };
        all.measure();
        all
    }

    pub(crate) fn writers(&self) -> &[ShardWriter] {
        &self.writers
    }

    pub(crate) fn writers_mut(&mut self) -> &mut [ShardWriter] {
        &mut self.writers
    }

    pub(crate) fn shards(&self) -> &Arc<Shards> {
        &self.shards
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.shards), self.oldest..=self.published)
    }

    /// The oldest revision that new readers may request.
    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    /// The size of all shards, including dead versions.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of bytes that can be written no matter which shards they go to: the free space in
    /// the fullest shard's arena, less 1/16 of its capacity as headroom.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes
    }

    pub(crate) fn saved_bytes(&self) -> u64 {
        self.saved_bytes
    }

    /// The compression dictionaries, which are the same in every shard.
    pub(crate) fn dictionaries(&self) -> &Dictionaries {
        self.writers[0].arena().dictionaries()
    }

    pub(crate) fn used_dictionaries(&self) -> DictionarySet {
        self.writers
            .iter()
            .fold(DictionarySet::default(), |all, writer| all.union(writer.dictionaries))
    }

    /// Adds a dictionary; see [`Dictionaries::add`].
    pub(crate) fn add_dictionary(&mut self, number: u8, content: &[u8]) -> bool {
        let is_added = self.dictionaries().add(number, content);
        self.update_dictionaries(self.dictionaries());
        if is_added {
            // A shard from an older snapshot is assumed to use all dictionaries that precede it.
            self.writers.iter_mut().for_each(|writer| writer.dictionaries.remove(number));
        }
        is_added
    }

    pub(crate) fn update_dictionaries(&self, newer: &Dictionaries) {
        self.writers.iter().for_each(|writer| writer.arena().dictionaries().update(newer));
    }

    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    pub(crate) fn counts(&self) -> SizeCounts {
        self.writers.iter().map(ShardWriter::counts).fold(SizeCounts::default(), SizeCounts::plus)
    }

    /// Sums a statistic over all shards.
    pub(crate) fn sum(&self, number: impl Fn(&ShardWriter) -> u64) -> u64 {
        self.writers.iter().map(number).sum()
    }

    /// Makes all changes up to `revision` visible to new readers.
    pub(crate) fn publish(&mut self, revision: Revision) {
        self.published = revision;
    }

    /// Sets the oldest revision that new readers may request.
    pub(crate) fn set_oldest(&mut self, revision: Revision) {
        self.oldest = revision.max(Revision(self.shards.retained_from()));
        self.stamps.compact(revision);
    }

    /// Sets whether new long values are stored in extents.
    pub(crate) fn use_extents(&mut self, uses_extents: bool) {
        self.writers.iter_mut().for_each(|writer| writer.use_extents(uses_extents));
    }

    /// The plain length of the key's current value; 0 if the key does not exist.
    pub(crate) fn value_bytes(&self, key: &[u8]) -> usize {
        self.writers[self.shards.shard_index(key)].value_bytes(key)
    }

    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.lease_of(key).is_some()
    }

    /// The lease of the key's newest version, published or not; `None` if the key does not exist.
    pub(crate) fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        self.writers[self.shards.shard_index(key)].lease_of(key)
    }

    /// Prefetches the data needed to write these keys into the CPU caches.
    pub(crate) fn warm_up<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        let writers = &mut self.writers;
        self.shards.by_shard(keys, |number, keys| writers[number].warm_up(keys));
    }

    /// Writes `key`. Returns its previous lease (`None` if it did not exist) and its new lease.
    pub(crate) fn put(
        &mut self,
        revision: u64,
        key: &[u8],
        value: NewValue<'_>,
        lease: NewLease,
    ) -> (Option<LeaseId>, LeaseId) {
        let at = self.last.next(revision);
        self.last = at;
        self.change(key, |writer| writer.put(at, key, value, lease))
    }

    /// Deletes `key`. Returns its lease, or `None` if the key did not exist.
    pub(crate) fn delete(&mut self, revision: u64, key: &[u8]) -> Option<LeaseId> {
        let at = self.last.next(revision);
        let old = self.change(key, |writer| writer.delete(at, key))?;
        self.last = at;
        Some(old)
    }

    /// Like [`Keyspace::delete`], for a node that a scan of the current shards has found.
    pub(crate) fn delete_node(&mut self, revision: u64, node: Node<'_>) -> Option<LeaseId> {
        let at = self.last.next(revision);
        let old = self.change(node.key(), |writer| writer.delete_node(at, node))?;
        self.last = at;
        Some(old)
    }

    /// Adds a version imported from another store.
    pub(crate) fn add(&mut self, key: &[u8], header: VersionHeader, value: &[u8]) {
        self.last = self.last.next(header.revision);
        let sub = self.last.sub;
        self.change(key, |writer| writer.add(key, sub, header, value));
    }

    #[inline]
    fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut ShardWriter) -> T) -> T {
        let writer = &mut self.writers[self.shards.shard_index(key)];
        let (before, saved_before) = (writer.bytes(), writer.saved_bytes);
        let others = self.keys - writer.counts().keys;
        let extents_before = writer.values().bytes();
        let changed = change(writer);
        self.extent_bytes += writer.values().bytes() - extents_before;
        self.keys = others + writer.counts().keys;
        self.bytes += writer.bytes() - before;
        self.saved_bytes += writer.saved_bytes - saved_before;
        self.free_bytes = self.free_bytes.min(free_bytes(writer));
        changed
    }

    /// Takes a point-in-time image of the shards for another thread to read.
    pub(crate) fn freeze(&mut self) -> FrozenKeys {
        let all = self.writers.iter_mut().zip(self.shards.all());
        let frozen = all.filter(|(writer, _)| writer.counts().nodes > 0).map(|(writer, shard)| {
            let mut frozen = writer.freeze();
            frozen.from.clone_from(&shard.from);
            frozen
        });
        let mut shards: Vec<_> = frozen.collect();
        if shards.is_empty() {
            shards.push(self.writers[0].freeze());
        }
        FrozenKeys { shards }
    }

    /// Replaces a range of adjacent shards with new ones that hold the same keys and all revisions
    /// since `retained_from`. Returns the old arenas.
    pub(crate) fn replace(
        &mut self,
        range: Range<usize>,
        new: Vec<NewShard>,
        retained_from: Revision,
    ) -> Vec<Arc<Arena>> {
        let old = Arc::clone(&self.shards);
        let (writers, new) = split(new);
        let mut shards = old.all().to_vec();
        shards.splice(range.clone(), new);
        self.writers.splice(range.clone(), writers);
        self.update_dictionaries(old.all()[0].arena.dictionaries());
        let retained_from = retained_from.max(Revision(old.retained_from()));
        let shards = Shards::new(shards.into(), retained_from);
        self.shards = Arc::new(shards.with_stamps(self.stamps.log()));
        self.oldest = self.oldest.max(retained_from);
        self.measure();
        old.all()[range].iter().map(|shard| Arc::clone(&shard.arena)).collect()
    }

    /// Records that key versions may be missing for the revisions before `revision`.
    pub(crate) fn retain_from(&mut self, revision: Revision) {
        self.replace(0..0, Vec::new(), revision);
    }

    fn extent_bytes_where(&self, condition: fn(&Extent) -> bool) -> u64 {
        self.sum(|writer| {
            let matching = writer.arena().extents().references().filter(|it| condition(&it.extent));
            matching.map(ExtentRef::bytes).sum::<u64>().min(writer.values().bytes())
        })
    }

    /// Updates the sizes, and connects the extents that have been evicted to the read cache.
    pub(crate) fn measure(&mut self) {
        for extent in self.writers.iter().flat_map(|writer| writer.arena().extents().iter()) {
            extent.use_cache(&self.read_cache);
        }

        self.extent_bytes = self.sum(|writer| writer.values().bytes());
        self.evicted_bytes = self.extent_bytes_where(Extent::is_evicted);
        self.written_bytes = self.extent_bytes_where(Extent::is_written);
        self.abandoned_bytes = DividedExtents::of(&self.writers).abandoned_bytes();
        self.bytes = self.sum(ShardWriter::bytes);
        self.saved_bytes = self.sum(|writer| writer.saved_bytes);
        self.keys = self.counts().keys;
        self.free_bytes = self.writers.iter().map(free_bytes).min().unwrap_or(0);
    }
}

fn split(shards: Vec<NewShard>) -> (Vec<ShardWriter>, Vec<Shard>) {
    let arena = |writer: &ShardWriter| Arc::clone(writer.arena());
    shards
        .into_iter()
        .map(|(from, writer)| {
            let shard = Shard::new(from, arena(&writer));
            (writer, shard)
        })
        .unzip()
}

/// The free space in a shard's arena, less 1/16 of its capacity as headroom.
#[inline]
fn free_bytes(writer: &ShardWriter) -> u64 {
    let arena = writer.arena();
    (arena.capacity_bytes() / 16 * 15).saturating_sub(arena.used_bytes())
}
