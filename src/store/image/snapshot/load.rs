//! Loads a store from a snapshot in any of its three layouts.
//!
//! | layout | arenas | extents |
//! |---|---|---|
//! | chunked: version 6 with `PIEC` | shared files | shared files |
//! | version 6 without `PIEC`, from feature levels 5 and 6 | `KEYS` sections | shared files |
//! | version 5 | `KEYS` sections | the `VALS` section |

use std::path::Path;

use super::SnapshotMeta;
use crate::proto::command::Revision;
use crate::proto::level;
use crate::store::image::compaction::shard_address_bytes;
use crate::store::image::files::{Dir, in_parallel};
use crate::store::image::format::header::Header;
use crate::store::image::format::sections::{Section, Sections, ShardStats, Tag};
use crate::store::image::format::{self, Decoder};
use crate::store::image::shared::chunks::{self, ChunkLayout};
use crate::store::image::shared::extents::References;
use crate::store::image::shared::file::FileSource;
use crate::store::keys::arena::{Arena, ArenaWriter};
use crate::store::keys::count::SizeCounts;
use crate::store::keys::extents::{Extent, ExtentRef};
use crate::store::keys::keyspace::{Keyspace, NewShard};
use crate::store::keys::shard_writer::ShardWriter;
use crate::store::keys::skiplist;
use crate::store::{DictionarySet, Error, Options, Store};

impl Store {
    /// Loads a store from a snapshot, verifying every byte that it reads. If the long values exceed
    /// the cache, their files are only opened.
    pub fn load(dir: &Dir, path: &Path, options: Options) -> Result<(Store, SnapshotMeta), Error> {
        LoadedSnapshot::read(dir, path, options, OnCorruption::Fail)?.store()
    }

    /// Like [`Store::load`], but the values in missing or corrupt files are merely unreadable.
    pub fn load_with_lost_values(
        dir: &Dir,
        path: &Path,
        options: Options,
    ) -> Result<(Store, SnapshotMeta), Error> {
        LoadedSnapshot::read(dir, path, options, OnCorruption::SkipValues)?.store()
    }
}

/// The contents of a snapshot that has been read into memory.
pub(crate) struct LoadedSnapshot {
    input: Decoder,
    pub(crate) header: Header,
    options: Options,
    sections: Sections,
    pub(crate) shards: Vec<LoadedShard>,
    /// The oldest revision for which the loaded shards have every key version.
    pub(crate) retained_from: Revision,
}

pub(crate) struct LoadedShard {
    /// The inclusive lower bound of the shard's key range.
    pub(crate) from: Box<[u8]>,
    pub(crate) counts: SizeCounts,
    /// The shard's data, or `None` if a file of its arena is corrupt.
    pub(crate) writer: Option<ShardWriter>,
}

/// How a load handles a corrupt shared file of a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnCorruption {
    Fail,
    /// Fails only if keys are lost.
    SkipValues,
    /// Also skips a shard that has lost keys.
    SkipShard,
}

/// The long values loaded from a snapshot whose keys are in the main file, not in separate files.
#[derive(Default)]
struct Values {
    all: Vec<ExtentRef>,
    /// The bytes of obsolete values in extents (value regions) too full to be worth compacting.
    fragmented_bytes: u64,
}

impl LoadedSnapshot {
    fn open(dir: &Dir, path: &Path, options: Options) -> Result<LoadedSnapshot, Error> {
        let mut input = Decoder::open(dir, path)?;
        let header = input.header()?;
        let (sections, retained_from) = (Sections::default(), header.oldest);
        Ok(LoadedSnapshot { input, header, options, sections, shards: Vec::new(), retained_from })
    }

    pub(crate) fn read(
        dir: &Dir,
        path: &Path,
        options: Options,
        on_corruption: OnCorruption,
    ) -> Result<LoadedSnapshot, Error> {
        let mut loaded = LoadedSnapshot::open(dir, path, options)?;
        loaded.read_sections(on_corruption)?;
        loaded.restore_compression()?;
        if loaded.sections.get(Tag::RETAINED).is_some() {
            let from = loaded.sections.decode(Tag::RETAINED).map(Revision);
            let from = loaded.require(from.filter(|it| *it <= loaded.header.revision))?;
            loaded.retained_from = loaded.retained_from.max(from);
        }
        Ok(loaded)
    }

    /// Gives each shard its savings and the dictionaries that it uses.
    fn restore_compression(&mut self) -> Result<(), Error> {
        let savings: Vec<u64> = match self.sections.get(Tag::SAVINGS) {
            Some(_) => self.require(self.sections.decode(Tag::SAVINGS))?,
            None => vec![0; self.shards.len()],
        };
        // Earlier releases record only the savings.
        let (_, used): (Vec<u64>, Vec<DictionarySet>) =
            self.sections.decode(Tag::SAVINGS).unwrap_or_default();
        for (number, (shard, saved_bytes)) in self.shards.iter_mut().zip(savings).enumerate() {
            let Some(writer) = &mut shard.writer else { continue };
            let assumed =
                if saved_bytes > 0 { DictionarySet::ALL } else { DictionarySet::default() };
            writer.saved_bytes = saved_bytes;
            writer.dictionaries = used.get(number).copied().unwrap_or(assumed);
        }
        Ok(())
    }

    /// Reads the sections that precede the keys. Returns a store without keys, the header, and a
    /// reader for the remaining sections.
    pub(super) fn read_state(dir: &Dir, path: &Path) -> Result<(Store, Header, Decoder), Error> {
        let mut loaded = LoadedSnapshot::open(dir, path, Options::new(SPARE_BYTES, 0))?;
        for section in loaded.header.split_sections().0 {
            loaded.sections.0.push((section.tag, loaded.input.read_section(section.bytes)?));
        }
        let store =
            loaded.build_store(vec![(Box::default(), ShardWriter::new(SPARE_BYTES, 0)?)])?;
        Ok((store, loaded.header, loaded.input))
    }

    /// Builds the store. Fails if a shard is missing or a section is invalid.
    pub(crate) fn store(mut self) -> Result<(Store, SnapshotMeta), Error> {
        let shards = std::mem::take(&mut self.shards).into_iter();
        let shards: Option<Vec<NewShard>> = shards.map(|it| Some((it.from, it.writer?))).collect();
        let shards = self.require(shards.filter(|shards| !shards.is_empty()))?;
        Ok((self.build_store(shards)?, self.header.meta))
    }

    fn build_store(&self, shards: Vec<NewShard>) -> Result<Store, Error> {
        let space = Keyspace::of(shards, self.retained_from);
        self.require(self.sections.build_store(&self.header, space, self.options))
    }

    fn read_sections(&mut self, on_corruption: OnCorruption) -> Result<(), Error> {
        let sections = self.header.sections.clone();
        let count = |tag| sections.iter().filter(|section| section.tag == tag).count();
        let shards = count(Tag::ARENA);
        let is_chunked = count(Tag::CHUNKS) > 0;
        let is_inconsistent = is_chunked && (shards > 0 || !self.header.has_shared_files);
        if count(Tag::EXTENTS) != count(Tag::VALUES) || is_inconsistent {
            return Err(self.invalid());
        }

        let mut arenas = Vec::<ArenaWriter>::new();
        let mut values = Values::default();
        for section in &sections {
            let &Section { tag, bytes, .. } = section;
            match tag {
                _ if !section.is_known() => self.input.for_each_block(bytes, |_| Ok(()))?,
                Tag::ARENA => {
                    let mut arena_writer = self.reserve(bytes, shards)?;
                    self.input.read_section_into(arena_writer.restore(bytes)?)?;
                    arenas.push(arena_writer);
                }
                Tag::VALUES => {
                    // Exclude patch files (at most 1/9 of the bytes): they overwrite loaded memory.
                    let patches = if is_chunked { bytes / 9 } else { 0 };
                    let keys = arenas.iter().map(|arena_writer| arena_writer.arena().used_bytes());
                    let all = self.options.arena_bytes;
                    let needed = (bytes - patches).saturating_add(keys.sum());
                    if needed > all {
                        return Err(Error::ArenaTooSmall { bytes: all, needed });
                    }

                    if is_chunked {
                        self.shards = self.read_chunked_shards(on_corruption)?;
                    } else {
                        values = self.read_unchunked_values(bytes)?;
                    }
                }
                _ => self.sections.0.push((tag, self.input.read_section(bytes)?)),
            }
        }
        self.input.end()?;

        if !is_chunked {
            self.shards = self.require(self.unchunked_shards(arenas, &values))?;
        }
        Ok(())
    }

    /// Reserves memory for a shard saved as `bytes` bytes, in a snapshot with `shards` shards.
    fn reserve(&self, bytes: u64, shards: usize) -> Result<ArenaWriter, Error> {
        let Options { arena_bytes, shard_bytes, .. } = self.options;
        Arena::reserve(if shards == 1 || shard_bytes < u64::MAX {
            shard_address_bytes(arena_bytes, bytes, shards == 1)
        } else {
            // Sharding is disabled, so these shards will soon be merged.
            bytes.saturating_mul(2).saturating_add(SPARE_BYTES)
        })
    }

    /// Reads the shards from their shared files, one shard at a time.
    fn read_chunked_shards(
        &mut self,
        on_corruption: OnCorruption,
    ) -> Result<Vec<LoadedShard>, Error> {
        let list = self.require(self.sections.get(Tag::EXTENTS))?;
        let files = self.input.files(&self.header, list)?;
        let ChunkLayout { chunk_bytes, arenas } =
            self.require(self.sections.decode(Tag::CHUNKS))?;
        let shards: Option<Vec<ShardStats>> = self.sections.decode(Tag::SHARDS);
        let shards = self.require(shards.filter(|shards| shards.len() == arenas.len()))?;

        // The files of the chunks come first, and the remaining files hold the extents.
        let mut files = &files[..];
        let chunks = arenas.iter().map(|arena| arena.take(chunk_bytes, &mut files));
        let chunks: Vec<_> = self.require(chunks.collect())?;
        let count: u64 = shards.iter().map(|shard| u64::from(shard.extents)).sum();
        let extents = self.read_extents(files, on_corruption)?;
        if count != extents.len() as u64 || !arenas.is_sorted_by(|a, b| a.from < b.from) {
            return Err(self.invalid());
        }

        let mut extents = extents.into_iter();
        let mut loaded = Vec::new();
        for ((arena, chunks), shard) in arenas.iter().zip(chunks).zip(&shards) {
            let own: Vec<_> = extents.by_ref().take(shard.extents as usize).collect();
            let mut arena_writer = self.reserve(arena.bytes, arenas.len())?;
            let baseline =
                chunks::restore(&chunks, chunk_bytes, arena_writer.restore(arena.bytes)?);

            let writer = match baseline {
                Ok(baseline) => {
                    let mut writer = self.require(shard_writer(arena_writer, shard, &own))?;
                    // The next snapshot can reuse the files only if the chunk size is unchanged.
                    if chunk_bytes == self.options.chunk_bytes {
                        writer.set_baseline(baseline);
                    }
                    Some(writer)
                }
                Err(error) if error.is_lost() && on_corruption == OnCorruption::SkipShard => None,
                Err(error) => return Err(error),
            };

            // The first shard has no lower bound, whatever key the snapshot records for it.
            let from = if loaded.is_empty() { Box::default() } else { arena.from[..].into() };
            loaded.push(LoadedShard { from, counts: shard.counts(), writer });
        }

        Ok(loaded)
    }

    /// The extents of all shards, in order.
    fn read_extents(
        &self,
        files: &[FileSource],
        on_corruption: OnCorruption,
    ) -> Result<Vec<ExtentRef>, Error> {
        let bytes = files.iter().map(|file| u64::from(file.file_id.bytes)).sum();
        let stays_in_file = self.leaves_values_in_files(bytes);
        let scratch = self.input.source.dir.scratch.as_ref().filter(|_| stays_in_file);
        // A node that has removed its files to free space has no faulty disk to report.
        let is_discarded =
            on_corruption != OnCorruption::Fail && self.input.source.dir.is_discarded();
        let read = |file: &FileSource| {
            let extent = match scratch {
                Some(scratch) => file.offline_extent(scratch),
                None => file.extent(stays_in_file),
            };
            match extent {
                Err(error) if error.is_lost() && on_corruption != OnCorruption::Fail => {
                    file.corrupt_extent((!is_discarded).then_some(&error))
                }
                extent => extent,
            }
        };
        let mut all = Vec::new();
        for files in files.chunks(if scratch.is_some() { SPILLING_FILES_MAX } else { usize::MAX }) {
            all.extend(in_parallel(files.iter().collect(), bytes, read)?);
        }
        let references: References = match self.sections.get(Tag::REFERENCES) {
            Some(_) => self.require(self.sections.decode(Tag::REFERENCES))?,
            None => (0..all.len() as u32).map(|position| (position, None)).collect(),
        };
        let resolve = |(position, portion): (u32, Option<u32>)| {
            let extent = self.require(all.get(position as usize).cloned())?;
            Ok(ExtentRef { extent, portion })
        };
        references.into_iter().map(resolve).collect()
    }

    /// Whether long values of this size are not loaded into memory.
    pub(crate) fn leaves_values_in_files(&self, bytes: u64) -> bool {
        let level = self.sections.get(Tag::LEVEL).and_then(format::decode_level);
        bytes > self.options.cache_bytes && level >= Some(level::PARITY)
    }

    /// Reads the long values, which total `bytes` bytes.
    fn read_unchunked_values(&mut self, bytes: u64) -> Result<Values, Error> {
        if self.header.has_shared_files {
            let list = self.require(self.sections.get(Tag::EXTENTS))?;
            let fragmented_bytes = self.input.file_list(&self.header, list)?.fragmented_bytes;
            let files = self.input.files(&self.header, list)?;
            let all = self.read_extents(&files, OnCorruption::Fail)?;
            return Ok(Values { all, fragmented_bytes });
        }
        let extents = self.sections.decode::<(Vec<u32>, u64)>(Tag::EXTENTS).filter(
            |(lengths, fragmented)| {
                lengths.iter().map(|&len| u64::from(len)).sum::<u64>() == bytes
                    && *fragmented <= bytes
            },
        );
        let (lengths, fragmented_bytes) = self.require(extents)?;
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
    fn unchunked_shards(
        &self,
        arenas: Vec<ArenaWriter>,
        values: &Values,
    ) -> Option<Vec<LoadedShard>> {
        let stats = match self.sections.get(Tag::SHARDS) {
            Some(_) => self.sections.decode(Tag::SHARDS)?,
            None => vec![self.only_shard(values)?],
        };
        let mut shards = Vec::new();
        let mut extents = &values.all[..];
        if arenas.len() != stats.len() {
            return None;
        }
        for (arena_writer, shard) in arenas.into_iter().zip(&stats) {
            let writer =
                shard_writer(arena_writer, shard, extents.split_off(..shard.extents as usize)?)?;
            // The first shard has no lower bound, so it covers all keys below the second shard.
            let from = if shards.is_empty() {
                Box::default()
            } else {
                skiplist::first(writer.arena())?.key().into()
            };
            shards.push(LoadedShard { from, counts: shard.counts(), writer: Some(writer) });
        }
        extents.is_empty().then_some(shards)
    }

    /// The statistics of the only shard in a snapshot that has no `PART` section.
    fn only_shard(&self, values: &Values) -> Option<ShardStats> {
        let dead_bytes =
            self.sections.get(Tag::DEAD).map_or(Some(0), |_| self.sections.decode(Tag::DEAD))?;
        let SizeCounts { nodes, keys, live_bytes } = self.header.counts;
        let extents = values.all.len() as u32;
        let fragmented_bytes = values.fragmented_bytes;
        Some(ShardStats { nodes, keys, live_bytes, dead_bytes, extents, fragmented_bytes })
    }

    fn require<T>(&self, decoded: Option<T>) -> Result<T, Error> {
        decoded.ok_or_else(|| self.invalid())
    }

    fn invalid(&self) -> Error {
        self.input.source.corrupt(0, "a section is missing or invalid")
    }
}

/// Builds a shard from its loaded arena and extents (long values). `None` if there are too many.
fn shard_writer(
    arena_writer: ArenaWriter,
    shard: &ShardStats,
    extents: &[ExtentRef],
) -> Option<ShardWriter> {
    let mut writer = ShardWriter::of_image(arena_writer, shard.counts());
    if !extents.is_empty() {
        writer.restore_values(extents, shard.fragmented_bytes)?;
    }
    writer.add_dead(shard.dead_bytes);
    Some(writer)
}

/// The most files that pass through memory at once on their way to temporary files.
const SPILLING_FILES_MAX: usize = 4;
/// The extra arena space for new writes in each shard that is waiting to be merged.
const SPARE_BYTES: u64 = 64 << 20;
