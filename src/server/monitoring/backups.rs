//! What a node knows about the progress of the scheduled backups.
//!
//! The tasks in `server/backups` update this state, and other members read it in status reports.
//! None of it is persistent: the objects in the target are the record of what has been backed up.

use std::sync::MutexGuard;

use crate::lock::Mutex;
use crate::proto::backup::{ArchivedRange, BackupReport, Schedule, VerifiedBackup};
use crate::server::activity::clock_ms;

/// The progress of the scheduled backups.
#[derive(Default)]
pub(crate) struct BackupProgress(Mutex<BackupState>);

/// The progress under one schedule. Times come from [`clock_ms`].
#[derive(Default)]
pub(crate) struct BackupState {
    /// The node's report, without the fields that [`BackupState::report`] computes.
    pub(crate) known: BackupReport,
    /// When the node began to follow the schedule.
    since_ms: u64,
    /// When the archive last contained every committed change.
    pub(crate) complete_ms: Option<u64>,
    /// When the next full backup became due.
    pub(crate) due_since_ms: Option<u64>,
    /// Whether this node has found the target's marker, and so is known to see the right target.
    pub(crate) has_seen_marker: bool,
    /// The backup that was the newest when this node found it missing from the target.
    pub(crate) missing: Option<VerifiedBackup>,
    /// Whether the node was up to date with the leader when it last checked.
    pub(crate) is_current: bool,
    /// When the archiver's pending request to the target was started.
    pub(crate) waiting_since_ms: Option<u64>,
    /// Whether no suitable member has the next entry to archive, so that the uploader must skip it.
    pub(crate) must_skip: bool,
    /// Whether this node has only just chosen itself as the uploader, as another member may have.
    pub(crate) is_new_uploader: bool,
    /// Whether another member is taking a full backup.
    pub(crate) is_running_elsewhere: bool,
    /// Why this node could not search the target for lost objects.
    pub(crate) check_error: Option<String>,
    /// Whether this node has attempted a full backup since it last pruned.
    pub(crate) needs_pruning: bool,
}

impl BackupProgress {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BackupState> {
        self.0.lock()
    }

    /// Discards the progress under the previous schedule.
    pub(crate) fn reset(&self, schedule: Schedule, is_suspended: bool) {
        let known = BackupReport { schedule, is_suspended, ..BackupReport::default() };
        *self.lock() = BackupState { known, since_ms: clock_ms(), ..Default::default() };
    }

    /// The node's report; `None` unless backups are enabled.
    pub(crate) fn report(&self, log_base: u64) -> Option<BackupReport> {
        let state = self.lock();
        state.known.schedule.is_enabled.then(|| state.report(log_base, clock_ms()))
    }
}

impl BackupState {
    /// Records progress of the archive, or a gap in it.
    pub(crate) fn record_archive(&mut self, range: ArchivedRange) {
        self.known.archive = Some(self.known.archive.unwrap_or(range).combine(range));
    }

    fn report(&self, log_base: u64, now_ms: u64) -> BackupReport {
        let elapsed = |since_ms: u64| now_ms.saturating_sub(since_ms);
        let is_stalled = self.waiting_since_ms.is_some_and(|since| elapsed(since) > STALLED_MS);
        BackupReport {
            active_ms: elapsed(self.since_ms),
            is_responsive: self.is_current && !is_stalled,
            log_base,
            lag_ms: self.complete_ms.map(elapsed),
            due_ms: self.due_since_ms.map(elapsed),
            target_error: self.known.target_error.clone().or_else(|| self.check_error.clone()),
            ..self.known.clone()
        }
    }
}

/// How long a request to the target may take before another member takes over.
const STALLED_MS: u64 = 4000;
