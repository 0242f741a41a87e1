//! Measures the free space of the WAL's disk, often enough to follow the WAL's own growth but not
//! on every write.

use std::path::Path;

use super::LogDir;
use crate::disk::Reserve;

/// The free disk space of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeBytes {
    /// The space for new data while the next segment is preallocated: the free space and half of
    /// that segment. The other half is left for deletes.
    pub for_data: u64,
    /// The space for a snapshot, which may borrow the ballast file.
    pub for_snapshot: u64,
    /// The space that the WAL may take at any time for its next segment.
    pub segment: u64,
}

/// The last measurement of the free disk space.
#[derive(Debug)]
pub(super) struct FreeSpace {
    segment_bytes: u64,
    free_bytes: u64,
    /// The bytes that may still be written before the next measurement.
    left_bytes: u64,
}

impl FreeSpace {
    pub(super) fn new(segment_bytes: u64) -> FreeSpace {
        FreeSpace { segment_bytes, free_bytes: u64::MAX, left_bytes: 0 }
    }

    pub(super) fn on_write(&mut self, bytes: usize) {
        self.left_bytes = self.left_bytes.saturating_sub(bytes as u64);
    }

    /// Makes the next [`FreeSpace::poll`] measure, because files have been written or removed.
    pub(super) fn invalidate(&mut self) {
        self.left_bytes = 0;
    }

    /// Measures the free space. Returns whether it has changed noticeably.
    pub(super) fn measure(&mut self, log_dir: &LogDir) -> bool {
        self.left_bytes = self.segment_bytes / PRECISION;
        let free = |path: &Path| Some(log_dir.disk.space(path).ok()?.free_bytes);
        // The snapshots are in the parent directory, which may be on another disk.
        let free_bytes = log_dir.dir.ancestors().take(2).filter_map(free).min().unwrap_or(u64::MAX);
        let has_changed = free_bytes.abs_diff(self.free_bytes) >= self.left_bytes;
        if has_changed {
            self.free_bytes = free_bytes;
        }
        has_changed
    }

    /// Returns the free space, and measures it if that is due. Call this once per fsync.
    pub(super) fn poll(&mut self, log_dir: &LogDir, reserve: &Reserve) -> FreeBytes {
        // Other programs use and free space too, so small writes must also lead to a measurement.
        self.left_bytes = self.left_bytes.saturating_sub(self.segment_bytes / PRECISION / SYNCS);
        if self.left_bytes == 0 {
            self.measure(log_dir);
        }
        FreeBytes {
            for_data: self.free_bytes.saturating_add(self.segment_bytes / 2),
            for_snapshot: self.free_bytes.saturating_add(reserve.lendable_bytes()),
            segment: self.segment_bytes,
        }
    }
}

/// The measurement is accurate to the segment size divided by this.
const PRECISION: u64 = 16;
/// The maximum number of fsyncs between two measurements. The sync thread also measures after 0.1 s
/// without writes, so a measurement follows within about a second at any rate.
const SYNCS: u64 = 8;
