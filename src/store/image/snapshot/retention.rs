//! Removes old and unfinished snapshots, and estimates the disk space for a new one.

use crate::disk::Space;
use crate::raft::Index;
use crate::store::Error;
use crate::store::image::files::{Dir, TEMPORARY};

impl Dir {
    /// Estimates the space for a new snapshot: free space, reserved space and older snapshots.
    pub fn available_bytes(&self) -> u64 {
        let older = self.sizes().iter().skip(1).sum::<u64>().saturating_sub(self.common_bytes());
        let reserved = self.reserve.as_ref().map_or(0, |reserve| reserve.reserved_bytes());
        self.free_bytes().saturating_add(reserved).saturating_add(older)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        let disk_space = self.path.ancestors().find_map(|path| self.disk.space(path).ok());
        disk_space.map_or(u64::MAX, |space| space.free_bytes)
    }

    /// The size of each snapshot with its shared files, newest first; 0 if it is unreadable.
    pub(crate) fn sizes(&self) -> Vec<u64> {
        let all = self.list().unwrap_or_default();
        all.iter().map(|(_, path)| self.total_bytes(path).unwrap_or(0)).collect()
    }

    /// Removes all but the newest snapshot, if that one is intact. Returns whether any was removed.
    pub(crate) fn remove_older(&self) -> Result<bool, Error> {
        let all = self.list()?;
        let is_intact = all.len() > 1 && self.verify(&all[0].1).is_ok();
        if is_intact {
            self.retain(1)?;
        }
        Ok(is_intact)
    }

    /// Removes temporary files. Complete shared files that no snapshot references are kept, so that
    /// an interrupted transfer can reuse them, unless the disk is low on space.
    pub(crate) fn remove_unfinished(&self) -> Result<(), Error> {
        let names = self.names()?;
        let mut unfinished = names.iter().filter(|name| name.ends_with(TEMPORARY));
        unfinished.try_for_each(|name| self.remove(&self.path.join(name)))?;
        let is_short = |space: Space| space.free_bytes < (space.size_bytes / 4).min(AMPLE_BYTES);
        if self.disk.space(&self.path).is_ok_and(is_short) { self.remove_unused() } else { Ok(()) }
    }

    /// Removes all but the `count` newest snapshots. Returns the indexes of the remaining
    /// snapshots, newest first.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn retain(&self, count: usize) -> Result<Vec<Index>, Error> {
        let all = self.list()?;
        for (_, path) in all.iter().skip(count) {
            self.remove(path)?;
        }
        self.remove_unused()?;
        Ok(all.into_iter().take(count).map(|(index, _)| index).collect())
    }
}

/// The free disk space above which the disk is not low on space: enough to rewrite the entire WAL.
const AMPLE_BYTES: u64 = 8 << 30;
