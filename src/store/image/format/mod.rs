//! The snapshot file format: a header, sections in checksummed blocks, and a footer.
//!
//! [`Encoder`] writes it, and [`Decoder`] reads and verifies it. Every byte of the file is
//! covered by the checksums and the digest. The sections themselves are described in `sections`.
//!
//! Integers are little-endian, and `crc` is CRC-32 (IEEE).
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | magic `QUICSNAP` |
//! | 8 | 4 | format version: 6 with shared files, otherwise 5 |
//! | 12 | 4 | membership length m |
//! | 16 | 16 | cluster ID |
//! | 32 | 8 | index of the last entry included |
//! | 40 | 8 | term of the last entry included |
//! | 48 | 8 | revision |
//! | 56 | 8 | oldest revision that can be read |
//! | 64 | 8 | state hash |
//! | 72 | 8 | number of keys |
//! | 80 | 8 | number of skiplist nodes in all shards: live keys, and deleted keys that are still in memory |
//! | 88 | 8 | bytes of keys and values |
//! | 96 | 8 | number of sections n, at most 64 |
//! | 104 | m | membership |
//! | 104 + m | 16 x n | section table (`sections.rs`) |
//! | | 4 | crc of all preceding bytes |
//! | | | the sections, in blocks |
//! | | 16 | digest of all preceding bytes: two 64-bit hashes, each over the header, the blocks and their crcs in file order |
//! | | 8 | magic `QUICSEND` |
//! | | | in a backup only: an optional label (`label.rs`) |
//!
//! Each section is divided into blocks of 1 MiB; the last may be shorter. A block is followed by a
//! crc over its number in the file (8 bytes, from 0) and its contents. In version 6, `VALS` is not
//! divided into blocks; the digest covers it through the file hashes in `EXTE`.

pub(crate) mod header;
pub(crate) mod label;
pub(crate) mod sections;
pub(crate) mod state;

use std::path::Path;

use self::header::{
    DIGEST_BYTES, Digest, END_MAGIC, Header, MAGIC, PREFIX_BYTES, SECTIONS_AT, SECTIONS_MAX, number,
};
use self::label::{LABEL_BYTES_MAX, Label};
use self::sections::{BLOCK_BYTES, SECTION_BYTES, Section, Tag};
use super::files::{Dir, SequentialReader, TemporaryFile, in_parallel, threads_for};
use crate::proto::command::Level;
use crate::raft::INDEX_MAX;
use crate::store::Error;
use crate::store::keys::arena::UNIT_BYTES;
use crate::store::meta::{FILES_VERSION, FORMAT_VERSION, MEMBERSHIP_BYTES_MAX};

/// A writer for a snapshot file.
pub(crate) struct Encoder {
    pub(crate) file: TemporaryFile,
    digest: Digest,
    block: u64,
    pub(crate) bytes: u64,
}

impl Encoder {
    pub(crate) fn create(file: TemporaryFile, header: &Header) -> Result<Encoder, Error> {
        let mut output = Encoder { file, digest: Digest::default(), block: 0, bytes: 0 };
        output.put(&header.encode())?;
        Ok(output)
    }

    /// Writes the next block of a section, followed by its checksum.
    pub(crate) fn block(&mut self, block: &[u8]) -> Result<(), Error> {
        let crc = block_crc(self.block, block);
        self.block += 1;
        self.put(block)?;
        self.put(&crc.to_le_bytes())
    }

    /// Writes the footer: the digest and the end magic.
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

/// A sequential reader that verifies a snapshot file as it reads.
#[derive(Clone)]
pub(crate) struct Decoder {
    pub(crate) source: SequentialReader,
    digest: Digest,
    block: u64,
    /// Whether the shared files are inlined in the snapshot file. Valid once the header is read.
    pub(crate) has_inline_files: bool,
    /// The label after the footer, if there is one. Valid once the header is read.
    pub(crate) label: Option<Label>,
}

impl From<SequentialReader> for Decoder {
    fn from(source: SequentialReader) -> Decoder {
        let digest = Digest::default();
        Decoder { source, digest, block: 0, has_inline_files: true, label: None }
    }
}

impl Decoder {
    pub(crate) fn open(dir: &Dir, path: &Path) -> Result<Decoder, Error> {
        Ok(Decoder::from(SequentialReader::open(dir, path)?))
    }

    /// Reads and validates the header and the label. This must be the first read.
    pub(crate) fn header(&mut self) -> Result<Header, Error> {
        let (prefix, version) = self.read_prefix()?;
        if !SUPPORTED_VERSIONS.contains(&version) {
            return Err(self.other_version(prefix, version));
        }
        let (content, table_at) = self.read_header(prefix)?;
        let header = Header::decode(&content, table_at);
        // This check also makes it safe to allocate buffers based on the section lengths.
        let total = header.file_bytes();
        total.map_or(Ok(()), |total| self.read_label(total))?;
        let shared = header.shared_bytes();
        self.has_inline_files = total == Some(self.source.len);
        let rest = total.map(|total| total - shared).filter(|_| shared > 0);
        if !self.has_inline_files && rest != Some(self.source.len) {
            return Err(self
                .source
                .corrupt(self.source.len, "the file length does not match the header"));
        }
        if header.meta.index.0 >= INDEX_MAX || header.revision.0 >= INDEX_MAX {
            return Err(self.source.corrupt(32, "the index or revision is out of range"));
        }
        for section in &header.sections {
            if section.is_required && !section.is_known() {
                let path = self.source.path.clone();
                let tag = section.tag.to_string();
                let level = self.read_level(&header)?;
                return Err(Error::Section { path, tag, level });
            }
            let is_aligned = section.bytes.is_multiple_of(UNIT_BYTES as u64);
            if section.tag == Tag::ARENA && !is_aligned {
                return Err(self.source.corrupt(table_at as u64, "invalid arena section length"));
            }
        }
        Ok(header)
    }

    /// If a valid label starts at `end`, reads it and excludes it from the file's length.
    fn read_label(&mut self, end: u64) -> Result<(), Error> {
        let rest = self.source.len.saturating_sub(end);
        if (1..=LABEL_BYTES_MAX).contains(&rest) {
            let mut source = self.source.clone();
            source.offset = end;
            let mut bytes = vec![0; rest as usize];
            source.read(&mut bytes)?;
            self.label = Label::decode(&bytes);
            if self.label.is_some() {
                self.source.len = end;
            }
        }
        Ok(())
    }

    /// Determines whether an unexpected format version is genuine or the result of corruption.
    fn other_version(&mut self, prefix: Vec<u8>, version: u32) -> Error {
        let is_genuine = match version {
            // In older formats, the header ends with the membership.
            1..FORMAT_VERSION => self
                .membership_bytes(&prefix)
                .and_then(|bytes| self.rest_of_header(prefix, PREFIX_BYTES + bytes))
                .is_ok(),
            FORMAT_VERSION..=VERSION_MAX => SUPPORTED_VERSIONS.iter().all(|own| {
                let mut prefix = prefix.clone();
                prefix[8..12].copy_from_slice(&own.to_le_bytes());
                Decoder::from(self.source.clone()).read_header(prefix).is_err()
            }),
            _ => false,
        };
        if is_genuine {
            Error::Version { path: self.source.path.clone(), version }
        } else {
            self.source.corrupt(8, "invalid format version or header")
        }
    }

    /// Reads the fixed-size prefix of the header, and returns it with the format version.
    pub(crate) fn read_prefix(&mut self) -> Result<(Vec<u8>, u32), Error> {
        let mut bytes = vec![0; PREFIX_BYTES];
        self.source.read(&mut bytes)?;
        if !bytes.starts_with(MAGIC) {
            return Err(self.source.corrupt(0, "not a snapshot file"));
        }
        let version = number(&bytes, 8, 4) as u32;
        Ok((bytes, version))
    }

    /// Reads the header after `prefix`. Returns the full header and its section table's offset.
    fn read_header(&mut self, prefix: Vec<u8>) -> Result<(Vec<u8>, usize), Error> {
        let table_at = PREFIX_BYTES + self.membership_bytes(&prefix)?;
        let count = number(&prefix, SECTIONS_AT, 8);
        if count > SECTIONS_MAX {
            return Err(self.source.corrupt(SECTIONS_AT as u64, "too many sections"));
        }
        let header = self.rest_of_header(prefix, table_at + count as usize * SECTION_BYTES)?;
        Ok((header, table_at))
    }

    /// Extracts and validates the membership length from the header prefix.
    pub(crate) fn membership_bytes(&self, prefix: &[u8]) -> Result<usize, Error> {
        let bytes = number(prefix, 12, 4) as usize;
        if bytes > MEMBERSHIP_BYTES_MAX {
            Err(self.source.corrupt(12, "the membership is too long"))
        } else {
            Ok(bytes)
        }
    }

    /// Reads the rest of a header that is `bytes` long in total, and verifies its checksum.
    pub(crate) fn rest_of_header(
        &mut self,
        prefix: Vec<u8>,
        bytes: usize,
    ) -> Result<Vec<u8>, Error> {
        let mut header = prefix;
        header.resize(bytes + 4, 0);
        self.source.read(&mut header[PREFIX_BYTES..])?;
        self.digest.add(&header);
        let crc = number(&header, bytes, 4);
        header.truncate(bytes);
        if u64::from(crc32fast::hash(&header)) == crc {
            Ok(header)
        } else {
            Err(self.source.corrupt(0, "header checksum mismatch"))
        }
    }

    /// Reads the feature level if it is the first section. Call right after reading the header.
    pub(crate) fn read_level(&mut self, header: &Header) -> Result<Option<Level>, Error> {
        match header.sections.first() {
            Some(&Section { tag: Tag::LEVEL, bytes, .. }) => {
                Ok(decode_level(&self.read_section(bytes)?))
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Reads and verifies the next block. Returns the hashes of the block and of its checksum.
    fn read_block(&mut self, block: &mut [u8]) -> Result<[[u64; 2]; 2], Error> {
        let at = self.source.offset;
        self.source.read(block)?;
        let mut crc = [0; 4];
        self.source.read(&mut crc)?;
        if block_crc(self.block, block) != u32::from_le_bytes(crc) {
            return Err(self.source.corrupt(at, "block checksum mismatch"));
        }
        self.block += 1;
        Ok([Digest::hash(block), Digest::hash(&crc)])
    }

    /// Reads the next section, which is `bytes` long, into a new buffer.
    pub(crate) fn read_section(&mut self, bytes: u64) -> Result<Vec<u8>, Error> {
        // The length is safe to allocate, because it was checked against the file length.
        let mut section = vec![0; bytes as usize];
        self.read_section_into(&mut section)?;
        Ok(section)
    }

    /// Reads the next section into `section`. A long section is read in parallel on all CPUs.
    pub(crate) fn read_section_into(&mut self, section: &mut [u8]) -> Result<(), Error> {
        let bytes = section.len() as u64;
        let blocks = section.len().div_ceil(BLOCK_BYTES);
        let per_thread = blocks.div_ceil(threads_for(bytes)).max(BLOCKS_PER_THREAD_MIN);
        let mut batches = Vec::new();
        for buffer in section.chunks_mut(per_thread * BLOCK_BYTES) {
            batches.push((self.split_off(buffer.len() as u64)?, buffer));
        }
        let hashes = in_parallel(batches, bytes, |(mut input, buffer)| {
            let blocks = buffer.chunks_mut(BLOCK_BYTES);
            blocks.map(|block| input.read_block(block)).collect::<Result<Vec<_>, _>>()
        })?;
        hashes.concat().into_iter().flatten().for_each(|hash| self.digest.add_hash(hash));
        Ok(())
    }

    /// Skips the blocks of the next `bytes` bytes, and returns a reader for them. The digest does
    /// not include them.
    pub(crate) fn split_off(&mut self, bytes: u64) -> Result<Decoder, Error> {
        let (block, blocks) = (self.block, bytes.div_ceil(BLOCK_BYTES as u64));
        self.block += blocks;
        Ok(Decoder { block, ..self.source.split_off(bytes + 4 * blocks)?.into() })
    }

    /// Reads and verifies a section, and passes its blocks to `each`.
    pub(crate) fn for_each_block(
        &mut self,
        bytes: u64,
        mut each: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut scratch = vec![0; bytes.min(BLOCK_BYTES as u64) as usize];
        for offset in (0..bytes).step_by(BLOCK_BYTES) {
            scratch.truncate((bytes - offset).min(BLOCK_BYTES as u64) as usize);
            self.read_block(&mut scratch)?.into_iter().for_each(|hash| self.digest.add_hash(hash));
            each(&scratch)?;
        }
        Ok(())
    }

    /// Verifies the footer, after all sections have been read.
    pub(crate) fn end(&mut self) -> Result<(), Error> {
        let at = self.source.offset;
        let mut footer = [0; DIGEST_BYTES + END_MAGIC.len()];
        self.source.read(&mut footer)?;
        let (digest, magic) = footer.split_at(DIGEST_BYTES);
        if digest != self.digest.bytes() {
            return Err(self.source.corrupt(at, "digest mismatch"));
        }
        if magic != END_MAGIC {
            return Err(self.source.corrupt(at, "invalid snapshot footer"));
        }
        Ok(())
    }
}

/// Decodes the feature level section. Returns `None` if it is invalid.
pub(crate) fn decode_level(bytes: &[u8]) -> Option<Level> {
    crate::proto::decode(bytes, "feature level").ok()
}

pub(crate) fn block_crc(block: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&block.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

const SUPPORTED_VERSIONS: [u32; 2] = [FORMAT_VERSION, FILES_VERSION];
/// The highest format version that will ever be used. Higher values indicate corruption.
const VERSION_MAX: u32 = 255;
/// The minimum number of blocks that justifies a separate reader thread.
const BLOCKS_PER_THREAD_MIN: usize = 4;
