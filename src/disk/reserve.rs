//! Disk space that a node reserves so that it can recover from a full disk.
//!
//! Taking a snapshot frees disk space, because the WAL before it can then be deleted. But the
//! snapshot needs space itself, and so do the deletes that shrink it. The `ballast` file holds that
//! space until it is needed.
//!
//! A snapshot that hits a full disk borrows the reserve ([`Reserve::lend`]). The WAL may use part
//! of it ([`Reserve::spend`]), and refills it before growing again ([`Reserve::refill`]). The WAL
//! leaves half of the reserve for snapshots, apart from the few bytes that a node needs to start.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Disk, Error, File, Result};
use crate::lock::Mutex;

/// The disk space reserved by a directory's `ballast` file.
#[derive(Debug)]
pub struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    bytes: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The current length of the ballast file. `None` if it was never created.
    reserved: Option<u64>,
    is_lent: bool,
}

impl Reserve {
    /// Opens the reserve in `dir` without growing it. Its target size is `bytes_max`, or less on a
    /// small disk.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, bytes_max: u64) -> Result<Reserve> {
        let reserved = match disk.open(&dir.join(FILE)) {
            Ok(file) => Some(file.bytes()?),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error),
        };
        let bytes = bytes_max.min(disk.space(dir)?.size_bytes / DISK_DIVISOR);
        let bytes = bytes / UNIT_BYTES * UNIT_BYTES;
        let dir = dir.to_owned();
        Ok(Reserve { disk, dir, bytes, state: Mutex::new(State { reserved, is_lent: false }) })
    }

    /// Deletes the ballast file from a directory that is no longer in use.
    pub fn discard(disk: &dyn Disk, dir: &Path) -> Result<()> {
        match disk.remove(&dir.join(FILE)) {
            Err(error) if !error.is_not_found() => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// The target size of the reserve.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn reserved_bytes(&self) -> u64 {
        self.state.lock().reserved.unwrap_or(0)
    }

    /// Grows the ballast file toward its target size. Returns false if the disk is full or a
    /// snapshot has the space; the WAL must not grow then. Creating it needs `headroom` to spare.
    pub fn refill(&self, headroom: u64) -> bool {
        let mut state = self.state.lock();
        if state.is_lent {
            return false;
        }
        let free_bytes = || self.disk.space(&self.dir).map_or(0, |space| space.free_bytes);
        if state.reserved.is_none() && free_bytes() < self.bytes.saturating_add(headroom) {
            return true;
        }
        while state.reserved.unwrap_or(0) < self.bytes {
            let reserved = state.reserved.unwrap_or(0);
            let more = (reserved + (self.bytes / STEPS).max(UNIT_BYTES)).min(self.bytes);
            match self.open_or_create().and_then(|file| file.reserve(more)) {
                Ok(()) => state.reserved = Some(more),
                Err(Error::NoSpace { .. }) => return false,
                Err(error) => {
                    tracing::debug!(%error, "cannot allocate the ballast file");
                    return true;
                }
            }
        }
        true
    }

    /// Whether a snapshot has borrowed the reserve. If so, the WAL must not use the freed space.
    pub fn is_lent(&self) -> bool {
        self.state.lock().is_lent
    }

    /// Frees the reserved disk space for a snapshot, except for what a node needs to start, until
    /// the returned guard is dropped. `None` if the space is already lent to a snapshot.
    pub fn lend(self: &Arc<Self>) -> Option<ReserveLoan> {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.is_lent, true) {
            return None;
        }
        self.shorten(&mut state, self.start_bytes());
        Some(ReserveLoan(Arc::clone(self)))
    }

    /// The disk space that [`Reserve::lend`] would free.
    pub fn lendable_bytes(&self) -> u64 {
        self.reserved_bytes().saturating_sub(self.start_bytes())
    }

    fn start_bytes(&self) -> u64 {
        START_BYTES.min(self.bytes / 4 / UNIT_BYTES * UNIT_BYTES)
    }

    /// Frees `bytes` of the reserve. Returns false if less than `remaining_min` would be left.
    pub fn spend(&self, bytes: u64, remaining_min: u64) -> bool {
        let mut state = self.state.lock();
        let left = state
            .reserved
            .and_then(|reserved| reserved.checked_sub(bytes))
            .filter(|&it| it >= remaining_min);
        left.is_some_and(|left| self.shorten(&mut state, left))
    }

    fn shorten(&self, state: &mut State, bytes: u64) -> bool {
        // Reopen the file, since it may have been deleted externally.
        let cut = || self.disk.open(&self.dir.join(FILE)).and_then(|file| file.truncate(bytes));
        let is_shorter = state.reserved.is_some_and(|reserved| reserved > bytes) && cut().is_ok();
        if is_shorter {
            state.reserved = Some(bytes);
        }
        is_shorter
    }

    fn open_or_create(&self) -> Result<Arc<dyn File>> {
        let path = self.dir.join(FILE);
        match self.disk.open(&path) {
            Err(error) if error.is_not_found() => self.disk.create(&path),
            opened => opened,
        }
    }
}

/// A guard that keeps the reserved disk space free for a snapshot until it is dropped.
#[derive(Debug)]
pub struct ReserveLoan(Arc<Reserve>);

impl Drop for ReserveLoan {
    fn drop(&mut self) {
        self.0.state.lock().is_lent = false;
    }
}

const FILE: &str = "ballast";
/// The reserve is at most the size of the disk divided by this.
const DISK_DIVISOR: u64 = 16;
/// The reserve is refilled in this many steps, so that it also claims small amounts of free space.
const STEPS: u64 = 8;
const UNIT_BYTES: u64 = 4096;
/// The reserved disk space never given to a snapshot, so a restart can create a WAL segment.
const START_BYTES: u64 = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    const DIR: &str = "/data/wal";

    fn reserve(disk: &MemDisk, bytes: u64) -> Arc<Reserve> {
        disk.create_dir(Path::new(DIR)).unwrap();
        Arc::new(Reserve::open(Arc::new(disk.clone()), Path::new(DIR), bytes).unwrap())
    }

    #[test]
    fn space_is_reserved_until_it_is_needed() {
        let disk = MemDisk::new();
        disk.set_capacity(Some(16 << 20));
        let ballast = reserve(&disk, 256 << 10);
        assert!(ballast.refill(0));
        assert_eq!((ballast.reserved_bytes(), disk.used_bytes()), (256 << 10, 256 << 10));
        assert!(ballast.spend(128 << 10, 128 << 10) && !ballast.spend(1, 128 << 10));
        let loan = ballast.lend().unwrap();
        assert_eq!(disk.used_bytes(), 64 << 10, "a node can start");
        assert!(ballast.is_lent() && ballast.lend().is_none() && !ballast.refill(0));
        drop(loan);
        disk.set_capacity(Some(100 << 10));
        assert!(!ballast.refill(0), "only partly refilled");
        assert_eq!(ballast.reserved_bytes(), 96 << 10);
        drop(ballast);
        let ballast = reserve(&disk, 256 << 10);
        assert_eq!(ballast.reserved_bytes(), 96 << 10, "survives reopening");
        Reserve::discard(&disk, Path::new(DIR)).unwrap();
        Reserve::discard(&disk, Path::new(DIR)).unwrap();
        assert!(!ballast.spend(1, 0) && disk.used_bytes() == 0);
    }

    #[test]
    fn the_ballast_is_first_created_only_with_enough_headroom() {
        let disk = MemDisk::new();
        disk.set_capacity(Some(16 << 20));
        let ballast = reserve(&disk, 1 << 30);
        assert_eq!(ballast.bytes(), 1 << 20, "capped on a small disk");
        assert!(ballast.refill(16 << 20) && ballast.reserved_bytes() == 0);
        assert!(ballast.refill(15 << 20) && ballast.reserved_bytes() == 1 << 20);
    }
}
