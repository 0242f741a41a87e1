//! Removes old and unfinished snapshots, and measures the disk space that they take.

use crate::raft::Index;
use crate::store::Error;
use crate::store::image::disk_usage::with_parity;
use crate::store::image::files::space::Purpose;
use crate::store::image::files::{Dir, TEMPORARY};
use crate::store::image::shared::key_copies::KeyFileBytes;

/// What a snapshot directory holds besides its newest snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Remainder {
    /// The size of the files that only the older snapshots use.
    pub older_bytes: u64,
    /// Whether a backup or a transfer keeps unused files from being removed.
    pub is_pinned: bool,
    pub key_files: KeyFileBytes,
}

impl Dir {
    pub fn remainder(&self) -> Remainder {
        let is_pinned = self.pins.as_ref().is_some_and(|pins| pins.has_deferred());
        Remainder { older_bytes: self.older_bytes(), is_pinned, key_files: self.key_file_bytes() }
    }

    /// Removes the unused files that a backup or a transfer has released.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn remove_released(&self) -> Result<(), Error> {
        let has_released = self.pins.as_ref().is_some_and(|pins| pins.has_released());
        if has_released { self.remove_unused() } else { Ok(()) }
    }

    /// The size of the files that only the older snapshots use.
    pub(crate) fn older_bytes(&self) -> u64 {
        self.sizes().iter().skip(1).sum::<u64>().saturating_sub(self.common_bytes())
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

    /// Whether a snapshot of this size needs the space that [`Dir::discard_shared_files`] frees.
    pub(crate) fn fits_only_after_discarding(&self, bytes: u64) -> bool {
        let (needed, available) = (with_parity(bytes), self.available_bytes());
        if needed > available {
            return needed - available <= self.retained_bytes();
        }
        // The older snapshots count as available, but they stay while the newest one is corrupt.
        let newest = self.list().unwrap_or_default().into_iter().next();
        needed > available.saturating_sub(self.older_bytes())
            && newest.is_some_and(|(_, path)| self.verify(&path).is_err_and(|it| it.is_lost()))
    }

    /// Removes all keys and values of a stopped node whose state a peer can replace. The main
    /// file of the newest snapshot stays, so that the next start repairs it from other nodes.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn discard_shared_files(&self) -> Result<(), Error> {
        self.retain(1)?;
        self.shared_names()?.iter().try_for_each(|name| self.unlink(name))?;
        self.sync()
    }

    /// Whether the newest snapshot has lost all its shared files.
    pub(crate) fn is_discarded(&self) -> bool {
        let newest = self.referenced_files().into_iter().next().unwrap_or_default();
        !newest.is_empty() && newest.iter().all(|(file, set)| file.open(self, *set).is_err())
    }

    /// Removes temporary files. Complete shared files that no snapshot references are kept, so that
    /// an interrupted transfer can reuse them, unless the disk is low on space.
    pub(crate) fn remove_unfinished(&self) -> Result<(), Error> {
        self.remove_temporary()?;
        if self.fits(Purpose::UnusedFiles, 0) { Ok(()) } else { self.remove_unused() }
    }

    /// Removes all snapshots. An interrupted restore may have left one with a higher index.
    pub(crate) fn clear(&self) -> Result<(), Error> {
        self.remove_temporary().and_then(|()| self.retain(0)).map(drop)
    }

    pub(crate) fn remove_temporary(&self) -> Result<(), Error> {
        let names = self.names()?;
        let mut unfinished = names.iter().filter(|name| name.ends_with(TEMPORARY));
        unfinished.try_for_each(|name| self.remove(&self.path.join(name)))
    }

    /// Removes all but the `count` newest snapshots. Returns the indexes of the remaining
    /// snapshots, newest first.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn retain(&self, count: usize) -> Result<Vec<Index>, Error> {
        // A remaining copy could bring a removed snapshot back.
        self.release_main_copy()?;
        let all = self.list()?;
        for (_, path) in all.iter().skip(count) {
            self.remove(path)?;
        }
        self.remove_unused()?;
        Ok(all.into_iter().take(count).map(|(index, _)| index).collect())
    }
}
