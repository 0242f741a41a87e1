//! Runs a user's command as a child process, for `lock`, `elect` and `watch`.
//!
//! The command inherits standard output and standard error, and optionally standard input. If a
//! signal terminates it, its exit code is 128 plus the signal number. Processes of another user,
//! such as those started by `sudo`, cannot be killed and are only reported.
//!
//! # Invariants
//!
//! - The command stays in this process group, so the terminal treats both as one job: Ctrl-C,
//!   Ctrl-Z, `fg`, pipelines and prompts work as usual.
//! - A signal reaches the command and all its descendants, with or without a terminal
//!   (`processes`).
//! - A command under a lock is killed when the lock expires, even if this process is stopped or
//!   killed (`watchdog`).
//! - Terminal settings are restored if the command was killed before it could do so (`terminal`).

mod processes;
mod terminal;
pub(crate) mod watchdog;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};
use tokio::sync::oneshot;
use tokio::time::sleep;

use self::processes::send;
use self::terminal::Terminal;
use self::watchdog::Watchdog;
use super::failure::{Failure, Result};
use super::signals::ReceivedSignal;
use super::stderr::eprint_line;

/// A user's command running as a child process.
pub(crate) struct ChildCommand {
    child: Child,
    pid: Pid,
    /// The watchdog process, if the command runs under a lock.
    watchdog: Option<Watchdog>,
    terminal: Option<Terminal>,
}

impl ChildCommand {
    /// Starts a command with `variables` set in its environment. A variable whose value is `None`
    /// is unset.
    pub(crate) fn start(
        words: &[OsString],
        variables: &[(&str, Option<OsString>)],
        input: Stdio,
    ) -> Result<ChildCommand> {
        ChildCommand::spawn(build_command(words, variables).stdin(input), None)
    }

    /// Starts a command under a lock that is held until `until`. All descendants of this process,
    /// including daemonized ones, are treated as part of the command, so the process must not run
    /// any other command.
    pub(crate) fn start_under_lock(
        words: &[OsString],
        variables: &[(&str, Option<OsString>)],
        until: Instant,
    ) -> Result<ChildCommand> {
        // Become a subreaper, so that daemonized descendants stay in our process tree.
        let _ = set_child_subreaper(Some(getpid()));
        let mut command = build_command(words, variables);
        let watchdog = Watchdog::start(&mut command, until).inspect_err(|error| {
            eprint_line(format_args!(
                "cannot start the watchdog process, so the command will keep running if this \
                 process is killed: {error}"
            ));
        });
        ChildCommand::spawn(&mut command, watchdog.ok())
    }

    fn spawn(command: &mut Command, watchdog: Option<Watchdog>) -> Result<ChildCommand> {
        let terminal = Terminal::save();
        let child = terminal::start(command).map_err(|error| {
            Failure::usage(format!("cannot start {}: {error}", command.get_program().display()))
        })?;
        let pid = Pid::from_child(&child);
        Ok(ChildCommand { child, pid, watchdog, terminal })
    }

    /// Notifies the watchdog process that the lock is guaranteed to be held until `until`.
    pub(crate) fn set_deadline(&self, until: Instant) {
        if let Some(watchdog) = &self.watchdog {
            watchdog.set_deadline(until);
        }
    }

    /// Completes when the command exits. The child is not reaped, so its PID cannot be reused and
    /// later signals cannot hit an unrelated process.
    pub(crate) fn exited(&self) -> impl Future<Output = ()> + use<> {
        let pid = self.pid;
        let (end, ended) = oneshot::channel::<()>();
        // Wait on a detached thread, so that an unkillable command cannot block our own exit.
        thread::spawn(move || {
            processes::wait(pid);
            drop(end);
        });
        async move { drop(ended.await) }
    }

    /// Completes when the command and all its descendants have exited.
    pub(crate) async fn all_exited(&self) {
        while !self.processes().is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Forwards a received signal to the command, unless the terminal has already sent it to the
    /// whole process group.
    pub(crate) fn forward(&self, caught: ReceivedSignal) {
        if !caught.is_from_kernel || !terminal::is_foreground() {
            self.signal(caught.signal);
        }
    }

    /// Sends a signal to the command and all its descendants.
    pub(crate) fn signal(&self, signal: Signal) {
        send(&self.processes(), signal);
    }

    /// Kills the command and all its descendants, and waits for them to exit. Processes that cannot
    /// be killed are reported on standard error.
    pub(crate) async fn kill(self) {
        let started = Instant::now();
        let mut remaining = self.processes();
        while !remaining.is_empty() && started.elapsed() < KILL_TIMEOUT {
            send(&remaining, Signal::KILL);
            sleep(POLL_INTERVAL).await;
            remaining = self.processes();
        }
        for pid in remaining {
            let why = kill_process(pid, Signal::KILL)
                .map_or_else(|error| error.to_string(), |()| "it has not exited yet".to_owned());
            let name = processes::name(pid);
            eprint_line(format_args!(
                "cannot kill process {pid} ({name}), which is still running: {why}"
            ));
        }
        processes::reap_all();
        if let Some(terminal) = &self.terminal {
            terminal.restore();
        }
    }

    /// Reaps the command after it has exited, and returns its exit code.
    pub(crate) fn exit_code(mut self) -> io::Result<u8> {
        let status = self.child.wait()?;
        if let (Some(_), Some(terminal)) = (status.signal(), &self.terminal) {
            terminal.restore();
        }
        let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
        Ok(u8::try_from(code).unwrap_or(u8::MAX))
    }

    fn processes(&self) -> Vec<Pid> {
        match &self.watchdog {
            Some(watchdog) => {
                let mut all = processes::tree(&[getpid(), self.pid]);
                all.retain(|&pid| pid != getpid() && pid != watchdog.pid);
                all
            }
            None => processes::tree(&[self.pid]),
        }
    }
}

fn build_command(words: &[OsString], variables: &[(&str, Option<OsString>)]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    for (name, value) in variables {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for killed processes, which can be blocked on disk or network I/O.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
