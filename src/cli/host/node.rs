//! `quicraft node`: runs one node in the foreground.
//!
//! This module translates the flags for `startup`. Logs and the final error go to standard error.
//!
//! SIGTERM and SIGINT shut the node down gracefully, even while it is starting or joining; a second
//! signal exits immediately (`stop`). SIGHUP reloads the certificates and never stops the node.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::{Arc, OnceLock};

use clap::{Arg, Args, Command};
use procfs::process::Process;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use super::restore::{self, RestoreFlags};
use super::{allocator, build, cluster, first_start, forced, log, stop};
use crate::cli::admin::debug::Archive;
use crate::cli::console::{
    Failure, Format, NodeFlags, Output, Result, environment, eprint_line, print_line, stderr,
};
use crate::config::Config;
use crate::disk::{BUS_ERROR, install_sigbus_handler};
use crate::proto::address::parse_host;
use crate::proto::report::Start;
use crate::server::{self, Overview, Settings};
use crate::startup::{
    self, Intent, Launch, Obstacle, Prepare, SystemdNotifier, TokenJoin, TokenSource,
};
use crate::task::{self, LocalBoxed};
use crate::{diagnostics, pki};

/// File descriptors that a node needs: for sockets, the runtime, WAL, snapshots and certificates.
const FILES_MIN: usize = 32;

/// Run a single node
///
/// On the first start, use --new to bootstrap a cluster or --join to join one. After that, plain
/// `quicraft node` is enough.
///
/// Every setting in the configuration file also has a flag and an environment variable, such as
/// --peer-listen and QUICRAFT_PEER_LISTEN. Flags override variables, which override the file.
/// Unknown QUICRAFT_* variables produce a warning.
///
/// Exit codes: 0 after a graceful shutdown; 2 for an invalid command line, configuration,
/// certificate or port; 4 if the data directory is in use; 74 if the disk failed; 75 if a
/// memory-mapped file was truncated; 76 if the node must not be restarted with this data directory;
/// 77 if the data or the cluster requires a newer version; 1 for any other error.
///
/// A node does not exit on corrupt data: it repairs it from its peers, or rejoins as a new member.
#[derive(Args, Clone, Debug)]
#[command(mut_args(arrange_help))]
pub(crate) struct NodeArgs {
    /// Initialize the data directory of a new cluster's initial member, then exit
    #[arg(long)]
    init: bool,
    /// Join a running cluster through the node at this address, unless already a member
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "init")]
    join: Option<String>,
    /// Join token from `quicraft token node`, exchanged for a certificate on the first start
    #[arg(long, value_name = "TOKEN", requires = "join")]
    token: Option<String>,
    /// Read the join token from this file, so that it does not appear in the process list
    ///
    /// The file has the token alone, or the output of `quicraft token node`. It can be deleted once
    /// the node has joined.
    #[arg(long, value_name = "FILE", requires = "join", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Bootstrap a new cluster with this node, creating its certificates and node.toml
    ///
    /// On a terminal, prints the join command for the next node. Running the same command again
    /// restarts the node. In a service unit, use plain `quicraft node`: if the disk is not mounted,
    /// --new would bootstrap a second, empty cluster.
    #[arg(long, conflicts_with_all = ["init", "join", "rejoin", "init_or_join"])]
    new: bool,
    #[command(flatten)]
    restore: RestoreFlags,
    /// With --restore: keep the old cluster's CA, whose ca.crt and ca.key are in this directory
    ///
    /// The certificate directory of any old node with an intermediate CA also works. ca.key is only
    /// read, and is not copied to this machine.
    #[arg(long, value_name = "DIR", requires = "restore")]
    ca_from: Option<PathBuf>,
    /// After a permanent loss of quorum: make this node the only member of a new cluster
    ///
    /// The new cluster keeps this node's data and the CA, and rejects the old members. The command
    /// refuses while another member is reachable. It takes effect once: further starts ignore the
    /// flag until the node has been started without it.
    ///
    /// Warning: acknowledged writes that did not reach this node are lost.
    #[arg(long, conflicts_with_all = ["init", "rejoin", "restore"])]
    force_new_cluster: bool,
    /// Address at which other machines reach this node; used on the first start with --new or
    /// --token
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    host: Option<String>,
    /// Rejoin after data loss, as a new member that replaces the member with this name
    // Scripts append this flag to the command from `quicraft token node NAME`, which includes it.
    #[arg(long, conflicts_with = "init", overrides_with = "rejoin")]
    rejoin: bool,
    /// For orchestrators: if the node has no data, join the cluster, or bootstrap it if it has no
    /// leader
    ///
    /// Warning: use this only if the node cannot start without its volume, because nodes that all
    /// find no data bootstrap a new, empty cluster. The configuration must list the other members:
    /// a node with ID 1 that lists only itself bootstraps a separate cluster.
    #[arg(long, conflicts_with_all = ["init", "join", "rejoin"])]
    init_or_join: bool,
    /// Check the configuration, certificates, data directory and ports without changing anything,
    /// then exit
    #[arg(long)]
    check: bool,
    /// Print the effective configuration as TOML, with the source of each value, then exit
    #[arg(long, conflicts_with = "check")]
    print_config: bool,
    /// Write a diagnostics bundle for a node that does not start, then exit
    ///
    /// This is the offline counterpart of `quicraft debug`. The bundle contains no private keys or
    /// client data.
    #[arg(long, value_name = "FILE|-", conflicts_with_all = ["check", "print_config"])]
    report: Option<PathBuf>,
    /// Shut down gracefully when standard input closes, so that the node exits with its supervisor
    #[arg(long, hide = true)]
    stop_on_stdin_eof: bool,
    #[command(flatten)]
    keys: NodeFlags,
}

/// Limits `-h` to the flags that deploy or replace a node, and groups the other flags in `--help`.
fn arrange_help(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "init" | "new" | "host" | "join" | "token" | "rejoin" | "check" | "config" => arg,
        "name" | "data" | "certs" | "peer_listen" | "client_listen" => arg,
        "init_or_join" | "members_from" | "print_config" | "token_file" => {
            arg.hide_short_help(true)
        }
        _ if arg.get_help_heading().is_some() => arg.hide_short_help(true),
        _ => arg.hide_short_help(true).help_heading("Recovery"),
    }
}

impl NodeArgs {
    /// What the flags ask for once the node has its configuration file, which `--new` creates.
    fn intent(&self) -> Intent {
        match self {
            NodeArgs { force_new_cluster: true, .. } => Intent::Force,
            // Provisioning scripts run `--init --check` whether or not the node has data.
            NodeArgs { init: true, .. } => Intent::Bootstrap,
            NodeArgs { init_or_join: true, .. } => Intent::BootstrapOrJoin,
            NodeArgs { rejoin: true, .. } => Intent::Rejoin,
            NodeArgs { join: Some(_), .. } => Intent::Join,
            NodeArgs { .. } => Intent::Restart,
        }
    }
}

/// Runs `quicraft node`, and ends the process.
pub(crate) fn run(args: NodeArgs) -> ! {
    let flags = args.keys.config_args();
    let is_restart = !args.new && args.intent() == Intent::Restart;
    let ended = serve(args).map_err(|failure| {
        if !is_restart || !startup::is_bootstrap_interrupted(&flags) {
            return failure;
        }
        let advice = "If a start with --new was interrupted here, repeat that command instead";
        Failure::new(failure.exit(), format!("{failure}. {advice}"))
    });
    stop::exit(finish(ended))
}

/// Logs how a node ended, flushes the logs, and returns the exit code.
pub(crate) fn finish(ended: Result) -> u8 {
    let code = ended.as_ref().err().map_or(0, Failure::code);
    stop::exit_after_timeout(move || stop::exit(code));
    let is_logged = ended.as_ref().is_err_and(|error| diagnostics::log_exit(error));
    diagnostics::finish();
    if let Err(error) = ended
        && !is_logged
    {
        stderr::error(&error);
    }
    code
}

fn serve(args: NodeArgs) -> Result {
    // `quicraft cluster` starts nodes through /proc/self/exe, so the process name would be "exe".
    // Ignore the error: systems without this file show the right name anyway.
    let _ = std::fs::write("/proc/self/comm", "quicraft");
    let runtime = new_runtime()?;
    let is_start = !(args.check || args.print_config || args.report.is_some());
    let mut is_first = is_start && runtime.block_on(first_start(&args))?;
    let flags = args.keys.config_args();
    let mut config = flags.load()?;
    let conflict = startup::host_conflict(&flags, &config.settings, args.host.as_deref());
    config.warnings.extend(conflict.map(|why| format!("ignoring a flag: {why}")));
    if args.print_config {
        return print_line(config.to_toml());
    }
    if let Some(file) = args.report.clone() {
        return report(&config, &args.intent(), file);
    }
    startup::check_working_directory(&config)?;
    startup::check_unconfigured_restore(&config)?;
    if args.check || args.init {
        // A running node knows whether authentication is enabled, and reports a finding instead.
        let etcd = &config.settings.etcd;
        if let (Some(open), None) = (etcd.open_listeners().next(), &etcd.root_password_file) {
            print_warning(&format!(
                "unless authentication is enabled, anyone who can reach {open} has full read, \
                 write and admin access"
            ));
        }
        config.warnings.iter().for_each(|warning| print_warning(warning));
    }
    if args.check {
        return check(&config, &args.intent());
    }
    if args.init {
        return init(&runtime, &config.settings);
    }
    if args.force_new_cluster {
        let is_forced = forced::force_new_cluster(&runtime, &config.settings)?;
        is_first = is_forced && pki::has_signer(&config.settings.certs);
    }
    let is_supervised = args.stop_on_stdin_eof;
    let start = current_start(is_supervised);
    let how = Launch { start, is_supervised, joins_late: args.init_or_join, standby: None };
    let prepare = |overview| prepare_data(&config.settings, &args, is_first, overview);
    Ok(launch(runtime, &config, how, Box::new(prepare))?)
}

/// Implements `--init`.
fn init(runtime: &Runtime, settings: &Settings) -> Result {
    let data = settings.data.display();
    match runtime.block_on(startup::init(settings, print_warning)) {
        // The usual advice, `quicraft node`, would start this member without a quorum.
        Err(startup::Error::Plan { obstacle: Obstacle::HasData, .. })
            if cluster::owns_data(settings) =>
        {
            return Err(Failure::refused(format!(
                "{data} belongs to the local cluster of the quick start; nothing was changed. \
                 To create a separate node, copy node.toml to an empty directory, and create its \
                 certificates and data there"
            )));
        }
        initialized => initialized?,
    }
    eprint_line(format_args!(
        "Initialized {data}. To start {}, run the same command without --init.",
        settings.name
    ));
    Ok(())
}

fn print_warning(text: &dyn Display) {
    eprint_line(format_args!("warning: {text}"));
}

/// Creates the files of a node that starts for the first time, and returns whether it did.
fn first_start(args: &NodeArgs) -> LocalBoxed<'_, Result<bool>> {
    Box::pin(async move {
        let flags = &args.keys.config_args();
        let host = args.host.as_deref();
        let token = TokenSource::of_flags(args.token.as_deref(), args.token_file.as_deref());
        match (args.restore.request()?, &args.join, token) {
            (Some(request), ..) if args.new => {
                // A socket that cannot be used is reported when the node starts.
                let _notifier = SystemdNotifier::during_restore();
                let ca_from = args.ca_from.as_deref();
                restore::restore_node(flags, host, ca_from, &request).await
            }
            (Some(_), ..) => Err(Failure::usage(
                "--restore requires --new: restore the first node, and join the others to it",
            )),
            (None, Some(via), Some(token)) => {
                let (rejoins, warn) = (args.rejoin, eprint_line);
                Ok(startup::enroll(TokenJoin { flags, host, via, token, rejoins, warn }).await?)
            }
            (None, ..) if args.new => {
                let created = startup::create_first_node(flags, host, print_warning).await?;
                Ok(created.inspect(first_start::print_bootstrapped).is_some())
            }
            (None, ..) => Ok(false),
        }
    })
}

/// Checks the open-file limit, and creates the runtime of a node.
pub(crate) fn new_runtime() -> Result<Runtime> {
    environment::check_files(FILES_MIN).map_err(Failure::usage)?;
    let runtime = task::start_runtime("blocking", 0).map_err(runtime_failure)?;
    // Install the handlers early, so that these signals never kill the process; they stay installed
    // when the listeners are dropped. Once the node is running, SIGHUP reloads its certificates.
    let context = runtime.enter();
    for kind in [SignalKind::hangup(), SignalKind::user_defined1(), SignalKind::user_defined2()] {
        drop(signal(kind).map_err(runtime_failure)?);
    }
    drop(context);
    Ok(runtime)
}

/// Starts logging and signal handling, and runs a node until it shuts down.
pub(crate) fn launch(
    runtime: Runtime,
    config: &Config,
    how: Launch,
    prepare: Prepare<'_>,
) -> startup::Result {
    abort_on_panic();
    allocator::configure(config.settings.memory);
    allocator::start_purge_thread().map_err(runtime_failure)?;
    let etcd = config.etcd_logging.as_ref();
    diagnostics::start(about(config), config.log_format, config.log_level, etcd)
        .map_err(|error| startup::Error::Invalid(format!("cannot open --log-outputs: {error}")))?;
    install_sigbus_handler(diagnostics::fatal_line(BUS_ERROR)).map_err(runtime_failure)?;
    let phases = Arc::new(OnceLock::new());
    let prepare: Prepare<'_> = Box::new(|overview| {
        phases.get_or_init(|| overview.activity().phases());
        prepare(overview)
    });
    let phase = Arc::clone(&phases);
    let is_running = move || phase.get().is_some_and(|it| *it.borrow() == server::Phase::Running);
    let shutdown = stop::shutdown(how.is_supervised, is_running).map_err(runtime_failure)?;
    config.notes.iter().for_each(|note| info!("{note}"));
    config.warnings.iter().for_each(|warning| warn!("{warning}"));
    // `quicraft cluster` warns once for all of its nodes.
    if let Some(warning) = build::unoptimized_warning().filter(|_| !how.is_supervised) {
        warn!("{warning}");
    }
    // Joining and the checks before it connect to other nodes with the certificate.
    server::renew_if_invalid(&config.settings)?;
    let ended = runtime.block_on(startup::run(&config.settings, how, prepare, shutdown));
    // Do not wait for blocking tasks: a DNS lookup may still be in progress.
    runtime.shutdown_background();
    if let Err(error) = &ended
        && let Some(advice) = startup::ownership_advice(error, &config.settings.data)
    {
        tracing::error!("{advice}");
    }
    ended
}

fn runtime_failure(error: io::Error) -> startup::Error {
    startup::Error::Failed(format!("cannot start the runtime: {error}"))
}

fn about(config: &Config) -> diagnostics::NodeInfo {
    let name = config.settings.name.clone();
    let data = config.settings.data.clone();
    diagnostics::NodeInfo { name, data, config: config.to_toml() + "\n" }
}

/// Bootstraps or joins as the flags request, then checks that this member is not already running
/// elsewhere.
fn prepare_data<'a>(
    settings: &'a Settings,
    args: &'a NodeArgs,
    is_first: bool,
    overview: Arc<Overview>,
) -> LocalBoxed<'a, startup::Result> {
    Box::pin(async move {
        startup::prepare(settings, &args.intent(), args.join.as_deref(), &overview).await?;
        if is_first {
            task::spawn(first_start::print_join_command(overview));
        }
        Ok(())
    })
}

/// Implements `--check`: prints the result of each startup check.
fn check(config: &Config, intent: &Intent) -> Result {
    startup::upgrade_warnings(&config.settings).iter().for_each(|it| print_warning(it));
    let mut is_ok = !config.is_isolated();
    if !is_ok {
        let listen = config.settings.peer_listen;
        stderr::error(&Failure::usage(format!("no other member can reach peer_listen {listen}")));
    }
    for found in startup::check(&config.settings, intent) {
        match found {
            Ok(good) => print_line(format!("ok: {good}"))?,
            Err(error) => {
                is_ok = false;
                stderr::error(&Failure::from(error));
            }
        }
    }
    if is_ok {
        Ok(())
    } else {
        Err(Failure::usage("the node cannot start until these errors are fixed"))
    }
}

/// Implements `--report`: writes a diagnostics bundle that includes the startup check results.
fn report(config: &Config, intent: &Intent, file: PathBuf) -> Result {
    let about = about(config);
    let archive = Archive::open(about.name.clone(), Some(file), false)?;
    let warnings = config.warnings.iter().map(|warning| format!("warning: {warning}\n"));
    let checks = startup::check(&config.settings, intent).into_iter().map(|found| match found {
        Ok(good) => format!("ok: {good}\n"),
        Err(error) => format!("error: {}\n", Failure::from(error)),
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

/// Makes a panic in any thread or task abort the process. Otherwise the node could keep running
/// without its WAL writer, peer links or listeners, and would never be restarted.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        stop::exit_after_timeout(|| {
            process::abort();
        });
        let is_logged = diagnostics::log_panic(panic);
        diagnostics::finish();
        if !is_logged {
            report(panic);
        }
        process::abort();
    }));
}

/// Records how this node was launched: by `quicraft cluster` (`is_supervised`), systemd or a shell.
fn current_start(is_supervised: bool) -> Start {
    let dir = std::env::current_dir().unwrap_or_default().display().to_string();
    let args = std::env::args_os().map(|arg: OsString| arg.to_string_lossy().into_owned());
    let flags: Vec<String> = args.skip_while(|arg| arg != "node").skip(1).collect();
    if is_supervised {
        Start { by: "cluster".to_owned(), words: cluster_flags(&flags), dir }
    } else if let Some(start) = systemd_start() {
        Start { dir, ..start }
    } else {
        Start { by: "shell".to_owned(), words: restart_flags(&flags), dir }
    }
}

/// Records the systemd unit that launched this node, if there is one.
pub(crate) fn systemd_start() -> Option<Start> {
    std::env::var_os("NOTIFY_SOCKET")?;
    let mut groups = Process::myself().and_then(|it| it.cgroups()).into_iter().flatten();
    let words = groups.find_map(|group| systemd_unit(&group.pathname)).into_iter().collect();
    Some(Start { by: "systemd".to_owned(), words, dir: String::new() })
}

/// Returns the flags that `quicraft cluster` needs to find this node's supervisor: `--data`, unless
/// it is the default.
fn cluster_flags(flags: &[String]) -> Vec<String> {
    let data = flags.iter().skip_while(|flag| *flag != "--data").nth(1);
    let data =
        data.and_then(|data| Path::new(data).parent()).filter(|data| *data != Path::new("data"));
    data.map_or_else(Vec::new, |data| vec!["--data".to_owned(), data.display().to_string()])
}

/// Extracts the systemd unit name from the path of a cgroup.
fn systemd_unit(group: &str) -> Option<String> {
    group.rsplit('/').find_map(|part| part.strip_suffix(".service")).map(str::to_owned)
}

/// Returns the flags needed for a restart, omitting those that apply only to the first start.
fn restart_flags(flags: &[String]) -> Vec<String> {
    let restore = RestoreFlags::augment_args(Command::new("restore"));
    let of_restore = restore
        .get_arguments()
        .filter_map(|arg| Some((arg.get_long()?, arg.get_action().takes_values())));
    let with_value = ["join", "token", "token-file", "host", "ca-from"].map(|name| (name, true));
    let switches = ["rejoin", "new", "force-new-cluster"].map(|name| (name, false));
    let takes_value: BTreeMap<_, _> = of_restore.chain(with_value).chain(switches).collect();

    let mut kept = Vec::new();
    let mut flags = flags.iter();
    while let Some(flag) = flags.next() {
        let name = flag.strip_prefix("--").and_then(|rest| rest.split('=').next());
        match name.and_then(|name| takes_value.get(name)) {
            Some(true) if !flag.contains('=') => drop(flags.next()),
            Some(_) => {}
            None => kept.push(flag.clone()),
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_restart_omits_the_first_start_flags() {
        for (first, later) in [
            (
                "--config /etc/x.toml --join h:7001 --log-level debug",
                "--config /etc/x.toml --log-level debug",
            ),
            ("--join=h:7001 --rejoin", ""),
            ("--new --host 10.0.0.1 --etcd-listen 0.0.0.0:2379", "--etcd-listen 0.0.0.0:2379"),
            ("--join h:7001 --token qcj_1 --host=h2", ""),
            ("--join h:7001 --token-file token", ""),
            ("--new --restore s3://b/p --at=10m --ca-from safe --force-new-cluster", ""),
            ("--new --restore t --successor a --rehearsal=b --allow-missing-withdrawals", ""),
            ("--init-or-join", "--init-or-join"),
        ] {
            assert_eq!(restart_flags(&words(first)), words(later));
        }
    }

    #[test]
    fn the_supervisor_directory_and_systemd_unit_are_detected() {
        assert_eq!(cluster_flags(&words("--config a --data data/n1 --certs certs")), words(""));
        assert_eq!(cluster_flags(&words("--config a --data /b/c/n1")), words("--data /b/c"));
        assert_eq!(systemd_unit("/system.slice/quicraft@a.service").as_deref(), Some("quicraft@a"));
        assert_eq!(systemd_unit("/user.slice/session-1.scope"), None);
    }
}
