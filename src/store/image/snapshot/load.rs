//! Loads a store from a snapshot.

use std::path::Path;
use std::sync::Arc;

use super::SnapshotMeta;
use super::content::{SectionData, ShardStats};
use crate::proto::command::{Level, Revision};
use crate::proto::level;
use crate::store::image::compaction::shard_address_bytes;
use crate::store::image::files::Dir;
use crate::store::image::format::header::Header;
use crate::store::image::format::sections::{Section, Tag};
use crate::store::image::format::{self, ImageReader};
use crate::store::image::shared::chunks::{self, ChunkLayout};
use crate::store::image::shared::extents::References;
use crate::store::image::shared::file::{self, FileSource};
use crate::store::keys::arena::{Arena, ArenaWriter};
use crate::store::keys::count::SizeCounts;
use crate::store::keys::extents::{Extent, ExtentRef};
use crate::store::keys::keyspace::{Keyspace, NewShard};
use crate::store::keys::skiplist;
use crate::store::keys::tree::Tree;
use crate::store::state::authors::{self, LastStamp};
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::once::DedupTable;
use crate::store::state::session::Sessions;
use crate::store::{ClusterMetadata, Dictionaries, Error, Options, Store};

impl Store {
    /// Loads a store from a snapshot, verifying every byte that it reads. If the long values exceed
    /// the cache, their files are only opened.
    pub fn load(dir: &Dir, path: &Path, options: Options) -> Result<(Store, SnapshotMeta), Error> {
        LoadedSnapshot::read(dir, path, options, OnCorruption::Fail)?.store()
    }
}

/// The contents of a snapshot that has been read into memory.
pub(crate) struct LoadedSnapshot {
    input: ImageReader,
    pub(crate) header: Header,
    pub(crate) options: Options,
    /// The snapshot sections that hold metadata rather than keys or values.
    small: Vec<SectionData>,
    pub(crate) shards: Vec<LoadedShard>,
    /// The oldest revision for which the loaded shards have every key version.
    pub(crate) retained_from: Revision,
}

pub(crate) struct LoadedShard {
    /// The inclusive lower bound of the shard's key range.
    pub(crate) from: Box<[u8]>,
    pub(crate) counts: SizeCounts,
    /// The shard's data, or `None` if one of its files is corrupt.
    pub(crate) tree: Option<Tree>,
}

/// How a load handles a corrupt shared file of a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnCorruption {
    Fail,
    SkipShard,
}

impl OnCorruption {
    fn apply<T>(self, read: Result<T, Error>) -> Result<Option<T>, Error> {
        match read {
            Err(error) if error.is_lost() && self == OnCorruption::SkipShard => Ok(None),
            read => read.map(Some),
        }
    }
}

/// The long values loaded from a snapshot whose keys are in the main file, not in separate files.
#[derive(Default)]
struct Values {
    all: Vec<ExtentRef>,
    /// The bytes of obsolete values in extents (value regions) too full to be worth compacting.
    fragmented_bytes: u64,
}

impl LoadedSnapshot {
    pub(crate) fn read(
        dir: &Dir,
        path: &Path,
        options: Options,
        on_corruption: OnCorruption,
    ) -> Result<LoadedSnapshot, Error> {
        let mut input = ImageReader::open(dir, path)?;
        let header = input.header()?;
        let small = Vec::new();
        let shards = Vec::new();
        let retained_from = header.oldest;
        let mut content = LoadedSnapshot { input, header, options, small, shards, retained_from };
        content.read_sections(on_corruption)?;
        let savings = content.decode::<Vec<u64>>(Tag::SAVINGS).unwrap_or_default();
        for (shard, saved_bytes) in content.shards.iter_mut().zip(savings) {
            shard.tree.iter_mut().for_each(|tree| tree.saved_bytes = saved_bytes);
        }
        if let Some(retained_from) = content.section(Tag::RETAINED) {
            let retained_from = postcard::from_bytes(retained_from).ok().map(Revision);
            let retained_from = retained_from.filter(|it| *it <= content.header.revision);
            content.retained_from =
                content.retained_from.max(retained_from.ok_or_else(|| content.invalid())?);
        }
        Ok(content)
    }

    /// Reads the sections that precede the keys. Returns a store without keys, the header, and a
    /// reader for the remaining sections.
    pub(crate) fn read_state(
        dir: &Dir,
        path: &Path,
    ) -> Result<(Store, Header, ImageReader), Error> {
        let mut input = ImageReader::open(dir, path)?;
        let header = input.header()?;
        let mut small = Vec::new();
        for section in header.sections.iter().take_while(|section| !section.tag.is_for_keys()) {
            small.push((section.tag, input.read_section(section.bytes)?));
        }
        let options = Options::new(SPARE_BYTES, 0);
        let shards = Vec::new();
        let retained_from = header.oldest;
        let content = LoadedSnapshot { input, header, options, small, shards, retained_from };
        let empty = (Box::default(), Tree::new(options.arena_bytes, options.hash_seed)?);
        let store = content.build_store(vec![empty]).ok_or_else(|| content.invalid())?;
        Ok((store, content.header, content.input))
    }

    /// Builds the store. Fails if a shard is missing or a section is invalid.
    pub(crate) fn store(mut self) -> Result<(Store, SnapshotMeta), Error> {
        let shards = std::mem::take(&mut self.shards).into_iter();
        let shards: Option<Vec<NewShard>> = shards.map(|it| Some((it.from, it.tree?))).collect();
        let store =
            shards.filter(|shards| !shards.is_empty()).and_then(|shards| self.build_store(shards));
        Ok((store.ok_or_else(|| self.invalid())?, self.header.meta))
    }

    fn read_sections(&mut self, on_corruption: OnCorruption) -> Result<(), Error> {
        let sections = self.header.sections.clone();
        let count = |tag| sections.iter().filter(|section| section.tag == tag).count();
        let images = count(Tag::IMAGE);
        let is_chunked = count(Tag::CHUNKS) > 0;
        let is_inconsistent = is_chunked && (images > 0 || !self.header.has_files);
        if count(Tag::EXTENTS) != count(Tag::VALUES) || is_inconsistent {
            return Err(self.invalid());
        }
        let mut arenas = Vec::<ArenaWriter>::new();
        let mut values = Values::default();
        for section in &sections {
            let &Section { tag, bytes, .. } = section;
            match tag {
                _ if !section.is_known() => self.input.for_each_block(bytes, |_| Ok(()))?,
                Tag::IMAGE => {
                    let mut writer = self.reserve(bytes, images)?;
                    self.input.section(writer.restore(bytes)?)?;
                    arenas.push(writer);
                }
                Tag::VALUES => {
                    // Exclude patch files (at most 1/9 of the bytes): they overwrite loaded memory.
                    let patches = if is_chunked { bytes / 9 } else { 0 };
                    let keys = arenas.iter().map(|writer| writer.arena().used_bytes());
                    let all = self.options.arena_bytes;
                    let needed = (bytes - patches).saturating_add(keys.sum());
                    if needed > all {
                        return Err(Error::ArenaTooSmall { bytes: all, needed });
                    }
                    if is_chunked {
                        self.shards = self.read_shards(on_corruption)?;
                    } else {
                        values = self.read_values(bytes)?;
                    }
                }
                _ => self.small.push((tag, self.input.read_section(bytes)?)),
            }
        }
        self.input.end()?;
        if !is_chunked {
            self.shards = self.join(arenas, &values).ok_or_else(|| self.invalid())?;
        }
        Ok(())
    }

    fn section(&self, tag: Tag) -> Option<&[u8]> {
        self.small.iter().find(|(found, _)| *found == tag).map(|(_, bytes)| &bytes[..])
    }

    /// Reserves memory for a shard saved as `bytes` bytes, in a snapshot with `images` shards.
    fn reserve(&self, bytes: u64, images: usize) -> Result<ArenaWriter, Error> {
        let Options { arena_bytes, shard_bytes, .. } = self.options;
        Arena::reserve(if images == 1 || shard_bytes < u64::MAX {
            shard_address_bytes(arena_bytes, bytes, images == 1)
        } else {
            // Sharding is disabled, so these shards will soon be merged.
            bytes.saturating_mul(2).saturating_add(SPARE_BYTES)
        })
    }

    /// Reads the shards from their shared files, one shard at a time.
    fn read_shards(&mut self, on_corruption: OnCorruption) -> Result<Vec<LoadedShard>, Error> {
        let list = self.section(Tag::EXTENTS).ok_or_else(|| self.invalid())?.to_vec();
        let files = self.input.files(&self.header, &list)?;
        let layout =
            self.decode::<ChunkLayout>(Tag::CHUNKS).zip(self.decode::<Vec<_>>(Tag::SHARDS));
        let layout = layout.filter(|(chunks, shards)| chunks.arenas.len() == shards.len());
        let (ChunkLayout { chunk_bytes, arenas }, shards) = layout.ok_or_else(|| self.invalid())?;
        let mut files = &files[..];
        let chunks = arenas.iter().map(|arena| arena.take(chunk_bytes, &mut files));
        let chunks: Vec<_> = chunks.collect::<Option<_>>().ok_or_else(|| self.invalid())?;
        let count: u64 = shards.iter().map(|shard: &ShardStats| u64::from(shard.extents)).sum();
        let extents = self.read_extents(files, on_corruption)?;
        if count != extents.len() as u64 || !arenas.is_sorted_by(|a, b| a.from < b.from) {
            return Err(self.invalid());
        }
        let mut extents = extents.into_iter();
        let mut loaded = Vec::new();
        for ((arena, chunks), shard) in arenas.iter().zip(chunks).zip(&shards) {
            let own: Vec<_> = extents.by_ref().take(shard.extents as usize).flatten().collect();
            let mut writer = self.reserve(arena.bytes, arenas.len())?;
            let baseline = chunks::restore(&chunks, chunk_bytes, writer.restore(arena.bytes)?);
            let tree = match on_corruption.apply(baseline)? {
                Some(baseline) if own.len() == shard.extents as usize => {
                    let mut tree = tree(writer, shard, &own).ok_or_else(|| self.invalid())?;
                    // The next snapshot can reuse the files only if the chunk size is unchanged.
                    if chunk_bytes == self.options.chunk_bytes {
                        tree.set_baseline(baseline);
                    }
                    Some(tree)
                }
                Some(_) | None => None,
            };
            // The first shard has no lower bound, whatever key the snapshot records for it.
            let from = if loaded.is_empty() { Box::default() } else { arena.from[..].into() };
            loaded.push(LoadedShard { from, counts: shard.counts(), tree });
        }
        Ok(loaded)
    }

    /// The extents of all shards, in order; `None` for a corrupt one that is skipped.
    fn read_extents(
        &self,
        files: &[FileSource],
        on_corruption: OnCorruption,
    ) -> Result<Vec<Option<ExtentRef>>, Error> {
        let bytes = files.iter().map(|file| u64::from(file.file_id.bytes)).sum();
        let stays_in_file = self.leaves_values_in_files(bytes);
        let scratch = self.input.source.dir.scratch.as_ref().filter(|_| stays_in_file);
        let read = |file: &FileSource| {
            on_corruption.apply(match scratch {
                Some(scratch) => file.offline_extent(scratch),
                None => file.extent(stays_in_file),
            })
        };
        let mut all = Vec::new();
        for files in files.chunks(if scratch.is_some() { SPILLING_FILES_MAX } else { usize::MAX }) {
            all.extend(file::in_parallel(files.iter().collect(), bytes, read)?);
        }
        let references: References = match self.section(Tag::REFERENCES) {
            Some(_) => self.decode(Tag::REFERENCES).ok_or_else(|| self.invalid())?,
            None => (0..all.len() as u32).map(|position| (position, None)).collect(),
        };
        let resolve = |(position, portion): (u32, Option<u32>)| {
            let extent = all.get(position as usize).ok_or_else(|| self.invalid())?;
            Ok(extent.clone().map(|extent| ExtentRef { extent, portion }))
        };
        references.into_iter().map(resolve).collect()
    }

    /// Whether long values of this size are not loaded into memory.
    pub(crate) fn leaves_values_in_files(&self, bytes: u64) -> bool {
        let level = self.section(Tag::LEVEL).and_then(format::decode_level);
        bytes > self.options.cache_bytes && level >= Some(level::PARITY)
    }

    /// Reads the long values, which total `bytes` bytes.
    fn read_values(&mut self, bytes: u64) -> Result<Values, Error> {
        if self.header.has_files {
            let list = self.section(Tag::EXTENTS).ok_or_else(|| self.invalid())?.to_vec();
            let fragmented_bytes = self.input.file_list(&self.header, &list)?.fragmented_bytes;
            let files = self.input.files(&self.header, &list)?;
            let all =
                self.read_extents(&files, OnCorruption::Fail)?.into_iter().flatten().collect();
            return Ok(Values { all, fragmented_bytes });
        }
        let extents =
            self.decode::<(Vec<u32>, u64)>(Tag::EXTENTS).filter(|(lengths, fragmented)| {
                lengths.iter().map(|&len| u64::from(len)).sum::<u64>() == bytes
                    && *fragmented <= bytes
            });
        let (lengths, fragmented_bytes) = extents.ok_or_else(|| self.invalid())?;
        let mut lengths = lengths.into_iter().map(|len| len as usize).peekable();
        let (mut all, mut pending) = (Vec::new(), Vec::new());
        self.input.for_each_block(bytes, |block| {
            pending.extend_from_slice(block);
            while let Some(len) = lengths.next_if(|&len| len <= pending.len()) {
                all.push(ExtentRef::whole(Extent::load(len, |memory| {
                    memory.copy_from_slice(pending.drain(..len).as_slice());
                    Ok(())
                })?));
            }
            Ok(())
        })?;
        Ok(Values { all, fragmented_bytes })
    }

    /// Combines the arenas and extents into shards. Returns `None` if they are inconsistent.
    fn join(&self, arenas: Vec<ArenaWriter>, values: &Values) -> Option<Vec<LoadedShard>> {
        let stats = match self.section(Tag::SHARDS) {
            Some(_) => self.decode(Tag::SHARDS)?,
            None => vec![self.only_shard(values)?],
        };
        let mut shards = Vec::new();
        let mut extents = &values.all[..];
        if arenas.len() != stats.len() {
            return None;
        }
        for (writer, shard) in arenas.into_iter().zip(&stats) {
            let tree = tree(writer, shard, extents.split_off(..shard.extents as usize)?)?;
            // The first shard has no lower bound, so it covers all keys below the second shard.
            let from = if shards.is_empty() {
                Box::default()
            } else {
                skiplist::first(tree.arena())?.key().into()
            };
            shards.push(LoadedShard { from, counts: shard.counts(), tree: Some(tree) });
        }
        extents.is_empty().then_some(shards)
    }

    /// The statistics of the only shard in a snapshot that has no `PART` section.
    fn only_shard(&self, values: &Values) -> Option<ShardStats> {
        let dead_bytes = self.section(Tag::DEAD).map_or(Some(0), |_| self.decode(Tag::DEAD))?;
        let SizeCounts { nodes, keys, live_bytes } = self.header.counts;
        let extents = values.all.len() as u32;
        let fragmented_bytes = values.fragmented_bytes;
        Some(ShardStats { nodes, keys, live_bytes, dead_bytes, extents, fragmented_bytes })
    }

    /// Builds a store from the given shards. Returns `None` if a section is missing or invalid.
    fn build_store(&self, shards: Vec<NewShard>) -> Option<Store> {
        let header = &self.header;
        let index = header.meta.index.0;
        let sessions = Sessions::decode(self.section(Tag::SESSIONS)?, index)?;
        let once = DedupTable::decode(self.section(Tag::ONCE)?, index)?;
        let mut leases = match self.section(Tag::LEASES) {
            Some(leases) => Leases::decode(leases, self.section(Tag::IMPLICIT_LEASES))?,
            None => Leases::default(),
        };
        if let Some(owners) = self.section(Tag::LEASE_OWNERS) {
            leases.decode_owners(owners)?;
        }
        let users = self.metadata()?;
        let level = self.section(Tag::LEVEL).map_or(Some(Level::FIRST), format::decode_level)?;
        let history = self.section(Tag::HISTORY)?;
        let history = History::decode(history, header.revision, header.oldest)?;
        let mut space = Keyspace::of(shards, self.retained_from);
        let last_stamp = match self.section(Tag::STAMPS) {
            Some(section) => authors::restore(section, header.revision, &mut space.stamps)?,
            None => LastStamp::default(),
        };
        if let Some(section) = self.section(Tag::DICTIONARIES) {
            space.update_dictionaries(&Dictionaries::decode(section)?);
        }
        space.use_extents(level >= level::EXTENTS);
        space.publish(header.revision);
        Some(Store {
            space,
            sessions,
            once,
            leases,
            users: Arc::new(users),
            history,
            last_stamp,
            level,
            applied: header.meta.index,
            revision: header.revision,
            state_hash: header.state_hash,
            options: self.options,
            compactions: 0,
            retired: Vec::new(),
            retired_bytes: 0,
            operations: Default::default(),
        })
    }

    fn metadata(&self) -> Option<ClusterMetadata> {
        let mut users = ClusterMetadata::decode(
            self.section(Tag::USERS),
            self.section(Tag::ENROLLMENT),
            self.section(Tag::TOKEN_CREATORS),
            self.section(Tag::BACKUP_SCHEDULE),
        )?;
        if let Some(records) = self.section(Tag::CONFINEMENTS) {
            users.confinements = crate::proto::decode(records, "confinements").ok()?;
        }
        if let Some(certificates) = self.section(Tag::CERTIFICATES) {
            users.certificates = crate::proto::decode(certificates, "certificates").ok()?;
        }
        if let Some(names) = self.section(Tag::READ_ONLY) {
            users.read_only = crate::proto::decode(names, "read-only clients").ok()?;
        }
        if let Some(authorities) = self.section(Tag::AUTHORITIES) {
            users.decode_authorities(authorities)?;
        }
        if let Some(grants) = self.section(Tag::TOKEN_GRANTS) {
            users.enrollment.grants = crate::proto::decode(grants, "token grants").ok()?;
        }
        if let Some(migration) = self.section(Tag::MIGRATION) {
            users.migration = Some(crate::proto::decode(migration, "migration").ok()?);
        }
        if let Some(ids) = self.section(Tag::ETCD_IDS) {
            users.etcd_ids = Some(crate::proto::decode(ids, "etcd IDs").ok()?);
        }
        if let Some(audit) = self.section(Tag::AUDIT) {
            users.audit = crate::proto::decode(audit, "audit log").ok()?;
        }
        Some(users)
    }

    fn decode<T: serde::de::DeserializeOwned>(&self, tag: Tag) -> Option<T> {
        postcard::from_bytes(self.section(tag)?).ok()
    }

    fn invalid(&self) -> Error {
        self.input.source.corrupt(0, "a section is missing or invalid")
    }
}

/// Builds a shard from its loaded arena and extents (long values). `None` if there are too many.
fn tree(writer: ArenaWriter, shard: &ShardStats, extents: &[ExtentRef]) -> Option<Tree> {
    let mut tree = Tree::of_image(writer, shard.counts());
    if !extents.is_empty() {
        tree.restore_values(extents, shard.fragmented_bytes)?;
    }
    tree.add_dead(shard.dead_bytes);
    Some(tree)
}

/// The most files that pass through memory at once on their way to temporary files.
const SPILLING_FILES_MAX: usize = 4;
/// The extra arena space for new writes in each shard that is waiting to be merged.
const SPARE_BYTES: u64 = 64 << 20;
