//! Repairs a snapshot by fetching the keys of its corrupt shards from other nodes.
//!
//! Nodes shard and compact their keys independently, so a peer rarely has the same files. It does
//! have the same key versions, provided that its history reaches back to the snapshot's revision.
//!
//! [`SnapshotRepair::wanted`] returns the key range of a corrupt shard, an [`Export`] produces the
//! response on the peer, and [`SnapshotRepair::supply`] consumes it. A peer that is itself under
//! repair may supply only the start of the range, and the rest is then requested separately.
//! [`SnapshotRepair::write`] rewrites the snapshot. Meanwhile, the intact shards are available to
//! other nodes as a [`PartialStore`]. Lost values do not make a shard corrupt (`lost_values`).
//!
//! A shard is accepted only if its key count and size match those recorded in the snapshot. If the
//! peer's history starts later than the snapshot's, the repaired store rejects reads at the earlier
//! revisions: they were compacted by a committed entry that this node has not applied yet.
//!
//! [`Export`]: self::export::Export

pub(crate) mod export;
pub(crate) mod lost_values;
pub(crate) mod partial;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::partial::{IntactKeys, KeySpan, PartialStore};
use super::compaction::shard_address_bytes;
use super::files::{Dir, Pace};
use super::snapshot::load::{LoadedSnapshot, OnCorruption};
use super::snapshot::{Copies, SnapshotMeta};
use crate::proto::Malformed;
use crate::proto::command::Revision;
use crate::proto::compression::{CompressedValue, Compression};
use crate::proto::limits::{VALUE_BYTES_CEILING, key_is_valid};
use crate::proto::peer::{FetchKeys, FetchRange, FetchedKeys, KeyVersion};
use crate::raft::Index;
use crate::store::keys::arena::Arena;
use crate::store::keys::change_log::ChangeId;
use crate::store::keys::count::SizeCounts;
use crate::store::keys::shard_writer::ShardWriter;
use crate::store::keys::shards::{Shard, Shards};
use crate::store::keys::versions::{Content, CopiedValue, VersionHeader};
use crate::store::{Dictionaries, Error, Options, Reader, Store};

/// The repair of a snapshot whose main file is intact. Holds the intact shards in memory.
pub struct SnapshotRepair {
    path: PathBuf,
    options: Options,
    meta: SnapshotMeta,
    revision: Revision,
    /// The oldest revision for which the intact and the repaired shards have every key version.
    retained_from: Revision,
    /// The number of shards in the snapshot.
    shards: usize,
    exceeds_memory: bool,
    corrupt: Vec<CorruptShard>,
    dictionaries: Dictionaries,
    intact: PartialStore,
    /// The adjacent ranges that have arrived for the first shard that is still missing.
    received: Vec<ReceivedRange>,
    /// The range that is arriving.
    receiving: Option<ReceivedRange>,
}

struct CorruptShard {
    /// The shard's position in the snapshot.
    number: usize,
    keys: KeySpan,
    counts: SizeCounts,
    replacement: Option<ShardWriter>,
}

struct ReceivedRange {
    want: FetchKeys,
    writer: ShardWriter,
    /// The last key received with a version older than `want.oldest`. Such keys must ascend.
    last_key: Vec<u8>,
    last_change: Option<ChangeId>,
}

impl SnapshotRepair {
    /// Loads the intact shards of the snapshot at `path`.
    ///
    /// # Errors
    /// As [`Store::load`], except for corrupt files of a shard.
    pub fn open(dir: &Dir, path: &Path, options: Options) -> Result<SnapshotRepair, Error> {
        let mut loaded = LoadedSnapshot::read(dir, path, options, OnCorruption::SkipShard)?;
        let shards = loaded.shards.len();
        let empty_bytes = shard_address_bytes(options.arena_bytes, 0, shards == 1);
        let mut corrupt = Vec::new();
        let mut intact = IntactKeys::default();
        for number in 0..shards {
            let before = loaded.shards.get(number + 1).map(|next| next.from.to_vec());
            let shard = &mut loaded.shards[number];
            if shard.writer.is_none() {
                shard.writer = Some(ShardWriter::new(empty_bytes, options.hash_seed)?);
                let keys = KeySpan { from: shard.from.to_vec(), before };
                intact.exclude(keys.clone());
                let counts = shard.counts;
                corrupt.push(CorruptShard { number, keys, counts, replacement: None });
            }
        }
        let retained_from = loaded.retained_from;
        let exceeds_memory = loaded.leaves_values_in_files(loaded.header.shared_bytes())
            && loaded.header.shared_bytes() > options.split_bytes_max / 2;
        let (store, meta) = loaded.store()?;
        Ok(SnapshotRepair {
            path: path.to_owned(),
            options,
            meta,
            revision: store.revision(),
            retained_from,
            shards,
            exceeds_memory,
            corrupt,
            dictionaries: store.space.dictionaries().clone(),
            intact: PartialStore::new(store, intact),
            received: Vec::new(),
            receiving: None,
        })
    }

    /// Loads the intact shards of the newest snapshot whose main file is intact, and which covers
    /// the log at least up to `from`.
    ///
    /// # Errors
    /// As [`SnapshotRepair::open`], except for corrupt files.
    pub fn open_newest(
        dir: &Dir,
        from: Index,
        options: Options,
    ) -> Result<Option<SnapshotRepair>, Error> {
        let all = match dir.list_with_copy() {
            Err(Error::Disk(error)) if error.is_not_found() => Vec::new(),
            listed => listed?,
        };
        for (_, path) in all.iter().filter(|(index, _)| *index >= from) {
            match SnapshotRepair::open(dir, path, options) {
                Err(error) if error.is_lost() => {}
                opened => return opened.map(Some),
            }
        }
        Ok(None)
    }

    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// The number of shards that are still corrupt, and the total number of shards.
    pub fn shards(&self) -> (usize, usize) {
        (self.corrupt.iter().filter(|shard| shard.replacement.is_none()).count(), self.shards)
    }

    /// Whether a whole snapshot must be fetched, because shards are received in memory.
    pub fn exceeds_memory(&self) -> bool {
        self.exceeds_memory
    }

    /// The shards that were intact on disk.
    pub fn intact(&mut self) -> &mut PartialStore {
        &mut self.intact
    }

    /// Gives up the repair, and returns a store in which the corrupt shards are empty.
    ///
    /// # Panics
    /// If entries have been replayed on the intact shards.
    pub fn salvage(self) -> (Store, IntactKeys) {
        self.intact.into_parts()
    }

    /// The request for the missing keys of the first corrupt shard, or `None` if there is none.
    pub fn wanted(&self) -> Option<FetchRange> {
        let KeySpan { from, before } = self.first_missing()?.keys.clone();
        let from = self.received.last().and_then(|last| last.want.before.clone()).unwrap_or(from);
        let oldest = self.retained_from.0;
        let keys = FetchKeys { from, before, oldest, newest: self.revision.0 };
        Some(FetchRange { keys, index: self.meta.index, term: self.meta.term })
    }

    /// Processes the next message of the response to [`SnapshotRepair::wanted`].
    ///
    /// # Errors
    /// If the message does not match the request, which must then be repeated.
    pub fn supply(&mut self, fetched: &FetchedKeys<'_>) -> Result<(), Malformed> {
        let taken = match (fetched, self.receiving.take()) {
            (&FetchedKeys::Start { oldest }, previous) => {
                drop(previous);
                self.start_range(oldest, None)
            }
            (&FetchedKeys::StartPrefix { oldest, before }, previous) => {
                drop(previous);
                self.start_range(oldest, Some(before))
            }
            (FetchedKeys::Versions(versions), Some(mut range)) => {
                let added = versions.iter().try_for_each(|version| range.add(version, None));
                added.map(|()| self.receiving = Some(range))
            }
            (FetchedKeys::CompressedVersions(versions), Some(mut range)) => {
                let added = versions.iter().try_for_each(|(it, how)| range.add(it, *how));
                added.map(|()| self.receiving = Some(range))
            }
            (FetchedKeys::End, Some(range)) => self.finish_range(range),
            (FetchedKeys::Unavailable, _) | (_, None) => None,
        };
        taken.ok_or(Malformed("shard repair response"))
    }

    /// Replaces the corrupt snapshot with the repaired one, reusing the files of intact shards.
    ///
    /// # Errors
    /// As [`Checkpoint::write`](crate::store::Checkpoint::write), or if a shard is still corrupt.
    pub fn write(self, dir: &Dir) -> Result<(), Error> {
        // Entries may have been replayed on the intact shards, so they are loaded again.
        drop(self.intact);
        let mut loaded =
            LoadedSnapshot::read(dir, &self.path, self.options, OnCorruption::SkipShard)?;
        loaded.retained_from = self.retained_from;
        for CorruptShard { number, replacement, .. } in self.corrupt {
            if let Some(shard) = loaded.shards.get_mut(number) {
                shard.writer = replacement;
            }
        }
        let (mut store, meta) = loaded.store()?;
        let mut checkpoint = store.checkpoint();
        // Verify reused files: a repaired shard's file may have the same name as a corrupt file.
        checkpoint.verify_all = true;
        checkpoint.copies = Copies::One;
        checkpoint.write(dir, &meta, &Pace::default(), &mut || ())?;
        // The copy of the main file refers to the corrupt shards, and would retain their files.
        dir.remove_main_copy().map(drop)
    }

    fn first_missing(&self) -> Option<&CorruptShard> {
        self.corrupt.iter().find(|shard| shard.replacement.is_none())
    }

    /// Starts receiving the wanted keys, or only those below `before`.
    fn start_range(&mut self, oldest: u64, before: Option<&[u8]>) -> Option<()> {
        let want = self.wanted()?.keys;
        let is_inside = before.is_none_or(|before| want.contains(before) && *before != *want.from);
        if !is_inside || !(want.oldest..=want.newest).contains(&oldest) {
            return None;
        }
        let Options { arena_bytes, hash_seed, .. } = self.options;
        let keys = self.first_missing()?.counts.keys;
        let mut writer =
            ShardWriter::with_capacity(Arena::reserve(arena_bytes).ok()?, hash_seed, keys, 0);
        writer.use_extents(true);
        writer.arena().dictionaries().update(&self.dictionaries);
        let before = before.map(<[u8]>::to_vec).or(want.before);
        let want = FetchKeys { from: want.from, before, oldest, newest: want.newest };
        self.receiving =
            Some(ReceivedRange { want, writer, last_key: Vec::new(), last_change: None });
        Some(())
    }

    fn finish_range(&mut self, range: ReceivedRange) -> Option<()> {
        let shard = self.corrupt.iter_mut().find(|shard| shard.replacement.is_none())?;
        if range.want.before != shard.keys.before {
            self.received.push(range);
            return Some(());
        }
        if !self.received.is_empty() {
            self.received.push(range);
            return self.merge_received();
        }
        let ReceivedRange { want, writer, .. } = range;
        let found = writer.counts();
        if (found.keys, found.live_bytes) != (shard.counts.keys, shard.counts.live_bytes) {
            return None;
        }
        shard.replacement = Some(writer);
        self.retained_from = Revision(want.oldest);
        Some(())
    }

    /// Builds one shard from the received ranges, whose changes must be interleaved by revision.
    fn merge_received(&mut self) -> Option<()> {
        let ranges = std::mem::take(&mut self.received);
        let oldest = ranges.iter().map(|range| range.want.oldest).max()?;
        let shards = ranges
            .iter()
            .map(|range| Shard::new(range.want.from[..].into(), Arc::clone(range.writer.arena())));
        let shards = Shards::new(shards.collect(), Revision(oldest));
        let reader = Reader::new(Arc::new(shards), Revision(oldest)..=self.revision);
        let export = reader.export(&self.wanted()?.keys)?;
        let mut is_taken = true;
        export.send(|fetched| {
            is_taken = self.supply(fetched).is_ok();
            is_taken
        });
        is_taken.then_some(())
    }
}

impl ReceivedRange {
    /// Adds a received version. Returns `None` if it is invalid, unrequested or out of order.
    fn add(&mut self, sent: &KeyVersion<'_>, compression: Option<Compression>) -> Option<()> {
        let &KeyVersion { key, value, revision, count, create_revision, version, lease } = sent;
        let tombstone = value.is_none();
        let value = value.unwrap_or_default();
        let header =
            VersionHeader { revision, create_revision, version, lease, tombstone, compression };
        if let Some(compression) = compression {
            let value = CompressedValue { compression, frame: value };
            self.writer.arena().dictionaries().accepts(value).then_some(())?;
        }
        let free_bytes = self.writer.arena().capacity_bytes().saturating_sub(self.writer.bytes());
        let fits = value.len() <= VALUE_BYTES_CEILING
            && (key.len() + value.len()) as u64 + SPARE_BYTES <= free_bytes;
        let is_wanted =
            key_is_valid(key) && self.want.contains(key) && revision <= self.want.newest;
        if !fits || !is_wanted || version > revision {
            return None;
        }
        if revision < self.want.oldest {
            if tombstone || self.last_change.is_some() || *key <= *self.last_key {
                return None;
            }
            key.clone_into(&mut self.last_key);
            let only = (header, CopiedValue::Content(Content::Bytes([value, &[]])));
            self.writer.add_new(key, std::iter::once(only), |_, _| ());
            return Some(());
        }
        let id = Some(ChangeId { revision, sub: count });
        if id <= self.last_change || count == u32::MAX || self.writer.revision(key) >= revision {
            return None;
        }
        self.last_change = id;
        self.writer.add(key, count, header, value);
        Some(())
    }
}

/// The worst-case memory needed to add one key version, excluding its key and value: a node, plus
/// one new allocation each for the change log and the hash index.
const SPARE_BYTES: u64 = 5 << 20;
