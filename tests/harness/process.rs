//! A child process that does not outlive its test.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus};

use rustix::process::{Pid, Signal, kill_process};

use crate::poll::Poll;
use crate::until;

/// A server process whose standard error goes to a file. Dropping it kills and reaps the process,
/// and prints the end of the file if the test is failing.
pub struct Process {
    child: Child,
    log: PathBuf,
    status: Option<ExitStatus>,
}

impl Process {
    /// Starts `command`, and appends its standard error to the file `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Self {
        let child = command.stderr(open_log(log)).spawn();
        let child = child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        Self { child, log: log.to_owned(), status: None }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. Does nothing once the process is reaped, because its ID may be reused.
    pub fn signal(&self, signal: Signal) {
        if self.status.is_none() {
            kill_process(Pid::from_child(&self.child), signal).unwrap();
        }
    }

    /// The exit status, if the process has exited.
    pub fn try_exit(&mut self) -> Option<ExitStatus> {
        self.status = self.child.try_wait().unwrap();
        self.status
    }

    /// Waits for the process to exit.
    pub async fn exit(&mut self) -> ExitStatus {
        let what = format!("the exit of the process that writes {}", self.log.display());
        until(&what, async || self.try_exit()).await
    }

    /// Like [`Process::exit`], for a test without a runtime.
    pub fn wait(&mut self) -> ExitStatus {
        let mut poll = Poll::start();
        loop {
            if let Some(status) = self.try_exit() {
                return status;
            }
            assert!(!poll.has_timed_out(), "{}: the process did not exit", self.log.display());
            std::thread::sleep(poll.next_pause());
        }
    }

    /// Kills the process with SIGKILL unless it has exited, and reaps it.
    pub fn kill9(&mut self) {
        let _ = self.child.kill();
        self.status = self.child.wait().ok();
    }

    /// Takes the standard output, which the command must have piped.
    pub fn take_stdout(&mut self) -> ChildStdout {
        self.child.stdout.take().expect("standard output is not piped")
    }

    /// The contents of the log file, including what earlier processes wrote to it.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill9();
        print_log_on_failure(&self.log);
    }
}

/// Opens a log file for appending. As a command's standard output, it can share the process's log.
pub fn open_log(path: &Path) -> File {
    File::options().create(true).append(true).open(path).unwrap()
}

pub(crate) fn read_log(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

pub(crate) fn print_log_on_failure(path: &Path) {
    // Reading a FIFO would block.
    if std::thread::panicking() && path.is_file() {
        let log = read_log(path);
        let lines: Vec<_> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LINES_PRINTED)..].join("\n");
        eprintln!("--- last lines of {}\n{last}", path.display());
    }
}

const LINES_PRINTED: usize = 40;
