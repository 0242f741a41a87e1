//! `quicraft backup`: manages scheduled backups, and examines the backups in a target.
//!
//! The nodes access the schedule's target with their own credentials. `list`, `verify` and
//! `now --to` (in `target`) access a target from this machine instead.

mod target;

use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::health;
use crate::backup::{Location, format_time};
use crate::cli::console::{
    ClientFlags, Failure, Output, Result, counted, eprint_line, human_bytes, terminal_text,
};
use crate::client::{Client, Error};
use crate::config::{BACKUP_INTERVAL, Bounds, count};
use crate::health::{BackupReports, BackupStatus, ClusterState};
use crate::proto::backup::{
    BackupIdentity, BackupRequest, Destination, Retention, RunningBackup, VerifiedBackup,
};
use crate::proto::client::Denial;
use crate::text::sanitize_line;

/// Subcommands of `quicraft backup`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Schedule full backups, and archive every write
    ///
    /// Every member must be running and able to write to TARGET. The nodes use the S3 credentials
    /// in their own environment. Run the command again to change the schedule: omitted flags keep
    /// their current values. Requires the admin role.
    Enable(EnableArgs),
    /// Show the schedule, the last verified backup and the archive's lag
    Status {
        #[command(flatten, next_help_heading = "Cluster")]
        flags: ClientFlags,
    },
    /// List the backups and the archived entries in a target
    List(TargetArgs),
    /// Take a full backup now, and wait until it is verified
    Now {
        /// Write one backup from this machine to this directory or S3 URL, without a schedule
        #[arg(long, value_name = "TARGET")]
        to: Option<String>,
        #[command(flatten, next_help_heading = "Cluster")]
        flags: ClientFlags,
    },
    /// Read all backups and archived entries in a target, and verify their checksums
    Verify(TargetArgs),
    /// Archive the last writes and stop taking backups; existing backups are kept
    ///
    /// If the last writes cannot be archived, the command fails, and backups stay enabled.
    Disable {
        /// Disable backups even if the last writes cannot be archived. Warning: a restore then
        /// lacks those writes
        #[arg(long)]
        force: bool,
        #[command(flatten, next_help_heading = "Cluster")]
        flags: ClientFlags,
    },
}

/// Arguments of `quicraft backup enable`.
#[derive(Clone, Debug, Args)]
pub(crate) struct EnableArgs {
    /// A directory that all nodes share, or s3://BUCKET/PREFIX
    // Parsed later, because clap would print an invalid URL together with any credentials in it.
    target: String,
    /// Time between full backups
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = BACKUP_INTERVAL)]
    every: Duration,
    /// Number of hourly backups to keep
    #[arg(long, value_name = "N", default_value_t = INITIAL.hourly, value_parser = KEPT)]
    keep_hourly: u32,
    /// Number of daily backups to keep
    #[arg(long, value_name = "N", default_value_t = INITIAL.daily, value_parser = KEPT)]
    keep_daily: u32,
    /// Number of monthly backups to keep
    #[arg(long, value_name = "N", default_value_t = INITIAL.monthly, value_parser = KEPT)]
    keep_monthly: u32,
    #[command(flatten, next_help_heading = "Cluster")]
    flags: ClientFlags,
}

/// The interval in seconds and the retention of a schedule.
type Settings = (u64, Retention);

impl EnableArgs {
    /// Applies the flags that were given to the current settings, or else to the defaults.
    fn settings(&self, mut matches: &ArgMatches, current: Option<Settings>) -> Settings {
        while let Some((_, deeper)) = matches.subcommand() {
            matches = deeper;
        }
        let kept =
            |id| current.filter(|_| matches.value_source(id) == Some(ValueSource::DefaultValue));
        let retention = Retention {
            hourly: kept("keep_hourly").map_or(self.keep_hourly, |(_, it)| it.hourly),
            daily: kept("keep_daily").map_or(self.keep_daily, |(_, it)| it.daily),
            monthly: kept("keep_monthly").map_or(self.keep_monthly, |(_, it)| it.monthly),
        };
        (kept("every").map_or(self.every.as_secs(), |(interval_s, _)| interval_s), retention)
    }
}

/// Arguments of the commands that read a target.
#[derive(Clone, Debug, Args)]
pub(crate) struct TargetArgs {
    /// A directory or S3 URL that this machine can read; needs no running cluster [default: the
    /// cluster's target]
    target: Option<String>,
    #[command(flatten, next_help_heading = "Cluster")]
    flags: ClientFlags,
}

/// Runs a `quicraft backup` subcommand.
pub(crate) fn run(command: BackupCommand, matches: &ArgMatches) -> Result {
    match command {
        BackupCommand::Enable(args) => {
            let location = Location::parse(&args.target)?;
            let enabled = args.flags.with_client(false, async |client, output| {
                let settings = args.settings(matches, current_settings(client).await?);
                enable(settings, &location, client, output).await
            });
            enabled.map_err(suggest_variable)
        }
        BackupCommand::Status { flags } => flags.with_client(false, status),
        BackupCommand::List(args) => target::list(&args),
        BackupCommand::Now { to: Some(to), flags } => target::upload(&to, &flags),
        BackupCommand::Now { to: None, flags } => flags.with_client(false, now),
        BackupCommand::Verify(args) => target::verify(&args),
        BackupCommand::Disable { force, flags } => {
            flags.with_client(false, async |client, output| disable(force, client, output).await)
        }
    }
}

/// Adds the way to enable backups in a cluster that has neither certificates nor users.
fn suggest_variable(failure: Failure) -> Failure {
    match &failure {
        Failure::Client(error) if error.denial() == Some(Denial::Anonymous) => {
            Failure::refused(format!("{failure}; or start the members with QUICRAFT_BACKUP_TARGET"))
        }
        _ => failure,
    }
}

/// The settings of the cluster's schedule, even if it is disabled or suspended.
async fn current_settings(client: &Client) -> Result<Option<Settings>> {
    let identity: BackupIdentity = client.manage_backups(None, BackupRequest::Identity).await?;
    Ok(identity.settings)
}

async fn disable(is_forced: bool, client: &Client, output: &Output) -> Result {
    let patient = client.with_timeout(client.timeout().max(TARGET_TIMEOUT));
    // Do not wait for the target's timeout on a cluster that is unavailable.
    client.current_members().await?;
    let missing = match patient.disable_backups().await {
        Ok(_) => None,
        Err(Error::Invalid { reason }) if is_forced => {
            client.manage_backups::<()>(None, BackupRequest::ForceDisable).await?;
            Some(reason)
        }
        Err(Error::Invalid { reason }) => {
            return Err(Failure::refused(format!(
                "backups are still enabled, because {reason}. Correct this and repeat the \
                 command, or add --force to give up those writes"
            )));
        }
        Err(error) => return Err(error.into()),
    };

    let text = "backups are disabled; the existing backups are kept";
    output.line(|| text.to_owned(), || json!({"enabled": false})).map_err(Failure::after_change)?;
    if let Some(missing) = missing {
        eprint_line(format_args!("warning: {missing}"));
    }
    Ok(())
}

async fn enable(
    (interval_s, retention): Settings,
    location: &Location,
    client: &Client,
    output: &Output,
) -> Result {
    let members = client.current_members().await?;
    let patient = client.with_timeout(client.timeout().max(TARGET_TIMEOUT));
    let rejected = |name: &str, error| {
        let name = terminal_text(name.as_bytes());
        match error {
            Error::Invalid { reason } => {
                Failure::refused(format!("backups were not enabled: {name}: {reason}"))
            }
            error @ (Error::Timeout { .. } | Error::Unreachable { .. }) => {
                Failure::unavailable(format!(
                    "backups were not enabled: {name} must check the target, so start it or \
                     remove it if it is down: {error}"
                ))
            }
            error => error.into(),
        }
    };
    // Do not wait for the target's timeout on a member that is down.
    for member in &members {
        client.status(member.id).await.map_err(|error| rejected(&member.name, error))?;
    }
    let first =
        members.first().ok_or_else(|| Failure::unavailable("the cluster has no members"))?;
    let prepare = BackupRequest::Prepare(location.to_string());
    let prepared = patient.manage_backups(Some(first.id), prepare).await;
    let destination: Destination = prepared.map_err(|error| rejected(&first.name, error))?;
    for member in &members {
        let check = BackupRequest::Check(destination.clone());
        let checked = patient.manage_backups::<()>(Some(member.id), check).await;
        checked.map_err(|error| rejected(&member.name, error))?;
    }
    let request = BackupRequest::Enable { destination, interval_s, retention };
    client.manage_backups::<()>(None, request).await?;
    let target = location.to_string();
    let text = format!("backups to {target} are enabled: {}", schedule_text(interval_s, retention));
    let json = json!({
        "enabled": true, "target": target, "interval_s": interval_s, "retention": retention,
    });
    output.line(|| text, || json).map_err(Failure::after_change)
}

fn schedule_text(interval_s: u64, Retention { hourly, daily, monthly }: Retention) -> String {
    let every = humantime::format_duration(Duration::from_secs(interval_s));
    format!("every {every}, keeping {hourly} hourly, {daily} daily and {monthly} monthly")
}

/// Collects the members' reports, of which there must be at least one.
async fn collect(client: &Client) -> Result<ClusterState> {
    let facts = health::collect(client).await;
    if facts.members.iter().all(|view| view.report.is_err()) {
        return Err(Failure::unavailable("no node responded"));
    }
    if facts.is_withheld() {
        return Err(Failure::refused(WITHHELD));
    }
    Ok(facts)
}

async fn status(client: &Client, output: &Output) -> Result {
    let facts = collect(client).await?;
    let errors = configured_target_errors(&facts);
    let Some(mut status) = BackupReports::of(&facts).map(|reports| reports.status()) else {
        if errors.is_empty() {
            let text = "backups are not enabled: run `quicraft backup enable TARGET`";
            return output.line(|| text.to_owned(), || json!({"enabled": false}));
        }
        let text = || format!("backups are not enabled:\n{}", errors.join("\n"));
        return output.line(text, || json!({"enabled": false, "errors": errors}));
    };
    status.errors.extend(errors);
    let json = || {
        let mut json = json!(status);
        json["enabled"] = true.into();
        json
    };
    output.line(|| status_text(&status), json)
}

/// Why members have not enabled the backups to their `backup_target`.
fn configured_target_errors(facts: &ClusterState) -> Vec<String> {
    let errors = facts.members.iter().filter_map(|view| {
        let why = view.report.as_ref().ok()?.backup_target_error.as_ref()?;
        Some(format!("{} cannot use its configured backup target: {why}", view.member.name))
    });
    errors.map(|error| sanitize_line(&error)).collect()
}

fn status_text(status: &BackupStatus) -> String {
    let mut rows = vec![("target", status.target.clone())];
    if status.suspended {
        let why = "the schedule belongs to the cluster that this one was restored from";
        let next = format!(
            "if this cluster replaces it, run `quicraft backup enable '{}'`; if this cluster is a \
             test, run `quicraft backup disable`",
            status.target
        );
        rows.push(("suspended", format!("{why}; {next}")));
    } else {
        let last = status.last_backup.zip(status.last_backup_age_ms).map(|(backup, age_ms)| {
            let age = humantime::format_duration(Duration::from_secs(age_ms / 1000));
            format!("{}, {age} ago", backup_text(&backup))
        });
        // Nodes that have restarted know nothing about a target that they cannot read.
        let absent = |text| if status.errors.is_empty() { text } else { "unknown" };
        let archive = match status.archived_index {
            _ if status.gap => "has a gap until the next full backup succeeds".to_owned(),
            Some(index) => format!("through entry {index}, lag {} s", status.archive_lag_ms / 1000),
            None => absent("not started").to_owned(),
        };
        rows.extend([
            ("schedule", schedule_text(status.interval_s, status.retention)),
            ("uploader", status.uploader.clone().unwrap_or_else(|| "none".to_owned())),
            ("last backup", last.unwrap_or_else(|| absent("none").to_owned())),
            ("archive", archive),
        ]);
        rows.extend(status.running.map(progress_of).map(|(step, done, bytes)| {
            ("running", format!("{step}, {} of {}", human_bytes(done), human_bytes(bytes)))
        }));
    }
    rows.extend(status.errors.iter().map(|error| ("error", error.clone())));
    let lines = rows.iter().map(|(name, value)| format!("{name:13}{value}"));
    lines.collect::<Vec<_>>().join("\n")
}

fn backup_text(backup: &VerifiedBackup) -> String {
    let (time, size) = (format_time(backup.taken_ms), human_bytes(backup.bytes));
    format!("revision {} at {time} ({size})", backup.revision)
}

/// The current step of a backup, the bytes that the step has processed, and the total.
fn progress_of(running: RunningBackup) -> (String, u64, u64) {
    let (step, done, bytes) = match running {
        RunningBackup { bytes: 0, .. } => ("taking a snapshot", 0, 0),
        RunningBackup { verified_bytes: 0, .. } => {
            ("uploading", running.uploaded_bytes, running.bytes)
        }
        _ => ("verifying", running.verified_bytes, running.bytes),
    };
    match running.retries {
        0 => (step.to_owned(), done, bytes),
        retries => (format!("{step} ({} retried)", counted(retries, "request")), done, bytes),
    }
}

/// Has the uploader take a full backup, and follows its progress.
async fn now(client: &Client, output: &Output) -> Result {
    let facts = collect(client).await?;
    let reports = BackupReports::of(&facts);
    let mut members = reports.iter().flat_map(|reports| &reports.members);
    let uploader = members.find(|(_, report)| report.is_uploader).map(|(view, _)| view.member.id);
    let id = match uploader {
        Some(id) => id,
        None => client.local_status().await?.node_id,
    };
    let number = match client.manage_backups(Some(id), BackupRequest::Now).await {
        Err(Error::Invalid { reason }) => {
            return Err(Failure::refused(format!(
                "{reason}: run `quicraft backup enable TARGET`, or `quicraft backup now --to \
                 TARGET` for a single backup"
            )));
        }
        requested => requested?,
    };
    let bar = progress_bar();
    let done = wait_for_backup(client, id, number, &bar).await;
    bar.finish_and_clear();
    let backup = done?;
    let printed = output.line(|| format!("backed up {}", backup_text(&backup)), || json!(backup));
    printed.map_err(Failure::after_change)
}

/// Polls member `id` until it has completed the request with this number.
async fn wait_for_backup(
    client: &Client,
    id: u64,
    number: u64,
    bar: &ProgressBar,
) -> Result<VerifiedBackup> {
    let interrupted = "the node that was taking the backup has stopped, or the schedule has \
                       changed: run `quicraft backup now` again";
    let mut heard = Instant::now();
    while heard.elapsed() < client.timeout() {
        sleep(POLL).await;
        let facts = health::collect(client).await;
        let view = facts.members.into_iter().find(|view| view.member.id == id);
        let Some(report) = view.and_then(|view| view.report.ok()?.backup) else { continue };
        heard = Instant::now();
        if report.requested < number {
            break;
        }
        if let Some((step, done, bytes)) = report.running.map(progress_of) {
            show_progress(bar, step, done, bytes);
        }
        match (report.backup_error, report.newest) {
            _ if report.completed < number => {}
            (Some(error), _) => {
                return Err(Failure::refused(format!("the backup failed: {error}")));
            }
            (None, Some(newest)) => return Ok(newest),
            (None, None) => break,
        }
    }
    Err(Failure::unavailable(interrupted))
}

/// A progress bar on standard error, which is hidden unless that is a terminal.
fn progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:30} {bytes} of {total_bytes}");
    ProgressBar::new(0).with_style(style.expect("invalid progress bar template"))
}

fn show_progress(bar: &ProgressBar, step: impl ToString, done: u64, bytes: u64) {
    bar.set_message(step.to_string());
    bar.set_length(bytes.max(done));
    bar.set_position(done);
}

const WITHHELD: &str = "permission denied: the state of the backups is withheld from a confined \
    client and from an etcd user without the root role";
const INITIAL: Retention = Retention::INITIAL;
const KEPT: Bounds<u32> = count(0, 10_000);
/// How long a node may take to check a target, including its retries.
const TARGET_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);
