//! The active WAL segment, and the writer's state that is not yet durable.

use std::sync::Arc;

use super::format::Codec;
use super::next_segment::Blank;
use super::scan::Tail;
use super::{LogIo, Ordinal, Place};
use crate::disk::{self, BLOCK_BYTES, Blocks, File, Map};
use crate::raft::{HardState, Index, Term};

/// The WAL segment that is being appended to.
#[derive(Debug)]
pub(super) struct Active {
    pub(super) seq: u32,
    pub(super) bytes: u64,
    pub(super) codec: Codec,
    pub(super) file: Arc<dyn File>,
    pub(super) map: Arc<dyn Map>,
    /// The file offset at which `buffer` will be written.
    pub(super) end: usize,
    pub(super) buffer: Vec<u8>,
    /// The bytes already written to the disk block that contains offset `end`.
    pub(super) blocks: Blocks,
}

/// WAL writer state for records that are not yet durable.
#[derive(Debug, Default)]
pub(super) struct Undone {
    /// The log state as of the last fsync.
    pub(super) synced: State,
    /// Records whose write failed on a full disk. They are carried over to the next segment.
    pub(super) carried: Vec<Tail>,
    /// The ordinal of the last encoded record.
    pub(super) taken: Ordinal,
    /// The on-disk entry locations of each batch not yet reported as durable.
    pub(super) located: Vec<(Ordinal, Vec<Place>)>,
    /// A pending purge of entries below this index. It is deferred if the mark cannot be written.
    pub(super) purge_below: Option<Index>,
}

/// The state repeated at the start of each segment, and the `body_crc` of the last record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    pub(super) hard: HardState,
    pub(super) snapshot: Option<(Index, Term)>,
    pub(super) last: (Index, Term),
    pub(super) crc: u32,
}

impl Active {
    /// Wraps a segment written up to offset `end`. `blocks` holds its last, partial block.
    pub(super) fn new(seq: u32, codec: Codec, blank: Blank, end: usize, blocks: Blocks) -> Active {
        let Blank { file, map, bytes, .. } = blank;
        Active { seq, bytes, codec, file, map, end, buffer: Vec::new(), blocks }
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
        match io {
            LogIo::Write => {
                self.blocks.extend(&self.buffer);
                let first = self.end / BLOCK_BYTES * BLOCK_BYTES;
                // The padding is harmless: the file is already zeroed past `end`.
                self.file.write_durable(first as u64, self.blocks.padded())?;
                self.blocks.keep_last(BUFFER_BYTES_KEPT);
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
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        Ok(())
    }

    /// Removes and decodes the buffered records, so they can be rewritten to another segment.
    pub(super) fn take_unwritten(&mut self) -> Vec<Tail> {
        let (mut records, mut offset) = (Vec::new(), self.end);
        let buffer = std::mem::take(&mut self.buffer);
        let mut rest = &buffer[..];
        while let Some((header, after)) = rest.split_first_chunk() {
            let head = self.codec.head(offset as u64, header).expect("encoded for this offset");
            let (body, next) = after.split_at(head.record_bytes() - header.len());
            let body = self.codec.plain(body, head.body_bytes as usize);
            let place = Place { segment: self.seq, offset: offset as u32 };
            records.push(Tail { head, place, body });
            offset += head.record_bytes();
            rest = next;
        }
        records
    }
}

/// The encoding buffer shrinks to this after a large batch.
pub(super) const BUFFER_BYTES_KEPT: usize = 4 << 20;
