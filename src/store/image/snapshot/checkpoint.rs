//! Checkpoints: the store frozen at one log index, to be written as a snapshot.
//!
//! [`Store::checkpoint`] runs on the writer thread, and [`Checkpoint::write`] on any thread. A
//! checkpoint does not copy the keys, but reads them from the store's live arenas during concurrent
//! writes (see `frozen`).
//!
//! The snapshot therefore includes dead versions, unless a memory compaction has removed them
//! first. It is a single file if the store is small and has no long values, if it is written
//! outside a node's data directory, or if the feature level is below 5.

use super::{SnapshotInfo, SnapshotMeta};
use crate::proto::command::Revision;
use crate::proto::level;
use crate::raft::Index;
use crate::store::image::compaction::DEAD_BYTES_MIN;
use crate::store::image::files::{Dir, Pace, TemporaryFile};
use crate::store::image::format::Encoder;
use crate::store::image::format::header::Header;
use crate::store::image::format::sections::{
    BLOCK_BYTES, Section, Sections, ShardStats, Tag, encode,
};
use crate::store::image::format::state::FrozenState;
use crate::store::image::shared::file::FileId;
use crate::store::image::shared::writer::SharedWriter;
use crate::store::image::shared::{Copies, FileList, chunks, extents};
use crate::store::keys::count::SizeCounts;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::frozen::{FrozenKeys, FrozenShard};
use crate::store::{Error, Store};

/// A point-in-time view of the store after one log entry.
pub struct Checkpoint {
    frozen: FrozenKeys,
    state: FrozenState,
    applied: Index,
    revision: Revision,
    oldest: Revision,
    state_hash: u64,
    counts: SizeCounts,
    /// The oldest revision for which the store still has every key version in memory.
    retained_from: Revision,
    chunk_bytes: u32,
    /// The size of the extents that may stay in memory. If it is limited, all of them are sealed.
    cache_bytes: u64,
    /// Whether to verify all files reused from earlier snapshots. Set after corruption is found.
    pub verify_all: bool,
    pub copies: Copies,
}

impl Store {
    /// The size of everything except the long values, which a snapshot may have to write again.
    pub fn mutable_bytes(&self) -> u64 {
        self.space.sum(|writer| writer.arena().used_bytes()) + self.metadata_bytes()
    }

    /// A store that far exceeds its cache gains little from a full one, so a snapshot leaves space
    /// in the cache for the values that are written until the next snapshot.
    fn cached_bytes_after_snapshot(&self) -> u64 {
        let cache_bytes = self.options.cache_bytes;
        let space_max = cache_bytes.min(4 * EXTENT_BYTES as u64) / 4 * 3;
        cache_bytes - space_max.min(self.uncached_bytes() / 2)
    }

    /// Freezes the store. The sessions and the lease table are copied, but the keys are shared.
    ///
    /// # Panics
    /// If an earlier checkpoint has not been written or dropped yet, or a command is unfinished.
    pub fn checkpoint(&mut self) -> Checkpoint {
        assert!(!self.has_unfinished_command(), "a snapshot must not contain half a command");
        let evicts = self.uncached_bytes() > 0;
        // A sealed extent keeps its unused address space, which is scarce if sharding is disabled.
        if evicts || self.options.shard_bytes < u64::MAX {
            self.space.writers_mut().iter_mut().for_each(|writer| writer.seal_extent(evicts));
        }
        let mut state = FrozenState::of(self);
        state.retain_dictionaries(self.used_dictionaries());
        Checkpoint {
            frozen: self.space.freeze(),
            state,
            applied: self.applied,
            revision: self.revision,
            oldest: self.history.oldest(),
            state_hash: self.state_hash,
            counts: self.space.counts(),
            retained_from: Revision(self.space.shards().retained_from()),
            chunk_bytes: self.options.chunk_bytes,
            cache_bytes: if evicts { self.cached_bytes_after_snapshot() } else { u64::MAX },
            verify_all: false,
            copies: Copies::Two,
        }
    }
}

impl Checkpoint {
    /// The index of the last log entry included in the checkpoint.
    pub fn index(&self) -> Index {
        self.applied
    }

    /// The size of the live keys and values, which is a lower bound on the snapshot's size.
    pub fn live_bytes(&self) -> u64 {
        self.counts.live_bytes
    }

    /// Durably writes the snapshot `{index:016x}.snap` in `dir`, and verifies it by reading it
    /// back. This is slow, so `on_progress` is called periodically.
    ///
    /// # Errors
    /// [`Error::Disk`], or [`Error::Cancelled`] if `pace` is cancelled. Only the files of evicted
    /// extents are left behind.
    ///
    /// # Panics
    /// If `meta.index` is not [`Checkpoint::index`], or the membership is longer than
    /// [`MEMBERSHIP_BYTES_MAX`](super::MEMBERSHIP_BYTES_MAX).
    pub fn write(
        self,
        dir: &Dir,
        meta: &SnapshotMeta,
        pace: &Pace,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        assert_eq!(meta.index, self.applied, "the metadata matches the checkpoint's index");
        // Ignore errors of the cleanup: the next snapshot removes any leftover files.
        self.write_files(dir, meta, pace, on_progress).inspect_err(|_| _ = dir.remove_unused())
    }

    /// Like [`Checkpoint::write`], but first removes all of `dir` that the snapshot cannot reuse.
    pub(crate) fn replace_all(
        mut self,
        dir: &Dir,
        meta: &SnapshotMeta,
        pace: &Pace,
    ) -> Result<SnapshotInfo, Error> {
        let _pins = dir.pin(&reusable_files(&self.frozen, self.chunk_bytes));
        dir.clear()?;
        self.copies = Copies::One;
        self.write(dir, meta, pace, &mut || ())
    }

    fn write_files(
        self,
        dir: &Dir,
        meta: &SnapshotMeta,
        pace: &Pace,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let Checkpoint { frozen, state, chunk_bytes, oldest, retained_from, .. } = self;
        let level = state.level;
        let has_values = frozen.extents().next().is_some();
        let keys_bytes: u64 = frozen.shards.iter().map(FrozenShard::bytes).sum();
        let can_share = dir.pins.is_some();
        let is_chunked =
            can_share && level >= level::CHUNKS && (has_values || keys_bytes > chunk_bytes.into());

        let header = Header {
            meta: meta.clone(),
            state_hash: self.state_hash,
            counts: self.counts,
            revision: self.revision,
            oldest,
            sections: Vec::new(),
            has_shared_files: is_chunked || can_share && level >= level::VALUE_FILES && has_values,
        };

        let mut sections = state.encode();
        let savings: Vec<u64> = frozen.shards.iter().map(|it| it.saved_bytes).collect();
        let used: Vec<_> = frozen.shards.iter().map(|it| it.dictionaries).collect();
        sections.add_if(savings.iter().any(|&bytes| bytes > 0), Tag::SAVINGS, &(&savings, used));
        sections.add_if(retained_from > oldest, Tag::RETAINED, &retained_from.0);
        if !is_chunked && let [only] = &frozen.shards[..] {
            sections.add_if(only.dead_bytes >= DEAD_BYTES_MIN, Tag::DEAD, &only.dead_bytes);
        } else {
            sections.add(Tag::SHARDS, &Vec::from_iter(frozen.shards.iter().map(shard_stats)));
        }

        let file = TemporaryFile::create(dir, &super::name(meta.index), pace.clone())?;
        let mut main = MainFile { header, sections, arenas: &frozen.shards, on_progress };
        if !main.header.has_shared_files {
            return main.write_alone(file, &frozen);
        }

        let reusable = reusable_files(&frozen, chunk_bytes);
        let set = file.group.dir.next_set(meta.index, self.copies)?;
        let mut writer =
            SharedWriter::new(&file.group, set, "checkpoint.values", level, &reusable)?;
        writer.verify_all = self.verify_all;

        let mut files = Vec::new();
        // Write the keys first: until then, each write to the store must save the old bytes.
        if is_chunked {
            let write = |shard| {
                chunks::write(shard, chunk_bytes, &mut writer, &mut files, main.on_progress)
            };
            let arenas = frozen.shards.iter().map(write).collect::<Result<_, _>>()?;
            main.sections.add(Tag::CHUNKS, &chunks::ChunkLayout { chunk_bytes, arenas });
            main.arenas = &[];
        }

        let (extents, references) = extents::plan(&frozen, self.cache_bytes);
        main.sections.add_encoded(Tag::REFERENCES, references.as_ref().map(encode));
        let evicts = extents.iter().any(extents::PlannedExtent::leaves_memory);
        main.sections.add_if(evicts && self.copies == Copies::Two, Tag::SECOND_COPIES, &true);

        let fragmented_bytes = frozen.fragmented_bytes();
        let list = FileList { set, fragmented_bytes, chunk_files: files.len(), files };
        main.write_with_extents(file, &mut writer, list, extents)
    }
}

/// The contents of a snapshot's main file that precede the long values.
struct MainFile<'a> {
    header: Header,
    sections: Sections,
    /// The shards whose arenas are not stored in shared files.
    arenas: &'a [FrozenShard],
    on_progress: &'a mut dyn FnMut(),
}

impl MainFile<'_> {
    /// Writes a snapshot without shared files (format version 5).
    fn write_alone(
        mut self,
        file: TemporaryFile,
        frozen: &FrozenKeys,
    ) -> Result<SnapshotInfo, Error> {
        let lengths: Vec<u64> = frozen.extents().map(|(_, len)| len as u64).collect();
        let has_values = !lengths.is_empty();
        self.sections.add_if(has_values, Tag::EXTENTS, &(&lengths, frozen.fragmented_bytes()));
        let values = has_values.then(|| Section::of(Tag::VALUES, lengths.iter().sum()));
        let mut output = self.start(file, values.as_slice())?;
        write_values(frozen, |block| {
            (self.on_progress)();
            output.block(block)
        })?;
        super::finish(output, &self.header)
    }

    /// Writes the main file and the extent files (format version 6). `list` has the chunk files.
    fn write_with_extents(
        mut self,
        file: TemporaryFile,
        writer: &mut SharedWriter,
        mut list: FileList,
        mut extents: Vec<extents::PlannedExtent>,
    ) -> Result<SnapshotInfo, Error> {
        // The hashes are slow to compute, so the list follows the keys. The section table needs
        // only the length of the list, which does not depend on the hashes.
        let first = list.files.len();
        list.files.extend(extents.iter().map(|it| FileId { bytes: it.len as u32, hash: [0; 32] }));
        let rest = [
            Section::of(Tag::EXTENTS, encode(&list).len() as u64),
            Section::of(Tag::VALUES, list.bytes()),
        ];
        let mut output = self.start(file, &rest)?;
        for (extent, file_id) in extents.iter_mut().zip(&mut list.files[first..]) {
            (self.on_progress)();
            *file_id = extent.write(writer)?;
        }
        if self.header.has(Tag::SECOND_COPIES) {
            writer.add_second_copies(&list.files[first..], self.on_progress)?;
        }
        output.file.group.dir.sync()?;
        encode(&list).chunks(BLOCK_BYTES).try_for_each(|block| output.block(block))?;
        output.bytes += writer.new_bytes;
        let info = super::finish(output, &self.header)?;
        extents.into_iter().for_each(extents::PlannedExtent::maybe_evict);
        Ok(info)
    }

    /// Writes the header, the metadata and the arenas. The caller writes the sections in `rest`.
    fn start(&mut self, file: TemporaryFile, rest: &[Section]) -> Result<Encoder, Error> {
        let arenas = self.arenas.iter().map(|shard| Section::of(Tag::ARENA, shard.bytes()));
        self.header.sections = self.sections.table().chain(arenas).collect();
        self.header.sections.extend(rest);
        let mut output = Encoder::create(file, &self.header)?;
        let mut add = |block: &[u8]| {
            (self.on_progress)();
            output.block(block)
        };
        self.sections.blocks().try_for_each(&mut add)?;
        self.arenas.iter().try_for_each(|shard| shard.read(BLOCK_BYTES, &mut add))?;
        Ok(output)
    }
}

/// The files of earlier snapshots that must not be removed to free space on a full disk.
fn reusable_files(frozen: &FrozenKeys, chunk_bytes: u32) -> Vec<FileId> {
    let extents = frozen.extents().filter_map(|(extent, len)| {
        Some(FileId { bytes: len as u32, hash: extent.cached_hash(len)? })
    });
    frozen.shards.iter().flat_map(|it| chunks::bases(it, chunk_bytes)).chain(extents).collect()
}

fn shard_stats(shard: &FrozenShard) -> ShardStats {
    let &FrozenShard { counts, dead_bytes, fragmented_bytes, .. } = shard;
    let SizeCounts { nodes, keys, live_bytes } = counts;
    let extents = shard.extents().count() as u32;
    ShardStats { nodes, keys, live_bytes, dead_bytes, extents, fragmented_bytes }
}

/// Regroups the extents into full blocks and passes them to `add`. The last block may be shorter.
fn write_values(
    frozen: &FrozenKeys,
    mut add: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    for (extent, len) in frozen.extents() {
        let mut bytes = &*extent.read(0..len)?;
        while !bytes.is_empty() {
            let next;
            (next, bytes) = bytes.split_at(bytes.len().min(BLOCK_BYTES - block.len()));
            block.extend_from_slice(next);
            if block.len() == BLOCK_BYTES {
                add(&block)?;
                block.clear();
            }
        }
    }
    if block.is_empty() { Ok(()) } else { add(&block) }
}
