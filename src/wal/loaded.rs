//! Loads a WAL segment into memory, for recovery and the offline tools. The segment is read from
//! the device, never through a memory map.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use super::format::{BLOCK_BYTES, Codec, Kind, RecordHeader, SECTOR_BYTES};
use super::segment::{
    DecodedHeader, OLDER_VERSION, PREAMBLE_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader,
};
use super::{Error, SegmentMap};
use crate::disk::{Access, Disk, File};
use crate::raft::Index;

/// An open segment file with a valid header, whose records have not been read yet.
pub(super) struct UnreadSegment {
    pub(super) path: PathBuf,
    pub(super) header: SegmentHeader,
    /// Whether the segment uses the previous format version.
    pub(super) is_older: bool,
    file: Arc<dyn File>,
    length: usize,
}

/// A segment loaded into memory.
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) header: SegmentHeader,
    pub(super) codec: Codec,
    pub(super) bytes: Vec<u8>,
    /// The number of bytes that were read from the file. The rest of `bytes` is filled with zeros.
    length: usize,
    /// Whether some pages could not be read. They are filled with [`UNREADABLE`] in `bytes`.
    has_unreadable: bool,
    written_end: OnceLock<usize>,
}

/// The result of opening a segment file.
pub(super) enum SegmentFile {
    Segment(UnreadSegment),
    /// There is no such file.
    Missing,
    /// No valid header: both copies are corrupt, or the file is not a segment.
    BadHeader(&'static str),
}

impl UnreadSegment {
    /// Opens a segment file, evicts it from the page cache, and reads its header.
    ///
    /// # Errors
    /// Disk errors other than unreadable sectors; [`Error::Version`].
    pub(super) fn open(disk: &dyn Disk, path: PathBuf) -> Result<SegmentFile, Error> {
        let file = match disk.open(&path) {
            Ok(file) => file,
            Err(error) if error.is_not_found() => return Ok(SegmentFile::Missing),
            Err(error) => return Err(error.into()),
        };
        // Unsynced writes of an earlier process either become durable here or are never seen. An
        // fsync error can be ignored, because recovery trusts only what it reads from the device.
        let _ = file.sync();
        file.drop_cache()?;
        let length = file.bytes()?;
        if length < SEGMENT_HEADER_BYTES as u64 {
            return Ok(SegmentFile::BadHeader("the file is shorter than a segment header"));
        }
        if length > u64::from(u32::MAX) {
            return Ok(SegmentFile::BadHeader("the file exceeds the maximum segment size"));
        }
        let (bytes, _) = read(&*file, SEGMENT_HEADER_BYTES, Vec::new())?;
        let (header, is_older) = match SegmentHeader::decode(&bytes) {
            DecodedHeader::Good(header) => (header, false),
            DecodedHeader::Older(header) => (header, true),
            DecodedHeader::Bad => {
                return Ok(SegmentFile::BadHeader("both copies of the header are corrupt"));
            }
            DecodedHeader::Version(version) => return Err(Error::Version { path, version }),
        };
        if header.bytes > u64::from(u32::MAX) {
            return Ok(SegmentFile::BadHeader("the header has an invalid segment length"));
        }
        Ok(SegmentFile::Segment(UnreadSegment {
            path,
            header,
            is_older,
            file,
            length: length as usize,
        }))
    }

    /// Rejects a segment in the previous format version, unless it is only being read.
    ///
    /// # Errors
    /// [`Error::Version`].
    pub(super) fn check_version(&self, is_read_only: bool) -> Result<(), Error> {
        if self.is_older && !is_read_only {
            Err(Error::Version { path: self.path.clone(), version: OLDER_VERSION })
        } else {
            Ok(())
        }
    }

    /// The last log index before this segment, from the segment's `Position` record. `None` if that
    /// record is unreadable.
    ///
    /// # Errors
    /// Disk errors other than unreadable sectors.
    pub(super) fn position(&self) -> Result<Option<Index>, Error> {
        let length = self.length.min(SEGMENT_HEADER_BYTES + PREAMBLE_BYTES);
        let (bytes, has_unreadable) = read(&*self.file, length, Vec::new())?;
        let path = self.path.clone();
        let header = self.header;
        let codec = Codec::new(header.salt);
        let written_end = OnceLock::new();
        let preamble = Segment { path, header, codec, bytes, length, has_unreadable, written_end };
        let mut offset = SEGMENT_HEADER_BYTES;
        while let Some((head, _)) = preamble.record(offset) {
            if head.kind == Kind::Position {
                return Ok(Some(head.index));
            }
            offset += head.record_bytes();
        }
        Ok(None)
    }

    /// Loads the segment, reusing the allocation of `memory`.
    ///
    /// # Errors
    /// Disk errors other than unreadable sectors.
    pub(super) fn read(self, memory: Vec<u8>) -> Result<Segment, Error> {
        let UnreadSegment { path, header, file, length, .. } = self;
        // Ignore a partial block: zeros could complete a record that the memory map does not cover.
        let length = length / BLOCK_BYTES * BLOCK_BYTES;
        let (mut bytes, has_unreadable) = read(&*file, length, memory)?;
        bytes.resize(header.bytes as usize, 0);
        let codec = Codec::new(header.salt);
        let written_end = OnceLock::new();
        Ok(Segment { path, header, codec, bytes, length, has_unreadable, written_end })
    }

    /// Whether the segment is large enough to be worth reading on a separate thread.
    pub(super) fn is_large(&self) -> bool {
        self.length >= LARGE_BYTES
    }

    /// Memory-maps the segment for later entry reads.
    pub(super) fn map(&self) -> Result<SegmentMap, Error> {
        let map = self.file.map(Access::Read)?;
        let seq = self.header.seq;
        let path = self.path.as_path().into();
        Ok(SegmentMap { seq, path, codec: Codec::new(self.header.salt), map })
    }
}

impl Segment {
    /// The header and body (still XOR-masked) of the record at `offset`, if both are valid.
    pub(super) fn record(&self, offset: usize) -> Option<(RecordHeader, &[u8])> {
        let head = self.record_header(offset)?;
        let masked = self.body(offset, &head)?;
        Some((head, masked))
    }

    /// The body (still XOR-masked) of the record at `offset`, if it has the checksum in `head`.
    pub(super) fn body(&self, offset: usize, head: &RecordHeader) -> Option<&[u8]> {
        let masked = self.bytes.get(offset + BLOCK_BYTES..offset + head.record_bytes())?;
        self.codec.body_is_valid(offset as u64, head, masked).then_some(masked)
    }

    /// The header of the record at `offset`, whether its body is valid or not.
    pub(super) fn record_header(&self, offset: usize) -> Option<RecordHeader> {
        let header = self.bytes.get(offset..offset + BLOCK_BYTES)?;
        self.codec.decode_header(offset as u64, header.try_into().expect("the slice has 64 bytes"))
    }

    /// The offsets and headers of the records at or after `offset` with an ordinal above `ordinal`.
    pub(super) fn headers_after(
        &self,
        offset: usize,
        ordinal: u64,
    ) -> impl Iterator<Item = (usize, RecordHeader)> + '_ {
        let offsets = (offset..self.written_end()).step_by(BLOCK_BYTES);
        let heads = offsets.filter_map(|offset| Some((offset, self.record_header(offset)?)));
        heads.filter(move |(_, head)| head.ordinal > ordinal)
    }

    /// Whether the segment is all zeros (never written) from `offset` to its end.
    pub(super) fn is_blank_from(&self, offset: usize) -> bool {
        self.bytes[offset..self.written_end().max(offset)].iter().all(|byte| *byte == 0)
    }

    /// An offset after which the segment is all zeros. Comparing whole pages is much faster than
    /// searching the unused end of a segment for records.
    fn written_end(&self) -> usize {
        *self.written_end.get_or_init(|| {
            let is_written = |page: &[u8]| page != &[0; PAGE_BYTES][..page.len()];
            let last = self.bytes.chunks(PAGE_BYTES).rposition(is_written);
            last.map_or(0, |last| ((last + 1) * PAGE_BYTES).min(self.bytes.len()))
        })
    }

    /// Whether a truncation has removed part of the record at `offset`, or of the blank header that
    /// would show that there is no such record. A crash never shortens a preallocated file.
    pub(super) fn is_truncated_at(&self, offset: usize) -> bool {
        let bytes = self.record_header(offset).map_or(BLOCK_BYTES, |head| head.record_bytes());
        self.length < (offset + bytes).min(self.bytes.len())
    }

    /// Whether the invalid record at `offset` is a torn write: its header or a sector of its body
    /// is still zero. Written records never contain an all-zero sector (see `format.rs`).
    pub(super) fn is_torn(&self, offset: usize) -> bool {
        if self.has_unreadable {
            return false;
        }
        let is_zero = |range: std::ops::Range<usize>| self.bytes[range].iter().all(|b| *b == 0);
        // A write through a memory map writes the header's first 8 bytes last, so only they may be
        // zero. If only those 8 bytes are non-zero, an unwritten header has a bit flip.
        if is_zero(offset..offset + 8) || is_zero(offset + 8..offset + BLOCK_BYTES) {
            return true;
        }
        let Some(head) = self.record_header(offset) else { return false };
        let end = (offset + head.record_bytes()).min(self.bytes.len());
        let mut sectors = (offset / SECTOR_BYTES * SECTOR_BYTES..end).step_by(SECTOR_BYTES);
        sectors.any(|sector| is_zero(sector.max(offset)..(sector + SECTOR_BYTES).min(end)))
    }
}

/// Reads `length` bytes, retrying page by page on a media error. The flag reports unreadable pages.
fn read(file: &dyn File, length: usize, mut bytes: Vec<u8>) -> Result<(Vec<u8>, bool), Error> {
    if bytes.capacity() < length {
        // A fresh allocation gets lazily zeroed pages from the kernel.
        bytes = vec![0; length];
    }
    bytes.resize(length, 0);
    let mut has_unreadable = false;
    for (chunk, step) in bytes.chunks_mut(STEP_BYTES).enumerate() {
        match file.read_at((chunk * STEP_BYTES) as u64, step) {
            Ok(()) => continue,
            Err(error) if !error.is_data_loss() => return Err(error.into()),
            Err(_) => {}
        }
        for (page, part) in step.chunks_mut(PAGE_BYTES).enumerate() {
            let offset = chunk * STEP_BYTES + page * PAGE_BYTES;
            match file.read_at(offset as u64, part) {
                Ok(()) => {}
                Err(error) if error.is_data_loss() => {
                    part.fill(UNREADABLE);
                    has_unreadable = true;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok((bytes, has_unreadable))
}

/// The fill byte for unreadable pages, which then look neither valid nor unwritten.
const UNREADABLE: u8 = 0xEE;
const STEP_BYTES: usize = 1 << 20;
const LARGE_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;
