//! Runs the replicated backup schedule: continuous archiving and full backups.
//!
//! Every node runs the same tasks, and compares its status report with the other members' reports
//! once per second. From the reports it learns the progress, and whether it is the *uploader*
//! (`uploader`). The uploader archives committed entries (`archiver`) and takes the full backups
//! (`full`). It also repairs, prunes and merges the archive (`maintenance`). `requests` handles
//! `quicraft backup`, and `configured` the `backup_target` setting. The objects in the target
//! belong to [`crate::backup`].
//!
//! # Invariants
//!
//! - Only applied entries are archived, and objects are never overwritten, so any number of nodes
//!   may act as the uploader at the same time.
//! - Backups add nothing to the Raft log except changes to the schedule, and audit records.
//! - The target is accessed only on blocking threads, never on the event loop's thread.

mod archiver;
pub(super) mod chunk_reader;
pub(super) mod configured;
mod full;
mod job;
mod maintenance;
pub(super) mod requests;
mod uploader;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use self::job::Job;
use self::requests::{origin, owns};
use crate::health::BackupReports;
use crate::node::{ArchiveHold, Node};
use crate::proto::backup::Schedule;
use crate::raft::Index;
use crate::server::Service;
use crate::server::activity::clock_ms;
use crate::server::peers::reports::collect_reports;

/// Follows the replicated schedule until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    loop {
        let current = schedule_of(&service);
        let schedule = current.clone().unwrap_or_default();
        let is_suspended = schedule.is_enabled && !owns(&service, &schedule);
        service.monitoring.backups.reset(schedule.clone(), is_suspended);
        let hold = if is_suspended { ArchiveHold::Nothing } else { ArchiveHold::Everything };
        service.inbox.update(|input| input.archive_hold = Some(hold));
        let changed = async {
            while schedule_of(&service) == current {
                service.pulse.next().await;
            }
        };
        if !schedule.is_enabled || is_suspended {
            changed.await;
            continue;
        }
        let job = Job::new(Arc::clone(&service), schedule);
        tokio::select! {
            () = changed => {}
            () = maintenance::run(&job) => {}
            () = exchange_progress(&job) => {}
            () = archiver::run(&job) => {}
            () = full::run(&job) => {}
        }
    }
}

/// Archives the last writes of a node whose event loop has stopped. Every node does so, because
/// the uploader may have stopped earlier.
pub(crate) async fn flush_at_shutdown(service: &Arc<Service>, node: &Node) {
    let schedule = schedule_of(service).filter(|it| it.is_enabled && owns(service, it));
    let Some(schedule) = schedule else { return };
    let job = Job::new(Arc::clone(service), schedule);
    let known = job.update(|it| it.known.archive.filter(|_| it.known.schedule == job.schedule));
    let bytes_max = archiver::segment_bytes(&job);
    let read = |after| std::future::ready(Some(node.committed_after(Index(after), bytes_max)));
    let flushed = archiver::flush(&job, known, read);
    if let Err(error) = archiver::with_timeout(SHUTDOWN_TIMEOUT, flushed).await {
        tracing::warn!("stopping without archiving the last writes: {error}");
    }
}

/// The schedule, once the node knows which cluster it belongs to.
fn schedule_of(service: &Service) -> Option<Schedule> {
    origin(service)?;
    service.metadata()?.backup.clone()
}

/// Merges the other members' progress into this node's, and decides whether it is the uploader.
async fn exchange_progress(job: &Job) {
    let Job { service, schedule, .. } = job;
    loop {
        // Durations count back from before the request, so that no exchange can reduce the lag.
        let requested_ms = clock_ms();
        let facts = collect_reports(service, Duration::ZERO).await;
        let reports = BackupReports::following(&facts, schedule);
        let own = service.node_id();
        let choice = uploader::choose(&reports).filter(|choice| choice.id == own);
        let is_running_elsewhere = reports.members.iter().any(|(view, report)| {
            view.member.id != own && report.running.is_some() && report.is_responsive
        });
        let archive = job.update(|state| {
            let is_new = choice.is_some() && !state.known.is_uploader;
            state.is_new_uploader = is_new && facts.members.len() > 1;
            if is_new {
                tracing::info!("this node now uploads to {}", schedule.destination.target);
            }
            state.known.is_uploader = choice.is_some();
            state.must_skip = choice.is_some_and(|choice| choice.lacks_entries);
            state.is_running_elsewhere = is_running_elsewhere;
            reports.archive().into_iter().for_each(|range| state.record_archive(range));
            if reports.newest() > state.known.newest {
                (state.known.newest, state.known.backup_error) = (reports.newest(), None);
                state.known.prune_error = None;
            }
            let complete_ms = reports.lag_ms().map(|lag_ms| requested_ms.saturating_sub(lag_ms));
            state.complete_ms = state.complete_ms.max(complete_ms);
            state.known.archive
        });
        if let Some(archive) = archive {
            let hold = ArchiveHold::After(Index(archive.last));
            service.inbox.update(|input| input.archive_hold = Some(hold));
        }
        let is_new = job.update(|state| state.is_new_uploader);
        sleep(if is_new { SCHEDULE_POLL * 2 } else { EXCHANGE_INTERVAL }).await;
    }
}

/// The longest time in which a node notices that the schedule has changed.
const SCHEDULE_POLL: Duration = Duration::from_millis(250);
/// The pause between two exchanges of reports. Together with the report timeout, it is the time in
/// which another member takes over from a failed uploader.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an unreachable target may delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
