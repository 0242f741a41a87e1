//! What the backup tasks share while one schedule applies: the target, and the commit times.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use crate::backup::{self, Location, Mark, Options, Target, Timeline};
use crate::lock::Mutex;
use crate::proto::backup::Schedule;
use crate::raft::Index;
use crate::server::activity::wall_clock_ms;
use crate::server::monitoring::backups::BackupState;
use crate::server::{Reservation, Service};
use crate::task;

/// One schedule in execution. Dropping it cancels its requests to the target.
pub(super) struct Job {
    pub(super) service: Arc<Service>,
    pub(super) schedule: Schedule,
    /// The opened target, which keeps its connections between requests.
    target: Mutex<Option<Target>>,
    cancel: Arc<AtomicBool>,
    /// When recent entries were committed, oldest first, for restores to a point in time.
    marks: Mutex<VecDeque<Mark>>,
}

impl Job {
    pub(super) fn new(service: Arc<Service>, schedule: Schedule) -> Job {
        let (target, cancel, marks) = Default::default();
        Job { service, schedule, target, cancel, marks }
    }

    /// Reads or changes the node's view of the progress.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut BackupState) -> T) -> T {
        change(&mut self.service.monitoring.backups.lock())
    }

    /// The options for a target that belongs to this job.
    pub(super) fn options(&self) -> Options {
        Options { cancel: Arc::clone(&self.cancel), ..Options::default() }
    }

    pub(super) fn timeline(&self) -> Timeline {
        let id = self.schedule.destination.lineage.timeline;
        Timeline { cluster: self.schedule.cluster.clone(), id }
    }

    /// Runs `work` on the target, on a blocking thread.
    pub(super) async fn with_target<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Target, &Timeline) -> Result<T, backup::Error> + Send + 'static,
    ) -> Result<T, String> {
        let opened = self.target.lock().clone();
        let target = match opened {
            Some(target) => target,
            None => open(&self.schedule.destination.target, self.options()).await?,
        };
        *self.target.lock() = Some(target.clone());
        let timeline = self.timeline();
        blocking(move || work(&target, &timeline)).await
    }

    /// Waits until `bytes` of the node's working memory are free, or all of it if there is less.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        let pool = &self.service.limits.working;
        let mut reservation = Reservation::default();
        let reserved = pool.reserve(&mut reservation, bytes.min(pool.bytes_max())).await;
        reserved.expect("the reservation is at most the size of the pool");
        reservation
    }

    /// Records the time of each change of the commit index, until dropped. Every node does so,
    /// because any node may become the uploader.
    pub(super) async fn sample_commit_index(&self) {
        loop {
            let index = Index(self.service.published().status.commit_index);
            {
                let mut marks = self.marks.lock();
                if marks.back().is_none_or(|last| last.index < index) {
                    if marks.len() == MARKS_MAX {
                        marks.pop_front();
                    }
                    marks.push_back(Mark { index, time_ms: wall_clock_ms() });
                }
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// The commit times of the entries at and after an index.
    pub(super) fn marks_from(&self, index: Index) -> Vec<Mark> {
        let marks = self.marks.lock();
        marks.range(marks.partition_point(|mark| mark.index < index)..).copied().collect()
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
    blocking(move || Target::open(&Location::parse(&target)?, options)).await
}

/// Runs a request to a target on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, backup::Error> + Send + 'static,
) -> Result<T, String> {
    let done = task::spawn_blocking(work).await.map_err(|_| "the node is shutting down")?;
    done.map_err(|error| error.to_string())
}

/// The precision of a restore to a point in time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The commit times of about 7 minutes of writes. Older entries are dated by `Clock` entries.
const MARKS_MAX: usize = 8192;
