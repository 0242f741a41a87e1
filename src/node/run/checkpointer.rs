//! Writes snapshots, and checks and copies their files in between.
//!
//! It has neither a thread nor a clock, so the checkpoint thread and the simulator both drive it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::file_check::FileCheck;
use super::scrubber::Scrubber;
use crate::node::{CheckpointJob, Node, SnapshotAt};
use crate::raft::Index;
use crate::store::snapshot::{Copies, Dir, Purpose, Remainder, SnapshotInfo, SnapshotMeta};
use crate::store::{self, Pace};
use crate::{disk, proto};

pub struct Checkpointer {
    dir: Dir,
    cluster: [u8; 16],
    pace: Pace,
    file_check: FileCheck,
    scrubber: Scrubber,
    has_pinned_files: bool,
    /// Whether files may have changed since the last [`Checkpointer::remainder`].
    has_changed: bool,
}

/// How far a node's WAL and snapshots reach.
#[derive(Clone, Copy, Default)]
pub struct Positions {
    /// The last entry that has been purged from the WAL.
    log_base: Index,
    newest_snapshot: Index,
}

/// Why a checkpoint has produced no snapshot.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("not enough disk space for a snapshot of {0} bytes")]
    NoSpace(u64),
    /// The node must restart from the snapshot at this index.
    #[error("restoring the values of a corrupt file from the WAL: check the disk")]
    Reverted(Index),
    #[error(transparent)]
    Store(#[from] store::Error),
}

/// The result of one step between checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileEvent {
    Copied,
    Missing,
    Corrupt,
}

impl Positions {
    pub fn of(node: &Node) -> Positions {
        Positions { log_base: node.log.base().0, newest_snapshot: node.maintenance.newest_index() }
    }
}

impl CheckpointError {
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(
            self,
            Self::NoSpace(_) | Self::Store(store::Error::Disk(disk::Error::NoSpace { .. }))
        )
    }
}

impl FileEvent {
    /// Whether the newest snapshot must be rewritten.
    pub fn is_corruption(self) -> bool {
        self != FileEvent::Copied
    }
}

impl Checkpointer {
    pub fn new(dir: Dir, cluster: [u8; 16], pace: Pace, now_ns: u64) -> Checkpointer {
        let (file_check, scrubber) = (FileCheck::default(), Scrubber::new(now_ns));
        let (has_pinned_files, has_changed) = (false, false);
        Checkpointer { dir, cluster, pace, file_check, scrubber, has_pinned_files, has_changed }
    }

    /// The time until [`Checkpointer::step`] or [`Checkpointer::remainder`] may have work.
    pub(crate) fn due_in(&self, now_ns: u64) -> Duration {
        let step = self.file_check.due_in(now_ns).min(self.scrubber.due_in(now_ns));
        if self.has_pinned_files { step.min(PIN_CHECK_INTERVAL) } else { step }
    }

    /// Makes one missing second copy, or else checks the files, if that is due.
    pub fn step(&mut self, positions: Positions, now_ns: u64) -> Option<FileEvent> {
        if self.file_check.due_in(now_ns).is_zero() {
            self.has_changed = true;
            if self.add_copies(positions.log_base, 1, &mut || {}) {
                return Some(FileEvent::Copied);
            }
            if self.file_check.run(&self.dir, positions.newest_snapshot, now_ns) {
                return Some(FileEvent::Missing);
            }
        }
        self.scrubber.step(&self.dir, now_ns).then_some(FileEvent::Corrupt)
    }

    /// Removes the files that are no longer pinned. Returns what is left, if that may have changed.
    pub fn remainder(&mut self) -> Option<Remainder> {
        if !std::mem::take(&mut self.has_changed) && !self.has_pinned_files {
            return None;
        }
        if let Err(error) = self.dir.remove_released() {
            tracing::warn!(%error, "an unused snapshot file could not be removed");
        }
        let remainder = self.dir.remainder();
        self.has_pinned_files = remainder.is_pinned;
        Some(remainder)
    }

    /// Writes a snapshot, and removes all but the two newest. Calls `on_progress` periodically.
    ///
    /// # Errors
    /// See [`CheckpointError`].
    pub fn checkpoint(
        &mut self,
        job: CheckpointJob,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotAt, CheckpointError> {
        let index = job.at.index;
        self.has_changed = true;
        self.file_check.on_checkpoint();
        let written = self.prepare(&job).and_then(|()| Ok(self.write(job, on_progress)?));
        written.inspect_err(|error| match error {
            CheckpointError::Reverted(_) => tracing::warn!("{error}"),
            CheckpointError::NoSpace(_) => tracing::error!("{error}"),
            CheckpointError::Store(_) if self.pace.cancel.load(Ordering::Relaxed) => {}
            CheckpointError::Store(_) => {
                tracing::error!(%error, "the snapshot at index {index} failed");
            }
        })
    }

    /// Rewrites any deleted files, whose contents would otherwise be lost with the process. With
    /// `makes_copies`, also makes the second copies that are still missing.
    pub(super) fn shut_down(mut self, node: &mut Node, makes_copies: bool) {
        let Positions { log_base, newest_snapshot } = Positions::of(node);
        if makes_copies {
            self.add_copies(log_base, KEY_COPY_BYTES_MAX, &mut || {});
        }
        if !self.file_check.run(&self.dir, newest_snapshot, 0) {
            return;
        }
        node.finish_command();
        if let Some(mut job) = node.start_checkpoint(true) {
            // Reading all intact files would take too long, unless they become the only copy.
            job.checkpoint.verify_all = node.maintenance.is_dropping_copy();
            // Ignore the error, which has been logged.
            let _ = self.checkpoint(job, &mut || {});
        }
    }

    fn prepare(&self, job: &CheckpointJob) -> Result<(), CheckpointError> {
        if let Some(Ok(Some(index))) = job.last_copy_after.map(|it| self.dir.revert_to_intact(it)) {
            return Err(CheckpointError::Reverted(index));
        }
        // Remove files left by an interrupted snapshot transfer if they are no longer needed.
        if let Err(error) = self.dir.remove_unused() {
            tracing::warn!(%error, "an unused snapshot file could not be removed");
        }
        let needed = job.checkpoint.live_bytes();
        let reusable = || match job.checkpoint.copies {
            Copies::One => self.dir.sizes().first().copied().unwrap_or(0),
            Copies::Two => 0,
        };
        // A failed attempt may have left files that this one reuses.
        let is_checked = !job.is_for_growth && !self.has_pinned_files;
        if is_checked && needed.saturating_sub(reusable()) > self.dir.available_bytes() {
            return Err(CheckpointError::NoSpace(needed));
        }
        Ok(())
    }

    fn write(
        &self,
        job: CheckpointJob,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotAt, store::Error> {
        let &Checkpointer { ref dir, ref pace, cluster, .. } = self;
        let CheckpointJob { checkpoint, at, membership, replaces_older, .. } = job;
        if replaces_older.is_some_and(|bytes| !dir.fits(Purpose::Snapshot, bytes)) {
            dir.remove_older()?;
        }
        if replaces_older.is_some_and(|bytes| !dir.fits(Purpose::SnapshotWithCopies, bytes)) {
            dir.remove_second_copies()?;
        }
        let mut encoded = Vec::new();
        proto::encode(&membership, &mut encoded);
        let meta = SnapshotMeta { cluster, index: at.index, term: at.term, membership: encoded };
        let copies = checkpoint.copies;
        let info = checkpoint.write(dir, &meta, pace, on_progress)?;
        let SnapshotInfo { bytes, new_bytes, .. } = info;
        tracing::info!("snapshot at index {} written, {bytes} bytes, {new_bytes} new", at.index);
        let is_short = replaces_older.is_some()
            || copies == Copies::One && !dir.fits(Purpose::OlderSnapshot, dir.sizes().iter().sum());
        if let Err(error) = dir.retain(if is_short { 1 } else { SNAPSHOTS_KEPT }) {
            tracing::warn!(%error, "an old snapshot could not be removed");
        }
        // The WAL still reaches back to the previous snapshot, if that is kept.
        let log_base = if is_short { at.index } else { Index(0) };
        self.add_copies(log_base, KEY_COPY_BYTES_MAX, on_progress);
        Ok(at)
    }

    /// Makes the missing second copies of the main file, and of about `bytes_max` of key files.
    /// Returns whether it has copied a key file. After an error, the next file check tries again.
    fn add_copies(&self, log_base: Index, bytes_max: u32, on_progress: &mut dyn FnMut()) -> bool {
        let log = |error: &store::Error| tracing::debug!(%error, "cannot copy a snapshot file");
        let _ = self.dir.update_main_copy(log_base, &self.pace).inspect_err(log);
        let mut copied_bytes = 0;
        while copied_bytes < bytes_max
            && let Ok(Some(bytes)) = self.dir.copy_key_file(log_base, &self.pace).inspect_err(log)
        {
            copied_bytes += bytes;
            on_progress();
        }
        copied_bytes > 0
    }
}

/// Throttled writes may be waiting for the space of files that are no longer pinned.
const PIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The key copies for which a snapshot or a shutdown waits. The rest follow later.
const KEY_COPY_BYTES_MAX: u32 = 64 << 20;
/// The newest snapshot may be corrupt, so the previous one and the log after it are kept.
const SNAPSHOTS_KEPT: usize = 2;
