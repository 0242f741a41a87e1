//! Detects that a locked directory was deleted, moved or replaced.
//!
//! A node keeps writing to its open files, but creates and removes files by path. Once that path
//! leads elsewhere, the open files no longer make a write durable, and the files at the path belong
//! to someone else. The deletion of a required file, such as a WAL segment, has the same effect.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Error, Result};
use crate::lock::Mutex;

/// Remembers the first file that was locked through a disk.
#[derive(Debug, Default)]
pub struct DirGuard {
    /// The descriptor outlasts the lock, so that no other file can get the inode number.
    locked: OnceLock<(PathBuf, fs::File)>,
    /// A path leaves this set before the disk removes it, so a missing one was removed by others.
    required: Mutex<BTreeSet<PathBuf>>,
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

    /// Checks that the required files exist. If not, the directory counts as displaced, and the
    /// result is the first missing file.
    pub fn check_required(&self) -> Option<PathBuf> {
        let is_missing = |path: &Path| matches!(path.try_exists(), Ok(false));
        // The copy keeps a slow file system from delaying the WAL, which needs the mutex.
        let mut candidates = self.required.lock().clone();
        candidates.retain(|path| is_missing(path));
        let required = self.required.lock();
        let missing = candidates.into_iter().find(|it| required.contains(it) && is_missing(it))?;
        self.is_displaced.store(true, Ordering::Relaxed);
        Some(missing)
    }

    /// Whether a check has failed. Performs no I/O.
    pub fn is_displaced(&self) -> bool {
        self.is_displaced.load(Ordering::Relaxed)
    }

    pub(super) fn require(&self, path: &Path) {
        if path.exists() {
            self.required.lock().insert(path.to_owned());
        }
    }

    pub(super) fn release(&self, path: &Path) {
        self.required.lock().retain(|it| !it.starts_with(path));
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
    fn a_required_file_is_missed_only_if_another_process_has_removed_it() {
        let root = tempfile::tempdir().unwrap();
        let disk = CountedDisk::default();
        let _lock = disk.lock(&root.path().join("LOCK")).unwrap();
        disk.create_dir(&root.path().join("dir")).unwrap();
        let files = ["removed", "renamed", "dir/file", "lost"].map(|it| root.path().join(it));
        for file in &files {
            disk.create(file).unwrap();
            disk.require(file);
        }
        disk.remove(&files[0]).unwrap();
        disk.rename(&files[1], &root.path().join("other")).unwrap();
        disk.remove_dir(&root.path().join("dir")).unwrap();
        assert_eq!(disk.guard().check_required(), None);

        fs::remove_file(&files[3]).unwrap();
        assert_eq!(disk.guard().check_required().as_ref(), Some(&files[3]));
        disk.guard().check().unwrap_err();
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
