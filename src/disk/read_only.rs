//! Read-only access to the real file system, for commands that only inspect data.
//!
//! Files are opened read-only and symbolic links are followed. Nothing is ever modified, so this
//! also works on a read-only mount, on another user's files and on a directory of links.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::os::{self, FileLock, OsFile};
use super::{Disk, Error, File, Lock, OsDisk, Result, Space};

/// A read-only view of the real file system.
#[derive(Clone, Debug, Default)]
pub struct ReadDisk {
    /// An already open file, and the path under which `open` returns it.
    opened: Option<(PathBuf, Arc<dyn File>)>,
}

impl ReadDisk {
    /// A disk on which opening `path` gives `file`.
    pub fn with(path: &Path, file: fs::File) -> ReadDisk {
        ReadDisk::with_file(path, Arc::new(OsFile::new(file, path)))
    }

    /// Like [`ReadDisk::with`], for a file that need not be in the file system.
    pub fn with_file(path: &Path, file: Arc<dyn File>) -> ReadDisk {
        ReadDisk { opened: Some((path.to_owned(), file)) }
    }
}

impl Disk for ReadDisk {
    fn create_dir(&self, path: &Path) -> Result<()> {
        reject("create directory", path)
    }

    fn list(&self, path: &Path) -> Result<Vec<String>> {
        os::names(path, |entry| {
            Ok(fs::metadata(entry.path()).is_ok_and(|metadata| metadata.is_file()))
        })
    }

    fn list_dirs(&self, path: &Path) -> Result<Vec<String>> {
        os::names(path, |entry| {
            Ok(fs::metadata(entry.path()).is_ok_and(|metadata| metadata.is_dir()))
        })
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        let file = match &self.opened {
            Some((opened, file)) if opened == path => return Ok(Arc::clone(file)),
            Some(_) | None => fs::File::open(path),
        };
        let file = file.map_err(|error| Error::from_io("open", path, error))?;
        Ok(Arc::new(OsFile::new(file, path)))
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn File>> {
        reject("create", path)
    }

    fn rename(&self, from: &Path, _: &Path) -> Result<()> {
        reject("rename", from)
    }

    fn remove(&self, path: &Path) -> Result<()> {
        reject("remove", path)
    }

    fn remove_dir(&self, path: &Path) -> Result<()> {
        reject("remove directory", path)
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        reject("sync directory", path)
    }

    /// Takes a shared lock, so several readers can run at once. If the lock file does not exist, no
    /// process holds the lock, and the file is not created.
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        let file = match fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Box::new(()));
            }
            Err(error) => return Err(Error::from_io("open", path, error)),
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(Box::new(FileLock(file))),
            Err(fs::TryLockError::WouldBlock) => Err(Error::Locked { path: path.to_owned() }),
            Err(fs::TryLockError::Error(error)) => Err(Error::from_io("lock", path, error)),
        }
    }

    fn space(&self, path: &Path) -> Result<Space> {
        OsDisk.space(path)
    }
}

fn reject<T>(op: &'static str, path: &Path) -> Result<T> {
    Err(Error::from_io(op, path, io::Error::from(io::ErrorKind::ReadOnlyFilesystem)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_and_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().join("real");
        let link = dir.path().join("link");
        fs::write(&real, "bytes").unwrap();
        symlink(&real, &link).unwrap();
        symlink("nowhere", dir.path().join("dangling")).unwrap();
        assert!(OsDisk.open(&link).is_err(), "`OsDisk` does not follow links");
        let disk = ReadDisk::default();
        assert_eq!(disk.list(dir.path()).unwrap(), ["link", "real"]);
        let file = disk.open(&link).unwrap();
        let mut read = [0; 5];
        file.read_at(0, &mut read).unwrap();
        assert_eq!(&read, b"bytes");
        assert!(file.write_at(0, b"x").is_err() && disk.create(&real).is_err());
        assert_eq!(fs::read(&real).unwrap(), b"bytes");
    }

    #[test]
    fn a_running_node_keeps_readers_out_and_readers_do_not_keep_each_other_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let disk = ReadDisk::default();
        drop(disk.lock(&path).unwrap());
        assert!(!path.exists());
        let node = OsDisk.lock(&path).unwrap();
        assert!(matches!(disk.lock(&path), Err(Error::Locked { .. })));
        drop(node);
        let _first = disk.lock(&path).unwrap();
        disk.lock(&path).unwrap();
    }
}
