//! Allocates the next WAL segment while the active one fills, to detect a full disk early.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::thread::JoinHandle;

use super::segment::{self, TEMPORARY};
use super::{Error, LogDir, LogIo};
use crate::disk::{Access, File, Map, Reserve};

/// An allocated, synced segment file that reads as zeros and still has a temporary name.
#[derive(Clone, Debug)]
pub(super) struct BlankSegment {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) map: Arc<dyn Map>,
    pub(super) bytes: u64,
    /// The number of leading bytes to which zeros have been written.
    pub(super) zeroed: u64,
}

#[derive(Clone, Debug)]
pub(super) struct SegmentSpec {
    pub(super) log_dir: LogDir,
    pub(super) seq: u32,
    pub(super) bytes: u64,
    pub(super) io: LogIo,
}

impl SegmentSpec {
    /// Creates and allocates the segment file. On failure the file is removed.
    pub(super) fn preallocate(&self) -> Result<BlankSegment, Error> {
        let path = segment::path(&self.log_dir.dir, self.seq, TEMPORARY);
        self.create(&path).inspect_err(|_| self.discard(&path))
    }

    /// Writes zeros to the rest of `blank`, until `stop` is set. On failure the file is removed.
    fn zero(&self, mut blank: BlankSegment, stop: &AtomicBool) -> Result<BlankSegment, Error> {
        while blank.zeroed < blank.bytes && !stop.load(Ordering::Relaxed) {
            let end = (blank.zeroed + 1).next_multiple_of(ZERO_STEP_BYTES).min(blank.bytes);
            blank.file.write_zeros(blank.zeroed..end).inspect_err(|_| self.discard(&blank.path))?;
            blank.zeroed = end;
        }
        Ok(blank)
    }

    fn discard(&self, path: &Path) {
        // Best effort: recovery also removes temporary files.
        let _ = self.log_dir.disk.remove(path);
    }

    fn create(&self, path: &Path) -> Result<BlankSegment, Error> {
        let file = self.log_dir.disk.create(path)?;
        let access = match self.io {
            LogIo::Write => Access::Read,
            LogIo::Map => Access::ReadWrite,
        };
        let zeroed = file.allocate(self.bytes)?;
        let map = file.map(access)?;
        if self.io == LogIo::Map && !map.is_writable() {
            static REPORT: Once = Once::new();
            REPORT.call_once(|| {
                tracing::info!(
                    "the WAL in {} is written with system calls, not through a memory map, because \
                     its file system may need free space for an overwrite",
                    self.log_dir.dir.display()
                );
            });
        }
        Ok(BlankSegment { path: path.to_owned(), file, map, bytes: self.bytes, zeroed })
    }
}

/// The preallocation state of the next segment.
#[derive(Debug)]
pub(super) enum NextSegment {
    /// Preallocation has not started, or its result was already taken.
    Idle,
    /// A thread is allocating or zeroing the segment. The flag is set if the last attempt failed.
    Working(Worker, bool),
    Ready(BlankSegment),
    /// The disk was full. A later attempt may succeed.
    Failed,
}

impl NextSegment {
    /// Starts preallocation, in the background if `on_thread`. `is_retry` means the last attempt
    /// failed. Refills the emergency disk reserve first, or a full disk could be unrecoverable.
    pub(super) fn start(
        spec: SegmentSpec,
        reserve: Arc<Reserve>,
        on_thread: bool,
        is_retry: bool,
    ) -> NextSegment {
        let work = move |stop: &AtomicBool| -> Outcome {
            if !reserve.refill(spec.bytes) {
                return Ok(None);
            }
            let blank = spec.preallocate()?;
            // Some file systems report that they are still full only when the zeros are written.
            if is_retry { spec.zero(blank, stop).map(Some) } else { Ok(Some(blank)) }
        };
        let stop = Arc::new(AtomicBool::new(false));
        if on_thread {
            let thread = std::thread::Builder::new().name("wal-ahead".into());
            let (work, flag) = (work.clone(), Arc::clone(&stop));
            if let Ok(handle) = thread.spawn(move || work(&flag)) {
                return NextSegment::Working(Worker { handle: Some(handle), stop }, is_retry);
            }
        }
        NextSegment::from_outcome(work(&stop))
    }

    /// Collects the result if the preallocation thread has finished. Does not block.
    pub(super) fn poll(&mut self) {
        if matches!(self, NextSegment::Working(worker, _) if worker.is_finished()) {
            self.wait();
        }
    }

    /// Whether the last completed attempt failed. This stays true during a retry; otherwise a full
    /// disk would appear to have space ten times per second.
    pub(super) fn has_failed(&self) -> bool {
        matches!(self, NextSegment::Failed | NextSegment::Working(_, true))
    }

    /// Whether preallocation failed and no retry is in progress.
    pub(super) fn needs_retry(&self) -> bool {
        matches!(self, NextSegment::Failed)
    }

    /// Waits for the allocation, interrupts the zeroing, and takes the segment if there is one. The
    /// state becomes `Idle`.
    pub(super) fn take(&mut self) -> Option<BlankSegment> {
        self.wait();
        match std::mem::replace(self, NextSegment::Idle) {
            NextSegment::Ready(blank) => Some(blank),
            NextSegment::Idle | NextSegment::Working(..) | NextSegment::Failed => None,
        }
    }

    fn wait(&mut self) {
        let NextSegment::Working(worker, _) = self else { return };
        let Some(joined) = worker.stop() else { return };
        match joined {
            Ok(done) => *self = NextSegment::from_outcome(done),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    /// Converts a preallocation result to a state. Errors are not fatal: segment rotation retries.
    fn from_outcome(outcome: Outcome) -> NextSegment {
        match outcome {
            Ok(Some(blank)) => NextSegment::Ready(blank),
            Ok(None) | Err(Error::NoSpace { .. }) => NextSegment::Failed,
            Err(error) => {
                tracing::warn!("cannot preallocate the next WAL segment: {error}");
                NextSegment::Idle
            }
        }
    }
}

/// The result of a preallocation; `None` if the emergency disk reserve could not be refilled.
type Outcome = Result<Option<BlankSegment>, Error>;

/// The preallocation thread, which is joined on drop.
#[derive(Debug)]
pub(super) struct Worker {
    handle: Option<JoinHandle<Outcome>>,
    stop: Arc<AtomicBool>,
}

impl Worker {
    fn is_finished(&self) -> bool {
        self.handle.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Interrupts the zeroing and joins the thread. `None` if it has been joined already.
    fn stop(&mut self) -> Option<std::thread::Result<Outcome>> {
        self.stop.store(true, Ordering::Relaxed);
        self.handle.take().map(JoinHandle::join)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // This runs during drop, so a preallocation failure can no longer be reported.
        let _ = self.stop();
    }
}

/// The number of bytes zeroed between two checks for an interruption.
const ZERO_STEP_BYTES: u64 = 1 << 20;
