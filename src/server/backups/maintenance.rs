//! Keeps the target restorable and small, while this node is the uploader.
//!
//! The node compares the target with what the cluster has uploaded. It archives lost entries again
//! from its WAL, or else reports a gap, which makes a full backup due. It also prunes and merges.
//! One task does all of this, so that it does not take its own deletions for losses.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::archiver::{archivable_after, fill_gaps, verified};
use super::job::Job;
use crate::backup::{self, Scrub};
use crate::proto::backup::Retention;
use crate::raft::Index;
use crate::server::activity::wall_clock_ms;

/// Maintains the target until dropped.
pub(super) async fn run(job: &Job) {
    let interval = CHECK_INTERVAL.min(Duration::from_secs(job.schedule.interval_s));
    let [mut next_check, mut next_prune, mut next_merge] = [Instant::now(); 3];
    let (mut scrub, mut merged) = (Scrub::default(), Index(0));
    loop {
        sleep(POLL).await;
        let (is_uploader, is_started, has_failed) = job.update(|it| {
            (it.known.is_uploader, it.known.archive.is_some(), it.check_error.is_some())
        });
        // A failure costs a node the role of the uploader until it has succeeded again.
        if (is_uploader && is_started || has_failed) && Instant::now() >= next_check {
            let error = check(job, &mut scrub).await.err();
            if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                tracing::warn!("cannot check the backup target: {error}");
            }
            next_check = Instant::now() + if error.is_some() { RECHECK_INTERVAL } else { interval };
            job.update(|state| state.check_error = error);
        }
        // Pruning does not wait for a successful upload, because the target may be full.
        let needs_pruning = job.update(|state| state.needs_pruning);
        let is_due = needs_pruning || is_uploader && Instant::now() >= next_prune;
        if is_due && has_current_schedule(job).await {
            job.update(|state| state.needs_pruning = false);
            let pruned = prune(job).await;
            if pruned.is_ok() {
                job.update(|state| state.known.prune_error = None);
                next_merge = Instant::now();
            }
            next_prune = record(job, "prune backups", pruned);
        }
        if is_uploader && Instant::now() >= next_merge {
            next_merge = record(job, "merge archive segments", merge(job, &mut merged).await);
            if job.update(|state| state.known.prune_error.is_some()) {
                next_prune = next_prune.min(Instant::now() + RETRY_INTERVAL);
            }
        }
    }
}

/// Reports any failure of a step, and returns when the next step is due.
fn record(job: &Job, action: &str, result: Result<ControlFlow<()>, String>) -> Instant {
    let pause = match result {
        Ok(ControlFlow::Continue(())) => Duration::ZERO,
        Ok(ControlFlow::Break(())) => CLEANUP_INTERVAL,
        Err(error) => {
            tracing::warn!("cannot {action}: {error}");
            job.update(|state| state.known.prune_error = Some(error));
            RETRY_INTERVAL
        }
    };
    Instant::now() + pause
}

/// Checks that the newest backup and the archived entries exist, and repairs any loss.
async fn check(job: &Job, scrub: &mut Scrub) -> Result<(), String> {
    let (expected, archive, has_seen_marker) =
        job.update(|it| (it.known.newest, it.known.archive, it.has_seen_marker));
    let Some((expected, archive)) = expected.zip(archive).filter(|_| has_seen_marker) else {
        return Ok(());
    };
    let nonce = job.schedule.destination.nonce;
    let span = job.with_target(move |target, timeline| {
        target.restore_marker(timeline, nonce)?;
        target.backup_span(timeline)
    });
    let span = span.await?.filter(|(_, newest)| verified(newest) >= expected);
    let missing = span.is_none().then_some(expected);
    let before = job.update(|state| std::mem::replace(&mut state.missing, missing));
    let Some((oldest, newest)) = span else {
        if missing != before {
            let target = &job.schedule.destination.target;
            tracing::warn!("the newest backup is missing from {target}; taking a full backup");
        }
        return Ok(());
    };
    let after = archivable_after(job, oldest, newest.index);
    let (mut progress, backed_up) = (scrub.clone(), newest.index);
    let searched = job.with_target(move |target, timeline| {
        target.scrub(timeline, backed_up.next(), &mut progress)?;
        Ok((target.gaps(timeline, after.next()..=Index(archive.last), &progress)?, progress))
    });
    let gaps;
    (gaps, *scrub) = searched.await?;
    fill_gaps(job, gaps).await;
    Ok(())
}

/// Deletes expired backups, and a limited number of segments. Continues if more may remain.
async fn prune(job: &Job) -> Result<ControlFlow<()>, String> {
    let Retention { hourly, daily, monthly } = job.schedule.retention;
    let retention = backup::Retention { hourly, daily, monthly };
    let segments = job.with_target(move |target, timeline| {
        let pruned = target.prune(timeline, retention, wall_clock_ms())?;
        pruned.failure.map_or(Ok(pruned.segments), Err)
    });
    Ok(if segments.await? == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

/// A node that replays its WAL or lags behind passes through former schedules, whose retention must
/// not delete any backup.
async fn has_current_schedule(job: &Job) -> bool {
    job.service.has_quorum().await
        && job.service.metadata().is_some_and(|it| it.backup.as_ref() == Some(&job.schedule))
}

/// Merges segments until a check or a full backup is waiting. Continues if more remain.
async fn merge(job: &Job, cursor: &mut Index) -> Result<ControlFlow<()>, String> {
    let Ok(_permit) = job.transfer.try_acquire() else { return Ok(ControlFlow::Continue(())) };
    let (service, started, mut next) = (Arc::clone(&job.service), Instant::now(), *cursor);
    let merged = job.with_target(move |target, timeline| {
        let should_yield = || {
            started.elapsed() > CHECK_INTERVAL
                || service.monitoring.backups.lock().known.running.is_some()
        };
        Ok((target.merge(timeline, &mut next, wall_clock_ms(), &should_yield)?, next))
    });
    let (flow, next) = merged.await?;
    *cursor = next;
    Ok(flow)
}

const POLL: Duration = Duration::from_millis(200);
/// How often the target is checked, unless backups are more frequent.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often the target is pruned and merged, in addition to after each full backup.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
