//! The real file system: a thin layer over the system calls, with the flags and modes that the WAL
//! relies on.

use std::fmt::Debug;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustix::fs::{Advice, FallocateFlags, IFlags, OFlags};

use super::aligned_buffer::{ZEROS_BYTES_MAX, aligned_zeros};
use super::counted::{CountedDisk, IoCounters};
use super::file_system::allows_direct_io;
use super::guard::DirGuard;
use super::handle::{Handle, LARGE_BYTES, UnlinkedFile, may_defer};
use super::map::OsMap;
use super::process::{self, Space};
use super::system::write_back;
use super::{Access, BLOCK_BYTES, Disk, Error, File, Lock, Map, Result};

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsDisk;

/// The real file system, with or without I/O counters.
pub(super) trait RealDisk: Debug + Send + Sync {
    fn counters(&self) -> Option<&Arc<IoCounters>>;

    fn guard(&self) -> Option<&DirGuard>;

    /// Precedes each operation on a path.
    fn check(&self) -> Result<()> {
        self.guard().map_or(Ok(()), DirGuard::check)
    }

    /// Precedes the removal or the renaming of a file or a directory.
    fn release(&self, path: &Path) -> Result<()> {
        self.guard().inspect(|guard| guard.release(path));
        self.check()
    }

    /// Opens a large file before its removal, so that a background thread frees its blocks. `None`
    /// if disk space or descriptors are scarce, in which case they must be freed immediately.
    fn open_to_free(&self, path: &Path) -> Option<Handle<UnlinkedFile>> {
        let bytes = fs::metadata(path).ok()?.len();
        let free_bytes = process::space(path).ok()?.free_bytes;
        let should_defer = bytes >= LARGE_BYTES && may_defer(bytes, free_bytes);
        let open = || system_open(path, fs::OpenOptions::new().read(true).write(true)).ok();
        should_defer.then(open).flatten().map(|file| Handle::new(UnlinkedFile(file)))
    }
}

impl RealDisk for OsDisk {
    fn counters(&self) -> Option<&Arc<IoCounters>> {
        None
    }

    fn guard(&self) -> Option<&DirGuard> {
        None
    }
}

impl RealDisk for CountedDisk {
    fn counters(&self) -> Option<&Arc<IoCounters>> {
        Some(self.counters())
    }

    fn guard(&self) -> Option<&DirGuard> {
        Some(self.guard())
    }
}

impl<M: RealDisk> Disk for M {
    fn create_dir(&self, path: &Path) -> Result<()> {
        self.check()?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|e| Error::from_io("create directory", path, e))
    }

    fn list(&self, path: &Path) -> Result<Vec<String>> {
        self.check()?;
        names(path, |entry| Ok(entry.file_type()?.is_file()))
    }

    fn list_dirs(&self, path: &Path) -> Result<Vec<String>> {
        self.check()?;
        names(path, |entry| Ok(entry.file_type()?.is_dir()))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        self.check()?;
        self.open_unguarded(path)
    }

    fn open_unguarded(&self, path: &Path) -> Result<Arc<dyn File>> {
        OsFile::open(path, "open", fs::OpenOptions::new().read(true).write(true), self.counters())
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn File>> {
        self.check()?;
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        OsFile::open(path, "create", &mut options, self.counters())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.release(from)?;
        fs::rename(from, to).map_err(|e| Error::from_io("rename", from, e))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.release(path)?;
        let open = self.open_to_free(path);
        let removed = fs::remove_file(path).map_err(|e| Error::from_io("remove", path, e));
        drop(open);
        removed
    }

    fn remove_dir(&self, path: &Path) -> Result<()> {
        self.release(path)?;
        fs::remove_dir_all(path).map_err(|e| Error::from_io("remove directory", path, e))
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.check()?;
        // Even ENOSPC is fatal here: unlike data, directory entries cannot be rewritten elsewhere.
        let failed = |source| {
            let op = "sync directory";
            let path = path.to_owned();
            Error::Io { op, path, source: Arc::new(source) }
        };
        let synced = fs::File::open(path).and_then(|dir| dir.sync_all()).map_err(failed);
        self.counters().inspect(|counters| counters.step());
        synced
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.check()?;
        let file =
            system_open(path, fs::OpenOptions::new().write(true).create(true).truncate(false))
                .map_err(|e| Error::from_io("open", path, e))?;
        file.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => Error::Locked { path: path.to_owned() },
            fs::TryLockError::Error(e) => Error::from_io("lock", path, e),
        })?;
        if let Some(guard) = self.guard() {
            guard.on_lock(path, &file).map_err(|e| Error::from_io("lock", path, e))?;
        }
        // The kernel releases the lock with the descriptor, even if the process is killed.
        Ok(Box::new(FileLock(file)))
    }

    fn space(&self, path: &Path) -> Result<Space> {
        process::space(path).map_err(|e| Error::from_io("stat", path, e))
    }

    /// Sets NOCOW (`chattr +C`), which only btrfs supports. That disables btrfs checksums, but the
    /// WAL has its own. After a volume snapshot each block is still copied once.
    fn overwrite_in_place(&self, dir: &Path) {
        let Ok(dir) = fs::File::open(dir) else { return };
        if let Ok(flags) = rustix::fs::ioctl_getflags(&dir) {
            // File systems other than btrfs reject NOCOW and do not need it, so ignore errors.
            let _ = rustix::fs::ioctl_setflags(&dir, flags | IFlags::NOCOW);
        }
    }

    fn announce(&self, bytes: &dyn Fn() -> u64) {
        self.counters().inspect(|counters| counters.announce(bytes()));
    }

    fn require(&self, path: &Path) {
        self.guard().inspect(|guard| guard.require(path));
    }

    fn waive(&self, path: &Path) {
        self.guard().inspect(|guard| guard.release(path));
    }
}

/// A locked file. It is unlocked explicitly, because a child process that another thread is
/// spawning shares the descriptor until its `exec`.
#[derive(Debug)]
pub(super) struct FileLock(pub(super) fs::File);

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// The sorted UTF-8 names of the directory entries that match `filter`.
pub(super) fn names(
    path: &Path,
    filter: impl Fn(&fs::DirEntry) -> io::Result<bool>,
) -> Result<Vec<String>> {
    let fail = |e| Error::from_io("list", path, e);
    let mut names = Vec::new();
    for entry in fs::read_dir(path).map_err(fail)? {
        let entry = entry.map_err(fail)?;
        if filter(&entry).map_err(fail)? {
            names.extend(entry.file_name().into_string());
        }
    }
    names.sort();
    Ok(names)
}

/// An open file on the real file system.
#[derive(Debug)]
pub(super) struct OsFile {
    file: Handle<fs::File>,
    path: PathBuf,
    /// A second handle to the file for direct I/O (O_DIRECT, O_DSYNC), if the file was allocated
    /// for it and the file system supports it.
    direct: OnceLock<Handle<fs::File>>,
    /// The I/O counters, if the file was opened through a [`CountedDisk`].
    counters: Option<Arc<IoCounters>>,
}

impl OsFile {
    fn open(
        path: &Path,
        op: &'static str,
        options: &mut fs::OpenOptions,
        counters: Option<&Arc<IoCounters>>,
    ) -> Result<Arc<dyn File>> {
        let file = system_open(path, options).map_err(|e| Error::from_io(op, path, e))?;
        Ok(Arc::new(OsFile { counters: counters.cloned(), ..OsFile::new(file, path) }))
    }

    /// Wraps an open file. `path` is used in error messages.
    pub(super) fn new(file: fs::File, path: &Path) -> OsFile {
        let file = Handle::new(file);
        let direct = OnceLock::new();
        OsFile { file, path: path.to_owned(), direct, counters: None }
    }

    /// Counts a completed operation, and adds the operation and path to its error.
    fn done<T>(&self, op: &'static str, result: io::Result<T>) -> Result<T> {
        self.counters.iter().for_each(|counters| counters.step());
        result.map_err(|source| Error::from_io(op, &self.path, source))
    }
}

impl File for OsFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.done("read", self.file.read_exact_at(buffer, offset))?;
        self.counters.iter().for_each(|counters| counters.read(buffer.len()));
        Ok(())
    }

    fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let (len, flags) = (buffer.len(), rustix::io::ReadWriteFlags::NOWAIT);
        rustix::io::preadv2(&*self.file, &mut [io::IoSliceMut::new(buffer)], offset, flags)
            == Ok(len)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.done("write", self.file.write_all_at(bytes, offset))
    }

    fn sync(&self) -> Result<()> {
        self.done("sync", self.file.sync_data())
    }

    fn start_read(&self, offset: u64, bytes: u64) {
        // Ignore errors: this is only a hint to the kernel.
        let _ = rustix::fs::fadvise(&*self.file, offset, bytes.try_into().ok(), Advice::WillNeed);
    }

    fn disable_readahead(&self) {
        // Ignore errors: disabling readahead is only a hint to the kernel.
        let _ = rustix::fs::fadvise(&*self.file, 0, None, Advice::Random);
    }

    fn write_back(&self, offset: u64, bytes: u64) -> Result<()> {
        self.done("write back", write_back(&self.file, offset, bytes))
    }

    fn bytes(&self) -> Result<u64> {
        Ok(self.done("stat", self.file.metadata())?.len())
    }

    fn allocate(&self, bytes: u64) -> Result<u64> {
        assert!(bytes > 0, "cannot allocate a file of zero bytes");
        let first = bytes.min(BLOCK_BYTES as u64);
        let zeroed = match rustix::fs::fallocate(&*self.file, FallocateFlags::empty(), 0, bytes) {
            Ok(()) => first,
            // Without fallocate, only writing the zeros reserves the space.
            Err(rustix::io::Errno::OPNOTSUPP) => bytes,
            Err(e) => return self.done("allocate", Err(e.into())),
        };
        let is_aligned = bytes.is_multiple_of(BLOCK_BYTES as u64);
        let is_direct = is_aligned && allows_direct_io(&self.file) && self.open_direct()?;
        self.zero(if is_direct { first } else { 0 }, zeroed)?;
        self.done("sync", self.file.sync_all())?;
        Ok(zeroed)
    }

    fn write_zeros(&self, range: Range<u64>) -> Result<()> {
        self.zero(range.start, range.end)?;
        // Direct writes are already durable.
        if self.direct.get().is_some() { Ok(()) } else { self.sync() }
    }

    fn reserve(&self, bytes: u64) -> Result<()> {
        let before = self.bytes()?;
        let result = match rustix::fs::fallocate(&*self.file, FallocateFlags::empty(), 0, bytes) {
            Err(rustix::io::Errno::OPNOTSUPP) => self.zero(before, bytes),
            result => self.done("allocate", result.map_err(io::Error::from)),
        };
        // On failure, release any space that was allocated.
        result.inspect_err(|_| drop(self.truncate(before)))
    }

    fn truncate(&self, bytes: u64) -> Result<()> {
        let is_shorter = bytes < self.bytes()?;
        if is_shorter { self.done("truncate", self.file.set_len(bytes)) } else { Ok(()) }
    }

    fn write_durable(&self, offset: u64, blocks: &[u8]) -> Result<()> {
        let is_aligned = |bytes: u64| bytes.is_multiple_of(BLOCK_BYTES as u64);
        assert!(
            is_aligned(offset) && is_aligned(blocks.len() as u64),
            "a durable write at offset {offset} is not block-aligned"
        );
        match self.direct.get() {
            Some(direct) if blocks.as_ptr().align_offset(BLOCK_BYTES) == 0 => {
                self.done("write and sync", direct.write_all_at(blocks, offset))
            }
            Some(_) | None => {
                self.write_at(offset, blocks)?;
                self.sync()
            }
        }
    }

    fn drop_cache(&self) -> Result<()> {
        let forgotten = rustix::fs::fadvise(&*self.file, 0, None, Advice::DontNeed);
        self.done("drop the cache of", forgotten.map_err(io::Error::from))
    }

    fn map(&self, access: Access) -> Result<Arc<dyn Map>> {
        Ok(Arc::new(OsMap::new(&self.file, &self.path, access)?))
    }
}

impl OsFile {
    /// Writes zeros to `offset..end`, with direct I/O if possible, which saves cache pages and a
    /// copy. Syncs incrementally, so that the fsyncs of other files are not delayed for long.
    fn zero(&self, mut offset: u64, end: u64) -> Result<()> {
        let direct = self.direct.get();
        // A write of several pages would leave a large folio in the page cache, which every append
        // would write out in full.
        let step = if direct.is_some() { ALLOCATE_STEP_BYTES } else { BLOCK_BYTES as u64 };
        while offset < end {
            let part = aligned_zeros((end - offset).min(step) as usize);
            match direct {
                Some(direct) => self.done("write zeros to", direct.write_all_at(part, offset))?,
                None => self.write_at(offset, part)?,
            }
            offset += part.len() as u64;
            if direct.is_none() && offset.is_multiple_of(ALLOCATE_STEP_BYTES) {
                self.sync()?;
            }
        }
        Ok(())
    }

    /// Opens the handle for direct I/O, and zeroes the first block with it. Returns false if direct
    /// I/O is not supported.
    fn open_direct(&self) -> Result<bool> {
        let flags = (OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::DIRECT | OFlags::DSYNC).bits();
        let opened = fs::OpenOptions::new().write(true).custom_flags(flags as i32).open(&self.path);
        let Ok(direct) = opened else { return Ok(false) };
        // One block is the smallest later write. A device with larger blocks rejects it.
        match direct.write_all_at(aligned_zeros(BLOCK_BYTES), 0) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(false),
            written => self.done("write zeros to", written)?,
        }
        self.direct.get_or_init(|| Handle::new(direct));
        Ok(true)
    }
}

/// The number of bytes zeroed between two fsyncs while a file is allocated.
const ALLOCATE_STEP_BYTES: u64 = ZEROS_BYTES_MAX as u64;

fn system_open(path: &Path, options: &mut fs::OpenOptions) -> io::Result<fs::File> {
    let flags = (OFlags::CLOEXEC | OFlags::NOFOLLOW).bits() as i32;
    options.mode(0o600).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::AlignedBuffer;

    /// Checks that a durable write is visible both through a map and through `read_at`.
    fn write_and_read(access: Access, is_aligned: bool) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("file");
        let file = OsDisk.create(&path).expect("create");
        let length = 64 * BLOCK_BYTES;
        file.allocate(length as u64).expect("allocate");
        assert_eq!(file.bytes().expect("stat"), length as u64);
        let map = file.map(access).expect("map");
        let mut mapped = vec![1; length];
        let mut read = vec![1; length];
        map.read_at(0, &mut mapped);
        assert!(mapped.iter().all(|&byte| byte == 0));
        let bytes: Vec<u8> = (0..5 * BLOCK_BYTES).map(|i| (i % 251) as u8).collect();
        let mut blocks = AlignedBuffer::default();
        blocks.extend(&bytes);
        let start = 3 * BLOCK_BYTES;
        let unaligned = [&[0][..], &bytes].concat();
        let written = if is_aligned { blocks.padded() } else { &unaligned[1..] };
        file.write_durable(start as u64, written).expect("write");
        map.read_at(0, &mut mapped);
        file.read_at(0, &mut read).expect("read");
        assert!(read[start..start + bytes.len()] == bytes && mapped == read);
        assert!(read[..start].iter().chain(&read[start + bytes.len()..]).all(|&byte| byte == 0));
    }

    #[test]
    fn direct_and_buffered_writes_are_visible_to_maps_and_reads() {
        for access in [Access::Read, Access::ReadWrite] {
            write_and_read(access, true);
            write_and_read(access, false);
        }
    }
}
