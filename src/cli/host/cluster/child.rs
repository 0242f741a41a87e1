//! Starts a node of a local cluster, and reports its log lines and its exit to the supervisor.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::thread;

use rustix::process::{Pid, Signal, kill_process};

use super::files::{Plan, config_path};
use crate::cli::console::{Failure, Result};
use crate::config::show_size;

/// Log lines longer than this are split.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// A log file larger than this is rotated to `NAME.log.1` when its node starts.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// Takes the result of a control request.
pub(super) type Reply = SyncSender<Result<String, String>>;

/// An event that a helper thread sends to the supervisor's loop.
pub(super) enum Event {
    /// A node logged a line. `missed` earlier lines were dropped because the channel was full.
    Line { index: usize, run: u64, text: String, missed: u64 },
    /// A node exited, as detected by its standard error closing. `last` is its last log line.
    Exited { index: usize, run: u64, last: String },
    /// A request from the control socket, such as `quicraft cluster kill`.
    Request { verb: String, node: String, reply: Reply },
    /// The cluster accepts writes for the first time, or the error prevents finding that out.
    Writable(Result<(), String>),
    /// The supervisor received SIGINT, SIGTERM or SIGHUP.
    Stop,
}

/// Spawns the process of the local cluster's node at `index`, with `--rejoin` if `rejoins` is set.
/// The node stops when its standard input closes. Its log lines and exit are sent to `events`,
/// tagged with `index` and `run` (the node's start count).
pub(super) fn start(
    plan: &Plan,
    index: usize,
    run: u64,
    rejoins: bool,
    events: SyncSender<Event>,
) -> Result<Child> {
    let node = &plan.nodes[index];
    let log = open_log(&plan.args.data.join(format!("{}.log", node.name)))?;
    let mut command = Command::new(PROGRAM);
    // Show the supervisor's program name in `ps`, not /proc/self/exe.
    if let Some(name) = std::env::args_os().next() {
        command.arg0(name);
    }
    // Settings in the environment are meant for a single node, except for the number of threads.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUICRAFT_") && name != "QUICRAFT_API_THREADS" {
            command.env_remove(name);
        }
    }
    // Only the supervisor notifies the service manager, not the nodes.
    command.env_remove("NOTIFY_SOCKET");
    command.arg("node").arg("--stop-on-stdin-eof").arg("--config");
    command.arg(config_path(&plan.args.data, &node.name));
    // Override the paths in the configuration, which are relative to the directory where the
    // cluster was created, not necessarily the current one.
    command.arg("--data").arg(plan.args.data.join(&node.name));
    command.arg("--certs").arg(&plan.args.certs);
    command.arg("--memory-max").arg(show_size(plan.memory_share(index)));
    command.args(rejoins.then_some("--rejoin"));
    command.args(plan.args.etcd_tls.iter().flat_map(|how| ["--etcd-tls", how]));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    // A separate process group: Ctrl-C reaches only the supervisor, which stops the nodes in order.
    command.process_group(0);
    let mut child = command.spawn().map_err(Failure::io("start", Path::new(PROGRAM)))?;
    if let Some(stderr) = child.stderr.take() {
        thread::spawn(move || forward_log(stderr, log, index, run, &events));
    }
    Ok(child)
}

/// Sends SIGTERM to a node. The process has not been reaped, so its PID is still valid.
pub(super) fn terminate(child: &Child) {
    let _ = kill_process(Pid::from_child(child), Signal::TERM);
}

/// Kills a node with SIGKILL and returns a description of its exit status.
pub(super) fn kill(mut child: Child) -> String {
    let _ = child.kill();
    wait(child)
}

/// Waits for a node that is already exiting, and returns a description of its exit status.
pub(super) fn wait(mut child: Child) -> String {
    match child.wait() {
        Ok(status) => show_status(status),
        Err(error) => format!("exit status unknown: {error}"),
    }
}

/// Path of the running binary, used to spawn nodes. It stays valid even if a build or upgrade has
/// replaced the file on disk.
const PROGRAM: &str = "/proc/self/exe";

fn show_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// Copies a node's standard error to its log file and forwards each line to the supervisor. Lines
/// are not forwarded if the channel is full, so a paused terminal never blocks a node.
fn forward_log(
    stderr: ChildStderr,
    mut log: File,
    index: usize,
    run: u64,
    events: &SyncSender<Event>,
) {
    let mut reader = BufReader::new(stderr);
    let mut last = String::new();
    let mut missed = 0_u64;
    loop {
        let mut line = Vec::new();
        match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
            Ok(1..) => {}
            Ok(0) | Err(_) => break,
        }
        let _ = log.write_all(&line);
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        if text.is_empty() {
            continue;
        }
        last.clone_from(&text);
        match events.try_send(Event::Line { index, run, text, missed }) {
            Ok(()) => missed = 0,
            Err(TrySendError::Full(_)) => missed += 1,
            Err(TrySendError::Disconnected(_)) => {}
        }
    }
    let _ = events.send(Event::Exited { index, run, last });
}

fn open_log(path: &Path) -> Result<File> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
        let mut old = PathBuf::from(path).into_os_string();
        old.push(".1");
        fs::rename(path, old).map_err(Failure::io("rename", path))?;
    }
    OpenOptions::new().create(true).append(true).open(path).map_err(Failure::io("open", path))
}
