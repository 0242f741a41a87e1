//! Preallocates the next WAL segment while the active one fills, because zeroing 64 MiB takes far
//! too long for the write path.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use super::segment::{self, TEMPORARY};
use super::{Error, LogDir, LogIo};
use crate::disk::{Access, File, Map, Reserve};

/// A zeroed, synced segment file that still has a temporary name.
#[derive(Debug)]
pub(super) struct BlankSegment {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) map: Arc<dyn Map>,
    pub(super) bytes: u64,
}

#[derive(Clone, Debug)]
pub(super) struct SegmentSpec {
    pub(super) log_dir: LogDir,
    pub(super) seq: u32,
    pub(super) bytes: u64,
    pub(super) io: LogIo,
}

impl SegmentSpec {
    /// Creates and zeroes the segment file. On failure the file is removed.
    pub(super) fn preallocate(&self) -> Result<BlankSegment, Error> {
        let path = segment::path(&self.log_dir.dir, self.seq, TEMPORARY);
        self.create(&path).inspect_err(|_| {
            // Best effort: recovery also removes temporary files.
            let _ = self.log_dir.disk.remove(&path);
        })
    }

    fn create(&self, path: &Path) -> Result<BlankSegment, Error> {
        let file = self.log_dir.disk.create(path)?;
        let access = match self.io {
            LogIo::Write => Access::Read,
            LogIo::Map => Access::ReadWrite,
        };
        file.allocate(self.bytes, access)?;
        let map = file.map(access)?;
        Ok(BlankSegment { path: path.to_owned(), file, map, bytes: self.bytes })
    }
}

/// The preallocation state of the next segment.
#[derive(Debug)]
pub(super) enum NextSegment {
    /// Preallocation has not started, or its result was already taken.
    Idle,
    /// A thread is preallocating the segment. The flag is set if the previous attempt failed.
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
        let prepare = move || {
            if reserve.refill(spec.bytes) { spec.preallocate().map(Some) } else { Ok(None) }
        };
        if on_thread {
            let thread = std::thread::Builder::new().name("wal-ahead".into());
            let copy = prepare.clone();
            if let Ok(handle) = thread.spawn(copy) {
                return NextSegment::Working(Worker(Some(handle)), is_retry);
            }
        }
        NextSegment::from_outcome(prepare())
    }

    /// Collects the result if the preallocation thread has finished. Does not block.
    pub(super) fn poll(&mut self) {
        if matches!(self, NextSegment::Working(Worker(Some(handle)), _) if handle.is_finished()) {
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

    /// Waits for preallocation, and takes the segment if it succeeded. The state becomes `Idle`.
    pub(super) fn take(&mut self) -> Option<BlankSegment> {
        self.wait();
        match std::mem::replace(self, NextSegment::Idle) {
            NextSegment::Ready(blank) => Some(blank),
            NextSegment::Idle | NextSegment::Working(..) | NextSegment::Failed => None,
        }
    }

    fn wait(&mut self) {
        let NextSegment::Working(Worker(handle), _) = self else { return };
        let Some(handle) = handle.take() else { return };
        match handle.join() {
            Ok(done) => *self = NextSegment::from_outcome(done),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    /// Converts a preallocation result to a state. Errors are not fatal: segment rotation retries.
    fn from_outcome(outcome: Result<Option<BlankSegment>, Error>) -> NextSegment {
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

/// The preallocation thread, which is joined on drop.
#[derive(Debug)]
pub(super) struct Worker(Option<JoinHandle<Result<Option<BlankSegment>, Error>>>);

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(handle) = self.0.take() {
            // This runs during drop, so a preallocation failure can no longer be reported.
            let _ = handle.join();
        }
    }
}
