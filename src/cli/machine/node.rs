//! `quicraft node`: one node, in the foreground.
//!
//! **In and out:** arguments, `QUICRAFT_*` variables and `node.toml` go in. Log lines go to stderr
//! (`diagnostics`), and so does the line of an error. The exit codes are in the table of `failure`.
//!
//! **Always:** SIGTERM and SIGINT stop the node gracefully, also while it starts or joins. A second
//! one ends the process at once (`signals`). SIGHUP makes it read its certificates again, and never
//! ends it.
//!
//! **Left out:** the work of a node (`server`), its settings (`config`).
//!
//! **More:** `keys` has the flags, `config::Config::gather` the order of precedence.

mod notify;
mod start;

use std::io;
use std::path::PathBuf;
use std::process::{self, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use self::notify::Notifier;
use super::{first_start, join, log, stop};
use crate::cli::admin::debug::Archive;
use crate::cli::tools::{
    Failure, Format, NodeKeys, Output, Result, environment, print_line, say, stderr,
};
use crate::config::Config;
use crate::disk::{BUS_ERROR, explain_bus_errors};
use crate::server::{self, Ended, Overview, Phase, Settings};
use crate::task;
use crate::task::LocalBoxed;
use crate::{api, diagnostics};

/// Run one node
///
/// Every key of the configuration file is also a flag and a variable: --peer-listen,
/// QUICRAFT_PEER_LISTEN. A flag overrides a variable, a variable overrides the file. An unknown
/// variable QUICRAFT_… is a warning.
///
/// Ends with 0 after a graceful stop, 2 if what it was given is wrong (command line, configuration,
/// certificates, ports), 4 if its data directory is in use, 74 if the disk failed, 75 if a mapped
/// file was cut off under it, 76 if it must not start again with its data, 77 if its data or its
/// cluster needs a newer version, 1 after any other error. A node whose data is damaged does not
/// end: it fetches what it lacks from the others, or becomes a new member in its own place.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    keys: NodeKeys,
    /// Makes the data directory of a new cluster's node, once, and ends
    #[arg(long)]
    init: bool,
    /// Joins a running cluster by way of one of its nodes, unless it is a member already
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "init")]
    join: Option<String>,
    /// Gets this node's certificate for a token of `quicraft token node`, at its first start
    #[arg(long, value_name = "TOKEN", requires = "join")]
    token: Option<String>,
    /// Begins a new cluster with this node: makes certificates and node.toml, unless it has them
    ///
    /// Prints the command with which the next machine joins. The same line starts the node again.
    /// A service should start it with `quicraft node` alone: without its disk, this would begin yet
    /// another cluster.
    #[arg(long, conflicts_with_all = ["init", "join", "rejoin", "init_or_join"])]
    new: bool,
    /// The address at which other machines reach this one, for the first start with --new or
    /// --token
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Joins again after its data was lost: a new member takes the place of the one of this name
    #[arg(long, conflicts_with = "init")]
    rejoin: bool,
    /// For orchestrators, at each start: a node without data joins the cluster, or founds it if
    /// nobody leads one
    ///
    /// Not for machines whose disks may be missing at a start: nodes that all find no data found
    /// a new cluster without data. The configuration must name the other members: a node with the
    /// id 1 that knows only itself founds a cluster of its own.
    #[arg(long, conflicts_with_all = ["init", "join", "rejoin"])]
    init_or_join: bool,
    /// Says whether the node could start: configuration, certificates, data directory, ports.
    /// Changes nothing
    #[arg(long)]
    check: bool,
    /// Prints what holds, in the form of node.toml, with the place that each value comes from, and
    /// ends
    #[arg(long, conflicts_with = "check")]
    print_config: bool,
    /// Collects what helps to find out why the node does not start, and ends
    ///
    /// The file is like that of `quicraft debug`, which asks a running node. It has no private key
    /// and no data of clients.
    #[arg(long, value_name = "FILE|-", conflicts_with_all = ["check", "print_config"])]
    report: Option<PathBuf>,
    /// Stops gracefully when standard input ends, for a supervisor that may die
    #[arg(long, hide = true)]
    stop_on_stdin_eof: bool,
}

/// Runs a node until it is told to stop.
#[must_use]
pub(crate) fn run(args: NodeArgs) -> ExitCode {
    let ended = serve(args);
    let code = ended.as_ref().err().map_or(0, Failure::code);
    stop::end_soon(move || process::exit(code.into()));
    let is_told = ended.as_ref().is_err_and(|error| diagnostics::tell_end(error));
    diagnostics::finish();
    if let Err(error) = ended
        && !is_told
    {
        stderr::error(&error);
    }
    ExitCode::from(code)
}

/// The ports of an earlier run are busy until its last task has ended, which may be one that
/// installs a long snapshot.
const PORT_TRIES: u32 = 1200;
const PORT_PAUSE: Duration = Duration::from_millis(50);
/// A disk that damages a repaired log this often is not worth another repair.
const LIVES_MAX: usize = 10;

/// Files that a node has open at a time: sockets, the runtime, the log, snapshots, certificates.
const FILES_MIN: usize = 32;

fn serve(args: NodeArgs) -> Result {
    // `quicraft cluster` starts a node through a link of another name. Systems without this file
    // show the right name anyway.
    let _ = std::fs::write("/proc/self/comm", "quicraft");
    environment::check_files(FILES_MIN).map_err(Failure::usage)?;
    let runtime = Builder::new_current_thread().enable_all().build().map_err(no_runtime)?;
    // From now on SIGHUP does not end the process. A running node reads its certificates again at
    // SIGHUP.
    let _hangups = {
        let _context = runtime.enter();
        signal(SignalKind::hangup()).map_err(no_runtime)?
    };
    let is_start = !(args.check || args.print_config || args.report.is_some());
    let host = args.host.as_deref();
    let is_first = match (&args.join, &args.token) {
        _ if !is_start => false,
        (Some(via), Some(token)) => {
            runtime.block_on(first_start::enroll(&args.keys, host, via, token))?
        }
        _ => args.new && first_start::found(&args.keys, host)?,
    };
    let config = args.keys.clone().load()?;
    if args.print_config {
        return print(&config.to_toml());
    }
    let is_made = !(args.init || args.rejoin || args.join.is_some() || args.init_or_join);
    if args.check {
        return check(&config, is_made);
    }
    if let Some(file) = args.report {
        return report(&config, is_made, file);
    }
    if args.init {
        runtime.block_on(join::may_found(&config.settings))?;
        return Ok(server::init(&config.settings)?);
    }
    end_at_panics();
    diagnostics::start(about(&config), config.log_format, config.log_level);
    explain_bus_errors(diagnostics::last_words(BUS_ERROR)).map_err(no_runtime)?;
    let shutdown = stop::shutdown(args.stop_on_stdin_eof).map_err(no_runtime)?;
    config.notes.iter().for_each(|note| info!("{note}"));
    config.warnings.iter().for_each(|warning| warn!("{warning}"));
    let ended = run_lives(&runtime, (&config, is_first), &args, shutdown);
    // A request to a name server may still be under way.
    runtime.shutdown_background();
    ended
}

fn no_runtime(error: io::Error) -> Failure {
    Failure::new(1, format!("cannot start the runtime: {error}"))
}

/// The machine may get an address later, and systemd does not repeat a start after 2.
fn no_port(error: io::Error) -> Failure {
    Failure::new(if error.kind() == io::ErrorKind::AddrNotAvailable { 1 } else { 2 }, error)
}

fn about(config: &Config) -> diagnostics::About {
    let (name, data) = (config.settings.name.clone(), config.settings.data.clone());
    diagnostics::About { name, data, config: config.to_toml() + "\n" }
}

/// Makes the data directory of a node that shall join or found a cluster by itself. Checks that the
/// node does not run already.
fn make_data<'a>(
    settings: &'a Settings,
    args: &'a NodeArgs,
    overview: &'a Overview,
) -> LocalBoxed<'a, Result> {
    Box::pin(async move {
        if args.init_or_join {
            overview.activity().enter(Phase::Joining);
            join::init_or_join(settings).await?;
        } else if args.join.is_some() || args.rejoin {
            overview.activity().enter(Phase::Joining);
            join::join(settings, args.join.clone(), args.rejoin).await?;
        }
        join::check_single(settings).await
    })
}

/// Joins if asked to, and runs the node. Runs it again after each repair.
fn run_lives(
    runtime: &Runtime,
    (config, is_first): (&Config, bool),
    args: &NodeArgs,
    shutdown: impl Future<Output = ()>,
) -> Result {
    runtime.block_on(async {
        let mut shutdown = std::pin::pin!(shutdown);
        // Probes are answered from here on.
        let overview = Arc::new(Overview::new(start::own(args.stop_on_stdin_eof)));
        let _notifier = Notifier::start(&overview).unwrap_or_else(|error| {
            warn!("systemd cannot be told how the node is doing: {error}");
            None
        });
        let doors = api::Doors::bind(&config.settings, Arc::clone(&overview)).map_err(no_port)?;
        tokio::select! {
            made = make_data(&config.settings, args, &overview) => made?,
            () = &mut shutdown => return Ok(()),
        }
        if is_first {
            task::spawn(first_start::tell_next(Arc::clone(&overview)));
        }
        if args.init_or_join {
            task::spawn(join::watch_founder(config.settings.clone(), Arc::clone(&overview)));
        }
        let ask = join::ask(&config.settings);
        let (mut lives, mut patience) = (0, PORT_TRIES);
        while lives < LIVES_MAX {
            let mut open = None;
            let open_doors =
                |service, endpoint, keyring| open = Some(doors.open(service, endpoint, keyring));
            let node = (&config.settings, &*overview);
            let ended = server::run(node, open_doors, &mut shutdown, &ask).await;
            drop(open);
            // A node that was told to stop does not run again. The next start repairs its data.
            let is_stopping = overview.activity().phase() == Phase::Stopping;
            let may_join = args.init_or_join && lives == 0 && !is_stopping;
            match ended {
                Ok(Ended::Stopped) => return Ok(()),
                Ok(Ended::Again | Ended::WithSnapshot) if is_stopping => return Ok(()),
                Ok(Ended::WithSnapshot) => (lives, patience) = (lives.max(1), PORT_TRIES),
                Ok(Ended::Again) => (lives, patience) = (lives + 1, PORT_TRIES),
                Err(error) if error.is_port_taken() && lives > 0 && patience > 0 => {
                    patience -= 1;
                    tokio::select! {
                        () = tokio::time::sleep(PORT_PAUSE) => {}
                        () = &mut shutdown => return Ok(()),
                    }
                }
                Err(error) if may_join && has_no_place(&error) => {
                    overview.activity().enter(Phase::Joining);
                    tokio::select! {
                        joined = join::join_late(&config.settings, error) => joined?,
                        () = &mut shutdown => return Ok(()),
                    }
                    lives += 1;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(Failure::new(
            1,
            format!(
                "the data was damaged {LIVES_MAX} times in a row while the node ran: check the disk"
            ),
        ))
    })
}

/// Whether `--init-or-join` can make another place for the node: the others have refused it, or an
/// interrupted start has left an empty log.
fn has_no_place(error: &server::Error) -> bool {
    matches!(
        error,
        server::Error::OtherData { .. }
            | server::Error::Removed { .. }
            | server::Error::Data(crate::node::Error::Empty(_))
    )
}

/// Prints the result of each check for a start; `is_made` says whether the data directory must
/// exist.
fn check(config: &Config, is_made: bool) -> Result {
    config.warnings.iter().for_each(|warning| say(format_args!("warning: {warning}")));
    let mut is_fit = true;
    for found in server::check(&config.settings, is_made) {
        match found {
            Ok(good) => print(&format!("ok: {good}"))?,
            Err(error) => {
                is_fit = false;
                stderr::error(&error);
            }
        }
    }
    if is_fit { Ok(()) } else { Err(Failure::usage("the node cannot start like this")) }
}

/// Writes what is known of a node that does not run, with the result of each check.
fn report(config: &Config, is_made: bool, file: PathBuf) -> Result {
    let about = about(config);
    let archive = Archive::open(about.name.clone(), Some(file), false)?;
    let warnings = config.warnings.iter().map(|warning| format!("warning: {warning}\n"));
    let checks = server::check(&config.settings, is_made).into_iter().map(|found| match found {
        Ok(good) => format!("ok: {good}\n"),
        Err(error) => format!("error: {error}\n"),
    });
    let log = format!("{}\n", log::verdict(&config.settings.data));
    let mut files = vec![(
        "check.txt".to_owned(),
        warnings.chain(checks).chain([log]).collect::<String>().into(),
    )];
    let report = about.report().into_iter();
    files.extend(report.map(|it| (it.name.to_owned(), it.content.into())));
    archive.write(&files, &Output::stdout(Format::Text))
}

fn print(text: &str) -> Result {
    match print_line(text) {
        // The reader is gone.
        Err(Failure::OutputClosed) => Ok(()),
        printed => printed,
    }
}

/// A bug ends the process, whichever thread or task it is in. Without its log, links or listeners a
/// node would go on half alive, and no other one would take its place.
fn end_at_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        stop::end_soon(|| {
            process::abort();
        });
        let is_told = diagnostics::tell_panic(panic);
        diagnostics::finish();
        if !is_told {
            report(panic);
        }
        process::abort();
    }));
}
