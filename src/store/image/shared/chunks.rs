//! Stores a shard's arena as shared files, so that a snapshot writes only the changed lines.
//!
//! An arena is divided into chunks. A chunk's *base* is a file with its full contents at some
//! earlier time, and its *patch* is a file with the 64-byte lines that have changed since then.
//! [`write()`] creates the files for a frozen shard, and [`restore`] loads an arena from them.
//!
//! A chunk has at most one patch, of at most 1/8 of the chunk's size; beyond that, a new base is
//! written. Loading therefore reads little more than the size of the arena.
//!
//! A patch has one entry per line, in ascending order:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | line number within the chunk, little-endian |
//! | 4 | 64 | contents of the line, zero-padded past the end of the arena |

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::file::{FileId, FileSource};
use super::writer::SharedWriter;
use crate::store::Error;
use crate::store::image::files::in_parallel;
use crate::store::keys::arena::UNIT_BYTES;
use crate::store::keys::baseline::{Baseline, LINE_BYTES, LINE_UNITS};
use crate::store::keys::frozen::FrozenShard;

/// The chunk layout of a snapshot's arenas: the contents of the `PIEC` section.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChunkLayout {
    /// The size of every chunk except the last one of each arena.
    pub(crate) chunk_bytes: u32,
    pub(crate) arenas: Vec<ChunkedArena>,
}

/// The chunk layout of one shard's arena.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChunkedArena {
    /// The inclusive lower bound of the shard's key range.
    #[serde(with = "serde_bytes")]
    pub(crate) from: Vec<u8>,
    pub(crate) bytes: u64,
    /// For each chunk, whether a patch file (later changes) follows its full copy in the file list.
    has_patch: Vec<bool>,
}

/// Where to read a chunk from: its base file (a full copy) and optional patch file (later changes).
pub(crate) type ChunkSource<'a> = (&'a FileSource, Option<&'a FileSource>);

/// The number of base and patch files in a `PIEC` section; 0 if the section is invalid.
pub(super) fn file_count(section: &[u8]) -> usize {
    let layout = crate::proto::decode::<ChunkLayout>(section, "chunk layout");
    let chunks = layout.iter().flat_map(|it| &it.arenas).flat_map(|arena| &arena.has_patch);
    chunks.map(|&has_patch| 1 + usize::from(has_patch)).sum()
}

/// The full chunk copies (base files) from earlier snapshots that this shard's snapshot can reuse.
pub(crate) fn bases(shard: &FrozenShard, chunk_bytes: u32) -> Vec<FileId> {
    let baseline = shard.baseline();
    let chunks = chunk_ranges(shard, chunk_bytes).enumerate();
    chunks.filter_map(|(number, units)| Some(patch_of(&baseline, number, &units)?.0)).collect()
}

/// Writes the shard's missing base and patch files, and appends all its files to `files`.
pub(crate) fn write(
    shard: &FrozenShard,
    chunk_bytes: u32,
    writer: &mut SharedWriter,
    files: &mut Vec<FileId>,
    on_progress: &mut dyn FnMut(),
) -> Result<ChunkedArena, Error> {
    let mut baseline = shard.baseline();
    let mut bytes = Vec::new();
    let mut has_patch = Vec::new();
    for (number, units) in chunk_ranges(shard, chunk_bytes).enumerate() {
        on_progress();
        bytes.clear();
        match patch_of(&baseline, number, &units) {
            Some((base, lines)) if writer.reuse(&base)? => {
                files.push(base);
                read_patch(shard, &units, &lines, &mut bytes);
                has_patch.push(!bytes.is_empty());
                if !bytes.is_empty() {
                    files.push(add(writer, &bytes)?);
                }
            }
            Some(_) | None => {
                shard.copy(units.clone(), &mut bytes);
                let base = add(writer, &bytes)?;
                files.push(base);
                has_patch.push(false);
                baseline.changed.remove(units.start / LINE_UNITS..units.end.div_ceil(LINE_UNITS));
                match baseline.bases.get_mut(number) {
                    Some(old) => *old = (base.bytes, base.hash),
                    None => baseline.bases.push((base.bytes, base.hash)),
                }
            }
        }
    }
    shard.end_reading();
    Ok(ChunkedArena { from: shard.from.to_vec(), bytes: shard.bytes(), has_patch })
}

/// The range of the shard's memory that each chunk covers, in 8-byte units.
fn chunk_ranges(shard: &FrozenShard, chunk_bytes: u32) -> impl Iterator<Item = Range<u32>> {
    let all = shard.units();
    let step = chunk_bytes / UNIT_BYTES as u32;
    (0..all).step_by(step as usize).map(move |first| first..all.min(first.saturating_add(step)))
}

/// A chunk's base file (its last full copy) and the 64-byte lines that have changed since. Returns
/// `None` if the chunk has no base file, or if too many lines have changed for a patch file.
fn patch_of(baseline: &Baseline, number: usize, units: &Range<u32>) -> Option<(FileId, Vec<u32>)> {
    let base = baseline.bases.get(number).map(|&(bytes, hash)| FileId { bytes, hash })?;
    let base_end = units.start + base.bytes / UNIT_BYTES as u32;
    let end = units.end;
    let end_line = end.div_ceil(LINE_UNITS);
    let first_new = if base_end < end { base_end / LINE_UNITS } else { end_line };
    let mut lines = baseline.changed.within(units.start / LINE_UNITS..first_new);
    lines.extend(first_new..end_line);
    (lines.len() * ENTRY_BYTES <= units.len() * UNIT_BYTES / PATCH_DIVISOR).then_some((base, lines))
}

/// Appends the given 64-byte lines of a chunk to `patch`, each preceded by its line number.
fn read_patch(shard: &FrozenShard, units: &Range<u32>, lines: &[u32], patch: &mut Vec<u8>) {
    for &line in lines {
        let first = line * LINE_UNITS;
        let end = patch.len() + ENTRY_BYTES;
        patch.extend((line - units.start / LINE_UNITS).to_le_bytes());
        shard.copy(first..units.end.min(first.saturating_add(LINE_UNITS)), patch);
        patch.resize(end, 0);
    }
}

fn add(writer: &mut SharedWriter, bytes: &[u8]) -> Result<FileId, Error> {
    let file_id = FileId { bytes: bytes.len() as u32, hash: blake3::hash(bytes).into() };
    writer.add(file_id, bytes).map(|()| file_id)
}

impl ChunkedArena {
    /// Takes this arena's files from the front of `files`. `None` if they do not match the layout.
    pub(crate) fn take<'a>(
        &self,
        chunk_bytes: u32,
        files: &mut &'a [FileSource],
    ) -> Option<Vec<ChunkSource<'a>>> {
        let is_chunked = chunk_bytes > 0 && (chunk_bytes as usize).is_multiple_of(LINE_BYTES);
        let mut left = self.bytes;
        let mut chunks = Vec::new();
        for &has_patch in &self.has_patch {
            let base = files.split_off_first()?;
            let patch = if has_patch { Some(files.split_off_first()?) } else { None };
            let bytes = left.min(chunk_bytes.into());
            let base_bytes = base.file_id.bytes.into();
            // Never allocate more memory for the arena than its files contain.
            let most = base_bytes + patch.map_or(0, |patch| u64::from(patch.file_id.bytes));
            let is_aligned = [bytes, base_bytes].iter().all(|it| it % UNIT_BYTES as u64 == 0);
            if bytes == 0 || !is_aligned || !(base_bytes..=most).contains(&bytes) {
                return None;
            }
            left -= bytes;
            chunks.push((base, patch));
        }
        (is_chunked && left == 0 && !chunks.is_empty()).then_some(chunks)
    }
}

/// Loads an arena's memory from its chunks, in parallel on all CPUs.
pub(crate) fn restore(
    chunks: &[ChunkSource<'_>],
    chunk_bytes: u32,
    memory: &mut [u8],
) -> Result<Baseline, Error> {
    let bytes = memory.len() as u64;
    let work = chunks.iter().zip(memory.chunks_mut(chunk_bytes as usize));
    let patched = in_parallel(work.collect(), bytes, |((base, patch), chunk)| {
        base.fill(&mut chunk[..base.file_id.bytes as usize])?;
        let Some(patch) = patch else { return Ok(Vec::new()) };
        apply(&patch.bytes()?, chunk).ok_or_else(|| patch.corrupt("invalid patch file"))
    })?;
    let mut baseline = Baseline::default();
    for (number, ((base, _), lines)) in (0..).zip(chunks.iter().zip(patched)) {
        baseline.bases.push((base.file_id.bytes, base.file_id.hash));
        let first = number * (chunk_bytes / LINE_BYTES as u32);
        lines.into_iter().for_each(|line| baseline.changed.insert(first + line));
    }
    Ok(baseline)
}

/// For each line in a patch file, its offset in the chunk and its range in the file.
pub(crate) fn patched_lines(patch: &[u8]) -> impl Iterator<Item = (u64, Range<u32>)> {
    (1..).zip(patch.as_chunks::<ENTRY_BYTES>().0).map(|(count, &[a, b, c, d, ..])| {
        let (number, end) = (u32::from_le_bytes([a, b, c, d]), count * ENTRY_BYTES as u32);
        (u64::from(number) * LINE_BYTES as u64, end - LINE_BYTES as u32..end)
    })
}

/// Applies a patch file to a chunk in memory. Returns the numbers of the 64-byte lines it replaced.
fn apply(patch: &[u8], chunk: &mut [u8]) -> Option<Vec<u32>> {
    let (entries, []) = patch.as_chunks::<ENTRY_BYTES>() else { return None };
    let apply = |entry: &[u8; ENTRY_BYTES]| {
        let (number, bytes) = entry.split_first_chunk()?;
        let number = u32::from_le_bytes(*number);
        let line = chunk.chunks_mut(LINE_BYTES).nth(number as usize)?;
        line.copy_from_slice(&bytes[..line.len()]);
        Some(number)
    };
    entries.iter().map(apply).collect()
}

/// The size of a patch file entry: a 4-byte line number and that 64-byte line of memory.
const ENTRY_BYTES: usize = 4 + LINE_BYTES;
/// A patch may be at most 1/8 of the size of its chunk.
const PATCH_DIVISOR: usize = 8;
