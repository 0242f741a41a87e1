//! A target in a directory, usually on a network file system.
//!
//! The timeline's directory marks the file system as mounted. Only [`Backend::create_dir`] creates
//! it, so a node never fills the disk beneath an empty mount point.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{Advice, NFS_SUPER_MAGIC, OFlags, fadvise, fcntl_setfl, statfs};

use super::backend::{Backend, Cursor, Object, ObjectReader, Page, Source, TOO_LARGE};
use crate::backup::error::Error;
use crate::disk::{NewFile, PacedWriter, parent};
use crate::unix_time::unix_ms;

pub(super) struct Directory {
    root: PathBuf,
    names_max: usize,
}

impl Directory {
    pub(super) fn new(root: PathBuf, names_max: usize) -> Directory {
        Directory { root, names_max }
    }

    /// Checks that the directory of the timeline that contains `key` exists.
    fn check_mounted(&self, key: &str) -> Result<(), Error> {
        let timeline = self.root.join(key.split('/').next().unwrap_or(key));
        let exists = timeline.try_exists().map_err(failed("open", &timeline))?;
        if exists { Ok(()) } else { Err(Error::NotMounted(timeline)) }
    }

    fn create(
        &self,
        key: &str,
        write: impl FnOnce(&mut PacedWriter, &Path) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let path = self.root.join(key);
        self.check_mounted(key)?;
        create_dir(parent(&path))?;
        let new = create_file(&path).map_err(failed("create", &path))?;
        let handle = new.file().try_clone().map_err(failed("create", &path))?;
        write(&mut PacedWriter::new(handle), &path)?;
        // The read-back should come from the device. The advice applies only to synced pages, and
        // not every file system takes it.
        new.file().sync_data().map_err(failed("write", &path))?;
        let _ = fadvise(new.file(), 0, None, Advice::DontNeed);
        new.publish().map_err(failed("write", &path))
    }
}

impl Backend for Directory {
    fn create_dir(&self, dir: &str) -> Result<(), Error> {
        if !self.root.try_exists().map_err(failed("open", &self.root))? {
            return Err(Error::NoDirectory(self.root.clone()));
        }
        create_dir(&self.root.join(dir))
    }

    fn put(&self, key: &str, content: Bytes) -> Result<(), Error> {
        self.create(key, |file, path| file.write_all(&content).map_err(failed("write", path)))
    }

    fn upload(&self, key: &str, _: u64, source: Source<'_>) -> Result<(), Error> {
        self.create(key, |file, path| {
            loop {
                let step = source(STEP_BYTES)?;
                if step.is_empty() {
                    return Ok(());
                }
                file.write_all(&step).map_err(failed("write", path))?;
            }
        })
    }

    fn get(&self, key: &str, bytes_max: u64) -> Result<Bytes, Error> {
        let path = self.root.join(key);
        let file = self.open(key)?;
        if file.bytes() > bytes_max {
            return Err(Error::corrupt(path.display().to_string(), TOO_LARGE));
        }
        let mut content = vec![0; file.bytes() as usize];
        let read = file.read_at(0, &mut content);
        read.map_err(|error| Error::of_read(path.display().to_string(), error))?;
        Ok(content.into())
    }

    fn open(&self, key: &str) -> Result<Box<dyn ObjectReader>, Error> {
        let path = self.root.join(key);
        match File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok((bytes, file)) => Ok(Box::new(OpenFile { file, bytes })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.check_mounted(key)?;
                Err(Error::Missing { url: path.display().to_string() })
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Err(Error::of_read(path.display().to_string(), error))
            }
            Err(error) => Err(failed("open", &path)(error)),
        }
    }

    fn list(&self, dir: &str, cursor: &Cursor) -> Result<Page, Error> {
        let path = self.root.join(dir);
        let entries = match fs::read_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return self.check_mounted(dir).map(|()| Page::empty(None));
            }
            entries => entries.map_err(failed("list", &path))?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let name = entry.map_err(failed("list", &path))?.file_name().into_string();
            names.extend(name.ok().filter(|name| *name > cursor.after));
            if names.len() / 2 == self.names_max {
                names.select_nth_unstable(self.names_max);
                names.truncate(self.names_max);
            }
        }
        names.sort_unstable();
        names.truncate(self.names_max);
        let next = names.get(self.names_max - 1).cloned().map(Cursor::after);
        let objects = names.into_iter().filter_map(move |name| stat(&path, name).transpose());
        Ok(Page { objects: Box::new(objects), next })
    }

    fn list_dirs(&self) -> Result<Vec<String>, Error> {
        let entries = fs::read_dir(&self.root).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::NoDirectory(self.root.clone()),
            _ => failed("list", &self.root)(error),
        })?;
        let mut names = BTreeSet::new();
        for entry in entries {
            let entry = entry.map_err(failed("list", &self.root))?;
            names.extend(entry.file_name().into_string().ok().filter(|_| entry.path().is_dir()));
        }
        Ok(names.into_iter().collect())
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        keys.iter().map(|key| self.root.join(key)).try_for_each(|path| {
            match fs::remove_file(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed.map_err(failed("delete", &path)),
            }
        })
    }
}

struct OpenFile {
    file: File,
    bytes: u64,
}

impl ObjectReader for OpenFile {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }
}

/// Describes a listed file; `None` if another node has deleted it in the meantime.
fn stat(dir: &Path, name: String) -> Result<Option<Object>, Error> {
    let metadata = match fs::metadata(dir.join(&name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        metadata => metadata.map_err(failed("list", dir))?,
    };
    let modified_ms = metadata.modified().map_or(u64::MAX, unix_ms);
    Ok(Some(Object { name, bytes: metadata.len(), modified_ms }))
}

/// Creates a file whose writes cannot keep the process from exiting.
///
/// Not even SIGKILL interrupts a wait for cached pages to reach an NFS server, so a stopped node
/// would hold its ports and its WAL until the server returns. Direct writes can be interrupted, and
/// need no alignment on NFS.
fn create_file(path: &Path) -> io::Result<NewFile> {
    let is_nfs = statfs(parent(path)).is_ok_and(|found| found.f_type == NFS_SUPER_MAGIC);
    let new = NewFile::create(path.to_owned(), 0o600, false)?;
    if is_nfs {
        fcntl_setfl(new.file(), OFlags::DIRECT)?;
    }
    Ok(new)
}

/// Durably creates a directory if it does not exist. Never creates its parent.
fn create_dir(path: &Path) -> Result<(), Error> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| File::open(parent(path))?.sync_all()),
    }
    .map_err(failed("create", path))
}

fn failed(op: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Error::Full { url: path.display().to_string(), reason: source.to_string() }
        }
        _ => Error::Directory { op, path: path.to_owned(), source },
    }
}

const STEP_BYTES: u64 = 1 << 20;
