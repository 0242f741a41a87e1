//! Detects that a locked directory was deleted, moved or replaced.
//!
//! A node keeps writing to its open files, but creates and removes files by path. Once that path
//! leads elsewhere, the open files no longer make a write durable, and the files at the path belong
//! to someone else. The deletion of a required file, such as a WAL segment, has the same effect.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Error, Result, parent};
use crate::lock::Mutex;

/// Remembers the directory of the first file that was locked through a disk.
#[derive(Debug, Default)]
pub struct DirGuard {
    locked: OnceLock<LockedDir>,
    /// A path leaves this map before the disk removes it, so a missing one was removed by others.
    required: Mutex<BTreeMap<PathBuf, FileId>>,
    is_displaced: AtomicBool,
}

#[derive(Debug)]
struct LockedDir {
    lock_path: PathBuf,
    dir_id: FileId,
    lock_id: FileId,
    /// These outlast the lock, so that no other file can get their inode numbers.
    _descriptors: [fs::File; 2],
}

/// A device and an inode number.
type FileId = (u64, u64);

impl DirGuard {
    /// Checks that the path of the locked directory still leads to it, and that no other process
    /// has locked it with a new file. The first failure is permanent.
    ///
    /// # Errors
    /// [`Error::Displaced`]. Other errors are left to the operation that follows.
    pub fn check(&self) -> Result<()> {
        let Some(locked) = self.locked.get() else { return Ok(()) };
        let has_other_lock = || id_at(&locked.lock_path).is_ok_and(|id| id != locked.lock_id);
        if self.is_displaced() || locked.is_lost() || has_other_lock() {
            self.displace();
            return Err(Error::Displaced { path: locked.lock_path.clone() });
        }
        Ok(())
    }

    /// Checks that the required files exist. If not, the directory counts as displaced, and the
    /// result is the first missing file.
    pub fn check_required(&self) -> Option<PathBuf> {
        self.first_lost().inspect(|_| self.displace())
    }

    /// Makes all further checks fail, because a file has vanished from the directory.
    pub fn displace(&self) {
        self.is_displaced.store(true, Ordering::Relaxed);
    }

    /// Whether a check has failed. Performs no I/O.
    pub fn is_displaced(&self) -> bool {
        self.is_displaced.load(Ordering::Relaxed)
    }

    /// Whether the directory and all required files are at their paths, even if a check has failed.
    pub fn has_own_files(&self) -> bool {
        let is_at = |path: &Path, id| id_at(path).is_ok_and(|found| found == id);
        let required = self.required.lock().clone();
        self.locked.get().is_some_and(|locked| is_at(parent(&locked.lock_path), locked.dir_id))
            && required.iter().all(|(path, id)| is_at(path, *id))
    }

    fn first_lost(&self) -> Option<PathBuf> {
        // The copy keeps a slow file system from delaying the WAL, which needs the mutex.
        let mut candidates = self.required.lock().clone();
        candidates.retain(|path, id| is_lost(path, *id));
        let required = self.required.lock();
        candidates.into_keys().find(|path| required.get(path).is_some_and(|id| is_lost(path, *id)))
    }

    pub(super) fn require(&self, path: &Path) {
        if let Ok(id) = id_at(path) {
            self.required.lock().insert(path.to_owned(), id);
        }
    }

    pub(super) fn release(&self, path: &Path) {
        self.required.lock().retain(|it, _| !it.starts_with(path));
    }

    pub(super) fn on_lock(&self, path: &Path, file: &fs::File) -> io::Result<()> {
        let (dir, file) = (fs::File::open(parent(path))?, file.try_clone()?);
        let (dir_id, lock_id) = (id_of(&dir.metadata()?), id_of(&file.metadata()?));
        let lock_path = path.to_owned();
        self.locked.get_or_init(|| LockedDir {
            lock_path,
            dir_id,
            lock_id,
            _descriptors: [dir, file],
        });
        Ok(())
    }
}

impl LockedDir {
    fn is_lost(&self) -> bool {
        is_lost(parent(&self.lock_path), self.dir_id)
    }
}

/// Whether `path` is known to lead to another file than `id`, or to none.
fn is_lost(path: &Path, id: FileId) -> bool {
    match id_at(path) {
        Ok(found) => found != id,
        Err(error) => matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle
        ),
    }
}

fn id_at(path: &Path) -> io::Result<FileId> {
    fs::metadata(path).map(|metadata| id_of(&metadata))
}

fn id_of(metadata: &fs::Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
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
        assert!(!disk.guard().has_own_files());
        fs::rename(&away, &dir).unwrap();
        disk.guard().check().unwrap_err();
        assert!(disk.guard().has_own_files());
    }

    #[test]
    fn a_missing_lock_file_matters_only_if_another_takes_its_place() {
        let root = tempfile::tempdir().unwrap();
        let (disk, path) = (CountedDisk::default(), root.path().join("LOCK"));
        let _lock = disk.lock(&path).unwrap();
        fs::remove_file(&path).unwrap();
        disk.guard().check().unwrap();
        let _other = OsDisk.lock(&path).unwrap();
        disk.guard().check().unwrap_err();
    }

    #[test]
    fn a_copy_of_a_required_file_does_not_replace_it() {
        let root = tempfile::tempdir().unwrap();
        let [lock, path, copy] = ["LOCK", "file", "copy"].map(|it| root.path().join(it));
        let disk = CountedDisk::default();
        let (_lock, _open) = (disk.lock(&lock).unwrap(), disk.create(&path).unwrap());
        disk.require(&path);
        fs::copy(&path, &copy).unwrap();
        fs::rename(&copy, &path).unwrap();
        assert_eq!(disk.guard().check_required(), Some(path));
        assert!(!disk.guard().has_own_files());
    }
}
