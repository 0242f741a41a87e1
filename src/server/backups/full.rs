//! Takes full backups: when one is due and this node is the uploader, or on request.
//!
//! The node streams one of its own snapshots to the target, as it would to a client. The backup
//! counts only after it has been read back.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::archiver::verified;
use super::chunk_reader::ChunkReader;
use super::job::{Job, call_target, open};
use crate::backup::{Backup, Options, Phase, Progress};
use crate::lock::Mutex;
use crate::node::{RequestBody, Response};
use crate::proto::audit::AuditQuota;
use crate::proto::backup::{BackupReport, RunningBackup};
use crate::proto::client::Refusal;
use crate::server::Action;
use crate::server::activity::{clock_ms, wall_clock_ms};
use crate::server::monitoring::backups::BackupState;
use crate::server::service::retry::retry_until;
use crate::server::service::snapshot_source::{Error as SourceError, SnapshotReader};
use crate::store::snapshot::Label;

/// Takes backups until dropped.
pub(super) async fn run(job: &Job) {
    let mut retry_at = Instant::now();
    let mut pause = RETRY_MIN;
    loop {
        sleep(POLL).await;
        let (is_turn, requested, is_requested) = job.update(|state| {
            let known = &state.known;
            let is_missing = state.missing.is_some() && state.missing == known.newest;
            let is_due = is_missing || is_due(known, wall_clock_ms());
            state.due_since_ms = is_due.then(|| state.due_since_ms.unwrap_or_else(clock_ms));
            let is_turn = is_due && may_start(state) && Instant::now() >= retry_at;
            (is_turn, known.requested, known.requested > known.completed)
        });
        if !is_turn && !is_requested {
            continue;
        }
        job.update(|state| state.known.running = Some(RunningBackup::default()));
        let taken = take(job).await;
        audit(job, &taken);
        match &taken {
            Ok(_) => pause = RETRY_MIN,
            Err(error) => {
                tracing::warn!("the full backup failed: {error}");
                (retry_at, pause) = (Instant::now() + pause, RETRY_MAX.min(pause * 2));
            }
        }
        job.update(|state| {
            let known = &mut state.known;
            known.newest = known.newest.max(taken.as_ref().ok().map(verified));
            known.backup_error = taken.as_ref().err().cloned();
            (known.running, known.completed) = (None, requested);
            state.needs_pruning = true;
        });
    }
}

fn audit(job: &Job, taken: &Result<Backup, String>) {
    let revision = taken.as_ref().map(|backup| format!("revision {} to ", backup.revision));
    let target = revision.unwrap_or_default() + &job.schedule.destination.target;
    let action = Action::new(AuditQuota::Backup, "backup.take", target);
    job.service.auditor.record_own(&action, taken.as_ref().err().map(String::as_str));
}

/// Whether this node may start a scheduled backup. Members notice a new schedule at different
/// times, so several may choose themselves until their next exchange of reports.
fn may_start(state: &BackupState) -> bool {
    let is_alone = !state.is_new_uploader && !state.is_running_elsewhere;
    state.known.is_uploader && is_alone && state.known.target_error.is_none()
}

/// Whether the archive has no backup to start from, or has changes and the interval has passed.
fn is_due(known: &BackupReport, now_ms: u64) -> bool {
    let Some(archive) = known.archive else { return false };
    known.newest.is_none_or(|newest| {
        // A backup from the future must not postpone the next one.
        let is_old = now_ms.abs_diff(newest.taken_ms) / 1000 >= known.schedule.interval_s;
        newest.index < archive.after || is_old && newest.index < archive.last
    })
}

/// Takes a snapshot, uploads it, and reads it back.
async fn take(job: &Job) -> Result<Backup, String> {
    let started = Instant::now();
    job.check_key().await?;
    let _permit = job.transfer.acquire().await;
    let file = open_snapshot(job).await?;
    let time_ms = wall_clock_ms();
    let running = RunningBackup { bytes: file.bytes(), ..RunningBackup::default() };
    let running = Arc::new(Mutex::new(running));
    let counted = Arc::clone(&running);
    let on_retry = Arc::new(move |_: &str| counted.lock().retries += 1);
    let options =
        Options { on_progress: recorder(Arc::clone(&running)), on_retry, ..job.options() };
    let target = open(&job.schedule.destination.target, options).await?;
    let (timeline, parent) = (job.timeline(), job.schedule.destination.lineage.parent);
    let label = Label { taken_ms: time_ms, cluster: timeline.cluster.clone() }.encode();
    let (sender, snapshot) = ChunkReader::new();
    let upload = call_target(move || {
        let mut source = snapshot.chain(&label[..]);
        let backup = target.upload_backup(&timeline, time_ms, parent, &mut source)?;
        Ok((target.url_of(&backup), backup))
    });
    let publish = async {
        loop {
            job.update(|state| state.known.running = Some(*running.lock()));
            sleep(POLL).await;
        }
    };
    let (read, uploaded) = tokio::select! {
        done = async { tokio::join!(send_chunks(job, file, sender), upload) } => done,
        never = publish => never,
    };
    read?;
    let (url, backup) = uploaded?;
    let seconds = started.elapsed().as_secs_f64();
    tracing::info!("backed up revision {} to {url} in {seconds:.1} s", backup.revision);
    Ok(backup)
}

/// Returns a callback that records the progress of an upload and its verification.
fn recorder(running: Arc<Mutex<RunningBackup>>) -> Arc<dyn Fn(Progress) + Send + Sync> {
    Arc::new(move |progress| match progress.phase {
        Phase::Upload => running.lock().uploaded_bytes = progress.done,
        _ => running.lock().verified_bytes = progress.done,
    })
}

/// Opens a snapshot that includes every write acknowledged so far.
async fn open_snapshot(job: &Job) -> Result<SnapshotReader, String> {
    let request = || async {
        match job.service.request_internal(RequestBody::Snapshot, 0).await {
            Response::Snapshot(index) => Ok(index),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    };
    let index = retry_until(Instant::now() + SNAPSHOT_TIMEOUT, request).await;
    let name = job.service.name();
    let index = index.map_err(|refusal| match refusal {
        Refusal::NoSpace => format!("cannot write a snapshot: free space on {name}'s disk"),
        Refusal::Invalid { reason } => reason,
        _ => format!("cannot take a snapshot: {name} has no leader, or is overloaded"),
    })?;
    let opened = SnapshotReader::open_backup(&job.service, index, false).await;
    opened.map_err(|it| unreadable(job, &it))
}

/// Sends the snapshot at the configured transfer rate, until it ends or the upload stops.
async fn send_chunks(
    job: &Job,
    mut file: SnapshotReader,
    sender: mpsc::Sender<Bytes>,
) -> Result<(), String> {
    let mut throttle = job.service.snapshots.throttle();
    loop {
        let chunk = file.chunk().await.map_err(|error| unreadable(job, &error))?;
        throttle.spend(chunk.len()).await;
        if chunk.is_empty() || sender.send(chunk.into()).await.is_err() {
            return Ok(());
        }
    }
}

/// Describes a failure to read the snapshot, and has the node rewrite it if it is corrupt.
fn unreadable(job: &Job, error: &SourceError) -> String {
    if error.is_corruption() {
        job.service.inbox.update(|input| input.snapshot_is_corrupt = true);
    }
    format!("cannot read {}'s snapshot: {error}", job.service.name())
}

/// How often a node checks whether a backup is due, and updates the progress of one.
const POLL: Duration = Duration::from_millis(200);
/// The pause after a failed backup, which doubles with each further failure.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(300);
/// How long a backup waits for a leader.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::backup::{ArchivedRange, Schedule, VerifiedBackup};

    #[test]
    fn a_new_uploader_waits_for_the_next_exchange() {
        let mut state = BackupState::default();
        state.known.is_uploader = true;
        assert!(may_start(&state));
        state.is_new_uploader = true;
        assert!(!may_start(&state));
    }

    #[test]
    fn a_backup_is_due_after_the_interval_only_if_something_changed() {
        let is_due_at = |now_s: u64, after, last| {
            let known = BackupReport {
                schedule: Schedule { interval_s: 60, ..Schedule::default() },
                archive: Some(ArchivedRange { last, after }),
                newest: Some(VerifiedBackup { index: 50, taken_ms: 100_000, ..Default::default() }),
                ..BackupReport::default()
            };
            is_due(&known, now_s * 1000)
        };
        assert!(!is_due_at(159, 10, 51) && is_due_at(160, 10, 51));
        assert!(!is_due_at(9999, 10, 50), "an idle cluster");
        assert!(is_due_at(101, 51, 51), "a gap is closed immediately");
        assert!(is_due_at(40, 10, 51), "the clock was set back");
    }
}
