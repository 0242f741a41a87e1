//! `quicraft etcd`, which the binary also runs when it is invoked as `etcd`: starts a node from
//! etcd's flags, `ETCD_*` variables or configuration file.
//!
//! `sources` and `config_file` read the `values` of the `flags`, and `options`, `settings` and
//! `cluster` translate them. The node then runs as under `quicraft node`. Before a takeover, a
//! `supervisor` may run etcd itself.
//!
//! # Invariants
//!
//! - The node writes only to the given paths, opens only the given ports, and does not read
//!   `node.toml`.
//! - As with etcd, the exit code is 2 for a command line with invalid syntax, and 1 for any other
//!   error. After a graceful shutdown, the process is terminated by the signal that requested it.

pub(super) mod check;
mod cluster;
mod config_file;
mod exit;
mod extras;
mod file_check;
mod flags;
mod options;
pub(super) mod restore;
mod settings;
mod sources;
mod supervisor;
mod values;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::runtime::Runtime;
use tracing::{info, warn};

use self::options::Options;
use self::settings::Translation;
use self::sources::CommandLine;
use self::supervisor::Attempt;
use self::values::Values;
use super::console::{Failure, Result, print_bytes, terminate_by};
use super::host::{forced, node, stop};
use crate::api::ETCD_VERSION;
use crate::disk::install_sigxfsz_handler;
use crate::proto::report::Start;
use crate::server::{Overview, Phase};
use crate::startup::{self, EtcdStart, Launch};
use crate::task;

/// Run a node with etcd's flags, as a drop-in replacement
///
/// Takes etcd's flags, ETCD_* environment variables and --config-file, with etcd's defaults. The
/// binary does the same when it is invoked as `etcd`. `quicraft etcd --help` lists the flags.
#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub(super) struct EtcdArgs {
    /// Flags of etcd
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) flags: Vec<OsString>,
}

/// Runs this command if the process was started as `etcd` or `quicraft etcd`. clap is bypassed,
/// because etcd's syntax differs.
pub(super) fn main() -> Option<ExitCode> {
    let words: Vec<OsString> = std::env::args_os().collect();
    match &words[..] {
        [program, flags @ ..] if Path::new(program).ends_with("etcd") => Some(run(flags)),
        [_, command, flags @ ..] if command == "etcd" => Some(run(flags)),
        _ => None,
    }
}

/// Runs the command with these arguments, and returns the exit code.
pub(super) fn run(arguments: &[OsString]) -> ExitCode {
    if arguments.iter().any(|word| word == "--check") {
        let flags: Vec<_> = arguments.iter().filter(|word| *word != "--check").cloned().collect();
        return file_check::run(&flags).map_or_else(|it| it.report(), |()| ExitCode::SUCCESS);
    }
    let text = match sources::parse(arguments) {
        Ok(CommandLine::Start(values)) => {
            let ended = serve(values, arguments).map_err(Failure::failed);
            let signal = stop::received_signal().filter(|_| ended.is_ok());
            let code = node::finish(ended);
            signal.into_iter().for_each(terminate_by);
            stop::exit(code)
        }
        Ok(CommandLine::Help) => flags::help(),
        // Scripts take the third word of the only line that contains "Version".
        Ok(CommandLine::Version) => format!(
            "etcd Version: {ETCD_VERSION}\nImplementation: Quicraft {}\n",
            env!("QUICRAFT_VERSION")
        ),
        Err(failure) => return failure.report(),
    };
    print_bytes(text.as_bytes()).map_or_else(|failure| failure.report(), |()| ExitCode::SUCCESS)
}

fn serve(flags: Values, arguments: &[OsString]) -> Result {
    install_sigxfsz_handler()
        .map_err(|error| Failure::failed(format!("cannot install a signal handler: {error}")))?;
    let runtime = node::new_runtime()?;
    let environment: Vec<_> = std::env::vars_os().collect();
    let values = sources::resolve(flags, &environment)?;
    let notes = values.check_treatments()?;
    let options = Options::new(&values)?;
    if !options.data_dir.exists() {
        // Fail before the directory is created.
        options.check_first_start()?;
    }
    let mut translation = settings::translate(&values, &options, &environment)?;
    translation.warnings.splice(..0, values.warnings);
    let attempt = supervisor::maybe_supervise(arguments, &options, &translation.keys)?;
    run_node(runtime, options, translation, notes, attempt.as_ref())
        .inspect_err(|failure| attempt.iter().for_each(|it| it.maybe_fall_back(failure)))
}

fn run_node(
    runtime: Runtime,
    mut options: Options,
    translation: Translation,
    notes: Vec<String>,
    attempt: Option<&Attempt>,
) -> Result {
    let Options { data_dir, wal_dir, is_existing, force_new_cluster, .. } = &options;
    let mut planned =
        EtcdStart::plan(data_dir, wal_dir.as_deref(), *is_existing, *force_new_cluster)?;
    if let Some(state) = planned.etcd_state() {
        cluster::adopt_members(&mut options, state).map_err(|why| {
            let dir = options.data_dir.display();
            Failure::refused(format!("cannot take over etcd's data in {dir}: {why}"))
        })?;
    }
    let mut config = cluster::config(&options, &mut planned, translation.keys)?;
    translation.extras.apply(&mut config);
    config.warnings.extend(planned.is_already_forced().then(|| forced::ALREADY_FORCED.to_owned()));
    config.notes.extend(notes.into_iter().chain(planned.note()));
    config.warnings.extend(translation.warnings);
    let (others, settings) = (cluster::other_members(&options), &config.settings);
    let standby = planned.take_standby(attempt.is_some()).map(|standby| match attempt {
        Some(attempt) => attempt.clone().guard(standby),
        None => standby,
    });
    let prepare = move |overview: Arc<Overview>| -> task::LocalBoxed<'_, startup::Result> {
        Box::pin(async move {
            if let Some(forced) = planned.prepare(settings, &others, &overview).await? {
                forced::report(settings, &forced).iter().for_each(|line| warn!("{line}"));
                for name in &forced.others {
                    warn!(
                        "To add {name} again, move its data directory away and keep it, because \
                         {name} may have the lost writes. Then run `etcdctl member add` or \
                         `quicraft member add NAME --peer URL`."
                    );
                }
            }
            task::spawn(log_when_ready(overview));
            Ok(())
        })
    };
    let start =
        node::systemd_start().unwrap_or_else(|| Start { by: "etcd".into(), ..Start::default() });
    let launch = Launch { start, is_supervised: false, joins_late: false, standby };
    match node::launch(runtime, &config, launch, Box::new(prepare)) {
        Err(startup::Error::Server(error)) => exit::on_stopped(error, &settings.name),
        ended => Ok(ended?),
    }
}

/// Logs the line that launchers wait for, once the node has caught up with a leader. Launchers then
/// promote a learner immediately, so the entries that the node has applied must also be durable.
async fn log_when_ready(overview: Arc<Overview>) {
    let mut caught_up_at = None;
    loop {
        tokio::time::sleep(READY_POLL).await;
        // A probe is not used, because `/health` would then return its cached result.
        let Some(service) = overview.service().filter(|it| it.has_caught_up()) else { continue };
        let status = service.status();
        let is_durable = status.durable_index >= *caught_up_at.get_or_insert(status.applied_index);
        if is_durable && status.leader.is_some() && overview.activity().phase() == Phase::Running {
            return info!("ready to serve client requests");
        }
    }
}

const READY_POLL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests;
