//! Atomic creation of user-facing files: certificates, configuration files and backups.
//!
//! A file is created unnamed (`O_TMPFILE`) and linked only when it is complete and synced. An
//! aborted process therefore leaves nothing behind, concurrent writers do not interfere, and the
//! old file stays intact. Errors are plain I/O errors, to which the caller adds context.
//!
//! A backup is often saved to a node's disk, where other I/O delays the node's fsyncs. Large files
//! are therefore written incrementally ([`PacedWriter`]), and replaced files freed incrementally.
//!
//! The WAL and the node's snapshots use [`Disk`](super::Disk) instead, which tests can simulate.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, OFlags};
use tempfile::TempPath;

use super::handle::{Close, LARGE_BYTES, UnlinkedFile};
use super::system::write_back;

/// A file being written, which appears under its final name only in [`NewFile::publish`].
#[derive(Debug)]
pub struct NewFile {
    file: File,
    /// A temporary name, used only where `O_TMPFILE` is unavailable (some network file systems). It
    /// is removed on drop.
    temporary: Option<TempPath>,
    at: PathBuf,
    replaces: bool,
}

impl NewFile {
    /// Creates a file to be published as `at`. If `replaces` is set, publishing may replace an
    /// existing file.
    pub fn create(at: PathBuf, mode: u32, replaces: bool) -> io::Result<NewFile> {
        let nameless = OpenOptions::new()
            .read(true)
            .write(true)
            .mode(mode)
            .custom_flags(OFlags::TMPFILE.bits() as i32)
            .open(parent(&at));
        match nameless {
            Ok(file) if Path::new("/proc/self/fd").exists() => {
                Ok(NewFile { file, temporary: None, at, replaces })
            }
            // Fall back to a named temporary file, which either works or gives a clearer error.
            Ok(_) | Err(_) => NewFile::create_named(at, mode, replaces),
        }
    }

    fn create_named(at: PathBuf, mode: u32, replaces: bool) -> io::Result<NewFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(mode);
        let created = temporary_names().make_in(parent(&at), |path| options.open(path))?;
        let (file, temporary) = created.into_parts();
        Ok(NewFile { file, temporary: Some(temporary), at, replaces })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file and atomically gives it its final name.
    ///
    /// # Errors
    /// I/O errors, including [`io::ErrorKind::AlreadyExists`] if the name is taken and must not be
    /// replaced.
    pub fn publish(self) -> io::Result<()> {
        self.file.sync_all()?;
        let dir = parent(&self.at);
        let temporary = match self.temporary {
            Some(temporary) => temporary,
            None => {
                let open = format!("/proc/self/fd/{}", self.file.as_raw_fd());
                let follow = AtFlags::SYMLINK_FOLLOW;
                let link = |path: &Path| Ok(rustix::fs::linkat(CWD, &open, CWD, path, follow)?);
                temporary_names().make_in(dir, link)?.into_temp_path()
            }
        };
        // If an NFS server fails during the next steps, an open file would block an exit.
        drop(self.file);
        let replaced = self.replaces.then(|| open_large(&self.at)).flatten();
        if self.replaces {
            temporary.persist(&self.at)
        } else {
            temporary.persist_noclobber(&self.at)
        }?;
        // A writable directory need not be readable. If it cannot be synced, a power failure may
        // bring the replaced file back, so that file must not be truncated.
        if let Ok(dir) = File::open(dir) {
            dir.sync_all()?;
            replaced.iter().for_each(UnlinkedFile::free);
        }
        Ok(())
    }
}

/// A writer that writes a regular file back to the device as it grows. Otherwise the kernel would
/// buffer hundreds of megabytes, then keep the device busy for longer than an election timeout.
#[derive(Debug)]
pub struct PacedWriter {
    file: File,
    pending_bytes: usize,
}

impl PacedWriter {
    pub fn new(file: File) -> PacedWriter {
        PacedWriter { file, pending_bytes: 0 }
    }
}

impl Write for PacedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending_bytes == STEP_BYTES {
            // A length of 0 makes sync_file_range write back the whole file.
            write_back(&self.file, 0, 0)?;
            self.pending_bytes = 0;
        }
        let step = &bytes[..bytes.len().min(STEP_BYTES - self.pending_bytes)];
        self.file.write(step).inspect(|written| self.pending_bytes += written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Opens the file that is about to be replaced, if it is large enough to be freed incrementally.
fn open_large(at: &Path) -> Option<UnlinkedFile> {
    fs::symlink_metadata(at)
        .ok()
        .filter(|metadata| metadata.is_file() && metadata.len() >= LARGE_BYTES)?;
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
    OpenOptions::new().write(true).custom_flags(flags).open(at).ok().map(UnlinkedFile)
}

/// Atomically writes a file, following symbolic links.
///
/// # Errors
/// As [`NewFile::publish`]. Nothing is changed then.
pub fn write_new(path: &Path, mode: u32, replaces: bool, content: &[u8]) -> io::Result<()> {
    let at = resolve_links(path).unwrap_or_else(|| path.to_owned());
    let mut new = NewFile::create(at, mode, replaces)?;
    new.file.write_all(content)?;
    new.publish()
}

/// Follows symbolic links to the final path, which need not exist. `None` for a link in `/proc`,
/// which refers to an open file rather than a path.
pub fn resolve_links(name: &Path) -> Option<PathBuf> {
    let mut at = name.to_owned();
    for _ in 0..LINKS_MAX {
        if fs::canonicalize(parent(&at)).is_ok_and(|dir| dir.starts_with("/proc")) {
            return None;
        }
        match fs::read_link(&at) {
            Ok(to) => at = parent(&at).join(to),
            Err(_) => break,
        }
    }
    Some(at)
}

pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn temporary_names() -> tempfile::Builder<'static, 'static> {
    let mut names = tempfile::Builder::new();
    names.prefix(".quicraft-").suffix(".tmp");
    names
}

/// The kernel's limit on the length of a symbolic link chain.
const LINKS_MAX: usize = 40;
/// The number of bytes written between two writebacks.
const STEP_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        names.map(|name| name.into_string().unwrap()).collect()
    }

    #[test]
    fn a_named_temporary_file_works_as_a_fallback() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let new = |replaces| NewFile::create_named(path.clone(), 0o600, replaces).unwrap();
        drop(new(false));
        assert!(names(dir.path()).is_empty());
        let first = new(false);
        first.file().write_all(b"first").unwrap();
        first.publish().unwrap();
        assert_eq!(new(false).publish().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        new(true).publish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"");
        assert_eq!(names(dir.path()), ["x"]);
    }

    #[test]
    fn a_replaced_file_stays_intact_for_readers_and_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let other = dir.path().join("y");
        let long = vec![7; LARGE_BYTES as usize];
        write_new(&path, 0o600, false, &long).unwrap();
        let reader = File::open(&path).unwrap();
        write_new(&path, 0o600, true, &long).unwrap();
        assert_eq!(reader.metadata().unwrap().len(), LARGE_BYTES);
        fs::hard_link(&path, &other).unwrap();
        write_new(&path, 0o600, true, &long).unwrap();
        assert!(fs::read(&other).unwrap() == long);
        write_new(&path, 0o600, true, b"short").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"short");
    }

    #[test]
    fn a_paced_writer_writes_everything_one_step_at_a_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes: Vec<u8> = (0..3 * STEP_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut paced = PacedWriter::new(file.reopen().unwrap());
        paced.write_all(&bytes[..9]).unwrap();
        assert_eq!(paced.write(&bytes[9..]).unwrap(), STEP_BYTES - 9);
        paced.write_all(&bytes[STEP_BYTES..]).unwrap();
        assert_eq!(paced.pending_bytes, 5);
        assert!(fs::read(file.path()).unwrap() == bytes);
    }

    #[test]
    fn a_new_file_has_the_requested_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        write_new(&path, 0o600, false, b"1").unwrap();
        assert!(write_new(&path, 0o600, false, b"2").is_err());
        assert_eq!(fs::read(&path).unwrap(), b"1");
        write_new(&path, 0o400, true, b"2").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o400);
    }
}
