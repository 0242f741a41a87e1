//! File operations for snapshots, on any [`Disk`].
//!
//! A file is renamed to its final name only after it is complete and fsynced, and the directory is
//! fsynced afterward. Only the file's owner can read it. Errors include the file's path.
//!
//! On a full disk, a new snapshot first releases the node's ballast file and then removes all but
//! the newest snapshot, because finishing the new snapshot allows the WAL to be truncated.

pub(crate) mod pins;
pub(crate) mod pool;
pub(crate) mod space;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use self::pins::PinnedFiles;
use crate::disk::{self, Disk, File, Reserve, ReserveLoan};
use crate::lock::Mutex;
use crate::store::{Error, Scratch};

/// Rate limit, cancellation and caching options for writing a snapshot in the background.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    /// The maximum I/O rate; unlimited if `None` or 0.
    pub bytes_per_second: Option<u64>,
    /// A flag that cancels the operation when it is set.
    pub cancel: Arc<AtomicBool>,
    /// Set while clients may have to wait. Files are then written without a rate limit, with one
    /// fsync each, and stay out of the page cache, because allocating pages is their main cost.
    pub urgent: Arc<AtomicBool>,
    /// Counts the bytes that are written or verified.
    pub progress: Arc<AtomicU64>,
    /// Whether a node loads and verifies the snapshot next, so that it need not be read back.
    pub is_loaded_next: bool,
}

impl Pace {
    pub(crate) fn is_urgent(&self) -> bool {
        self.urgent.load(Ordering::Relaxed)
    }

    /// Returns [`Error::Cancelled`] if the cancel flag is set.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.cancel.load(Ordering::Relaxed) { Err(Error::Cancelled) } else { Ok(()) }
    }
}

/// A handle to a snapshot directory. Clones refer to the same directory.
#[derive(Clone, Debug)]
pub struct Dir {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
    pub(super) reserve: Option<Arc<Reserve>>,
    /// The shared files protected from removal; `None` if new snapshots are single files.
    pub(crate) pins: Option<PinnedFiles>,
    /// Whether files are read and written in small steps, to avoid delaying WAL fsyncs.
    low_priority: bool,
    /// See [`Dir::offline`].
    pub(super) scratch: Option<Scratch>,
}

impl Dir {
    /// Returns a handle to the directory at `path`, without accessing the disk.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Dir {
        Dir { disk, path, reserve: None, pins: None, low_priority: false, scratch: None }
    }

    /// Allows new snapshots to use the given reserved space when the disk is full.
    #[must_use]
    pub fn with_reserve(self, reserve: &Arc<Reserve>) -> Dir {
        Dir { reserve: Some(Arc::clone(reserve)), ..self }
    }

    /// Makes new snapshots store their data in separate files that later snapshots can reuse. Files
    /// in use are protected from removal only by this handle and its clones, not by other handles.
    #[must_use]
    pub fn sharing_files(self) -> Dir {
        Dir { pins: Some(PinnedFiles::default()), ..self }
    }

    /// Prepares for loading a store that has no peers to repair it later. The values that stay in
    /// files are verified at once, and move to `scratch` if they are embedded in the snapshot file.
    #[must_use]
    pub fn offline(self, scratch: Scratch) -> Dir {
        Dir { scratch: Some(scratch), ..self }
    }

    /// Returns a handle that does I/O in small steps, so a WAL fsync waits for at most one step.
    pub(crate) fn with_low_priority(&self) -> Dir {
        Dir { low_priority: true, ..self.clone() }
    }

    /// The maximum size of a single read or write.
    fn step_bytes(&self) -> usize {
        if self.low_priority { SHORT_STEP_BYTES } else { STEP_BYTES }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably creates the directory if it does not exist.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn create(&self) -> Result<(), Error> {
        self.disk.create_dir(&self.path)?;
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        Ok(self.disk.sync_dir(parent.unwrap_or(Path::new(".")))?)
    }

    /// The sorted names of all files in the directory.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn names(&self) -> Result<Vec<String>, Error> {
        Ok(self.disk.list(&self.path)?)
    }

    /// Fsyncs the directory, which makes all renames and removals durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        Ok(self.disk.sync_dir(&self.path)?)
    }

    /// Removes the file `name` if it exists, without an fsync.
    pub(crate) fn unlink(&self, name: &str) -> Result<(), Error> {
        match pool::remove(&self.disk, &self.path.join(name)) {
            Err(error) if !error.is_not_found() => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Durably removes a file.
    pub(crate) fn remove(&self, path: &Path) -> Result<(), Error> {
        pool::remove(&self.disk, path)?;
        self.sync()
    }
}

/// A file being written under a temporary name. Dropping it before it is published removes it.
pub(crate) struct TemporaryFile {
    pub(crate) group: FileGroup,
    file: Arc<dyn File>,
    temporary: PathBuf,
    offset: u64,
    /// The offset up to which data has been written back to the device, though not yet durably.
    written_back: u64,
    published: bool,
}

/// The state shared by all files of one snapshot: its rate limit and the reserved disk space.
#[derive(Clone)]
pub(crate) struct FileGroup {
    pub(crate) dir: Dir,
    pub(crate) pace: Pace,
    /// Whether a write fails on a full disk, instead of displacing other files.
    is_optional: bool,
    state: Arc<Mutex<GroupState>>,
}

#[derive(Default)]
struct GroupState {
    /// The earliest time at which the rate limit allows more I/O.
    next: Option<Instant>,
    /// The node's reserved disk space (ballast), if a full disk forced this snapshot to use it.
    loan: Option<ReserveLoan>,
}

impl FileGroup {
    pub(crate) fn new(dir: &Dir, pace: Pace) -> FileGroup {
        let low_priority = pace.bytes_per_second.is_some();
        let dir = if low_priority { dir.with_low_priority() } else { dir.clone() };
        FileGroup { dir, pace, is_optional: false, state: Arc::default() }
    }

    /// A group for second copies. Under a quota, which the free space does not reflect, they would
    /// otherwise displace each other endlessly.
    pub(crate) fn optional(dir: &Dir, pace: Pace) -> FileGroup {
        FileGroup { is_optional: true, ..FileGroup::new(dir, pace) }
    }

    /// The directory, with the priority that the group has now.
    pub(crate) fn paced_dir(&self) -> Dir {
        Dir { low_priority: self.dir.low_priority && !self.pace.is_urgent(), ..self.dir.clone() }
    }

    /// Creates the file `name` with the [`TEMPORARY`] suffix.
    pub(crate) fn create(&self, name: &str) -> Result<TemporaryFile, Error> {
        let temporary = self.dir.path.join(format!("{name}{TEMPORARY}"));
        let group = self.clone();
        let file = self.dir.disk.create(&temporary)?;
        Ok(TemporaryFile { group, file, temporary, offset: 0, written_back: 0, published: false })
    }

    /// Sleeps until the rate limit allows `bytes` more to be read or written.
    pub(crate) fn throttle(&self, bytes: usize) -> Result<(), Error> {
        let next = &mut self.state.lock().next;
        self.pace.check()?;
        self.pace.progress.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(rate) =
            self.pace.bytes_per_second.filter(|&it| it > 0 && !self.pace.is_urgent())
        {
            let now = Instant::now();
            // Idle time does not permit a later burst, because the rate is an upper limit.
            let start = next.map_or(now, |next| next.max(now));
            let nanos = (bytes as u64).saturating_mul(1_000_000_000) / rate;
            *next = Some(start + Duration::from_nanos(nanos));
            std::thread::sleep(start - now);
        }
        Ok(())
    }

    /// Frees disk space for this snapshot. Returns false if nothing is left to free.
    fn free_space(&self) -> Result<bool, Error> {
        if self.is_optional {
            return Ok(false);
        }
        let loan = &mut self.state.lock().loan;
        if loan.is_none() {
            *loan = self.dir.reserve.as_ref().and_then(Reserve::lend);
            if loan.is_some() {
                return Ok(true);
            }
        }
        Ok(self.dir.remove_older()? || self.dir.remove_second_copies()?)
    }
}

impl TemporaryFile {
    /// Starts a new [`FileGroup`] and creates its first file.
    pub(crate) fn create(dir: &Dir, name: &str, pace: Pace) -> Result<TemporaryFile, Error> {
        FileGroup::new(dir, pace).create(name)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        bytes.chunks(self.group.dir.step_bytes()).try_for_each(|step| self.write_step(step))
    }

    /// Appends the next `bytes` of `source`, without verifying them.
    pub(crate) fn copy_from(
        &mut self,
        source: &mut SequentialReader,
        bytes: u64,
    ) -> Result<(), Error> {
        let step_bytes = self.group.dir.step_bytes();
        let mut step = Vec::new();
        (0..bytes).step_by(step_bytes).try_for_each(|offset| {
            step.resize((bytes - offset).min(step_bytes as u64) as usize, 0);
            source.read(&mut step)?;
            self.write_step(&step)
        })
    }

    fn write_step(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.group.throttle(bytes.len())?;
        loop {
            match self.file.write_at(self.offset, bytes) {
                Err(disk::Error::NoSpace { .. }) if self.group.free_space()? => {}
                written => break written?,
            }
        }
        self.offset += bytes.len() as u64;
        let pending = self.offset - self.written_back;
        let is_urgent = self.group.pace.is_urgent();
        let step_bytes = if is_urgent { STEP_BYTES } else { self.group.dir.step_bytes() };
        if pending >= step_bytes as u64 {
            let is_sync_due = self.written_back / SYNC_BYTES != self.offset / SYNC_BYTES;
            if self.group.dir.low_priority && is_sync_due && !is_urgent {
                self.file.sync()?;
            } else {
                self.file.write_back(self.written_back, pending)?;
            }
            self.written_back = self.offset;
            if is_urgent {
                self.file.drop_cache()?;
            }
        }
        Ok(())
    }

    /// Leaves the next `bytes` bytes for [`TemporaryFile::fill`], and returns their offset.
    pub(crate) fn skip(&mut self, bytes: u64) -> u64 {
        self.offset += bytes;
        self.written_back = self.offset;
        self.offset - bytes
    }

    /// Writes into a skipped range, without a rate limit.
    pub(crate) fn fill(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        Ok(self.file.write_at(offset, bytes)?)
    }

    /// Writes a filled range to the device, so that dirty pages do not accumulate.
    pub(crate) fn write_back(&self, offset: u64, bytes: u64) -> Result<(), Error> {
        Ok(self.file.write_back(offset, bytes)?)
    }

    /// Fsyncs the file, and leaves its pages in the page cache.
    pub(crate) fn sync_cached(&self) -> Result<(), Error> {
        Ok(self.file.sync()?)
    }

    /// Opens the data written so far for reading, treating the file's length as `len`.
    pub(crate) fn open_prefix(&self, len: u64) -> Result<SequentialReader, Error> {
        Ok(SequentialReader { len, ..SequentialReader::open(&self.group.dir, &self.temporary)? })
    }

    /// Fsyncs the file and opens it for verification, with its pages evicted from the page cache.
    pub(crate) fn sync(&mut self) -> Result<SequentialReader, Error> {
        self.file.sync()?;
        self.file.drop_cache()?;
        let mut source = SequentialReader::open(&self.group.paced_dir(), &self.temporary)?;
        source.is_uncached = self.group.pace.is_urgent();
        Ok(source)
    }

    /// Durably renames the file to its final name.
    pub(crate) fn publish_as(self, name: &str) -> Result<PathBuf, Error> {
        let dir = self.group.dir.clone();
        let path = self.rename_to(name)?;
        dir.sync()?;
        Ok(path)
    }

    /// Renames the file to its final name. The rename is durable once the directory is fsynced.
    pub(crate) fn rename_to(mut self, name: &str) -> Result<PathBuf, Error> {
        let path = self.group.dir.path.join(name);
        self.group.dir.disk.rename(&self.temporary, &path)?;
        self.published = true;
        Ok(path)
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if !self.published {
            // Ignore errors: a leftover file is removed the next time the directory is opened.
            let _ = self.group.dir.disk.remove(&self.temporary);
        }
    }
}

/// A sequential reader for a file.
#[derive(Clone)]
pub(crate) struct SequentialReader {
    pub(crate) dir: Dir,
    file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// Whether to evict data from the page cache after reading it.
    is_uncached: bool,
}

impl SequentialReader {
    pub(crate) fn open(dir: &Dir, path: &Path) -> Result<SequentialReader, Error> {
        let file = dir.disk.open(path)?;
        if dir.low_priority {
            file.disable_readahead();
        }
        SequentialReader::of(dir, path, file)
    }

    /// A reader for a file that is already open.
    pub(crate) fn of(
        dir: &Dir,
        path: &Path,
        file: Arc<dyn File>,
    ) -> Result<SequentialReader, Error> {
        let len = file.bytes()?;
        let (dir, path) = (dir.clone(), path.to_owned());
        Ok(SequentialReader { dir, file, path, offset: 0, len, is_uncached: false })
    }

    /// Makes the reader fetch from the device instead of the page cache.
    pub(crate) fn uncached(self) -> Result<SequentialReader, Error> {
        self.file.drop_cache()?;
        Ok(SequentialReader { is_uncached: true, ..self })
    }

    /// Reads exactly enough to fill `bytes`.
    pub(crate) fn read(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        let end = self.offset + bytes.len() as u64;
        if end > self.len {
            return Err(self.corrupt(self.len, "unexpected end of file"));
        }
        let step_bytes = self.dir.step_bytes();
        for (at, step) in (self.offset..).step_by(step_bytes).zip(bytes.chunks_mut(step_bytes)) {
            self.file.read_at(at, step)?;
        }
        let is_step = self.offset / EVICT_BYTES != end / EVICT_BYTES;
        if self.is_uncached && (is_step || end == self.len) {
            self.file.drop_cache()?;
        }
        self.offset = end;
        Ok(())
    }

    /// Splits off a reader for the next `bytes` bytes, and advances this reader past them.
    pub(crate) fn split_off(&mut self, bytes: u64) -> Result<SequentialReader, Error> {
        let end = self.offset + bytes;
        if end > self.len {
            return Err(self.corrupt(self.len, "unexpected end of file"));
        }
        let source = SequentialReader { len: end, ..self.clone() };
        self.offset = end;
        Ok(source)
    }

    pub(crate) fn corrupt(&self, offset: u64, reason: &'static str) -> Error {
        Error::Corrupt { path: self.path.clone(), offset, reason }
    }
}

/// The number of threads for this much data. Counting the CPUs reads several cgroup files.
pub(crate) fn threads_for(bytes: u64) -> usize {
    if bytes < PARALLEL_BYTES_MIN {
        return 1;
    }
    crate::cpus::for_files()
}

/// Maps `work`, which totals `bytes`, in parallel. Returns the results in order or the first error.
pub(crate) fn in_parallel<W: Send, T: Send>(
    work: Vec<W>,
    bytes: u64,
    each: impl Fn(W) -> Result<T, Error> + Sync,
) -> Result<Vec<T>, Error> {
    let threads = threads_for(bytes).min(work.len());
    if threads <= 1 {
        return work.into_iter().map(each).collect();
    }
    let mut results: Vec<_> = work.iter().map(|_| None).collect();
    let work = Mutex::new(work.into_iter().zip(&mut results));
    let run = || {
        loop {
            let Some((next, result)) = work.lock().next() else { return };
            if result.insert(each(next)).is_err() {
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads {
            // Ignore the error: the other threads then do more of the work.
            let _ = std::thread::Builder::new().spawn_scoped(scope, run);
        }
        run();
    });
    drop(work);
    // A result can be missing only after an earlier error.
    results.into_iter().flatten().collect()
}

/// The minimum amount of data that justifies spawning threads.
const PARALLEL_BYTES_MIN: u64 = 4 << 20;
/// The file extension given to a corrupt snapshot.
pub(super) const CORRUPT_EXTENSION: &str = "damaged";
/// Appended to the name of a snapshot's main file for its second copy.
pub(crate) const COPY_SUFFIX: &str = ".copy";
/// The suffix of a file that is still being written, or was removed and is still being read.
pub(super) const TEMPORARY: &str = ".tmp";
/// The default step size for reads, writes and writeback.
const STEP_BYTES: usize = 1 << 20;
/// The step size for low-priority I/O, which takes about as long as one WAL fsync.
const SHORT_STEP_BYTES: usize = 128 << 10;
/// The fsync interval for low-priority writes. A WAL fsync waits for everything in the device's
/// write cache, regardless of the file it belongs to.
const SYNC_BYTES: u64 = 256 << 10;
/// The interval at which an uncached reader evicts its file from the page cache.
const EVICT_BYTES: u64 = 8 << 20;
