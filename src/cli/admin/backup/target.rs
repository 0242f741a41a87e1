//! The backup commands that access a target from this machine: `list`, `verify` and `now --to`.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use indicatif::ProgressBar;
use serde_json::{Value as Json, json};

use super::{TargetArgs, WITHHELD, collect, progress_bar, show_progress};
use crate::backup::{Backup, Listing, Location, Options, Progress, Target, Timeline, format_time};
use crate::cli::admin::health;
use crate::cli::console::{
    ClientFlags, Column, Failure, Output, Result, counted, eprint_line, human_bytes, print_line,
    retry_warnings, table, terminal_text, terminal_width,
};
use crate::client::{Client, Error};
use crate::health::BackupReports;
use crate::proto::backup::{BackupIdentity, BackupRequest};
use crate::raft::Index;
use crate::server::ChunkReader;
use crate::store::snapshot::Label;
use crate::task;
use crate::unix_time::unix_ms;

/// Opens a target whose transfers appear on a progress bar.
fn open(target: &str, bar: &ProgressBar) -> Result<Target> {
    let bar = bar.clone();
    let on_progress = Arc::new(move |progress: Progress| {
        show_progress(&bar, progress.phase, progress.done, progress.total);
    });
    let options = Options { on_progress, on_retry: retry_warnings(), ..Options::default() };
    Target::open(&Location::parse(target)?, options).map_err(Failure::from)
}

/// Opens the given target with all its timelines, or else the cluster's target with its timeline.
fn open_timelines(args: &TargetArgs, bar: &ProgressBar) -> Result<(Target, Vec<Timeline>)> {
    let (name, own) = match &args.target {
        Some(name) => (name.clone(), None),
        None => {
            let identity: BackupIdentity = args.flags.with_client(false, async |client, _| {
                match client.manage_backups(None, BackupRequest::Identity).await {
                    Err(Error::Denied { .. }) => Err(Failure::refused(WITHHELD)),
                    identity => Ok(identity?),
                }
            })?;
            let missing = "backups are not enabled: specify a directory or an S3 URL";
            let name = identity.target.ok_or_else(|| Failure::usage(missing))?;
            (name, Some(identity.lineage.timeline))
        }
    };
    let target = open(&name, bar)?;
    let mut timelines = target.timelines()?;
    // A restored cluster has no timeline until backups are enabled again.
    if timelines.iter().any(|timeline| Some(timeline.id) == own) {
        timelines.retain(|timeline| Some(timeline.id) == own);
    } else {
        // A failed `enable` leaves an empty timeline. An unreadable one is reported later.
        let is_empty = |found: Listing| found.backups.is_empty() && found.corrupt.is_empty();
        timelines.retain(|timeline| !target.backups(timeline).is_ok_and(is_empty));
    }
    if timelines.is_empty() {
        return Err(Failure::refused(format!("{name} contains no backups, as seen from here")));
    }
    Ok((target, timelines))
}

/// The ID of the cluster's timeline and the last entry that it has archived there, unless the
/// command was given a target instead of a cluster. Warns if the schedule is disabled.
fn archived_by_cluster(args: &TargetArgs) -> Result<Option<(u64, Index)>> {
    if args.target.is_some() {
        return Ok(None);
    }
    let facts = args.flags.with_client(false, async |client, _| collect(client).await)?;
    let reports = BackupReports::of(&facts);
    if reports.is_none() {
        eprint_line("warning: backups are disabled, so later writes are not covered");
    }
    Ok(reports.and_then(|reports| {
        Some((reports.schedule.destination.lineage.timeline, Index(reports.archive()?.last)))
    }))
}

fn backup_json(target: &Target, backup: &Backup) -> Json {
    json!({
        "url": target.url_of(backup), "taken_ms": backup.time_ms, "revision": backup.revision.0,
        "index": backup.index.0, "keys": backup.keys, "bytes": backup.bytes,
    })
}

const COLUMNS: [Column; 5] =
    [("TAKEN", 0), ("REVISION", 0), ("ENTRY", 3), ("KEYS", 2), ("SIZE", 1)];

pub(super) fn list(args: &TargetArgs) -> Result {
    let (target, timelines) = open_timelines(args, &ProgressBar::hidden())?;
    let own = archived_by_cluster(args)?;
    let (mut lines, mut objects) = (Vec::new(), Vec::new());
    for timeline in &timelines {
        let listing = match target.backups(timeline) {
            Err(error) if timelines.len() > 1 && error.affects_one_object() => {
                eprint_line(format_args!("warning: omitting {timeline}: {error}"));
                continue;
            }
            listing => listing?,
        };
        let ranges = target.archived_ranges(timeline, Index(0))?;
        let lacks_withdrawals = listing.lacks_withdrawals(&ranges);
        let times = target.restorable_times(&listing.backups, &ranges)?;
        let through = own.filter(|(id, _)| *id == timeline.id).map(|(_, last)| last);
        let last = ranges.last().map_or(Index(0), |it| *it.end());
        let unarchived = listing.unarchived(last, through, unix_ms(SystemTime::now()));
        let ranges: Vec<[u64; 2]> = ranges.iter().map(|it| [it.start().0, it.end().0]).collect();
        listing.corrupt.iter().for_each(|error| eprint_line(format_args!("warning: {error}")));
        let row = |backup: &Backup| {
            let numbers = [backup.revision.0, backup.index.0, backup.keys].map(|it| it.to_string());
            [&[format_time(backup.time_ms)][..], &numbers[..], &[human_bytes(backup.bytes)]]
                .concat()
        };
        let rows: Vec<Vec<String>> = listing.backups.iter().map(row).collect();
        let name = timeline.to_string();
        lines.extend([format!("{name}:"), table(&COLUMNS, 1, &rows, terminal_width())]);
        let first = listing.backups.first().map(|oldest| oldest.index.next().0);
        lines.extend(archive_lines(&ranges, first, unarchived.due.map(|last| last.0)));
        lines.extend(unarchived.pending.as_ref().map(pending_line));
        lines.extend(times.iter().map(|period| {
            format!(
                "restorable: {} to {}",
                format_time(*period.start()),
                format_time(*period.end())
            )
        }));
        let times: Vec<Json> =
            times.iter().map(|it| json!({"first_ms": it.start(), "last_ms": it.end()})).collect();
        lines.extend(lacks_withdrawals.then(|| withdrawals_line(&name)));
        let backups: Vec<Json> =
            listing.backups.iter().map(|it| backup_json(&target, it)).collect();
        let archived: Vec<Json> =
            ranges.iter().map(|[first, last]| json!({"first": first, "last": last})).collect();
        objects.push(json!({
            "name": name, "backups": backups, "archived": archived,
            "restorable_times": times, "missing_withdrawals": lacks_withdrawals,
        }));
    }
    if objects.is_empty() {
        return Err(Failure::refused("no cluster in the target has readable backups"));
    }
    Output::stdout(args.flags.output).line(|| lines.join("\n"), || json!({"timelines": objects}))
}

fn withdrawals_line(timeline: &str) -> String {
    format!(
        "until the next full backup, a restore of {timeline} requires \
         --allow-missing-withdrawals, because the lost entries may have withdrawn access"
    )
}

fn pending_line(entries: &RangeInclusive<Index>) -> String {
    format!("entries {} to {} are not archived yet", entries.start().0, entries.end().0)
}

/// Describes the ranges of archived entries, and the gaps in the entries `next..=through`.
fn archive_lines(ranges: &[[u64; 2]], mut next: Option<u64>, through: Option<u64>) -> Vec<String> {
    let gap = |first: Option<u64>, last: u64| {
        first.filter(|it| *it <= last).map(|it| format!("gap: entries {it} to {last} are missing"))
    };
    let mut lines = Vec::new();
    for &[first, last] in ranges {
        lines.extend(gap(next, first - 1));
        lines.push(format!("archived: entries {first} to {last}"));
        next = next.max(Some(last + 1));
    }
    lines.extend(through.and_then(|last| gap(next, last)));
    lines
}

pub(super) fn verify(args: &TargetArgs) -> Result {
    let bar = progress_bar();
    let (target, timelines) = open_timelines(args, &bar)?;
    let (mut backups, mut segments, mut bytes, mut problems) = (0, 0, 0, Vec::new());
    let (mut closed_gaps, mut restorable, mut needs_backup) = (Vec::new(), Vec::new(), false);
    let (mut incomplete, mut pending, mut unreadable) = (Vec::new(), Vec::new(), Vec::new());
    let own = archived_by_cluster(args)?;
    for timeline in &timelines {
        let through = own.filter(|(id, _)| *id == timeline.id).map(|(_, last)| last);
        let verified = match target.verify(timeline, through, unix_ms(SystemTime::now())) {
            Err(error) if timelines.len() > 1 && error.affects_one_object() => {
                unreadable.push(timeline.to_string());
                problems.push(error.to_string());
                continue;
            }
            verified => verified?,
        };
        needs_backup |= verified.needs_backup;
        incomplete.extend(verified.lacks_withdrawals.then(|| timeline.to_string()));
        closed_gaps.extend(verified.closed_gaps.iter().map(ToString::to_string));
        pending.extend(verified.pending.as_ref().map(pending_line));
        restorable.extend(verified.restorable.iter().map(|it| {
            json!({"timeline": timeline.to_string(), "first": it.start().0, "last": it.end().0})
        }));
        backups += verified.backups as u64;
        segments += verified.segments as u64;
        bytes += verified.bytes;
        problems.extend(verified.problems.iter().map(ToString::to_string));
    }
    bar.finish_and_clear();
    let output = Output::stdout(args.flags.output);
    let json = json!({
        "backups": backups, "segments": segments, "bytes": bytes, "problems": problems,
        "closed_gaps": closed_gaps, "restorable": restorable,
        "missing_withdrawals": !incomplete.is_empty(),
    });
    let text = || {
        let (backups, segments) =
            (counted(backups, "backup"), counted(segments, "archive segment"));
        let total = format!("verified {backups} and {segments} ({})", human_bytes(bytes));
        let problems = problems.iter().map(|problem| terminal_text(problem.as_bytes()));
        let closed = closed_gaps.iter().map(|gap| {
            format!(
                "{}; restores are possible again from the next backup",
                terminal_text(gap.as_bytes())
            )
        });
        let incomplete = incomplete.iter().map(|timeline| withdrawals_line(timeline));
        let notes = closed.chain(pending).chain(incomplete);
        problems.chain(notes).chain([total]).collect::<Vec<_>>().join("\n")
    };
    print_line(output.render(text, || json))?;
    match (problems.len(), backups) {
        (0, 0) => Err(Failure::refused("there is no backup to restore from")),
        (0, _) => Ok(()),
        (count, _) if count == unreadable.len() => Err(Failure::refused(format!(
            "cannot read {}: to verify only one cluster, append its name to the target's path",
            unreadable.join(", ")
        ))),
        (count, _) if !needs_backup => Err(Failure::refused(format!(
            "found {} in older objects; the latest state can be restored",
            counted(count as u64, "problem")
        ))),
        (count, _) => Err(Failure::refused(format!(
            "found {}: to take a new backup, run `quicraft backup now`",
            counted(count as u64, "problem")
        ))),
    }
}

/// Streams one backup from the cluster to a target. Starts over if the node fails meanwhile.
pub(super) fn upload(to: &str, flags: &ClientFlags) -> Result {
    let bar = progress_bar();
    let target = open(to, &bar)?;
    let uploaded = flags.with_client(false, async |client, _| {
        let mut tries = 1;
        loop {
            match upload_once(client, &target).await {
                Err(Failure::Client(Error::ScanBroken { .. })) if tries < TRIES_MAX => tries += 1,
                Err(failure) => {
                    return Err(health::explain(failure, client, health::CommandKind::Read).await);
                }
                done => return done,
            }
        }
    });
    bar.finish_and_clear();
    let backup = uploaded?;
    let text = || format!("backed up revision {} to {}", backup.revision, target.url_of(&backup));
    let printed = Output::stdout(flags.output).line(text, || backup_json(&target, &backup));
    printed.map_err(Failure::after_change)
}

async fn upload_once(client: &Client, target: &Target) -> Result<Backup> {
    let BackupIdentity { cluster, lineage, .. } =
        client.manage_backups(None, BackupRequest::Identity).await?;
    let mut stream = client.snapshot().await?;
    stream.header().await?;
    let taken_ms = unix_ms(SystemTime::now());
    let label = Label { taken_ms, cluster: cluster.clone() }.encode();
    let (sender, mut source) = ChunkReader::new();
    let (target, timeline) = (target.clone(), Timeline { cluster, id: lineage.timeline });
    let upload = task::spawn_blocking(move || {
        target.upload_single_backup(timeline, taken_ms, lineage.parent, &mut source)
    });
    let download = async move {
        while let Some(chunk) = stream.next().await? {
            if sender.send(chunk).await.is_err() {
                return Ok(());
            }
        }
        // If the upload has stopped, it reports the cause.
        let _ = sender.send(Bytes::from(label)).await;
        Ok::<(), Error>(())
    };
    let (downloaded, uploaded) = tokio::join!(download, upload);
    downloaded?;
    uploaded.map_err(Failure::refused)?.map_err(Failure::from)
}

const TRIES_MAX: u32 = 3;
