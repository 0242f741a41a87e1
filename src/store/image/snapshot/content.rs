//! Assembles a snapshot: sections for the replicated state, followed by keys and long values.
//!
//! `checkpoint` builds an [`Image`], and [`Image::write`] writes its files. A snapshot is a single
//! file if the store is small and has no long values, if it is written outside a node's data
//! directory, or if the feature level is below 5.

use serde::{Deserialize, Serialize};

use crate::proto::command::Level;
use crate::proto::level;
use crate::store::image::compaction::DEAD_BYTES_MIN;
use crate::store::image::files::{NewFile, Pace};
use crate::store::image::format::ImageWriter;
use crate::store::image::format::header::Header;
use crate::store::image::format::sections::{BLOCK_BYTES, Section, Tag};
use crate::store::image::shared::chunks::{self, ChunkLayout};
use crate::store::image::shared::extents;
use crate::store::image::shared::file::FileId;
use crate::store::image::shared::writer::Writer;
use crate::store::image::shared::{Copies, FileList};
use crate::store::image::snapshot::{self, Dir, SnapshotInfo};
use crate::store::keys::count::SizeCounts;
use crate::store::keys::frozen::{FrozenKeys, FrozenShard};
use crate::store::state::enrollment::Enrollment;
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::once::DedupTable;
use crate::store::state::session::Sessions;
use crate::store::{AuditLog, ClusterMetadata, Error};

/// Everything that is written to a snapshot.
pub(super) struct Image {
    /// The snapshot header. Its section table is filled in when the file is written.
    pub(super) header: Header,
    pub(super) small: Vec<SectionData>,
    pub(super) frozen: FrozenKeys,
    pub(super) level: Level,
    pub(super) chunk_bytes: u32,
    pub(super) cache_bytes: u64,
    pub(super) verify_all: bool,
    pub(super) copies: Copies,
}

impl Image {
    /// Writes the snapshot; see [`Checkpoint::write`](super::checkpoint::Checkpoint::write).
    pub(super) fn write(
        self,
        dir: &Dir,
        pace: &Pace,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let written = self.write_files(dir, pace, on_progress);
        if written.is_err() {
            // Ignore errors: the next snapshot removes any leftover files.
            let _ = dir.remove_unused();
        }
        written
    }

    fn write_files(
        mut self,
        dir: &Dir,
        pace: &Pace,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let file = NewFile::create(dir, &snapshot::name(self.header.meta.index), pace.clone())?;
        let has_values = self.frozen.extents().next().is_some();
        let keys_bytes: u64 = self.frozen.shards.iter().map(FrozenShard::bytes).sum();
        let is_chunked =
            self.level >= level::CHUNKS && (has_values || keys_bytes > self.chunk_bytes.into());
        self.header.has_files =
            dir.in_use.is_some() && (is_chunked || self.level >= level::VALUE_FILES && has_values);
        if !self.header.has_files {
            self.small.extend(stats_section(&self.frozen));
            self.small.extend(extents_section(&self.frozen));
            return self.write_main(file, None, on_progress);
        }
        let mut writer = self.writer(&file)?;
        let mut files = Vec::new();
        // Write the keys first: until then, each write to the store must save the old bytes.
        if is_chunked {
            let mut chunks = ChunkLayout { chunk_bytes: self.chunk_bytes, arenas: Vec::new() };
            for shard in &self.frozen.shards {
                let arena =
                    chunks::write(shard, self.chunk_bytes, &mut writer, &mut files, on_progress)?;
                chunks.arenas.push(arena);
            }
            self.small.extend([shards_section(&self.frozen), (Tag::CHUNKS, encode(&chunks))]);
        } else {
            self.small.extend(stats_section(&self.frozen));
        }
        self.write_main(file, Some((writer, files)), on_progress)
    }

    /// Creates the writer for the key and value files that snapshots share. It pins the files that
    /// this snapshot reuses, so that they are not removed to free space on a full disk.
    fn writer(&self, main: &NewFile) -> Result<Writer, Error> {
        let extents = self.frozen.extents().filter_map(|(extent, len)| {
            Some(FileId { bytes: len as u32, hash: extent.cached_hash(len)? })
        });
        let bases = self.frozen.shards.iter().flat_map(|it| chunks::bases(it, self.chunk_bytes));
        let known: Vec<FileId> = bases.chain(extents).collect();
        let group = main.group.clone();
        let set = group.dir.next_set(self.header.meta.index, self.copies)?;
        let mut writer = Writer::new(group, set, "checkpoint.values", self.level, &known)?;
        writer.verify_all = self.verify_all;
        Ok(writer)
    }

    /// Writes the main snapshot file and the long values. If the snapshot uses separate data files,
    /// `shared` has their writer and the key files written so far; the value files are appended.
    fn write_main(
        self,
        file: NewFile,
        shared: Option<(Writer, Vec<FileId>)>,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let Image { mut header, mut small, frozen, cache_bytes, .. } = self;
        let (extents, references) = extents::plan(&frozen, cache_bytes);
        small.extend(
            references.filter(|_| shared.is_some()).map(|it| (Tag::REFERENCES, encode(&it))),
        );
        let is_chunked = small.iter().any(|(tag, _)| *tag == Tag::CHUNKS);
        let arenas = if is_chunked { &[] } else { &frozen.shards[..] };
        let unhashed = extents.iter().map(|it| FileId { bytes: it.len as u32, hash: [0; 32] });
        let mut shared = shared.map(|(writer, mut files)| {
            files.extend(unhashed);
            let list =
                FileList { set: writer.set, fragmented_bytes: frozen.fragmented_bytes(), files };
            (writer, list)
        });
        header.sections = sections(&small, arenas, &frozen, shared.as_ref().map(|(_, list)| list));
        let mut output = ImageWriter::create(file, &header)?;
        let mut add = |block: &[u8]| {
            on_progress();
            output.block(block)
        };
        small.iter().flat_map(|(_, bytes)| bytes.chunks(BLOCK_BYTES)).try_for_each(&mut add)?;
        arenas.iter().try_for_each(|shard| shard.read(BLOCK_BYTES, &mut add))?;
        let Some((writer, list)) = &mut shared else {
            write_values(&frozen, add)?;
            return snapshot::finish(output, &header);
        };
        let first = list.files.len() - extents.len();
        for (extent, file_id) in extents.iter().zip(&mut list.files[first..]) {
            on_progress();
            *file_id = extent.write(writer)?;
        }
        writer.sync()?;
        encode(list).chunks(BLOCK_BYTES).try_for_each(|block| output.block(block))?;
        output.bytes += writer.new_bytes;
        snapshot::finish(output, &header)
    }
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

/// The tag and contents of a snapshot section that holds metadata rather than keys or values.
pub(crate) type SectionData = (Tag, Vec<u8>);

/// Encodes the replicated state other than the keys as sections. The feature level comes first, so
/// that an older release can report it even if a later section is unknown. It is omitted at the
/// first feature level.
pub(crate) fn state(
    level: Level,
    sessions: &Sessions,
    once: &DedupTable,
    leases: &Leases,
    users: &ClusterMetadata,
    history: &History,
) -> Vec<SectionData> {
    let mut state = Vec::new();
    if level > Level::FIRST {
        state.push((Tag::LEVEL, encode(&level)));
    }
    state.push((Tag::SESSIONS, sessions.encode()));
    state.push((Tag::ONCE, once.encode()));
    if leases.len() > 0 {
        state.push((Tag::LEASES, leases.encode()));
    }
    state.extend(leases.encode_implicit().map(|main| (Tag::IMPLICIT_LEASES, main)));
    state.extend(leases.encode_owners().map(|owners| (Tag::LEASE_OWNERS, owners)));
    if *users != ClusterMetadata::default() {
        state.push((Tag::USERS, encode(users)));
    }
    state.extend(users.migration.as_ref().map(|migration| (Tag::MIGRATION, encode(migration))));
    if users.confinements.bytes() > 0 {
        state.push((Tag::CONFINEMENTS, encode(&*users.confinements)));
    }
    if users.enrollment != Enrollment::default() {
        state.push((Tag::ENROLLMENT, encode(&users.enrollment)));
    }
    if !users.certificates.is_empty() {
        state.push((Tag::CERTIFICATES, encode(&users.certificates)));
    }
    if !users.enrollment.creators.is_empty() {
        state.push((Tag::TOKEN_CREATORS, encode(&users.enrollment.creators)));
    }
    if !users.enrollment.grants.is_empty() {
        state.push((Tag::TOKEN_GRANTS, encode(&users.enrollment.grants)));
    }
    if !users.read_only.is_empty() {
        state.push((Tag::READ_ONLY, encode(&users.read_only)));
    }
    state.extend(users.encode_authorities().map(|section| (Tag::AUTHORITIES, section)));
    state.extend(users.backup.as_ref().map(|schedule| (Tag::BACKUP_SCHEDULE, encode(schedule))));
    state.extend(users.etcd_ids.as_ref().map(|ids| (Tag::ETCD_IDS, encode(ids))));
    if *users.audit != AuditLog::default() {
        state.push((Tag::AUDIT, encode(&users.audit)));
    }
    state.push((Tag::HISTORY, encode(history)));
    state
}

pub(crate) fn encode<T: serde::Serialize>(value: &T) -> Vec<u8> {
    postcard::to_allocvec(value).expect("serializing to memory cannot fail")
}

/// The statistics of one shard, as stored in a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShardStats {
    pub(crate) nodes: u64,
    pub(crate) keys: u64,
    pub(crate) live_bytes: u64,
    pub(crate) dead_bytes: u64,
    /// The number of extents (memory regions for long values) that belong to the shard.
    pub(crate) extents: u32,
    pub(crate) fragmented_bytes: u64,
}

impl ShardStats {
    pub(crate) fn counts(&self) -> SizeCounts {
        SizeCounts { nodes: self.nodes, keys: self.keys, live_bytes: self.live_bytes }
    }
}

/// The section with the shard statistics, if the snapshot needs one.
fn stats_section(image: &FrozenKeys) -> Option<SectionData> {
    if let [only] = &image.shards[..] {
        // Omit the section if a memory compaction would free too little to be worthwhile.
        let has_dead = only.dead_bytes >= DEAD_BYTES_MIN;
        return has_dead.then(|| (Tag::DEAD, encode(&only.dead_bytes)));
    }
    Some(shards_section(image))
}

/// The `PART` section, which holds the statistics of each shard.
fn shards_section(image: &FrozenKeys) -> SectionData {
    let stats = image.shards.iter().map(|shard| ShardStats {
        nodes: shard.counts.nodes,
        keys: shard.counts.keys,
        live_bytes: shard.counts.live_bytes,
        dead_bytes: shard.dead_bytes,
        extents: shard.extents().count() as u32,
        fragmented_bytes: shard.fragmented_bytes,
    });
    (Tag::SHARDS, encode(&stats.collect::<Vec<_>>()))
}

/// The `EXTE` section: the length of each extent (region of long values); `None` if there are none.
fn extents_section(image: &FrozenKeys) -> Option<SectionData> {
    let lengths: Vec<usize> = image.extents().map(|(_, len)| len).collect();
    let bytes = (!lengths.is_empty()).then(|| encode(&(lengths, image.fragmented_bytes())));
    bytes.map(|bytes| (Tag::EXTENTS, bytes))
}

/// Builds the snapshot's section table. The list of data files is placed after the keys, because it
/// contains the files' hashes, which are slow to compute; its length is known in advance.
fn sections(
    small: &[SectionData],
    arenas: &[FrozenShard],
    image: &FrozenKeys,
    list: Option<&FileList>,
) -> Vec<Section> {
    let small = small.iter().map(|(tag, bytes)| (*tag, bytes.len() as u64));
    let values = match list {
        Some(list) => Some(list.files.iter().map(|file| u64::from(file.bytes)).sum()),
        None => image.extents().map(|(_, len)| len as u64).reduce(|sum, len| sum + len),
    };
    let all = small.chain(arenas.iter().map(|shard| (Tag::IMAGE, shard.bytes())));
    let all = all.chain(list.map(|list| (Tag::EXTENTS, encode(list).len() as u64)));
    let all = all.chain(values.map(|bytes| (Tag::VALUES, bytes)));
    all.map(|(tag, bytes)| Section::of(tag, bytes)).collect()
}
