//! What the store's next snapshot has to write, and what memory compactions could free on disk.
//!
//! A snapshot writes its new files before it removes the replaced ones. A compaction therefore
//! needs disk space for the values that it copies out of files, and frees space only afterward.

use crate::store::Store;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::shard_writer::ShardWriter;

impl Store {
    /// The size of the long values that have no final file yet.
    pub fn unwritten_value_bytes(&self) -> u64 {
        self.space.extent_bytes - self.space.written_bytes
    }

    /// The most that the next snapshot writes if it reuses the files of the newest one.
    pub fn unwritten_bytes(&self) -> u64 {
        let arenas = self.space.sum(ShardWriter::unwritten_arena_bytes);
        with_parity(self.unwritten_value_bytes() + arenas + self.metadata_bytes())
    }

    /// The disk space in which a compaction can replace any one file, and more in a large store.
    pub fn reclaim_step_bytes(&self) -> u64 {
        let step = (self.space.extent_bytes / STEP_DIVISOR).max(VALUE_FILE_BYTES);
        step.min(self.space.written_bytes)
    }

    /// Estimates the bytes in the store's files that no readable revision needs.
    pub fn estimated_garbage_bytes(&self) -> u64 {
        self.space.sum(|writer| self.shard_garbage_bytes(writer)) + self.space.abandoned_bytes
    }

    pub(super) fn shard_garbage_bytes(&self, writer: &ShardWriter) -> u64 {
        self.expired_bytes(writer) + writer.values().known_garbage_bytes()
    }

    /// Accounts for the files that a completed checkpoint has written, and the values it evicted.
    pub fn on_checkpoint(&mut self) {
        self.space.writers_mut().iter_mut().for_each(ShardWriter::on_written);
        self.space.measure();
        self.measure_retired();
    }

    /// Accounts for the values that an incomplete checkpoint has evicted.
    pub fn on_eviction(&mut self) {
        if self.unevicted_bytes() > 0 {
            self.space.measure();
        }
    }
}

/// An upper bound on the disk space of shared files with this much content.
pub const fn with_parity(bytes: u64) -> u64 {
    bytes + bytes / 32
}

/// The disk space of the largest file that holds more than one value.
pub const VALUE_FILE_BYTES: u64 = with_parity(EXTENT_BYTES as u64);
/// Each step also rewrites a shard's arena, so a step grows with the store.
const STEP_DIVISOR: u64 = 32;
