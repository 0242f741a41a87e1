//! Files, as the log and the snapshots need them, behind two small traits.
//!
//! All durable data goes through [`Disk`] and [`File`]. Production uses the machine's disk
//! ([`OsDisk`]). Tests run the same code on one that forgets, fails or fills up ([`MemDisk`]).
//!
//! **In and out:** paths and bytes go in. Errors come out with the operation, the path and the
//! cause.
//!
//! **Always:**
//! - Reads and writes name their offset, so two threads share no cursor.
//! - A name is durable only after [`Disk::sync_dir`] of its directory, bytes only after
//!   [`File::sync`] (or [`Map::sync`] of their range). Only [`File::allocate`] and
//!   [`File::write_durable`] sync on their own.
//! - Files are 0600, directories 0700. A symbolic link in the last place of a path is never
//!   followed. Only [`ReadDisk`] follows it, which changes nothing.
//! - A failed sync is not retried here, and no caller may retry it: after one failure the kernel
//!   may report success for pages that it dropped.
//! - After [`Error::NoSpace`] of a sync or of [`File::write_durable`], the file is not written to
//!   again. Its bytes since the last sync may be there, in parts or not at all. Earlier ones are as
//!   durable as before. Whoever still needs the new ones writes them to another file.
//! - [`File::allocate`] backs every byte with a real block. File systems that overwrite in place
//!   need no further room then. Others may need some for each write ([`Disk::overwrite_in_place`]).
//!
//! **Left out:** formats, the owners of files, retries. Reads are not O_DIRECT:
//! [`File::forget_cache`] after a sync makes the next read come from the device.
//!
//! **More:** [`crate::wal`] has the log's assumptions about disks.

mod blocks;
mod bus;
mod counted;
mod handle;
mod map;
mod memory;
mod new_file;
mod os;
mod process;
mod read_only;
mod reserve;
mod system;

use std::fmt::{self, Debug};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use blocks::Blocks;
pub use bus::{BUS_ERROR, EXIT_BUS, explain_bus_errors, survive_file_limits};
pub use counted::{CountedDisk, Work};
pub use memory::{Fate, MemDisk};
pub use new_file::{NewFile, Steady, behind_links, parent, write_new};
pub use os::OsDisk;
pub use process::{
    ProcessLoad, ProcessUsage, Space, disk_bytes, is_read_only, process_load, process_usage,
};
pub use read_only::ReadDisk;
pub use reserve::{Lent, Reserve};

/// The result of an operation on the disk.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on the disk failed. `Clone`, because the first failure is final and is returned
/// again to later callers.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// There is no room. Reads still work.
    #[error("cannot {op} {}: {full}, and the node goes on by itself", path.display())]
    NoSpace {
        /// The failed operation, as a verb.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// What is used up.
        full: Full,
    },
    /// Another process holds the lock.
    #[error(
        "{} is in use by another process: only one node may run on a data directory",
        path.display()
    )]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// Any other error. After a write or sync the device can no longer be trusted.
    #[error("cannot {op} {}: {source}", path.display())]
    Io {
        /// The failed operation, as a verb.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's reason.
        source: Arc<io::Error>,
    },
}

/// What is used up when there is no room, with what helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// The file system.
    Disk,
    /// The quota of the user, group or project.
    Quota,
    /// The length that the process may give to a file.
    FileSize,
}

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Full::Disk => "the disk is full: free some space",
            Full::Quota => "the disk quota is used up: free some space, or raise the quota",
            Full::FileSize => {
                "the process may not write such long files: raise ulimit -f (LimitFSIZE=)"
            }
        })
    }
}

impl Error {
    /// The error for a failed system call; a full disk gets its own variant.
    pub fn from_io(op: &'static str, path: &Path, source: io::Error) -> Error {
        let path = path.to_owned();
        let full = match source.kind() {
            io::ErrorKind::StorageFull => Full::Disk,
            io::ErrorKind::QuotaExceeded => Full::Quota,
            io::ErrorKind::FileTooLarge => Full::FileSize,
            _ => return Error::Io { op, path, source: Arc::new(source) },
        };
        Error::NoSpace { op, path, full }
    }

    /// Whether the path did not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the medium has lost the bytes. After any other failed read they may still be
    /// readable, once there are descriptors or memory again.
    pub fn is_lost(&self) -> bool {
        let Error::Io { source, .. } = self else { return false };
        match source.raw_os_error() {
            Some(code) => MEDIUM_ERRORS.contains(&code),
            None => source.kind() == io::ErrorKind::UnexpectedEof,
        }
    }
}

/// The system's errors for a device that cannot read a sector, or a file system with damaged data
/// of its own.
const MEDIUM_ERRORS: [i32; 5] =
    [libc::EIO, libc::ENODATA, libc::EUCLEAN, libc::EBADMSG, libc::EILSEQ];

/// A place for files: the machine's disk, or one that a test made.
pub trait Disk: Debug + Send + Sync {
    /// Makes a directory (mode 0700) and missing ones above it. An existing one is left unchanged.
    fn create_dir(&self, path: &Path) -> Result<()>;
    /// The names of the files in a directory, sorted; directories and names that are not UTF-8 are
    /// left out.
    fn list(&self, path: &Path) -> Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> Result<Arc<dyn File>>;
    /// Makes an empty file (mode 0600) and opens it. An existing file is emptied.
    fn create(&self, path: &Path) -> Result<Arc<dyn File>>;
    /// The names of the directories in a directory, sorted; names that are not UTF-8 are left out.
    fn list_dirs(&self, path: &Path) -> Result<Vec<String>>;
    /// Renames a file, replacing the one at `to`, or a directory with its content. Durable after
    /// [`Disk::sync_dir`] of both places.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> Result<()>;
    /// Removes a directory with its content. Durable after [`Disk::sync_dir`] of the one above.
    fn remove_dir(&self, path: &Path) -> Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, path: &Path) -> Result<()>;
    /// Takes an exclusive lock on a file until the guard is dropped. A missing file is made.
    ///
    /// # Errors
    /// [`Error::Locked`] when another holder exists; it never waits.
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>>;
    /// The room of the file system that has `path`.
    fn space(&self, path: &Path) -> Result<Space>;
    /// Files that are made in this directory from now on are overwritten in place, where the file
    /// system can be told so. Otherwise an overwrite may need room on a full disk.
    fn overwrite_in_place(&self, _dir: &Path) {}
    /// A recovery is about to read so many bytes more. Only a disk that shows progress asks for
    /// the number.
    fn announce(&self, _bytes: &dyn Fn() -> u64) {}
}

/// An open file. All methods may be called from several threads.
pub trait File: Debug + Send + Sync {
    /// Fills `buffer` from `offset`; the end of the file before that is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()>;
    /// Writes all of `bytes` at `offset`, growing the file where needed.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()>;
    /// Makes all written bytes durable (fdatasync). A failure is final for this file.
    fn sync(&self) -> Result<()>;
    /// Brings written bytes from the system's cache to the device, and waits for that. They are not
    /// durable before a sync, which has less to do then.
    fn write_back(&self, _offset: u64, _bytes: u64) -> Result<()> {
        Ok(())
    }
    /// Reads of this handle ask the device for no more than their own bytes. The system's
    /// readahead would keep it busy, and the syncs of other files would wait.
    fn read_no_further(&self) {}
    /// The length in bytes.
    fn bytes(&self) -> Result<u64>;
    /// Grows an empty file to `bytes` zeros on real blocks and syncs them. `access` is the later
    /// use of its map. Bytes that are stored through a map should be in the system's cache. Bytes
    /// that [`File::write_durable`] writes need not be.
    ///
    /// # Errors
    /// [`Error::NoSpace`] when they do not fit; the caller removes the file.
    fn allocate(&self, bytes: u64, access: Access) -> Result<()>;
    /// Grows the file to `bytes`, so that no one else gets their room. Their content does not
    /// matter.
    ///
    /// # Errors
    /// [`Error::NoSpace`] when they do not fit. The file is as long as before then.
    fn hold(&self, bytes: u64) -> Result<()>;
    /// Cuts the file, and frees the room behind `bytes`. This needs no sync: whoever cuts does not
    /// need the rest, and does not mind if it comes back.
    fn cut(&self, bytes: u64) -> Result<()>;
    /// Writes `blocks` and makes them durable. Their place and length are multiples of
    /// [`BLOCK_BYTES`]. If the file was allocated for it, and the bytes are aligned as in
    /// [`Blocks`], they bypass the system's cache. A failure is final for this file.
    fn write_durable(&self, offset: u64, blocks: &[u8]) -> Result<()> {
        self.write_at(offset, blocks)?;
        self.sync()
    }
    /// Drops the synced pages of this file from the system's cache, so that reads come from the
    /// device.
    fn forget_cache(&self) -> Result<()>;
    /// The file's present extent as shared memory; it shows every later write.
    fn map(&self, access: Access) -> Result<Arc<dyn Map>>;
}

/// The unit of writes that bypass the system's cache.
pub const BLOCK_BYTES: usize = 4096;

/// The use of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading only.
    Read,
    /// Reading and storing.
    ReadWrite,
}

/// Shared memory over a file. It only copies: the bytes may change during a read, so no reference
/// to them is ever handed out.
pub trait Map: Debug + Send + Sync {
    /// The length of the map.
    fn bytes(&self) -> usize;
    /// Copies out from `offset`.
    ///
    /// # Panics
    /// When the range is not inside the map.
    fn read_at(&self, offset: usize, buffer: &mut [u8]);
    /// Copies in at `offset`, from the last word to the first. So a reader that sees the first 8
    /// bytes sees all of them, even if this process is killed half-way. `offset` and the length are
    /// multiples of 8.
    ///
    /// False if a store could end the process, because it needs room on the disk or the device has
    /// failed. Nothing is stored then, and [`File::write_at`] does it, or says why it cannot.
    ///
    /// # Panics
    /// When the range is not inside the map, not aligned, or the map is for reading only.
    fn write_at(&self, offset: usize, bytes: &[u8]) -> bool;
    /// Makes a range durable (msync). A failure is final for this file.
    fn sync(&self, offset: usize, bytes: usize) -> Result<()>;
}

/// Whatever holds a lock until it is dropped, such as an open file.
pub trait Lock: Debug + Send + Sync {}

impl<T: Debug + Send + Sync> Lock for T {}
