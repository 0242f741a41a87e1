//! Gives the main file of the newest snapshot a second copy if nothing else on the node could
//! replace it, as after a restore or on a full disk.
//!
//! A member without a main file must fetch a whole snapshot. Without the copy, corruption on every
//! member would therefore keep the cluster down. See also `key_copies`.

use std::path::{Path, PathBuf};

use super::{describe, index_of, name};
use crate::raft::Index;
use crate::store::image::files::space::Purpose;
use crate::store::image::files::{COPY_SUFFIX, Dir, FileGroup, Pace, SequentialReader};
use crate::store::image::format::Decoder;
use crate::store::{Error, corruption};

impl Dir {
    /// Creates, replaces or removes the copy as needed. The WAL has the entries after `log_base`.
    pub(crate) fn update_main_copy(&self, log_base: Index, pace: &Pace) -> Result<(), Error> {
        if log_base == Index(0) {
            // The WAL is complete, or a starting node has yet to report its base.
            return Ok(());
        }
        let mut usable = self.list()?;
        usable.retain(|(index, _)| *index >= log_base);
        let Some((index, path)) = usable.first() else { return self.repair_main_file() };
        if usable.len() > 1 || !self.fits(Purpose::ExistingCopies, 0) {
            return self.release_main_copy().map(drop);
        }
        if self.digest(&self.copy_path(*index)).ok() == Some(self.digest(path)?) {
            return Ok(());
        }
        let mut source = SequentialReader::open(self, path)?;
        let bytes = source.len;
        if bytes > COPY_BYTES_MAX || !self.admit_copy(2 * bytes) {
            return Ok(());
        }
        describe(source.clone().into(), false)?;
        self.remove_main_copy()?;
        let mut copy = FileGroup::optional(self, pace.clone()).create(&copy_name(*index))?;
        copy.copy_from(&mut source, bytes)?;
        copy.sync()?;
        copy.publish_as(&copy_name(*index)).map(drop)
    }

    /// Replaces the newest main file with its copy, if only the copy is intact.
    pub(crate) fn repair_main_file(&self) -> Result<(), Error> {
        let Some((index, error)) = self.lost_main_file()? else { return Ok(()) };
        corruption::record();
        tracing::warn!(%error, "using the second copy of a snapshot file: check the disk");
        self.disk.rename(&self.copy_path(index), &self.path.join(name(index)))?;
        self.sync()
    }

    /// Like [`Dir::list`], but with the copy in the place of a lost main file. Offline commands use
    /// this, because they must not change the directory.
    pub(crate) fn list_with_copy(&self) -> Result<Vec<(Index, PathBuf)>, Error> {
        let mut all = self.list()?;
        if let Some((index, _)) = self.lost_main_file()? {
            all.retain(|(other, _)| *other != index);
            all.insert(0, (index, self.copy_path(index)));
        }
        Ok(all)
    }

    /// Verifies the newest main file and its copy, which the next update replaces if it is corrupt.
    /// Returns whether the snapshot must be rewritten.
    pub(crate) fn scrub_main_file(&self) -> Result<bool, Error> {
        self.repair_main_file()?;
        let copy = self.main_copy_index().map(|index| self.verify_main(&self.copy_path(index)));
        if let Some(Err(Error::Corrupt { .. })) = copy {
            self.remove_main_copy()?;
        }
        let newest = self.list()?.first().map(|(index, _)| self.verify_main_file(*index));
        let Some(Err(error @ Error::Corrupt { .. })) = newest else { return Ok(false) };
        corruption::record();
        tracing::warn!(%error, "rewriting a corrupt snapshot file: check the disk");
        Ok(true)
    }

    /// Verifies a snapshot's main file, unless it is so large that this would take long.
    pub(crate) fn verify_main_file(&self, index: Index) -> Result<(), Error> {
        let path = self.path.join(name(index));
        let is_small = SequentialReader::open(self, &path).is_ok_and(|it| it.len <= COPY_BYTES_MAX);
        if is_small { self.verify_main(&path) } else { Ok(()) }
    }

    /// Like [`Dir::remove_main_copy`], but keeps the contents if the original is corrupt.
    pub(crate) fn release_main_copy(&self) -> Result<bool, Error> {
        self.repair_main_file().and_then(|()| self.remove_main_copy())
    }

    /// Durably removes the copy, and returns whether there was one.
    pub(crate) fn remove_main_copy(&self) -> Result<bool, Error> {
        let Some(index) = self.main_copy_index() else { return Ok(false) };
        self.unlink(&copy_name(index))?;
        self.sync().map(|()| self.main_copy_index().is_none())
    }

    pub(crate) fn main_copy_bytes(&self) -> u64 {
        let open = |index| SequentialReader::open(self, &self.copy_path(index)).ok();
        self.main_copy_index().and_then(open).map_or(0, |copy| copy.len)
    }

    /// The index and the error of the newest main file, if only its copy is intact.
    fn lost_main_file(&self) -> Result<Option<(Index, Error)>, Error> {
        let Some(index) = self.main_copy_index() else { return Ok(None) };
        if self.list()?.iter().any(|(other, _)| *other > index) {
            return Ok(None);
        }
        let error = self.verify_main(&self.path.join(name(index))).err().filter(Error::is_lost);
        Ok(error.filter(|_| self.verify_main(&self.copy_path(index)).is_ok()).map(|it| (index, it)))
    }

    fn verify_main(&self, path: &Path) -> Result<(), Error> {
        describe(Decoder::open(self, path)?, false).map(drop)
    }

    fn copy_path(&self, index: Index) -> PathBuf {
        self.path.join(copy_name(index))
    }

    fn main_copy_index(&self) -> Option<Index> {
        self.names().ok()?.iter().find_map(|name| index_of(name.strip_suffix(COPY_SUFFIX)?))
    }
}

fn copy_name(index: Index) -> String {
    name(index) + COPY_SUFFIX
}

/// A larger main file holds a whole store, at a feature level without shared files.
const COPY_BYTES_MAX: u64 = 256 << 20;
