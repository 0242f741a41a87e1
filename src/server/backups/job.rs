//! What the backup tasks share while one schedule applies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::backup::{self, Location, Options, Target, Timeline};
use crate::lock::Mutex;
use crate::proto::backup::Schedule;
use crate::server::Service;
use crate::server::monitoring::backups::BackupState;
use crate::task;

/// One schedule in execution. Dropping it cancels its requests to the target.
pub(super) struct Job {
    pub(super) service: Arc<Service>,
    pub(super) schedule: Schedule,
    /// The opened target, which keeps its connections between requests.
    target: Mutex<Option<Target>>,
    cancel: Arc<AtomicBool>,
    /// One permit for the buffers of a full backup or a merge, which take up to 12 MiB.
    pub(super) transfer: Semaphore,
}

impl Job {
    pub(super) fn new(service: Arc<Service>, schedule: Schedule) -> Job {
        let (target, cancel) = Default::default();
        Job { service, schedule, target, cancel, transfer: Semaphore::new(1) }
    }

    /// Reads or changes the node's view of the progress.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut BackupState) -> T) -> T {
        change(&mut self.service.monitoring.backups.lock())
    }

    /// The options for a target that belongs to this job.
    pub(super) fn options(&self) -> Options {
        Options { cancel: Arc::clone(&self.cancel), names_max: NAMES_MAX, ..Options::default() }
    }

    pub(super) fn timeline(&self) -> Timeline {
        let id = self.schedule.destination.lineage.timeline;
        Timeline { cluster: self.schedule.cluster.clone(), id }
    }

    /// Keeps a node that has not passed its check of the target from uploading objects with the
    /// wrong encryption key, or without encryption.
    pub(super) async fn check_key(&self) -> Result<(), String> {
        if self.update(|state| state.has_seen_marker) {
            return Ok(());
        }
        let nonce = self.schedule.destination.nonce;
        self.with_target(move |target, timeline| target.check_key(timeline, nonce)).await
    }

    /// Runs `work` on the target, on a blocking thread.
    pub(super) async fn with_target<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Target, &Timeline) -> Result<T, backup::Error> + Send + 'static,
    ) -> Result<T, String> {
        let opened = self.target.lock().clone();
        let target = match opened {
            Some(target) => target,
            None => {
                let options = Options { retry_timeout: RETRY_TIMEOUT, ..self.options() };
                open(&self.schedule.destination.target, options).await?
            }
        };
        *self.target.lock() = Some(target.clone());
        let timeline = self.timeline();
        call_target(move || work(&target, &timeline)).await
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.cancel.store(true, Ordering::Relaxed);
    }
}

/// Opens a target with this node's credentials.
pub(super) async fn open(target: &str, options: Options) -> Result<Target, String> {
    let target = target.to_owned();
    call_target(move || Target::open(&Location::parse(&target)?, options)).await
}

/// Runs a request to a target on a blocking thread.
pub(super) async fn call_target<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, backup::Error> + Send + 'static,
) -> Result<T, String> {
    let done = task::spawn_blocking(work).await.map_err(|_| "the node is shutting down")?;
    done.map_err(|error| error.to_string())
}

/// How long a request is retried before its error is reported. The tasks then repeat it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits a page of a listing to about 5 MiB.
const NAMES_MAX: usize = 24_000;
