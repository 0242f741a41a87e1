//! The active WAL segment, and its buffer of records that are not yet written.
//!
//! The first write to an allocated block changes file system metadata, which costs a second device
//! flush. Zeroing the block beforehand avoids that, but writes it twice. Blocks are therefore
//! zeroed only while most appends are smaller than the journal write that each would cause.
//!
//! Old segments are not recycled instead: recovery tells a torn write from corruption by the
//! sectors that are still zero (see `scan.rs`).

use std::sync::Arc;

use super::format::Codec;
use super::next_segment::BlankSegment;
use super::scan::TailRecord;
use super::{EntryLocation, LogIo};
use crate::disk::{self, AlignedBuffer, BLOCK_BYTES, File, Map};

/// The WAL segment that is being appended to.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub(super) seq: u32,
    pub(super) bytes: u64,
    pub(super) codec: Codec,
    pub(super) file: Arc<dyn File>,
    pub(super) map: Arc<dyn Map>,
    /// The file offset at which `buffer` will be written.
    pub(super) end: usize,
    pub(super) buffer: Vec<u8>,
    /// The bytes already written to the disk block that contains offset `end`.
    pub(super) blocks: AlignedBuffer,
    /// The offset up to which zeros have been written.
    zeroed: u64,
    /// One bit for each of the last eight appends, which is set if the append was large.
    large_appends: u8,
}

impl ActiveSegment {
    /// Wraps a segment written up to offset `end`. `blocks` holds its last, partial block.
    pub(super) fn new(
        seq: u32,
        codec: Codec,
        blank: BlankSegment,
        end: usize,
        blocks: AlignedBuffer,
    ) -> ActiveSegment {
        let BlankSegment { file, map, bytes, zeroed, .. } = blank;
        let buffer = Vec::new();
        ActiveSegment {
            seq,
            bytes,
            codec,
            file,
            map,
            end,
            buffer,
            blocks,
            zeroed,
            large_appends: 0,
        }
    }

    /// Whether `bytes` more bytes fit in the segment.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        (self.end + self.buffer.len() + bytes) as u64 <= self.bytes
    }

    /// Writes and fsyncs the buffered records. After an error the segment must not be written.
    pub(super) fn sync(&mut self, io: LogIo) -> disk::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.zero_ahead()?;
        let io = if self.map.is_writable() { io } else { LogIo::Write };
        match io {
            LogIo::Write => {
                self.blocks.extend(&self.buffer);
                let first = self.end / BLOCK_BYTES * BLOCK_BYTES;
                // Zero padding is harmless: the rest of the segment file is already all zeros.
                self.file.write_durable(first as u64, self.blocks.padded())?;
                self.blocks.keep_last(BUFFER_BYTES_RETAINED);
            }
            LogIo::Map if self.map.write_at(self.end, &self.buffer) => {
                self.map.sync(self.end, self.buffer.len())?;
            }
            LogIo::Map => {
                self.file.write_at(self.end as u64, &self.buffer)?;
                self.file.sync()?;
            }
        }
        self.end += self.buffer.len();
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_RETAINED);
        Ok(())
    }

    /// Writes zeros ahead of the records in a segment that was not zeroed completely, so that only
    /// one append in many changes file system metadata. A large write amortizes that cost itself.
    /// A small append among large ones gets no zeros, because those would fill most of the blocks.
    fn zero_ahead(&mut self) -> disk::Result<()> {
        let is_large = self.buffer.len() >= LARGE_APPEND_BYTES;
        self.large_appends = (self.large_appends << 1) | u8::from(is_large);
        let are_small = !is_large && self.large_appends.count_ones() <= LARGE_APPENDS_MAX;
        // The block that contains `end` holds durable records.
        let from = self.zeroed.max(self.end.next_multiple_of(BLOCK_BYTES) as u64);
        let needed = (self.end + self.buffer.len()).next_multiple_of(BLOCK_BYTES) as u64;
        // Zeros would extend a truncated file, and so prevent the SIGBUS that stops the node.
        if needed > from && are_small && self.file.bytes()? >= self.bytes {
            let to = needed.max(from + ZERO_AHEAD_BYTES).min(self.bytes);
            self.file.write_zeros(from..to)?;
            self.zeroed = to;
        }
        Ok(())
    }

    /// Removes and decodes the buffered records, so they can be rewritten to another segment.
    pub(super) fn take_unwritten(&mut self) -> Vec<TailRecord> {
        let mut records = Vec::new();
        let mut offset = self.end;
        let buffer = std::mem::take(&mut self.buffer);
        let mut rest = &buffer[..];
        while let Some((header, after)) = rest.split_first_chunk() {
            let head =
                self.codec.decode_header(offset as u64, header).expect("buffered records decode");
            let (body, next) = after.split_at(head.record_bytes() - header.len());
            let body = self.codec.unmask(body, head.body_bytes as usize);
            let location = EntryLocation { segment: self.seq, offset: offset as u32 };
            records.push(TailRecord { head, location, body });
            offset += head.record_bytes();
            rest = next;
        }
        records
    }
}

/// The capacity to which a segment's write buffers shrink after a large batch of records.
pub(super) const BUFFER_BYTES_RETAINED: usize = 4 << 20;
/// The number of bytes that are zeroed at a time ahead of the records.
const ZERO_AHEAD_BYTES: u64 = 256 << 10;
/// The size from which an append is written to blocks that have not been zeroed.
const LARGE_APPEND_BYTES: usize = 12 << 10;
/// Nothing is zeroed while more than this many of the last eight appends were large.
const LARGE_APPENDS_MAX: u32 = 3;
