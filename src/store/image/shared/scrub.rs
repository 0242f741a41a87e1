//! Verifies the shared files of a running node, which snapshots reuse without reading them.

use std::path::PathBuf;

use super::file::{FileId, FileSet};
use crate::store::image::files::Dir;
use crate::store::{Error, corruption};

/// One pass over the shared files of all snapshots. The caller sets the pace.
pub struct Scrub {
    dir: Dir,
    left: Vec<(FileId, FileSet)>,
}

/// The result of verifying one file.
pub struct ScrubStep {
    pub bytes: u64,
    /// Whether the newest snapshot has lost the file, and must be rewritten.
    pub needs_snapshot: bool,
}

impl Dir {
    /// The shared files of the newest snapshot that have been deleted or truncated. This reads only
    /// their lengths.
    pub fn missing_files(&self) -> Vec<PathBuf> {
        let newest = || self.list().ok()?.into_iter().next().map(|(_, path)| path);
        let Some(snapshot) = newest() else { return Vec::new() };
        let Ok(Some(list)) = self.file_list(&snapshot) else { return Vec::new() };
        let missing = list.files.iter().filter_map(|id| {
            let path = id.path(self, list.set);
            let is_missing = match self.disk.open(&path).and_then(|file| file.bytes()) {
                Ok(bytes) => bytes != u64::from(id.bytes) && bytes != id.bytes_with_parity(),
                Err(error) => error.is_not_found(),
            };
            is_missing.then_some(path)
        });
        let missing: Vec<_> = missing.collect();
        // A received snapshot may have replaced this one in the meantime.
        if missing.is_empty() || newest() == Some(snapshot) { missing } else { Vec::new() }
    }

    /// Starts a pass over the files that the snapshots reference now, and their second copies.
    pub fn scrub(&self) -> Scrub {
        let mut left = self.referenced_files().concat();
        let copies = left.iter().map(|&(file, set)| (file, set.other()));
        let copies: Vec<_> = copies.filter(|(file, set)| file.open(self, *set).is_ok()).collect();
        left.extend(copies);
        left.sort_unstable();
        left.dedup();
        Scrub { dir: self.with_low_priority(), left }
    }
}

impl Iterator for Scrub {
    type Item = ScrubStep;

    fn next(&mut self) -> Option<ScrubStep> {
        let (file_id, set) = self.left.pop()?;
        let needs_snapshot = self.is_lost(&file_id, set)
            && self.dir.referenced_files().first().is_some_and(|it| it.contains(&(file_id, set)));
        if needs_snapshot {
            let path = file_id.path(&self.dir, set);
            corruption::record();
            tracing::warn!(?path, "rewriting a corrupt snapshot file: check the disk");
        }
        Some(ScrubStep { bytes: file_id.bytes.into(), needs_snapshot })
    }
}

impl Scrub {
    /// Verifies a file, and corrects it if necessary. Returns true if it remains corrupt.
    fn is_lost(&self, file_id: &FileId, set: FileSet) -> bool {
        let is_corrupt = || file_id.verify(&self.dir, set).is_err_and(|error| error.is_lost());
        if !is_corrupt() {
            return false;
        }
        if let Err(Error::Corrupt { .. }) = file_id.correct(&self.dir, set)
            && !self.is_last_copy(file_id, set)
        {
            // A later snapshot would reuse the file. If this fails, the next pass tries again.
            let _ = self.dir.unlink(&file_id.name(set));
        }
        is_corrupt()
    }

    /// Whether the store may depend on the intact values in this corrupt file.
    fn is_last_copy(&self, file_id: &FileId, set: FileSet) -> bool {
        let newest = self.dir.referenced_files().into_iter().next().unwrap_or_default();
        // A file that cannot be opened, for example for lack of descriptors, proves nothing.
        let may_be_needed = newest.is_empty() || newest.iter().any(|(it, _)| it == file_id);
        may_be_needed && file_id.verify(&self.dir, set.other()).is_err()
    }
}
