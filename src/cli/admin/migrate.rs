//! `quicraft migrate`: copies a running etcd cluster into an empty cluster, revision by revision.
//!
//! `load` copies a snapshot of the `source`, `mirror` then follows its watch stream, and `cutover`
//! verifies the copy, fences the source and makes the `target` writable. All progress is stored in
//! the target, so after any interruption the work continues from the target's revision.
//! `to_etcd` is the offline conversion in the other direction.
//!
//! # Invariants
//!
//! - The target becomes writable only while the source rejects writes, and only at the source's
//!   last revision. `detach` is the exception.
//! - A fence is lifted only if the target is known to be still read-only.

mod cutover;
mod error;
mod load;
mod mirror;
mod progress;
mod source;
mod target;
mod to_etcd;
mod verify;

use std::cell::Cell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use tokio::time::sleep;

use self::cutover::Cutover;
use self::error::Error;
use self::mirror::Mirror;
use self::progress::Progress;
use self::source::{Endpoints, Source, SourceFlags};
use self::target::Target;
use crate::cli::console::{
    ClientFlags, Exit, Failure, Output, Result, Signals, confirm, eprint_line,
};
use crate::client::Client;
use crate::config::TIMEOUT;
use crate::proto::migration::{MigrationStatus, Phase};

/// Subcommands of `quicraft migrate`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Check whether `quicraft etcd` can replace an etcd member, without stopping it
    ///
    /// Run it on the member's machine, with etcd's flags, ETCD_* variables and memory limit. It
    /// checks the flags, certificates, version, alarms, key and value sizes, memory and disk space.
    /// It changes nothing, and connects only to the etcd members.
    Check {
        /// The flags of etcd, after `--`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        etcd_flags: Vec<OsString>,
    },
    /// Copy a running etcd cluster into this empty cluster, and follow its changes
    ///
    /// Keys keep their revisions, history and leases, and users keep their passwords. This cluster
    /// is read-only until the cutover. The command runs until it is interrupted, and resumes when
    /// it is run again. Requires the admin role, and etcd 3.5 or later.
    FromEtcd(Box<FromEtcdArgs>),
    /// Convert the data directory of a stopped `quicraft etcd` member, so that etcd starts on it
    ///
    /// Keys, history, leases, users and member IDs are preserved, even if the member was killed.
    /// Stop all members, run this command for each, and start etcd with the same flags. If the
    /// command is interrupted, run it again. It does not connect to a cluster. A member that has
    /// not completed its takeover gets etcd's own files back.
    ToEtcd {
        /// The member's --data-dir
        data_dir: PathBuf,
        /// How to treat a member whose takeover the command has reported as undecided
        #[arg(long, value_name = "ACTION")]
        undecided: Option<to_etcd::Decision>,
    },
    /// Show the progress of the migration
    Status,
    /// End the migration without verifying it, because etcd is lost
    ///
    /// Warning: the writes that etcd acknowledged after this cluster's revision are lost.
    Detach {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Arguments of `quicraft migrate from-etcd`.
#[derive(Clone, Debug, Args)]
pub(crate) struct FromEtcdArgs {
    /// Verify the copy, make etcd reject writes with a CORRUPT alarm, and make this cluster
    /// writable
    #[arg(long)]
    cutover: bool,
    /// Cancel the cutover if etcd has rejected writes for this long
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = TIMEOUT)]
    pause_timeout: Duration,
    /// Load a new snapshot if etcd has compacted revisions that were not copied yet
    #[arg(long)]
    reload: bool,
    #[command(flatten)]
    source: SourceFlags,
}

/// Runs a `quicraft migrate` subcommand. `check` comes from the layer that parses etcd's flags.
pub(crate) fn run(
    command: &MigrateCommand,
    flags: &ClientFlags,
    check: fn(&[OsString], &Output) -> Result,
) -> Result {
    let timeout = flags.timeout.max(REQUEST_TIMEOUT_MIN);
    match command {
        MigrateCommand::Check { etcd_flags } => check(etcd_flags, &Output::stdout(flags.output)),
        MigrateCommand::FromEtcd(args) => {
            let endpoints = Endpoints::new(&args.source, timeout)?;
            flags.with_client(false, async |client, output| {
                let target = Target::new(client.with_timeout(timeout));
                from_etcd(args, endpoints, target, output).await
            })
        }
        MigrateCommand::ToEtcd { data_dir, undecided } => {
            to_etcd::run(data_dir, *undecided, &Output::stdout(flags.output))
        }
        MigrateCommand::Status => flags.with_client(false, status),
        MigrateCommand::Detach { yes } => flags
            .with_client(false, async |client, output| detach(client, flags, output, *yes).await),
    }
}

async fn from_etcd(
    args: &FromEtcdArgs,
    endpoints: Endpoints,
    target: Target,
    output: &Output,
) -> Result {
    let mut signals = Signals::new()?;
    let is_fenced = Cell::new(false);
    let interrupted = async {
        signals.next().await;
        while is_fenced.get() {
            sleep(SIGNAL_POLL).await;
        }
    };
    let cutover = args.cutover.then(|| Cutover::new(args.pause_timeout, &is_fenced));
    let progress = Progress::new(output.format);
    let mut migration =
        Migration { endpoints, target, progress, cutover, reload: args.reload, predecessor: None };
    let (revision, pause) = tokio::select! {
        biased;
        ended = Box::pin(migration.run()) => ended?,
        () = interrupted => {
            let text = "interrupted: run the same command again to resume";
            return Err(Failure::new(Exit::INTERRUPTED, text));
        }
    };
    let text = || match pause {
        Some(pause) => format!(
            "cut over at revision {revision} in {} ms: this cluster accepts writes, and etcd \
             rejects them. Move the clients and stop etcd now",
            pause.as_millis()
        ),
        None => format!("the migration ended at revision {revision}: this cluster accepts writes"),
    };
    let pause_ms = pause.map(|pause| pause.as_millis() as u64);
    let json = || json!({ "phase": "finished", "revision": revision, "pause_ms": pause_ms });
    output.line(text, json).map_err(Failure::after_change)
}

/// One run of `quicraft migrate from-etcd`.
struct Migration<'a> {
    endpoints: Endpoints,
    target: Target,
    progress: Progress,
    cutover: Option<Cutover<'a>>,
    reload: bool,
    /// The superseded process, until its fence is known to be lifted.
    predecessor: Option<u64>,
}

impl Migration<'_> {
    /// Runs until the migration has ended. Returns its last revision, and the time from the fence
    /// to the end if this command has cut over.
    async fn run(&mut self) -> Result<(u64, Option<Duration>)> {
        let mut source = self.endpoints.connect().await.map_err(Error::into_failure)?;
        let mut must_load = false;
        loop {
            match self.attempt(source.clone(), std::mem::take(&mut must_load)).await {
                Ok((revision, pause)) => return Ok((revision, Some(pause))),
                Err(Error::Finished) => {
                    let revision = self.finished_at(&source).await.map_err(Error::into_failure)?;
                    return Ok((revision, None));
                }
                Err(error @ Error::Compacted { .. }) if self.reload => {
                    must_load = true;
                    eprint_line(format_args!("warning: {error}; loading a new snapshot"));
                }
                Err(Error::Transient(cause)) => {
                    eprint_line(format_args!("warning: {cause}; resuming"))
                }
                Err(error) => return Err(error.into_failure()),
            }
            source = self.reconnect().await?;
        }
    }

    /// The revision at which another command has ended the migration. A cutover succeeds only if
    /// etcd is still fenced at that revision.
    async fn finished_at(&self, source: &Source) -> Result<u64, Error> {
        let Phase::Finished { revision } = self.target.status().await?.phase else {
            return Err(Error::refused("the cluster was replaced during the migration"));
        };
        if self.cutover.is_some()
            && (cutover::fences(source).await?.is_empty()
                || source.revision_since(revision).await? > revision)
        {
            return Err(Error::refused(format!(
                "the migration ended at revision {revision}, and etcd has been writable since: \
                 migrate into a new cluster"
            )));
        }
        Ok(revision)
    }

    async fn reconnect(&mut self) -> Result<Source> {
        let mut last_cause = String::new();
        loop {
            sleep(RETRY_INTERVAL).await;
            match self.endpoints.connect().await {
                Ok(source) => return Ok(source),
                Err(Error::Transient(cause)) if cause == last_cause => {}
                Err(Error::Transient(cause)) => {
                    eprint_line(format_args!("warning: {cause}; retrying"));
                    last_cause = cause;
                }
                Err(error) => return Err(error.into_failure()),
            }
        }
    }

    /// Continues the migration over one connection to etcd.
    async fn attempt(&mut self, source: Source, must_load: bool) -> Result<(u64, Duration), Error> {
        let Migration { endpoints, target, progress, cutover, predecessor, .. } = self;
        let auth = source.auth_state().await?;
        if target.runner.attempt == 0 && predecessor.is_none() {
            cutover::fences(&source).await?;
            let runner = target.client.migration().await?.map(|status| status.runner);
            *predecessor = runner.filter(|runner| *runner != target.runner.id);
        }
        let status = target.begin(source.cluster_id).await?;
        if let Some(runner) = *predecessor {
            cutover::lift_abandoned(&source, runner).await?;
            *predecessor = None;
        }
        if !cutover::fences(&source).await?.is_empty() {
            eprint_line(
                "warning: etcd rejects writes, because another cutover has fenced it. If its \
                 clients have not moved, run `etcdctl alarm disarm`",
            );
        }
        source.revision_since(status.revision).await?;
        let has_users = auth == (status.auth_is_enabled, status.auth_revision.max(1));
        if must_load || status.phase == Phase::Loading || !has_users {
            load::run(&source, target, progress).await?;
        }
        let mut mirror = Mirror::start(source, target, progress).await?;
        if let Some(cutover) = cutover {
            return cutover.run(&mut mirror, endpoints).await;
        }
        loop {
            mirror.poll().await?;
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn status(client: &Client, output: &Output) -> Result {
    let Some(MigrationStatus { source, runner, phase, revision, .. }) = client.migration().await?
    else {
        return output.line(|| "no migration".to_owned(), || json!({ "phase": "none" }));
    };
    let (name, revision, state) = match phase {
        Phase::Loading => ("loading", revision, "read-only, with an incomplete snapshot"),
        Phase::Following => ("following", revision, "read-only"),
        Phase::Finished { revision } => ("finished", revision, "writable"),
    };
    output.line(
        || format!("{name}: revision {revision} of etcd cluster {source:x}; {state}"),
        || {
            let [source, runner] = [source, runner].map(|id| format!("{id:x}"));
            json!({ "phase": name, "revision": revision, "source": source, "runner": runner })
        },
    )
}

async fn detach(client: &Client, flags: &ClientFlags, output: &Output, yes: bool) -> Result {
    let status = match client.migration().await? {
        Some(status) if status.phase == Phase::Following => status,
        Some(status) if status.phase == Phase::Loading => {
            return Err(Failure::refused(
                "the snapshot is incomplete, so keys are missing: resume the migration, or delete \
                 this cluster's data and restore a backup of etcd",
            ));
        }
        Some(_) | None => return Err(Failure::refused("no migration is in progress")),
    };
    let action = format!("abandon etcd's writes after revision {}", status.revision);
    if !yes && !confirm::prompt(&action, client, flags).await? {
        return Err(Failure::interrupted());
    }
    let mut target = Target::new(client.clone());
    target.begin(status.source).await.map_err(Error::into_failure)?;
    target.finish().await.map_err(Error::into_failure)?;
    let revision = target.revision;
    let text = || format!("detached at revision {revision}: this cluster accepts writes");
    let json = || json!({ "phase": "finished", "revision": revision });
    output.line(text, json).map_err(Failure::after_change)
}

/// How often etcd's revision is read while the target has no lag.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a pending signal checks whether the write pause has ended.
const SIGNAL_POLL: Duration = Duration::from_millis(20);
/// The shortest timeout of a request to either cluster. A timeout restarts the snapshot transfer
/// or the verification, so it must outlast an election and a memory compaction.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(20);
