//! The file system abstraction used by the WAL and snapshots.
//!
//! All durable data goes through the [`Disk`] and [`File`] traits. Production uses [`OsDisk`], and
//! tests run the same code on [`MemDisk`], which can lose writes, fail or fill up. Errors include
//! the operation, the path and the cause.
//!
//! File formats and retries are up to the callers; [`crate::wal`] lists its assumptions about the
//! device. Reads do not use O_DIRECT: to read from the device, sync and call [`File::drop_cache`].
//!
//! # Invariants
//!
//! - Reads and writes are positional, so threads share no file cursor.
//! - A name is durable only after [`Disk::sync_dir`] of its directory, and data only after
//!   [`File::sync`] (or [`Map::sync`] of its range). Only [`File::allocate`],
//!   [`File::write_zeros`] and [`File::write_durable`] sync implicitly.
//! - Files have mode 0600 and directories 0700. A symbolic link in the last path component is never
//!   followed, except by the read-only [`ReadDisk`].
//! - A failed fsync must never be retried: after one failure the kernel may report success for
//!   pages that it dropped.
//! - After an fsync or [`File::write_durable`] fails with [`Error::NoSpace`], the file must not be
//!   written again. Data synced earlier stays durable. Later data may be partly or entirely lost,
//!   and the caller must rewrite it to another file.
//! - [`File::allocate`] backs every byte with a real block, so file systems that overwrite in place
//!   need no more space. Others may need space for every write ([`Disk::overwrite_in_place`]).

mod aligned_buffer;
mod counted;
mod file_system;
mod guard;
mod handle;
mod map;
mod memory;
mod new_file;
mod os;
mod process;
mod read_only;
mod reserve;
mod signals;
mod system;
mod unnamed;

use std::fmt::{self, Debug};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use aligned_buffer::AlignedBuffer;
pub use counted::{CountedDisk, IoCounters};
pub use file_system::is_volatile;
pub use guard::DirGuard;
pub use memory::{MemDisk, SectorFate};
pub use new_file::{NewFile, PacedWriter, parent, resolve_links, write_new};
pub use os::OsDisk;
#[cfg(test)]
pub(crate) use process::threads_named;
pub use process::{
    ProcessLoad, ProcessUsage, Space, disk_bytes, is_read_only, process_load, process_usage,
};
pub use read_only::ReadDisk;
pub use reserve::{Reserve, ReserveLoan};
pub use signals::{BUS_ERROR, EXIT_BUS, install_sigbus_handler, install_sigxfsz_handler};
pub use unnamed::UnnamedRange;

pub type Result<T> = std::result::Result<T, Error>;

/// A failed disk operation. It is `Clone` because the first failure is permanent and is returned
/// again to later callers.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The disk is full, or a quota or file size limit was reached. Reads still work.
    #[error(
        "cannot {op} {}: {full}; a running node then resumes automatically, otherwise repeat \
         the command",
        path.display()
    )]
    NoSpace {
        /// The failed operation, as a verb.
        op: &'static str,
        path: PathBuf,
        /// The exhausted resource.
        full: SpaceLimit,
    },
    #[error(
        "{} is in use by another process: only one node may run on a data directory",
        path.display()
    )]
    Locked { path: PathBuf },
    /// See [`DirGuard`].
    #[error("{} was deleted, moved or replaced while it was locked", path.display())]
    Displaced { path: PathBuf },
    /// Any other I/O error. If a write or fsync failed, the device can no longer be trusted.
    #[error("cannot {op} {}: {source}{}", path.display(), remedy(source))]
    Io {
        /// The failed operation, as a verb.
        op: &'static str,
        path: PathBuf,
        source: Arc<io::Error>,
    },
}

/// The limit behind an out-of-space error. Its `Display` text includes the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceLimit {
    /// The file system is full.
    Disk,
    /// The user, group or project quota is exceeded.
    Quota,
    /// The process's file size limit (`RLIMIT_FSIZE`) is exceeded.
    FileSize,
}

impl fmt::Display for SpaceLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SpaceLimit::Disk => "the disk is full: free some space (df -h) or inodes (df -i)",
            SpaceLimit::Quota => "the disk quota is exceeded: free some space, or raise the quota",
            SpaceLimit::FileSize => {
                "the process's file size limit is exceeded: raise ulimit -f (LimitFSIZE=)"
            }
        })
    }
}

impl Error {
    /// Wraps the error of a system call. Out-of-space errors become [`Error::NoSpace`].
    pub fn from_io(op: &'static str, path: &Path, source: io::Error) -> Error {
        let path = path.to_owned();
        let full = match source.kind() {
            io::ErrorKind::StorageFull => SpaceLimit::Disk,
            io::ErrorKind::QuotaExceeded => SpaceLimit::Quota,
            io::ErrorKind::FileTooLarge => SpaceLimit::FileSize,
            _ => return Error::Io { op, path, source: Arc::new(source) },
        };
        Error::NoSpace { op, path, full }
    }

    /// Whether the path did not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the process or the system has too many open files.
    pub fn is_out_of_descriptors(&self) -> bool {
        let Error::Io { source, .. } = self else { return false };
        matches!(source.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
    }

    /// Whether the data is permanently unreadable (a media error or a truncated file). Other read
    /// errors, such as running out of descriptors or memory, may be transient.
    pub fn is_data_loss(&self) -> bool {
        let Error::Io { source, .. } = self else { return false };
        match source.raw_os_error() {
            Some(code) => MEDIUM_ERRORS.contains(&code),
            None => source.kind() == io::ErrorKind::UnexpectedEof,
        }
    }
}

fn remedy(source: &io::Error) -> &'static str {
    match source.raw_os_error() {
        Some(libc::EMFILE) => "; raise ulimit -n (LimitNOFILE=)",
        Some(libc::ENFILE) => "; raise the sysctl fs.file-max",
        _ => "",
    }
}

/// The errno values that indicate an unreadable sector or file system corruption.
const MEDIUM_ERRORS: [i32; 5] =
    [libc::EIO, libc::ENODATA, libc::EUCLEAN, libc::EBADMSG, libc::EILSEQ];

/// A file system: the real one, or a simulated one in tests.
pub trait Disk: Debug + Send + Sync {
    /// Creates a directory (mode 0700) and any missing parents. An existing one is left unchanged.
    fn create_dir(&self, path: &Path) -> Result<()>;
    /// The sorted names of the files in a directory, excluding subdirectories and non-UTF-8 names.
    fn list(&self, path: &Path) -> Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> Result<Arc<dyn File>>;
    /// Like [`Disk::open`], but also in a displaced directory. The caller must only read the file,
    /// and verify what it reads.
    fn open_unguarded(&self, path: &Path) -> Result<Arc<dyn File>> {
        self.open(path)
    }
    /// Creates and opens an empty file (mode 0600). An existing file is truncated.
    fn create(&self, path: &Path) -> Result<Arc<dyn File>>;
    /// The sorted names of the subdirectories of a directory, excluding non-UTF-8 names.
    fn list_dirs(&self, path: &Path) -> Result<Vec<String>>;
    /// Renames a file, replacing any file at `to`, or a directory. Durable after [`Disk::sync_dir`]
    /// of both parent directories.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> Result<()>;
    /// Removes a directory recursively. Durable after [`Disk::sync_dir`] of its parent.
    fn remove_dir(&self, path: &Path) -> Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, path: &Path) -> Result<()>;
    /// Locks a file exclusively until the guard is dropped, creating the file if needed.
    ///
    /// # Errors
    /// [`Error::Locked`] if the lock is already held. This call never blocks.
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>>;
    /// The free and total space of the file system that contains `path`.
    fn space(&self, path: &Path) -> Result<Space>;
    /// Identifies this handle and its clones, for as long as one of them exists.
    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }
    /// Disables copy-on-write for new files in this directory, if the file system supports that.
    /// Otherwise an overwrite may fail on a full disk.
    fn overwrite_in_place(&self, _dir: &Path) {}
    /// Announces how many more bytes recovery is about to read. The closure is called only by a
    /// disk that reports progress.
    fn announce(&self, _bytes: &dyn Fn() -> u64) {}
    /// Declares that a restart needs this file, until this disk removes or renames it. See
    /// [`DirGuard::check_required`].
    fn require(&self, _path: &Path) {}
    /// Declares that a restart no longer needs this file.
    fn waive(&self, _path: &Path) {}
}

/// An open file. All methods may be called from several threads.
pub trait File: Debug + Send + Sync {
    /// Fills `buffer` from `offset`. A short read is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()>;
    /// Like [`File::read_at`], but returns false instead of waiting for the device or failing.
    fn read_cached(&self, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }
    /// Starts reading a range into the page cache, without waiting for the data.
    fn start_read(&self, _offset: u64, _bytes: u64) {}
    /// Writes all of `bytes` at `offset`, growing the file where needed.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()>;
    /// Makes all written data durable (fdatasync). After a failure the file must not be written.
    fn sync(&self) -> Result<()>;
    /// Writes a range back from the page cache to the device, and waits for completion. The data is
    /// not durable until the next fsync, but that fsync is cheaper.
    fn write_back(&self, _offset: u64, _bytes: u64) -> Result<()> {
        Ok(())
    }
    /// Disables readahead for this handle, because it would keep the device busy and delay the
    /// fsyncs of other files.
    fn disable_readahead(&self) {}
    /// The file length in bytes.
    fn bytes(&self) -> Result<u64>;
    /// Grows an empty file to `bytes` zeros backed by real blocks, and syncs it.
    ///
    /// Returns the number of leading bytes that were written. The remaining blocks read as zeros
    /// too, but the first write to each also changes file system metadata, and is slower.
    ///
    /// # Errors
    /// [`Error::NoSpace`] if the disk is full. The caller removes the file.
    fn allocate(&self, bytes: u64) -> Result<u64>;
    /// Durably writes zeros to a block-aligned range of an allocated file, so that later writes
    /// there change no metadata. After a failure the file must not be written.
    fn write_zeros(&self, range: Range<u64>) -> Result<()> {
        self.write_durable(range.start, &vec![0; (range.end - range.start) as usize])
    }
    /// Grows the file to `bytes` in order to reserve the disk space. The content is unspecified.
    ///
    /// # Errors
    /// [`Error::NoSpace`] if the disk is full. The file then keeps its previous length.
    fn reserve(&self, bytes: u64) -> Result<()>;
    /// Truncates the file to `bytes`, freeing the rest. It is not synced, so callers must tolerate
    /// the truncated data reappearing after a crash.
    fn truncate(&self, bytes: u64) -> Result<()>;
    /// Writes `blocks` and makes them durable. Offset and length must be multiples of
    /// [`BLOCK_BYTES`]. Direct I/O is used if the file was allocated for it and the buffer is
    /// aligned, as an [`AlignedBuffer`] is. After a failure the file must not be written.
    fn write_durable(&self, offset: u64, blocks: &[u8]) -> Result<()> {
        self.write_at(offset, blocks)?;
        self.sync()
    }
    /// Evicts the file's clean pages from the page cache, so that reads come from the device.
    fn drop_cache(&self) -> Result<()>;
    /// Memory-maps the file at its current length. Later writes are visible through the map.
    fn map(&self, access: Access) -> Result<Arc<dyn Map>>;
}

/// The size and alignment unit of direct I/O.
pub const BLOCK_BYTES: usize = 4096;

/// The access mode of a memory map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    ReadWrite,
}

/// A memory-mapped file. Data is only copied in and out, never borrowed, because it may change
/// during a read.
pub trait Map: Debug + Send + Sync {
    /// The length of the map.
    fn bytes(&self) -> usize;
    /// Whether a map with [`Access::ReadWrite`] may be written. It is read-only on a file system
    /// that can need space for an overwrite.
    fn is_writable(&self) -> bool {
        true
    }
    /// Copies the bytes at `offset` into `buffer`.
    ///
    /// # Panics
    /// When the range is not inside the map.
    fn read_at(&self, offset: usize, buffer: &mut [u8]);
    /// Copies `bytes` to `offset`, first word last, so a reader that sees the first 8 bytes sees
    /// all of them even if this process is killed midway. `offset` and the length must be multiples
    /// of 8, and the file must contain only zeros from `offset` onward.
    ///
    /// Returns false without writing if a store could raise SIGBUS, because it needs disk space or
    /// the device has failed. The caller falls back to [`File::write_at`], which can report errors.
    ///
    /// # Panics
    /// If the range is outside the map or unaligned, or the map is read-only.
    fn write_at(&self, offset: usize, bytes: &[u8]) -> bool;
    /// Makes a range durable (msync). After a failure the file must not be written.
    fn sync(&self, offset: usize, bytes: usize) -> Result<()>;
}

/// A guard that holds a lock until it is dropped, such as an open file.
pub trait Lock: Debug + Send + Sync {}

impl<T: Debug + Send + Sync> Lock for T {}
