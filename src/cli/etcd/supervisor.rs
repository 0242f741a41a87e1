//! With `QUICRAFT_ETCD_BINARY`, runs etcd as a child until all members can be taken over together,
//! and returns to etcd if that attempt fails before a fence.
//!
//! The process moves between its [`Stage`]s by executing itself again, which keeps its process ID
//! and ends all its threads. To the data directory, each move is a crash and a restart.
//!
//! # Invariants
//!
//! - etcd is started only on an unfenced directory with etcd's data, and under the directory's
//!   lock. It is never started on an empty directory, where it could form a second cluster.
//! - A lost stage costs only time: every start decides from the directory.

mod child;

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{self, Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, future, io};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use self::child::{Etcd, Event};
use super::options::Options;
use super::settings::{BINARY_VARIABLE, STAGE_VARIABLE};
use super::{check, cluster};
use crate::cli::admin::standby;
use crate::cli::console::{Failure, Result, block_stop_signals, eprint_line, terminate_by};
use crate::cli::host::{node, stop};
use crate::datadir::{self, DirState, EtcdDir};
use crate::diagnostics::{self, EtcdLogging, NodeInfo};
use crate::migration::MemberState;
use crate::server::Phase;
use crate::startup::RunStandby;
use crate::startup::takeover::etcd_check::copy::CopyState;
use crate::startup::takeover::{Inspector, Rollout, etcd_check};

/// What the process does with a directory that etcd can use. `failures` counts earlier attempts.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Stage {
    /// Runs etcd.
    Supervise { failures: u32 },
    /// Runs a standby, and returns to etcd unless the directory is fenced in time.
    Attempt { failures: u32 },
    /// Joins the cluster that has taken over, after etcd has exited.
    Join,
}

/// How the supervision of etcd has ended.
enum Outcome {
    /// etcd was stopped, to take over or to join.
    Attempt,
    /// etcd has exited, and the cluster has been taken over.
    Join,
    Exit(ExitStatus),
    Signal(Signal),
}

/// A takeover that returns to etcd if it fails.
#[derive(Clone)]
pub(super) struct Attempt {
    data_dir: PathBuf,
    failures: u32,
}

struct Member {
    arguments: Vec<OsString>,
    dir: EtcdDir,
    wal_dir: Option<PathBuf>,
}

/// Runs etcd if the member needs it, in which case only an error returns. Otherwise the caller
/// starts the node, as the returned attempt if there is one.
pub(super) fn maybe_supervise(
    arguments: &[OsString],
    options: &Options,
    keys: &[(&'static str, String)],
) -> Result<Option<Attempt>> {
    let binary = env::var_os(BINARY_VARIABLE).filter(|it| !it.is_empty());
    let Some(binary) = binary.filter(|_| !options.force_new_cluster) else { return Ok(None) };
    let data_dir = options.data_dir.clone();
    let stage = env::var(STAGE_VARIABLE).ok().and_then(|it| serde_json::from_str(&it).ok());
    let failures = match stage.unwrap_or(Stage::Supervise { failures: 0 }) {
        Stage::Supervise { failures } => failures,
        Stage::Attempt { failures } => return Ok(Some(Attempt { data_dir, failures })),
        Stage::Join => return Ok(None),
    };
    let _lock = datadir::lock(&data_dir).map_err(Failure::failed)?;
    let has_etcd_log = matches!(datadir::inspect(&data_dir), Ok(DirState::Etcd | DirState::Fenced));
    if has_etcd_log && env::var_os(etcd_check::VERSION_VARIABLE).is_none() {
        // The checks and all later stages inherit the variable.
        execute_with(etcd_check::VERSION_VARIABLE, &child::version(&binary).unwrap_or_default());
    }
    if !can_run_etcd(&data_dir) {
        return Ok(None);
    }
    let (dir, wal_dir) = (EtcdDir::new(&data_dir), options.wal_dir.clone());
    dir.abandon_takeover().map_err(Failure::failed)?;
    let member = Member { arguments: arguments.to_vec(), dir: dir.clone(), wal_dir };
    let state = member.state();
    if state.as_ref().is_some_and(|state| !state.has_run) {
        // A restored directory has no running cluster, and may be too new for this etcd.
        return Ok(None);
    }
    let config = cluster::supervisor_config(options, keys)?;
    let failed = |error: io::Error| {
        Failure::failed(format!("cannot run {BINARY_VARIABLE}={}: {error}", binary.display()))
    };
    // The files of --log-outputs belong to etcd, which may rotate them.
    let about = NodeInfo { name: options.name.clone(), data: data_dir, config: String::new() };
    diagnostics::start(about, config.log_format, config.log_level, Some(&EtcdLogging::default()))
        .map_err(failed)?;
    info!("running {} until all members can be taken over", binary.display());
    let mut command = Command::new(&binary);
    command.args(arguments).env_remove(BINARY_VARIABLE).env_remove(STAGE_VARIABLE);
    let rollout = Rollout::new(config.settings, Arc::new(member), state, backoff(failures));
    let runtime = node::new_runtime()?;
    let urls = options.listen_client_urls.iter().chain(&options.advertise_client_urls);
    runtime.spawn(standby::supervisor::serve(urls.cloned().collect(), rollout.reason()));
    let outcome = runtime.block_on(supervise(&mut command, rollout));
    // Do not wait for a check.
    runtime.shutdown_background();
    if !matches!(outcome, Ok(Outcome::Attempt)) {
        // Ignore an error: the next start removes the copy too.
        let _ = dir.abandon_takeover();
    }
    finish(outcome.map_err(failed)?, failures)
}

async fn supervise(command: &mut Command, mut rollout: Rollout) -> io::Result<Outcome> {
    let mut etcd = Etcd::start(command)?;
    let outcome = tokio::select! {
        biased;
        event = etcd.next_event() => match event? {
            Event::Exit(status) => Outcome::Exit(status),
            Event::Signal(signal) => Outcome::Signal(signal),
        },
        () = rollout.decide() => Outcome::Attempt,
    };
    let next = match outcome {
        Outcome::Attempt | Outcome::Join => outcome,
        Outcome::Signal(_) => loop {
            if let Event::Exit(status) = etcd.next_event().await? {
                return Ok(Outcome::Exit(status));
            }
        },
        Outcome::Exit(status) => {
            // The cluster that has taken over makes etcd exit successfully.
            let rounds = if status.success() { ROUNDS_AFTER_EXIT } else { 1 };
            let is_taken_over = tokio::select! {
                is_taken_over = rollout.is_taken_over(rounds) => is_taken_over,
                _ = etcd.next_signal() => false,
            };
            if !is_taken_over {
                return Ok(outcome);
            }
            Outcome::Join
        }
    };
    Ok(etcd.kill().await?.map_or(next, Outcome::Signal))
}

/// Enters the next stage, or exits as etcd has.
fn finish(outcome: Outcome, failures: u32) -> ! {
    let status = match outcome {
        Outcome::Attempt => enter(Stage::Attempt { failures }),
        Outcome::Join => {
            info!("stopped etcd, because Quicraft has taken over the cluster");
            enter(Stage::Join)
        }
        Outcome::Exit(status) => status,
        Outcome::Signal(signal) => ExitStatus::from_raw(signal.as_raw()),
    };
    info!("etcd has exited ({status})");
    diagnostics::finish();
    let signal = status.signal().and_then(Signal::from_named_raw);
    if let Some(signal) = signal {
        terminate_by(signal);
    }
    // As the first process of a container, etcd exits with 0 after a graceful shutdown.
    let is_graceful = signal.is_some_and(|it| it == Signal::TERM || it == Signal::INT);
    stop::exit(status.code().map_or(u8::from(!is_graceful), |code| code as u8))
}

fn enter(stage: Stage) -> ! {
    let stage = serde_json::to_string(&stage).expect("a stage contains only numbers");
    execute_with(STAGE_VARIABLE, &stage)
}

/// Executes this program again, with one more environment variable.
fn execute_with(variable: &str, value: &str) -> ! {
    diagnostics::finish();
    // The link still works if the binary has been replaced, but makes the process name "exe".
    let program = env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    let mut words = env::args_os();
    command.arg0(words.next().unwrap_or_default()).args(words);
    // The first process of a container would ignore a signal until it has a handler again.
    block_stop_signals(process::id() == 1);
    let error = command.env(variable, value).exec();
    eprint_line(format_args!("error: cannot execute {}: {error}", command.get_program().display()));
    stop::exit(1)
}

impl Attempt {
    /// Makes a standby return to etcd when it fails or times out. The error must not reach the
    /// node, which would report to systemd that the service is stopping.
    pub(super) fn guard(self, standby: RunStandby) -> RunStandby {
        Box::new(move |settings, overview| {
            Box::pin(async move {
                let (started, mut phases) = (Instant::now(), overview.activity().phases());
                let expiry = async {
                    // The other members' imports take about as long as this member's import. A
                    // retry gets more time, because the earlier attempts may only have been slow.
                    drop(phases.wait_for(|phase| *phase == Phase::Standby).await);
                    let timeout = AGREEMENT_TIMEOUT_MIN + started.elapsed();
                    tokio::time::sleep(timeout * self.failures.saturating_add(1)).await;
                    let seconds = started.elapsed().as_secs();
                    self.maybe_fall_back(&format!("the members did not agree within {seconds} s"));
                    future::pending().await
                };
                tokio::select! {
                    result = standby(settings, overview) => {
                        result.inspect_err(|error| self.maybe_fall_back(error))
                    }
                    never = expiry => never,
                }
            })
        })
    }

    /// Starts etcd again, unless the directory is fenced or the process is shutting down. If
    /// another thread completes a fence in the meantime, the next stage resumes the takeover.
    pub(super) fn maybe_fall_back(&self, why: &dyn Display) {
        if !can_run_etcd(&self.data_dir) {
            return;
        }
        child::restore_signals();
        let line = format!("starting etcd again, because the takeover failed: {why}");
        if stop::received_signal().is_none() {
            match diagnostics::global() {
                Some(_) => warn!("{line}"),
                None => eprint_line(line),
            }
            enter(Stage::Supervise { failures: self.failures.saturating_add(1) });
        }
    }
}

impl Inspector for Member {
    fn state(&self) -> Option<MemberState> {
        etcd_check::inspect(&self.dir, self.wal_dir.as_deref(), false).ok().map(|files| files.state)
    }

    fn validate(&self, copies: bool) -> Result<(MemberState, Vec<String>, CopyState), String> {
        if !copies {
            // A copy that waits would accumulate the history that etcd compacts.
            self.dir.abandon_takeover().map_err(|error| error.to_string())?;
        }
        let purpose = if copies { check::Purpose::Copy } else { check::Purpose::Wait };
        let checked = check::validate(&self.arguments, purpose).map_err(|it| it.to_string())?;
        Ok((checked.state, checked.warnings, checked.copy))
    }
}

fn can_run_etcd(data_dir: &Path) -> bool {
    matches!(datadir::inspect(data_dir), Ok(DirState::Etcd))
        && EtcdDir::new(data_dir).database().exists()
}

/// The time for which etcd runs before the next attempt. Each attempt pauses the cluster.
fn backoff(failures: u32) -> Duration {
    failures.checked_sub(1).map_or(Duration::ZERO, |more| BACKOFF_MIN * 4u32.pow(more.min(6)))
}

const BACKOFF_MIN: Duration = Duration::from_secs(10);
const AGREEMENT_TIMEOUT_MIN: Duration = Duration::from_secs(4);
const ROUNDS_AFTER_EXIT: usize = 10;
