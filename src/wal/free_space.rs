//! Measures the free space of the WAL's disk, often enough to follow the WAL's own growth but not
//! on every write.

use super::LogDir;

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

    /// Measures the free space. Returns whether it has changed noticeably.
    pub(super) fn measure(&mut self, log_dir: &LogDir) -> bool {
        self.left_bytes = self.segment_bytes / PRECISION;
        let free_bytes = log_dir.disk.space(&log_dir.dir).map_or(u64::MAX, |it| it.free_bytes);
        let has_changed = free_bytes.abs_diff(self.free_bytes) >= self.left_bytes;
        if has_changed {
            self.free_bytes = free_bytes;
        }
        has_changed
    }

    /// The space for new data while the next segment is preallocated: the free space and half of
    /// that segment. The other half is left for deletes. Call this once per fsync.
    pub(super) fn headroom_bytes(&mut self, log_dir: &LogDir) -> u64 {
        // Other programs use and free space too, so small writes must also lead to a measurement.
        self.left_bytes = self.left_bytes.saturating_sub(self.segment_bytes / PRECISION / SYNCS);
        if self.left_bytes == 0 {
            self.measure(log_dir);
        }
        self.free_bytes.saturating_add(self.segment_bytes / 2)
    }
}

/// The measurement is accurate to the segment size divided by this.
const PRECISION: u64 = 16;
/// The maximum number of fsyncs between two measurements.
const SYNCS: u64 = 32;
