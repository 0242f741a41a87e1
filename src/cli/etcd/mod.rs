//! `quicraft etcd`, which the binary also runs when it is invoked as `etcd`: starts a node from
//! etcd's flags, `ETCD_*` variables or configuration file.
//!
//! `sources` and `config_file` read the `values` of the `flags`, and `options` and `settings`
//! translate them. `takeover` imports a data directory of etcd, and `cluster` bootstraps or joins.
//! The node then runs as under `quicraft node`.
//!
//! # Invariants
//!
//! - The node writes only inside its data directory, opens only the given ports, and does not read
//!   `node.toml`.
//! - As with etcd, the exit code is 2 for a command line with invalid syntax, and 1 for any other
//!   error. After a graceful shutdown, the process is terminated by the signal that requested it.

mod cluster;
mod config_file;
mod flags;
mod options;
mod settings;
mod sources;
mod takeover;
mod url;
mod values;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tracing::info;

use self::options::Options;
use self::sources::CommandLine;
use self::values::Values;
use super::console::{Failure, Result, print_bytes, terminate_by};
use super::host::node::{self, Launch};
use super::host::stop;
use crate::api::ETCD_VERSION;
use crate::disk::install_sigxfsz_handler;
use crate::proto::report::Start;
use crate::server::{Overview, Phase};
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
    let text = match sources::parse(arguments) {
        Ok(CommandLine::Start(values)) => {
            let ended = serve(values).map_err(|failure| Failure::new(1, failure));
            let signal = stop::received_signal().filter(|_| ended.is_ok());
            let code = node::finish(ended);
            signal.into_iter().for_each(terminate_by);
            return code;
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

fn serve(flags: Values) -> Result {
    install_sigxfsz_handler()
        .map_err(|error| Failure::new(1, format!("cannot install a signal handler: {error}")))?;
    let runtime = node::new_runtime()?;
    let environment: Vec<_> = std::env::vars_os().collect();
    let values = sources::resolve(flags, &environment)?;
    let notes = values.check_treatments()?;
    let mut options = Options::new(&values)?;
    let translation = settings::translate(&values, &options, &environment)?;
    let takeover = takeover::inspect(&mut options)?;
    let mut config = cluster::config(&options, translation.keys)?;
    config.notes.extend(notes);
    config.warnings.extend(values.warnings.into_iter().chain(translation.warnings));
    let (options, settings) = (&options, &config.settings);
    let prepare = move |overview: Arc<Overview>| -> task::LocalBoxed<'_, Result> {
        Box::pin(async move {
            if let Some(takeover) = takeover {
                let settings = settings.clone();
                let imported = task::spawn_blocking(move || takeover.run(&settings)).await;
                imported.map_err(|error| Failure::new(1, error))??;
            }
            cluster::prepare_data(options, settings, &overview).await?;
            task::spawn(log_when_ready(overview));
            Ok(())
        })
    };
    let start =
        node::systemd_start().unwrap_or_else(|| Start { by: "etcd".into(), ..Start::default() });
    let launch = Launch { start, is_supervised: false, joins_late: false };
    node::launch(runtime, &config, launch, Box::new(prepare))
}

/// Logs the line that launchers wait for, once the node has a leader and can serve reads.
async fn log_when_ready(overview: Arc<Overview>) {
    loop {
        tokio::time::sleep(READY_POLL).await;
        // A probe that failed for lack of a leader would be cached, and delay `/health`.
        let has_leader = overview.service().is_some_and(|it| it.cluster_view().leader.is_some());
        if has_leader && overview.activity().phase() == Phase::Running {
            let condition = overview.facts().await.condition;
            if condition.quorum_read_ok || condition.is_learner {
                return info!("ready to serve client requests");
            }
        }
    }
}

const READY_POLL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests;
