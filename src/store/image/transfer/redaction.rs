//! Erases the dead values and unused dictionaries from a snapshot while it is read for a backup.
//!
//! A snapshot holds arenas and extents as they are, including the values of compacted revisions.
//! Removing those would rewrite most of the store for each backup. A [`Redaction`] instead replaces
//! them with zeros in the stream, and corrects the hashes and checksums.
//!
//! # Invariants
//!
//! - The stream keeps its length and format, so every release can restore it. A loaded store never
//!   reads a value that was replaced at or before the snapshot's oldest revision.
//! - Data gets a new checksum only after its old checksum has been verified.
//! - At most one shard's arena is in memory at a time.

use std::collections::BTreeMap;
use std::iter::successors;
use std::ops::Range;

use crate::lock::Mutex;
use crate::proto::command::{Level, Revision};
use crate::proto::level;
use crate::store::image::files::{Pace, SequentialReader};
use crate::store::image::format::header::{Digest, Header};
use crate::store::image::format::sections::{BLOCK_BYTES, Sections, ShardStats, Tag, encode};
use crate::store::image::format::{Decoder, block_crc};
use crate::store::image::shared::FileList;
use crate::store::image::shared::chunks::{self, ChunkLayout};
use crate::store::image::shared::extents::References;
use crate::store::image::shared::file::FileSource;
use crate::store::keys::arena::Arena;
use crate::store::keys::dictionaries::DictionarySet;
use crate::store::keys::skiplist;
use crate::store::{Dictionaries, Error};

/// The changes to a snapshot's stream, by the offset of the block, file or checksum they affect.
#[derive(Default)]
pub(super) struct Redaction(BTreeMap<u64, Edit>);

enum Edit {
    /// Ascending ranges that become zeros.
    Erase(Vec<Range<u32>>),
    Replace(Vec<u8>),
}

impl Redaction {
    /// Reads the keys of a snapshot, and those of its files that contain dead values.
    pub(super) fn of(
        main: &SequentialReader,
        is_partial: bool,
        pace: &Pace,
    ) -> Result<Redaction, Error> {
        let Some(layout) = Layout::read(main)? else { return Ok(Redaction::default()) };
        let (readable, dictionaries, redaction) = Default::default();
        let mut scan = Scan { layout: &layout, pace, readable, dictionaries, redaction };
        let chunk_files = scan.erase_in_arenas()?;
        scan.erase_in_extents(chunk_files)?;
        scan.erase_dictionaries()?;
        let mut redaction = scan.redaction;
        if !redaction.0.is_empty() {
            redaction.correct_file_hashes(&layout, is_partial, pace)?;
            redaction.correct_checksums(&layout, pace)?;
        }
        Ok(redaction)
    }

    /// Changes the `bytes` that were read at `offset` of the stream.
    pub(super) fn apply(&self, offset: u64, bytes: &mut [u8]) {
        let end = offset + bytes.len() as u64;
        let position = |at: u64| (at.clamp(offset, end) - offset) as usize;
        let first = self.0.range(..offset).next_back();
        for (&start, edit) in first.into_iter().chain(self.0.range(offset..end)) {
            match edit {
                Edit::Erase(ranges) => {
                    for range in ranges {
                        let [from, to] = [range.start, range.end].map(u64::from);
                        bytes[position(start + from)..position(start + to)].fill(0);
                    }
                }
                Edit::Replace(new) => {
                    let new = new.iter().skip(offset.saturating_sub(start) as usize);
                    bytes[position(start)..].iter_mut().zip(new).for_each(|(to, new)| *to = *new);
                }
            }
        }
    }

    fn erase(&mut self, offset: u64, ranges: impl Iterator<Item = Range<u32>>) {
        let ranges: Vec<_> = ranges.collect();
        if !ranges.is_empty() {
            self.0.insert(offset, Edit::Erase(ranges));
        }
    }

    fn erase_in_section(&mut self, section: &SectionReader, dead: &[Range<u64>]) {
        for (offset, start) in section.block_offsets().zip((0..).step_by(BLOCK_BYTES)) {
            self.erase(offset, within(dead, start, BLOCK_BYTES as u32));
        }
    }

    fn replace_section(&mut self, section: &SectionReader, contents: &[u8]) {
        assert_eq!(contents.len() as u64, section.bytes, "a redacted section keeps its length");
        let blocks = contents.chunks(BLOCK_BYTES).map(|block| Edit::Replace(block.to_vec()));
        self.0.extend(section.block_offsets().zip(blocks));
    }

    fn correct_file_hashes(
        &mut self,
        layout: &Layout,
        is_partial: bool,
        pace: &Pace,
    ) -> Result<(), Error> {
        if layout.files.is_empty() {
            return Ok(());
        }
        let mut list: FileList = layout.require(layout.metadata.decode(Tag::EXTENTS))?;
        for ((file, &offset), id) in layout.files.iter().zip(&layout.offsets).zip(&mut list.files) {
            let Some(Edit::Erase(dead)) = self.0.get_mut(&offset) else { continue };
            pace.check()?;
            let (mut kept, mut contents) = match file.bytes() {
                Err(error) if error.is_lost() && is_partial => {
                    file.marked_bytes().map(|it| (file.marked_ranges(&it), it))?
                }
                contents => (Vec::new(), contents?),
            };
            if kept.is_empty() {
                self.apply(offset, &mut contents);
                id.hash = blake3::hash(&contents).into();
            } else {
                // The markers of lost blocks must stay intact, and so must the hash they repeat.
                kept.extend(gaps(std::mem::take(dead), id.bytes));
                *dead = gaps(kept, id.bytes).collect();
            }
        }
        self.replace_section(layout.section(Tag::EXTENTS)?, &encode(&list));
        Ok(())
    }

    fn correct_checksums(&mut self, layout: &Layout, pace: &Pace) -> Result<(), Error> {
        let mut input = Decoder::from(layout.main.clone());
        let mut digest = Digest::default();
        let header = input.header()?.encode();
        digest.add(&header);
        let (mut offset, mut number) = (header.len() as u64, 0);
        for section in &layout.header.sections {
            if section.tag == Tag::VALUES && layout.header.has_shared_files {
                input.files(&layout.header, layout.require(layout.metadata.get(Tag::EXTENTS))?)?;
                offset += section.bytes;
                continue;
            }
            input.for_each_block(section.bytes, |block| {
                let mut block = block.to_vec();
                self.apply(offset, &mut block);
                let crc = block_crc(number, &block).to_le_bytes();
                digest.add(&block);
                digest.add(&crc);
                self.0.insert(offset + block.len() as u64, Edit::Replace(crc.to_vec()));
                offset += (block.len() + crc.len()) as u64;
                number += 1;
                pace.check()
            })?;
        }
        self.0.insert(offset, Edit::Replace(digest.bytes().to_vec()));
        input.end()
    }
}

/// The locations of a snapshot's sections and shared files.
struct Layout {
    main: SequentialReader,
    header: Header,
    sections: Vec<SectionReader>,
    /// The contents of the sections that describe the keys and values.
    metadata: Sections,
    files: Vec<FileSource>,
    /// The offset of each file in the stream.
    offsets: Vec<u64>,
}

struct SectionReader {
    tag: Tag,
    bytes: u64,
    input: Decoder,
}

impl SectionReader {
    fn block_offsets(&self) -> impl Iterator<Item = u64> {
        (self.input.source.offset..self.input.source.len).step_by(BLOCK_BYTES + size_of::<u32>())
    }
}

impl Layout {
    /// Returns `None` if the history has never been compacted, so that no value is dead.
    fn read(main: &SequentialReader) -> Result<Option<Layout>, Error> {
        let mut input = Decoder::from(main.clone());
        let header = input.header()?;
        if header.oldest <= Revision::default() {
            return Ok(None);
        }
        let (sections, metadata, files, offsets) = Default::default();
        let mut layout = Layout { main: main.clone(), header, sections, metadata, files, offsets };
        for (tag, bytes) in layout.header.sections.iter().map(|it| (it.tag, it.bytes)) {
            if tag == Tag::VALUES && layout.header.has_shared_files {
                let mut offset = input.source.offset;
                let list = layout.require(layout.metadata.get(Tag::EXTENTS))?;
                layout.files = input.files(&layout.header, list)?;
                for file in &layout.files {
                    layout.offsets.push(offset);
                    offset += u64::from(file.file_id.bytes);
                }
                continue;
            }
            let input = input.split_off(bytes)?;
            if METADATA.contains(&tag) {
                layout.metadata.0.push((tag, input.clone().read_section(bytes)?));
            }
            layout.sections.push(SectionReader { tag, bytes, input });
        }
        Ok(Some(layout))
    }

    fn section(&self, tag: Tag) -> Result<&SectionReader, Error> {
        self.require(self.sections.iter().find(|section| section.tag == tag))
    }

    /// For each shard, the positions of its extents in the snapshot. `None` if there is only one
    /// shard, which has the extents in order.
    fn extent_positions(&self) -> Option<Vec<Vec<u32>>> {
        let shards: Vec<ShardStats> = self.metadata.decode(Tag::SHARDS)?;
        let references: References = self.metadata.decode(Tag::REFERENCES).unwrap_or_default();
        let mut all = (0..).map(|it| references.get(it as usize).map_or(it, |(at, _)| *at));
        Some(shards.iter().map(|it| all.by_ref().take(it.extents as usize).collect()).collect())
    }

    fn require<T>(&self, decoded: Option<T>) -> Result<T, Error> {
        decoded.ok_or_else(|| self.main.corrupt(0, "a section is missing or invalid"))
    }
}

/// A pass over all key versions of a snapshot.
struct Scan<'a> {
    layout: &'a Layout,
    pace: &'a Pace,
    /// The readable values in each extent, by its position in the snapshot.
    readable: BTreeMap<u32, Vec<Range<u32>>>,
    /// The dictionaries of the readable values.
    dictionaries: DictionarySet,
    redaction: Redaction,
}

impl Scan<'_> {
    /// Erases the dead short values. Returns the number of files that hold arenas.
    fn erase_in_arenas(&mut self) -> Result<usize, Error> {
        let layout = self.layout;
        if !layout.header.has(Tag::CHUNKS) {
            let arenas = layout.sections.iter().filter(|section| section.tag == Tag::ARENA);
            for (shard, section) in arenas.enumerate() {
                let load = |memory: &mut [u8]| section.input.clone().read_section_into(memory);
                let dead = self.visit(shard, section.bytes, load)?;
                self.redaction.erase_in_section(section, &dead);
            }
            return Ok(0);
        }
        let ChunkLayout { chunk_bytes, arenas } =
            layout.require(layout.metadata.decode(Tag::CHUNKS))?;
        let (mut files, mut number) = (&layout.files[..], 0);
        for (shard, arena) in arenas.iter().enumerate() {
            let chunks = layout.require(arena.take(chunk_bytes, &mut files))?;
            let load = |memory: &mut [u8]| chunks::restore(&chunks, chunk_bytes, memory).map(drop);
            let dead = self.visit(shard, arena.bytes, load)?;
            for ((base, patch), start) in chunks.iter().zip((0..).step_by(chunk_bytes as usize)) {
                let ranges = within(&dead, start, base.file_id.bytes);
                self.redaction.erase(layout.offsets[number], ranges);
                number += 1;
                let Some(patch) = patch else { continue };
                let patch = patch.bytes()?;
                let ranges = chunks::patched_lines(&patch).flat_map(|(in_chunk, line)| {
                    within(&dead, start + in_chunk, line.end - line.start)
                        .map(move |it| line.start + it.start..line.start + it.end)
                });
                self.redaction.erase(layout.offsets[number], ranges);
                number += 1;
            }
        }
        Ok(number)
    }

    /// Loads a shard's arena, records its readable values, and returns its dead short values.
    fn visit(
        &mut self,
        shard: usize,
        bytes: u64,
        load: impl FnOnce(&mut [u8]) -> Result<(), Error>,
    ) -> Result<Vec<Range<u64>>, Error> {
        static MEMORY: Mutex<()> = Mutex::new(());
        let _memory = MEMORY.lock();
        self.pace.check()?;
        let mut writer = Arena::reserve(bytes)?;
        load(writer.restore(bytes)?)?;
        let (positions, oldest) = (self.layout.extent_positions(), self.layout.header.oldest.0);
        let position = |extent: u32| match &positions {
            Some(shards) => shards.get(shard)?.get(extent as usize).copied(),
            None => Some(extent),
        };
        let mut dead = Vec::new();
        for node in successors(skiplist::first(writer.arena()), |node| node.next()) {
            let mut replaced_at = u64::MAX;
            for version in successors(node.newest(), |version| version.before()) {
                if replaced_at <= oldest && version.revision() < oldest {
                    dead.extend(version.short_value_range());
                    continue;
                }
                replaced_at = version.revision();
                self.dictionaries.record(version.compression());
                if let Some(at) = version.value_at() {
                    let extent = self.readable.entry(self.layout.require(position(at.extent))?);
                    extent.or_default().push(at.offset..at.offset + version.value_bytes() as u32);
                }
            }
        }
        dead.sort_unstable_by_key(|range| range.start);
        Ok(dead)
    }

    /// Erases all but the readable values, because no version may refer to a dead one any longer.
    fn erase_in_extents(&mut self, chunk_files: usize) -> Result<(), Error> {
        let layout = self.layout;
        let mut dead = |extent, len| gaps(self.readable.remove(&extent).unwrap_or_default(), len);
        if layout.header.has_shared_files {
            let files = layout.files.iter().zip(&layout.offsets).skip(chunk_files);
            for (extent, (file, &offset)) in (0..).zip(files) {
                self.redaction.erase(offset, dead(extent, file.file_id.bytes));
            }
        } else if layout.header.has(Tag::VALUES) {
            let lengths: Vec<u32> = layout.require(layout.metadata.decode(Tag::EXTENTS))?;
            let (mut all, mut start) = (Vec::new(), 0);
            for (extent, len) in (0..).zip(lengths) {
                let offset = |at: u32| start + u64::from(at);
                all.extend(dead(extent, len).map(|it| offset(it.start)..offset(it.end)));
                start = offset(len);
            }
            self.redaction.erase_in_section(layout.section(Tag::VALUES)?, &all);
        }
        layout.require(self.readable.is_empty().then_some(()))
    }

    fn erase_dictionaries(&mut self) -> Result<(), Error> {
        let layout = self.layout;
        if let Some(section) = layout.metadata.get(Tag::DICTIONARIES)
            && layout.metadata.decode::<Level>(Tag::LEVEL) >= Some(level::DICTIONARY_REMOVAL)
        {
            let all = layout.require(Dictionaries::decode(section))?;
            let erased = layout.require(all.with_unused_erased(self.dictionaries).encode())?;
            self.redaction.replace_section(layout.section(Tag::DICTIONARIES)?, &erased);
        }
        Ok(())
    }
}

/// The parts of ascending `ranges` in the `len` bytes at `start`, relative to `start`.
fn within(ranges: &[Range<u64>], start: u64, len: u32) -> impl Iterator<Item = Range<u32>> {
    let end = start + u64::from(len);
    let relative = move |at: u64| (at.clamp(start, end) - start) as u32;
    let rest = ranges[ranges.partition_point(|range| range.end <= start)..].iter();
    rest.take_while(move |it| it.start < end).map(move |it| relative(it.start)..relative(it.end))
}

/// The ranges below `len` that none of `ranges` covers, in ascending order.
fn gaps(mut ranges: Vec<Range<u32>>, len: u32) -> impl Iterator<Item = Range<u32>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut end = 0;
    ranges.into_iter().chain(std::iter::once(len..len)).filter_map(move |range| {
        let gap = end..range.start;
        end = end.max(range.end);
        (!gap.is_empty()).then_some(gap)
    })
}

const METADATA: [Tag; 6] =
    [Tag::LEVEL, Tag::DICTIONARIES, Tag::EXTENTS, Tag::SHARDS, Tag::CHUNKS, Tag::REFERENCES];
