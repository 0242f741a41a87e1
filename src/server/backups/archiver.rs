//! Uploads committed entries to the archive every [`INTERVAL`], while this node is the uploader.
//!
//! Entries that change nothing that a restore keeps, such as clock entries, wait until a write
//! follows them, so an idle cluster uploads nothing. A node that is not the uploader checks that it
//! could take over.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::job::Job;
use crate::backup::{self, Scrub, Segment};
use crate::node::{CommittedEntries, RequestBody, Response};
use crate::proto::audit::AuditQuota;
use crate::proto::backup::{ArchivedRange, BackupReport, VerifiedBackup};
use crate::proto::command::{Command, Op, decode_entry};
use crate::proto::users::MetadataOp;
use crate::raft::{EntryKind, Index};
use crate::server::activity::{clock_ms, wall_clock_ms};
use crate::wal::Batch;

/// Archives entries, or stands by, until dropped.
pub(super) async fn run(job: &Job) {
    let mut next_round = Instant::now();
    let mut next_check = Some(Instant::now());
    loop {
        let now = Instant::now();
        let (is_uploader, is_current) = job.update(|it| (it.known.is_uploader, it.is_current));
        if is_uploader && now >= next_round {
            next_round = now + INTERVAL;
            next_check = record(job, archive(job, next_check.is_some()).await);
        } else if !is_uploader && next_check.is_some_and(|due| now >= due) {
            next_check = record(job, check(job).await);
        } else if !is_current {
            probe(job).await;
        }
        sleep(POLL).await;
    }
}

/// Records the result of using the target. After a failure, returns when to check it again.
fn record(job: &Job, result: Result<(), String>) -> Option<Instant> {
    let error = result.err();
    let before = job.update(|it| std::mem::replace(&mut it.known.target_error, error.clone()));
    match (&before, &error) {
        (None, Some(error)) => tracing::warn!("cannot use the backup target: {error}"),
        (Some(_), None) => tracing::info!("the backup target is usable again"),
        (None, None) | (Some(_), Some(_)) => {}
    }
    error.map(|_| Instant::now() + RECHECK_INTERVAL)
}

/// Checks that the target is the one that the cluster has prepared.
async fn check(job: &Job) -> Result<(), String> {
    let nonce = job.schedule.destination.nonce;
    let has_seen_marker = job.update(|state| state.has_seen_marker);
    let checked = job.with_target(move |target, timeline| {
        // Emptying the target during an upload fails that upload, and also deletes the marker.
        if has_seen_marker {
            target.restore_marker(timeline, nonce)?;
        }
        target.check(timeline, nonce)
    });
    timed(job, checked).await?;
    job.update(|state| state.has_seen_marker = true);
    Ok(())
}

/// Archives the applied entries after `known` for the last time under this schedule. Returns the
/// index of the last entry that a restore needs.
pub(super) async fn flush<F: Future<Output = Option<CommittedEntries>>>(
    job: &Job,
    known: Option<ArchivedRange>,
    read: impl Fn(u64) -> F,
) -> Result<Index, String> {
    job.check_key().await?;
    let range = if known.is_some() { known } else { resume(job).await? };
    let mut after = range.ok_or(NO_BACKUP)?.last;
    let applied = read(u64::MAX).await.ok_or(OVERLOADED)?.applied;
    while after < applied.0 {
        match upload_next(job, after, read(after).await).await? {
            Upload::Through(last) => after = last.0,
            Upload::NoChanges => break,
            // The uploader may have been faster, or a full backup may contain the entries.
            Upload::Purged => match job.update(|state| last_uploaded(&state.known)) {
                Some(last) if last > after => after = last,
                _ => return Err("they were purged from the WAL".to_owned()),
            },
            Upload::Postponed => sleep(POLL).await,
        }
    }
    Ok(Index(after))
}

fn last_uploaded(known: &BackupReport) -> Option<u64> {
    known.archive.map(|archive| archive.last).max(known.newest.map(|newest| newest.index))
}

/// Archives the applied entries, and checks that the target has all objects that restore them.
pub(super) async fn flush_and_check(job: &Job) -> Result<(), String> {
    let last = flush(job, None, |after| read(job, after)).await?;
    // The archive can be ahead of this node, but not of the cluster.
    let is_current = probe(job).await;
    let applied = read(job, u64::MAX).await.ok_or(OVERLOADED)?.applied;
    if last > applied {
        return Err(if is_current { diverged(job, last, applied) } else { OVERLOADED.to_owned() });
    }
    let (_, newest) = backup_span(job).await?;
    // No periodic check will follow, so this is the last chance to fill a gap.
    fill_gaps(job, gaps(job, newest.next()..=last).await?).await;
    if gaps(job, newest.next()..=last).await?.is_empty() {
        Ok(())
    } else {
        Err("the archive has a gap that no full backup has closed".to_owned())
    }
}

/// Fills the gaps before the newest backup, which a restore of the latest state does not need.
pub(super) async fn fill_closed_gaps(job: &Job) -> Result<(), String> {
    let (oldest, newest) = backup_span(job).await?;
    let after = archivable_after(job, oldest, newest);
    fill_gaps(job, gaps(job, after.next()..=newest).await?).await;
    Ok(())
}

/// The indexes of the oldest and the newest backup.
async fn backup_span(job: &Job) -> Result<(Index, Index), String> {
    let span = job.with_target(|target, timeline| target.backup_span(timeline)).await?;
    let (oldest, newest) = span.ok_or(NO_BACKUP)?;
    Ok((oldest, newest.index))
}

async fn gaps(
    job: &Job,
    entries: RangeInclusive<Index>,
) -> Result<Vec<RangeInclusive<Index>>, String> {
    job.with_target(move |target, timeline| target.gaps(timeline, entries, &Scrub::default())).await
}

/// Fails an upload that takes longer than `limit`.
pub(super) async fn with_timeout<T>(
    limit: Duration,
    upload: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let timed_out = |_| format!("the upload timed out after {} s", limit.as_secs());
    timeout(limit, upload).await.map_err(timed_out)?
}

/// Fills gaps from the WAL, the newest first. Records the first one that cannot be filled.
pub(super) async fn fill_gaps(job: &Job, gaps: Vec<RangeInclusive<Index>>) {
    for (first, last) in gaps.into_iter().rev().map(RangeInclusive::into_inner) {
        let Err(error) = refill(job, first.0 - 1, last).await else {
            tracing::warn!(
                "the backup archive lacked entries {first} to {last}; uploaded them again"
            );
            continue;
        };
        job.update(|state| {
            if state.known.archive.is_some_and(|known| known.after < last.0) {
                tracing::warn!(
                    "the backup archive has a gap: entries {first} to {last} are lost, and cannot \
                     be uploaded again: {error}"
                );
            }
            state.record_archive(ArchivedRange { last: last.0, after: last.0 });
        });
        return;
    }
}

/// Archives the entries `after + 1..=last` again.
async fn refill(job: &Job, mut after: u64, last: Index) -> Result<(), String> {
    while after < last.0 {
        let batches = read(job, after).await.ok_or(OVERLOADED)?.batches.unwrap_or_default();
        let needed = batches.iter().filter(|batch| batch.first_index() <= last);
        let batches: Vec<_> =
            needed.map(|it| it.slice(it.first_index(), it.last_index().min(last))).collect();
        let missing = || format!("the entries are not in {}'s WAL", job.service.name());
        after = batches.last().ok_or_else(missing)?.last_index().0;
        upload(job, batches, None).await?;
    }
    Ok(())
}

/// Runs a request to the target, so that the node's report shows if it stalls.
async fn timed<T>(job: &Job, request: impl Future<Output = T>) -> T {
    job.update(|state| state.waiting_since_ms = Some(clock_ms()));
    let result = request.await;
    job.update(|state| state.waiting_since_ms = None);
    result
}

/// Waits briefly until this node has applied every acknowledged write, and returns whether it has.
async fn probe(job: &Job) -> bool {
    let response = timeout(PROBE_TIMEOUT, job.service.request_internal(RequestBody::Probe, 0));
    let is_current = matches!(response.await, Ok(Response::ReadView(_)));
    job.update(|state| state.is_current = is_current);
    is_current
}

/// Archives every change that this node has applied, even if it has lost the quorum.
async fn archive(job: &Job, needs_check: bool) -> Result<(), String> {
    if needs_check {
        check(job).await?;
    }
    let known = job.update(|state| state.known.archive);
    let resumed = match known {
        Some(range) => Some(range),
        None => timed(job, resume(job)).await?,
    };
    let started_ms = clock_ms();
    let is_current = probe(job).await;
    let Some(CommittedEntries { applied, .. }) = read(job, u64::MAX).await else { return Ok(()) };
    let empty = ArchivedRange { last: applied.0, after: applied.0 };
    let Some(mut range) = resumed.or(is_current.then_some(empty)) else { return Ok(()) };
    if is_current && range.last > applied.0 {
        return Err(diverged(job, Index(range.last), applied));
    }
    if needs_check && let Some(index) = timed(job, foreign_entry(job, range.last)).await? {
        tracing::warn!(
            "the backup archive has another entry {index} than this cluster, because a copy of the \
             cluster has written to the same target: stop that copy; taking a full backup"
        );
        range = empty;
    }
    let advance = |range| job.update(|state| state.record_archive(range));
    advance(range);
    while range.last < applied.0 {
        match upload_next(job, range.last, read(job, range.last).await).await? {
            Upload::Through(last) => range.last = last.0,
            Upload::NoChanges => break,
            Upload::Purged if job.update(|state| state.must_skip) => {
                tracing::warn!(
                    "the backup archive has a gap: entries {} to {applied} were purged from the \
                     WAL before they could be archived; taking a full backup",
                    range.last + 1
                );
                range = empty;
            }
            Upload::Purged | Upload::Postponed => return Ok(()),
        }
        advance(range);
    }
    if is_current {
        job.update(|state| state.complete_ms = state.complete_ms.max(Some(started_ms)));
    }
    Ok(())
}

/// The error for a target that has entries which this cluster has not written.
fn diverged(job: &Job, archived: Index, applied: Index) -> String {
    format!(
        "{} has entries up to index {archived}, but this cluster's log ends at index {applied}: a \
         copy of the cluster writes to the same target, or the data directories are old copies",
        job.schedule.destination.target
    )
}

/// An entry at the end of the archive that differs from this node's, as far as its WAL can show.
async fn foreign_entry(job: &Job, last: u64) -> Result<Option<Index>, String> {
    let found = job.with_target(move |target, timeline| target.segment_with(timeline, Index(last)));
    let Some(segment) = found.await? else { return Ok(None) };
    let own = read(job, segment.first_index().0 - 1).await.and_then(|it| it.batches);
    Ok(own.and_then(|own| segment.last_difference(&own)))
}

/// Reads the progress from the target, because no member knows it. `None` if there is none.
async fn resume(job: &Job) -> Result<Option<ArchivedRange>, String> {
    let listed = job.with_target(|target, timeline| {
        Ok((target.backup_span(timeline)?, target.archived_through(timeline)?))
    });
    let (span, through) = listed.await?;
    let newest = span.map(|(_, newest)| verified(&newest));
    job.update(|state| state.known.newest = state.known.newest.max(newest));
    let backed_up = newest.map(|newest| newest.index);
    let last = through.map(|index| index.0).or(backed_up);
    Ok(last.map(|last| ArchivedRange { last, after: last.min(backed_up.unwrap_or(last)) }))
}

/// The index after which the archive should be complete, given the oldest and the newest backup.
/// Entries that have left the WAL can no longer be archived, and the newest backup replaces them.
pub(super) fn archivable_after(job: &Job, oldest: Index, newest: Index) -> Index {
    Index(job.service.stats().log_base).max(oldest).min(newest)
}

/// The summary of a backup that members report to each other.
pub(super) fn verified(backup: &backup::Backup) -> VerifiedBackup {
    let (index, revision) = (backup.index.0, backup.revision.0);
    VerifiedBackup { index, taken_ms: backup.time_ms, revision, bytes: backup.bytes }
}

/// The result of an attempt to upload the next segment.
enum Upload {
    /// The entries up to this index are archived.
    Through(Index),
    /// No remaining entry needs to be archived yet.
    NoChanges,
    /// This node does not have the next entry.
    Purged,
    /// The event loop is overloaded.
    Postponed,
}

async fn upload_next(
    job: &Job,
    after: u64,
    entries: Option<CommittedEntries>,
) -> Result<Upload, String> {
    let Some(CommittedEntries { applied, state_hash, batches }) = entries else {
        return Ok(Upload::Postponed);
    };
    let Some(batches) = batches else {
        if after < job.service.stats().log_base {
            return Ok(Upload::Purged);
        }
        let name = job.service.name();
        return Err(format!("cannot read the entries after index {after} from {name}'s WAL"));
    };
    let Some(last) = batches.last().map(Batch::last_index) else { return Ok(Upload::NoChanges) };
    if last == applied && !has_changes(&batches) {
        return Ok(Upload::NoChanges);
    }
    // A node that stops may never have checked the target.
    if !job.update(|state| state.has_seen_marker) {
        check(job).await?;
    }
    timed(job, upload(job, batches, (last == applied).then_some(state_hash))).await?;
    Ok(Upload::Through(last))
}

async fn upload(job: &Job, batches: Vec<Batch>, state_hash: Option<u64>) -> Result<(), String> {
    let segment = Segment { batches, time_ms: wall_clock_ms(), marks: Vec::new(), state_hash };
    job.with_target(move |target, timeline| target.upload_segment(timeline, &segment)).await
}

pub(super) async fn read(job: &Job, after: u64) -> Option<CommittedEntries> {
    let body = RequestBody::Committed { after: Index(after), bytes_max: segment_bytes(job) };
    match job.service.request_internal(body, 0).await {
        Response::Committed(entries) => Some(entries),
        _ => None,
    }
}

pub(super) fn segment_bytes(job: &Job) -> usize {
    (job.service.limits.archive_bytes / SEGMENT_COPIES).min(SEGMENT_BYTES_MAX)
}

/// Whether any entry may change keys, leases, permissions or members.
fn has_changes(batches: &[Batch]) -> bool {
    batches.iter().flat_map(Batch::borrowed).any(|(meta, body)| match meta.kind {
        EntryKind::Noop => false,
        EntryKind::Membership => true,
        EntryKind::Command => decode_entry(body).map_or(true, |(_, command)| is_change(&command)),
    })
}

fn is_change(command: &Command<'_>) -> bool {
    match command {
        // Otherwise the record of each backup would make the next backup due.
        Command::WriteOnce { op: Op::Users(MetadataOp::Audit(records)), .. } => {
            records.iter().any(|record| record.quota == AuditQuota::Change)
        }
        Command::Write { .. } | Command::WriteOnce { .. } | Command::ExpireLeases { .. } => true,
        Command::Clock { .. }
        | Command::OpenSession
        | Command::CloseSession(_)
        | Command::Compact { .. }
        | Command::RaiseLevel { .. }
        | Command::CheckpointLeases { .. }
        | Command::RenewLease { .. } => false,
    }
}

/// How often entries are archived. With a takeover, a write is archived within about 5 seconds.
const INTERVAL: Duration = Duration::from_secs(2);
/// How often a node checks whether it has become the uploader.
const POLL: Duration = Duration::from_millis(100);
/// How often a node that is not the uploader retries a target that it could not use.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node may take to catch up with the leader before another member takes over.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const NO_BACKUP: &str = "the target has no full backup";
const OVERLOADED: &str = "the node is overloaded";
const SEGMENT_BYTES_MAX: usize = 8 << 20;
/// A segment is in memory as entries, encoded, and as it is read back. Maintenance handles a
/// second segment at the same time.
const SEGMENT_COPIES: usize = 6;
