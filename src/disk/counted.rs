//! I/O counters for the real disk, used to report the progress of a long recovery and to detect
//! whether it has stalled.
//!
//! Counting costs one atomic addition per call. Reads through a memory map are not counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::guard::DirGuard;

/// The I/O counters of a [`CountedDisk`].
#[derive(Debug, Default)]
pub struct IoCounters {
    operations: AtomicU64,
    read_bytes: AtomicU64,
    announced_bytes: AtomicU64,
}

impl IoCounters {
    /// The number of completed file operations.
    pub fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    /// The bytes read so far, and the total that recovery announced it would read.
    pub fn read_bytes(&self) -> (u64, u64) {
        (self.read_bytes.load(Ordering::Relaxed), self.announced_bytes.load(Ordering::Relaxed))
    }

    pub(super) fn step(&self) {
        self.operations.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn read(&self, bytes: usize) {
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn announce(&self, bytes: u64) {
        self.announced_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The real disk of a running node. It has I/O counters, and rejects every operation on a path once
/// the directory that the node has locked is displaced.
#[derive(Clone, Debug, Default)]
pub struct CountedDisk {
    counters: Arc<IoCounters>,
    guard: Arc<DirGuard>,
}

impl CountedDisk {
    /// The I/O counters, which clones of this disk share.
    pub fn counters(&self) -> &Arc<IoCounters> {
        &self.counters
    }

    /// The guard, which clones of this disk share.
    pub fn guard(&self) -> &Arc<DirGuard> {
        &self.guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Disk;

    #[test]
    fn only_successful_reads_count_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let disk = CountedDisk::default();
        let path = dir.path().join("file");
        disk.announce(&|| 10);
        let file = disk.create(&path).unwrap();
        file.write_at(0, b"0123456789").unwrap();
        let before = disk.counters().operations();
        disk.clone().open(&path).unwrap().read_at(3, &mut [0; 7]).unwrap();
        assert!(file.read_at(9, &mut [0; 2]).is_err(), "a read past the end fails");
        assert_eq!(disk.counters().read_bytes(), (7, 10));
        assert_eq!(disk.counters().operations(), before + 2);
    }
}
