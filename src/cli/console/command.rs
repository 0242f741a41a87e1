//! Runs a user's command as a child process, such as the job of `lock` or `register`.
//!
//! The command inherits standard output and standard error, and optionally standard input. If a
//! signal terminates it, its exit code is 128 plus the signal number. Processes of another user,
//! such as those started by `sudo`, cannot be killed and are only reported.
//!
//! # Invariants
//!
//! - The command stays in this process group, so the terminal treats both as one job: Ctrl-C,
//!   Ctrl-Z, `fg`, pipelines and prompts work as usual.
//! - A signal reaches only the command, and only once (`forwarder`, `witness`). A lost lock stops
//!   all its descendants, with or without a terminal (`processes`).
//! - A command under a lock is killed when the lock expires, even if this process is stopped or
//!   killed (`watchdog`).
//! - The command has the open-file limit and the ignored signals of this process's caller.
//! - Terminal settings are restored if the command was killed before it could do so (`terminal`).

mod forwarder;
mod processes;
mod reaper;
mod terminal;
pub(crate) mod watchdog;
mod witness;

use std::cell::RefCell;
use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::iter::empty;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus, getpid, kill_process, kill_process_group,
    set_child_subreaper, waitid,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

pub(crate) use self::forwarder::Forwarder;
use self::processes::{Process, send};
use self::reaper::Claim;
use self::terminal::Terminal;
use self::watchdog::Watchdog;
use super::failure::{Failure, Result};
use super::signals;
use super::stderr::eprint_line;

/// A user's command running as a child process.
pub(crate) struct ChildCommand {
    child: Child,
    pid: Pid,
    /// Whether the command includes all descendants of this process except `unrelated`.
    is_job: bool,
    /// The helpers of this process, the children that preceded the command, and their descendants.
    unrelated: RefCell<Vec<Process>>,
    watchdog: Option<Watchdog>,
    terminal: Option<Terminal>,
    _claim: Claim,
}

impl ChildCommand {
    /// Starts a command with `variables` set in its environment. A variable whose value is `None`
    /// is unset.
    pub(crate) fn start(
        words: &[OsString],
        variables: &[(&str, Option<OsString>)],
        input: Stdio,
    ) -> Result<ChildCommand> {
        ChildCommand::spawn_in_group(build_command(words, variables).stdin(input))
    }

    /// Starts a command without input, which receives SIGTERM if this process is killed.
    pub(crate) fn start_dependent(
        words: &[OsString],
        variables: &[(&str, Option<OsString>)],
    ) -> Result<ChildCommand> {
        let mut command = build_command(words, variables);
        signals::terminate_with_parent(&mut command);
        ChildCommand::spawn_in_group(command.stdin(Stdio::null()))
    }

    /// Runs a command without input and output, in a process group that signals to this one do not
    /// reach, and returns its exit code. That group is killed when the future ends or is dropped.
    pub(crate) async fn run_apart(
        words: &[OsString],
        variables: &[(&str, Option<OsString>)],
    ) -> Result<u8> {
        let mut command = build_command(words, variables);
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let running = ChildCommand::spawn(&mut command, None)?;
        let group = scopeguard::guard(running.pid, |pid| _ = kill_process_group(pid, Signal::KILL));
        running.exited().await;
        drop(group);
        Ok(running.exit_code()?)
    }

    /// Starts a command that must outlive neither this process nor a lock that is held `until`. All
    /// new descendants of this process, including daemonized ones, are treated as part of the
    /// command, so the process must not start any other command.
    pub(crate) fn start_job(
        words: &[OsString],
        variables: &[(&str, Option<OsString>)],
        until: Option<Instant>,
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
        let watchdog = watchdog.ok();
        // A shell that runs this process with `exec` passes its children on.
        let mut earlier = processes::find_tree(&[getpid()]);
        earlier.retain(|process| process.pid != getpid());

        let running = ChildCommand::spawn_in_group(&mut command)?;
        let job = ChildCommand { is_job: true, watchdog, ..running };
        earlier.iter().for_each(|process| job.exclude(process.pid));
        Ok(job)
    }

    fn spawn_in_group(command: &mut Command) -> Result<ChildCommand> {
        signals::cancel_after_termination(command);
        ChildCommand::spawn(command, Terminal::save())
    }

    fn spawn(command: &mut Command, terminal: Option<Terminal>) -> Result<ChildCommand> {
        reaper::start()?;
        let child = terminal::start(command).map_err(|error| {
            Failure::usage(format!("cannot start {}: {error}", command.get_program().display()))
        })?;
        let pid = Pid::from_child(&child);
        Ok(ChildCommand {
            child,
            pid,
            is_job: false,
            unrelated: RefCell::default(),
            watchdog: None,
            terminal,
            _claim: Claim::new(pid),
        })
    }

    /// Notifies the watchdog process that the lock is guaranteed to be held until `until`.
    pub(crate) fn set_deadline(&self, until: Instant) {
        if let Some(watchdog) = &self.watchdog {
            watchdog.set_deadline(until);
        }
    }

    /// Completes when the command exits. The child is not reaped, so its PID cannot be reused and
    /// later signals cannot hit an unrelated process.
    pub(crate) async fn exited(&self) {
        let mut exits = signal(SignalKind::child()).ok();
        while !self.has_exited() {
            let next_exit = async {
                match &mut exits {
                    Some(exits) => exits.recv().await,
                    None => pending().await,
                }
            };
            // SIGCHLD never arrives if this process has inherited a mask that blocks it.
            let _ = timeout(EXIT_CHECK_INTERVAL, next_exit).await;
        }
    }

    fn status(&self) -> rustix::io::Result<Option<WaitIdStatus>> {
        let unread = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        waitid(WaitId::Pid(self.pid), unread)
    }

    fn has_exited(&self) -> bool {
        !matches!(self.status(), Ok(None))
    }

    /// Whether a signal has ended the command, or its exit code reports that, as a shell's does.
    fn was_killed(&self) -> bool {
        let Ok(Some(status)) = self.status() else { return false };
        status.exit_status().is_none_or(|code| (129..=192).contains(&code))
    }

    /// Completes when the command and all its descendants have exited.
    pub(crate) async fn all_exited(&self) {
        while !self.processes().is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a signal to the command and all its descendants.
    pub(crate) fn signal(&self, signal: Signal) {
        send(&self.processes(), signal);
    }

    /// Kills the command and all its descendants, and waits for them to exit. Processes that cannot
    /// be killed are reported on standard error.
    pub(crate) async fn kill(self) {
        let mut deadline = Instant::now() + KILL_TIMEOUT;
        let mut remaining = self.processes();
        let mut hidden = Vec::new();
        while Instant::now() < deadline {
            if remaining.is_empty() && self.is_job {
                // The descendants that `/proc` hides have now become children of this process.
                let started = Instant::now();
                hidden = processes::hidden_children();
                deadline += started.elapsed();
                remaining.clone_from(&hidden);
            }
            if remaining.is_empty() {
                break;
            }
            send(&remaining, Signal::KILL);
            sleep(POLL_INTERVAL).await;
            hidden = processes::tree(&hidden);
            remaining = [self.processes(), hidden.clone()].concat();
        }
        for pid in remaining {
            let why = kill_process(pid, Signal::KILL)
                .map_or_else(|error| error.to_string(), |()| "it has not exited yet".to_owned());
            let name = processes::name(pid);
            eprint_line(format_args!(
                "cannot kill process {pid} ({name}), which is still running: {why}"
            ));
        }
        // The terminal cannot be restored while the unreaped command keeps its foreground group.
        drop(self._claim);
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

    /// The command and its descendants. `/proc` may not list the command.
    fn processes(&self) -> Vec<Pid> {
        let mut all = Vec::from_iter(self.find_processes(empty()).iter().map(|it| it.pid));
        if !all.contains(&self.pid) && !self.has_exited() {
            all.insert(0, self.pid);
        }
        all
    }

    /// The command, the `known` processes, and their descendants. Empty without `/proc`.
    fn find_processes(&self, known: impl Iterator<Item = Pid>) -> Vec<Process> {
        let mut roots = Vec::from_iter(known.chain([self.pid]));
        if self.is_job {
            roots.push(getpid());
        }
        let mut all = processes::find_tree(&roots);
        all.retain(|process| process.pid != getpid());
        processes::remove_trees(&mut all, &mut self.unrelated.borrow_mut());
        all
    }

    /// Records that a descendant of this process does not belong to the command.
    fn exclude(&self, pid: Pid) {
        self.unrelated.borrow_mut().extend(Process::find(pid));
        if let Some(watchdog) = &self.watchdog {
            watchdog.exclude(pid);
        }
    }

    /// Lets the watchdog process stop an orphan of the command if this process is killed.
    fn add_orphan(&self, pid: Pid) {
        if let Some(watchdog) = &self.watchdog {
            watchdog.add_orphan(pid);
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
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for killed processes, which can be blocked on disk or network I/O.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
