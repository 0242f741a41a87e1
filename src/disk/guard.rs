//! Detects that a locked directory was deleted, moved or replaced.
//!
//! A node keeps writing to its open files, but creates and removes files by path. Once that path
//! leads elsewhere, the open files no longer make a write durable, and the files at the path belong
//! to someone else.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Error, Result};

/// Remembers the first file that was locked through a disk.
#[derive(Debug, Default)]
pub struct DirGuard {
    /// The descriptor outlasts the lock, so that no other file can get the inode number.
    locked: OnceLock<(PathBuf, fs::File)>,
    is_displaced: AtomicBool,
}

impl DirGuard {
    /// Checks that the path of the locked file still leads to it. The first failure is permanent.
    ///
    /// # Errors
    /// [`Error::Displaced`]. Other errors are left to the operation that follows.
    pub fn check(&self) -> Result<()> {
        let Some((path, file)) = self.locked.get() else { return Ok(()) };
        if self.is_displaced() || leads_elsewhere(path, file) {
            self.is_displaced.store(true, Ordering::Relaxed);
            return Err(Error::Displaced { path: path.clone() });
        }
        Ok(())
    }

    /// Whether a check has failed. Performs no I/O.
    pub fn is_displaced(&self) -> bool {
        self.is_displaced.load(Ordering::Relaxed)
    }

    pub(super) fn on_lock(&self, path: &Path, file: &fs::File) -> io::Result<()> {
        let file = file.try_clone()?;
        self.locked.get_or_init(|| (path.to_owned(), file));
        Ok(())
    }
}

fn leads_elsewhere(path: &Path, file: &fs::File) -> bool {
    match (fs::metadata(path), file.metadata()) {
        (Ok(found), Ok(own)) => (found.dev(), found.ino()) != (own.dev(), own.ino()),
        (Err(error), _) | (_, Err(error)) => matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{CountedDisk, Disk, OsDisk};

    #[test]
    fn no_operation_reaches_a_directory_that_has_replaced_the_locked_one() {
        let root = tempfile::tempdir().unwrap();
        let [dir, file, new] = ["dir", "dir/file", "dir/new"].map(|it| root.path().join(it));
        let disk = CountedDisk::default();
        disk.create_dir(&dir).unwrap();
        // The node's last snapshot is written after its WAL was closed.
        drop(disk.lock(&dir.join("LOCK")).unwrap());
        disk.create(&file).unwrap();

        fs::rename(&dir, root.path().join("former")).unwrap();
        OsDisk.create_dir(&dir).unwrap();
        let _lock = OsDisk.lock(&dir.join("LOCK")).unwrap();
        fs::write(&file, "restored").unwrap();
        let results = [
            disk.create_dir(&new),
            disk.create(&file).map(drop),
            disk.open(&file).map(drop),
            disk.rename(&file, &new),
            disk.remove(&file),
            disk.remove_dir(&dir),
            disk.sync_dir(&dir),
            disk.lock(&new).map(drop),
            disk.list(&dir).map(drop),
            disk.list_dirs(&dir).map(drop),
        ];
        assert!(results.iter().all(|it| matches!(it, Err(Error::Displaced { .. }))), "{results:?}");
        assert_eq!(OsDisk.list(&dir).unwrap(), ["LOCK", "file"]);
        assert_eq!(fs::read(&file).unwrap(), b"restored");
    }

    #[test]
    fn a_directory_that_is_moved_back_stays_displaced() {
        let root = tempfile::tempdir().unwrap();
        let [dir, away] = ["dir", "away"].map(|it| root.path().join(it));
        let disk = CountedDisk::default();
        disk.create_dir(&dir).unwrap();
        let _lock = disk.lock(&dir.join("LOCK")).unwrap();
        disk.guard().check().unwrap();
        fs::rename(&dir, &away).unwrap();
        disk.guard().check().unwrap_err();
        fs::rename(&away, &dir).unwrap();
        disk.guard().check().unwrap_err();
    }
}
