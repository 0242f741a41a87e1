//! The bytes of a snapshot file: the header, sections in checked blocks, the end.
//!
//! **In and out:** [`Output`] writes, [`Input`] reads and checks.
//!
//! **Always:** checksums and the digest cover every byte of the file.
//!
//! **Left out:** the meaning of the sections, which `snapshot` knows.
//!
//! Little-endian; `crc` is CRC-32 (IEEE).
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | magic `QUICSNAP` |
//! | 8 | 4 | format version: 6 with shared files, otherwise 5 |
//! | 12 | 4 | membership length m |
//! | 16 | 16 | cluster id |
//! | 32 | 8 | index of the last entry included |
//! | 40 | 8 | its term |
//! | 48 | 8 | revision |
//! | 56 | 8 | oldest revision that can be read |
//! | 64 | 8 | state hash |
//! | 72 | 8 | number of keys |
//! | 80 | 8 | number of nodes in all parts: keys, and deleted ones of which a reader may still see something |
//! | 88 | 8 | bytes of keys and values |
//! | 96 | 8 | number of sections n, at most 64 |
//! | 104 | m | membership |
//! | 104 + m | 16 x n | table of the sections (`sections.rs`) |
//! | | 4 | crc of all before |
//! | | | the sections, in blocks |
//! | | 16 | digest of all before: two 64-bit hashes, each over header, blocks and their crcs in turn |
//! | | 8 | magic `QUICSEND` |
//!
//! A section is cut in blocks of 1 MiB, the last one shorter. Each block is followed by a crc over
//! its number in the file (8 bytes, from 0) and its bytes. In version 6 `VALS` has no blocks.
//! The digest covers the hashes of its files, which are in `EXTE`.

use std::path::Path;

use super::digest::{DIGEST_BYTES, Digest};
use super::files::{Dir, NewFile, Source};
use super::header::{END_MAGIC, HEADER_BYTES, Header, MAGIC, SECTIONS_AT, SECTIONS_MAX, number};
use super::sections::{BLOCK_BYTES, SECTION_BYTES, Section, Tag};
use crate::proto::command::Level;
use crate::raft::INDEX_MAX;
use crate::store::Error;
use crate::store::keys::arena::UNIT_BYTES;
use crate::store::meta::{FILES_VERSION, FORMAT_VERSION, MEMBERSHIP_BYTES_MAX};

/// A snapshot that is being written.
pub(crate) struct Output {
    pub(crate) file: NewFile,
    digest: Digest,
    block: u64,
    pub(crate) bytes: u64,
}

impl Output {
    pub(crate) fn begin(file: NewFile, header: &Header) -> Result<Output, Error> {
        let mut output = Output { file, digest: Digest::default(), block: 0, bytes: 0 };
        output.put(&header.encode())?;
        Ok(output)
    }

    /// Adds the next block of a section.
    pub(crate) fn block(&mut self, block: &[u8]) -> Result<(), Error> {
        let crc = block_crc(self.block, block);
        self.block += 1;
        self.put(block)?;
        self.put(&crc.to_le_bytes())
    }

    /// Adds the bytes of a shared file, which the section `EXTE` has the hash of.
    pub(crate) fn file_inside(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        self.file.write(bytes)
    }

    /// Adds the part after the sections.
    pub(crate) fn end(&mut self) -> Result<(), Error> {
        let digest = self.digest.bytes();
        self.put(&digest)?;
        self.put(END_MAGIC)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.digest.add(bytes);
        self.bytes += bytes.len() as u64;
        self.file.write(bytes)
    }
}

/// A snapshot that is read and checked from beginning to end.
pub(crate) struct Input {
    pub(crate) source: Source,
    digest: Digest,
    block: u64,
    /// Whether its shared files are inside of it; known after the header.
    pub(crate) has_files_inside: bool,
}

impl From<Source> for Input {
    fn from(source: Source) -> Input {
        Input { source, digest: Digest::default(), block: 0, has_files_inside: true }
    }
}

impl Input {
    pub(crate) fn open(dir: &Dir, path: &Path) -> Result<Input, Error> {
        Ok(Input::from(Source::open(dir, path)?))
    }

    pub(crate) fn header(&mut self) -> Result<Header, Error> {
        let (begin, version) = self.begin()?;
        if !OWN_VERSIONS.contains(&version) {
            return Err(self.other_version(begin, version));
        }
        let (content, table_at) = self.whole_header(begin)?;
        let header = Header::decode(&content, table_at);
        // This check also makes it safe to allocate by the lengths.
        let (whole, apart) = (header.file_bytes(), header.shared_bytes());
        self.has_files_inside = whole == Some(self.source.len);
        let rest = whole.map(|whole| whole - apart).filter(|_| apart > 0);
        if !self.has_files_inside && rest != Some(self.source.len) {
            return Err(self.source.corrupt(self.source.len, "the file has the wrong length"));
        }
        if header.meta.index.0 >= INDEX_MAX || header.revision.0 >= INDEX_MAX {
            return Err(self.source.corrupt(32, "no cluster has reached this index or revision"));
        }
        for section in &header.sections {
            if section.is_required && !section.is_known() {
                let (path, tag) = (self.source.path.clone(), section.tag.to_string());
                let level = self.level_ahead(&header)?;
                return Err(Error::Section { path, tag, level });
            }
            let is_whole = section.bytes.is_multiple_of(UNIT_BYTES as u64);
            if section.tag == Tag::IMAGE && !is_whole {
                return Err(self.source.corrupt(table_at as u64, "the image has a wrong length"));
            }
        }
        Ok(header)
    }

    /// The error for a header that begins like this. It may be a damaged one of this version.
    fn other_version(&mut self, begin: Vec<u8>, version: u32) -> Error {
        let is_whole = match version {
            // Their headers end with the membership.
            1..FORMAT_VERSION => self
                .membership_bytes(&begin)
                .and_then(|bytes| self.rest_of_header(begin, HEADER_BYTES + bytes))
                .is_ok(),
            FORMAT_VERSION..=VERSION_MAX => OWN_VERSIONS.iter().all(|own| {
                let mut begin = begin.clone();
                begin[8..12].copy_from_slice(&own.to_le_bytes());
                Input::from(self.source.clone()).whole_header(begin).is_err()
            }),
            _ => false,
        };
        match is_whole {
            true => Error::Version { path: self.source.path.clone(), version },
            false => self.source.corrupt(8, "the format version or the header is wrong"),
        }
    }

    /// The first part of the header, and the format version.
    pub(crate) fn begin(&mut self) -> Result<(Vec<u8>, u32), Error> {
        let mut bytes = vec![0; HEADER_BYTES];
        self.source.read(&mut bytes)?;
        if !bytes.starts_with(MAGIC) {
            return Err(self.source.corrupt(0, "no snapshot begins like this"));
        }
        let version = number(&bytes, 8, 4) as u32;
        Ok((bytes, version))
    }

    /// The header that begins like this, and where its table of sections begins.
    fn whole_header(&mut self, begin: Vec<u8>) -> Result<(Vec<u8>, usize), Error> {
        let table_at = HEADER_BYTES + self.membership_bytes(&begin)?;
        let count = number(&begin, SECTIONS_AT, 8);
        if count > SECTIONS_MAX {
            return Err(self.source.corrupt(SECTIONS_AT as u64, "there are too many sections"));
        }
        let header = self.rest_of_header(begin, table_at + count as usize * SECTION_BYTES)?;
        Ok((header, table_at))
    }

    /// The length of the membership behind this first part of a header.
    pub(crate) fn membership_bytes(&self, begin: &[u8]) -> Result<usize, Error> {
        let bytes = number(begin, 12, 4) as usize;
        match bytes > MEMBERSHIP_BYTES_MAX {
            true => Err(self.source.corrupt(12, "the membership is too long")),
            false => Ok(bytes),
        }
    }

    /// The header of so many bytes that begins like this. Its checksum follows it.
    pub(crate) fn rest_of_header(
        &mut self,
        begin: Vec<u8>,
        bytes: usize,
    ) -> Result<Vec<u8>, Error> {
        let mut header = begin;
        header.resize(bytes + 4, 0);
        self.source.read(&mut header[HEADER_BYTES..])?;
        self.digest.add(&header);
        let crc = number(&header, bytes, 4);
        header.truncate(bytes);
        match u64::from(crc32fast::hash(&header)) == crc {
            true => Ok(header),
            false => Err(self.source.corrupt(0, "the header's checksum is wrong")),
        }
    }

    /// The feature level, if it is the first section of this header, which was just read.
    pub(crate) fn level_ahead(&mut self, header: &Header) -> Result<Option<Level>, Error> {
        match header.sections.first() {
            Some(&Section { tag: Tag::LEVEL, bytes, .. }) => Ok(decode_level(&self.whole(bytes)?)),
            Some(_) | None => Ok(None),
        }
    }

    /// Fills `block`, which has the length of the next block.
    fn block(&mut self, block: &mut [u8]) -> Result<(), Error> {
        let crc = self.checked_block(block)?;
        self.digest.add(block);
        self.digest.add(&crc);
        Ok(())
    }

    fn checked_block(&mut self, block: &mut [u8]) -> Result<[u8; 4], Error> {
        let at = self.source.offset;
        self.source.read(block)?;
        let mut crc = [0; 4];
        self.source.read(&mut crc)?;
        if block_crc(self.block, block) != u32::from_le_bytes(crc) {
            return Err(self.source.corrupt(at, "a block's checksum is wrong"));
        }
        self.block += 1;
        Ok(crc)
    }

    /// Reads the whole next section of so many bytes.
    pub(crate) fn whole(&mut self, bytes: u64) -> Result<Vec<u8>, Error> {
        // The file is as long as the section, so its length is plausible.
        let mut section = vec![0; bytes as usize];
        self.section(&mut section)?;
        Ok(section)
    }

    /// Fills `section` with the whole next one. A long one is read on all processors.
    pub(crate) fn section(&mut self, section: &mut [u8]) -> Result<(), Error> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let blocks = section.len().div_ceil(BLOCK_BYTES);
        let per_thread = blocks.div_ceil(threads).max(BLOCKS_PER_THREAD_MIN);
        let mut pieces = Vec::new();
        for piece in section.chunks_mut(per_thread * BLOCK_BYTES) {
            let source = self.source.part(self.block_end(piece.len()))?;
            let block = self.block;
            self.block += piece.len().div_ceil(BLOCK_BYTES) as u64;
            pieces.push((Input { block, ..Input::from(source) }, piece));
        }
        let last = pieces.pop();
        let checked = std::thread::scope(|scope| {
            let run = |(mut input, piece): (Input, &mut [u8])| input.piece(piece);
            let others: Vec<_> =
                pieces.into_iter().map(|work| scope.spawn(move || run(work))).collect();
            let last = last.map(run);
            let others = others.into_iter().map(|other| match other.join() {
                Ok(result) => result,
                Err(panic) => std::panic::resume_unwind(panic),
            });
            others.chain(last).collect::<Vec<_>>()
        });
        for hashes in checked {
            hashes?.into_iter().for_each(|hash| self.digest.add_hash(hash));
        }
        Ok(())
    }

    /// Fills `piece`, which is whole blocks, and returns the hashes of blocks and checksums in
    /// turn.
    fn piece(&mut self, piece: &mut [u8]) -> Result<Vec<[u64; 2]>, Error> {
        let mut hashes = Vec::with_capacity(2 * piece.len().div_ceil(BLOCK_BYTES));
        for block in piece.chunks_mut(BLOCK_BYTES) {
            let crc = self.checked_block(block)?;
            hashes.extend([Digest::hash(block), Digest::hash(&crc)]);
        }
        Ok(hashes)
    }

    /// The length in the file of a part of a section that begins with a block.
    fn block_end(&self, bytes: usize) -> u64 {
        (bytes + 4 * bytes.div_ceil(BLOCK_BYTES)) as u64
    }

    /// Leaves out the next section of so many bytes. The digest cannot be checked then.
    pub(crate) fn skip(&mut self, bytes: u64) -> Result<(), Error> {
        let blocks = bytes.div_ceil(BLOCK_BYTES as u64);
        self.block += blocks;
        self.source.part(bytes + 4 * blocks).map(drop)
    }

    /// Reads and checks a section, and passes its blocks to `each`.
    pub(crate) fn pass(
        &mut self,
        bytes: u64,
        mut each: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut scratch, mut left) = (Vec::new(), bytes);
        while left > 0 {
            let len = left.min(BLOCK_BYTES as u64);
            scratch.resize(len as usize, 0);
            self.block(&mut scratch)?;
            each(&scratch)?;
            left -= len;
        }
        Ok(())
    }

    pub(crate) fn end(&mut self) -> Result<(), Error> {
        let at = self.source.offset;
        let mut footer = [0; DIGEST_BYTES + END_MAGIC.len()];
        self.source.read(&mut footer)?;
        let (digest, magic) = footer.split_at(DIGEST_BYTES);
        if digest != self.digest.bytes() {
            return Err(self.source.corrupt(at, "the digest is wrong"));
        }
        if magic != END_MAGIC {
            return Err(self.source.corrupt(at, "no snapshot ends like this"));
        }
        Ok(())
    }
}

/// The content of a section with a feature level, or `None` if it holds none.
pub(crate) fn decode_level(bytes: &[u8]) -> Option<Level> {
    let (level, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(level)
}

fn block_crc(block: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&block.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

const OWN_VERSIONS: [u32; 2] = [FORMAT_VERSION, FILES_VERSION];
/// No later version will have a higher number.
const VERSION_MAX: u32 = 255;
/// Fewer blocks are not worth a thread.
const BLOCKS_PER_THREAD_MIN: usize = 4;
