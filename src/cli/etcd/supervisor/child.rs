//! The etcd process of a supervisor. It is killed when the supervisor exits, unless its binary is
//! setuid or has file capabilities, which clear the parent-death signal.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::cli::console::{Signals, block_stop_signals};

pub(super) struct Etcd {
    process: Child,
    exits: tokio::signal::unix::Signal,
    signals: Signals,
}

pub(super) enum Event {
    Exit(ExitStatus),
    /// The supervisor has received a termination signal, and has forwarded it.
    Signal(Signal),
}

impl Etcd {
    /// Must be called on the main thread, because etcd is killed when the calling thread exits.
    pub(super) fn start(command: &mut Command) -> io::Result<Etcd> {
        let (signals, exits, parent) = (Signals::new()?, signal(SignalKind::child())?, getpid());
        block_stop_signals(false);
        let before_exec = move || -> io::Result<()> {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            if getppid() == Some(parent) { Ok(()) } else { Err(Errno::SRCH.into()) }
        };
        // SAFETY: the closure only makes system calls, which are async-signal-safe.
        unsafe { command.pre_exec(before_exec) };
        Ok(Etcd { process: command.spawn()?, exits, signals })
    }

    pub(super) async fn next_event(&mut self) -> io::Result<Event> {
        loop {
            if let Some(status) = self.process.try_wait()? {
                return Ok(Event::Exit(status));
            }
            tokio::select! {
                _ = self.exits.recv() => {}
                received = self.signals.recv() => {
                    kill_process(Pid::from_child(&self.process), received)?;
                    return Ok(Event::Signal(received));
                }
            }
        }
    }

    pub(super) async fn next_signal(&mut self) -> Signal {
        self.signals.recv().await
    }

    /// Kills etcd, and returns any termination signal that has not been handled yet.
    ///
    /// A graceful shutdown would wait for a leadership transfer and for open streams, and is not
    /// needed, because every acknowledged write is in the WALs of a quorum.
    pub(super) async fn kill(mut self) -> io::Result<Option<Signal>> {
        self.process.kill()?;
        self.process.wait()?;
        restore_signals();
        Ok(timeout(Duration::from_millis(1), self.next_signal()).await.ok())
    }
}

/// The version that an etcd binary reports.
pub(super) fn version(binary: &OsStr) -> Option<String> {
    // etcd rejects a flag whose variable is also set.
    let output = Command::new(binary).arg("--version").env_remove("ETCD_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    text.lines().find_map(|line| line.strip_prefix("etcd Version: ")).map(str::to_owned)
}

/// Makes SIGTERM and SIGINT terminate the process, so that no signal is lost before an `exec`.
pub(super) fn restore_signals() {
    extern "C" fn exit(_: libc::c_int) {
        // SAFETY: `_exit` is async-signal-safe.
        unsafe { libc::_exit(0) }
    }
    // The first process of a container ignores the signals that have no handler.
    let handler = exit as *const () as libc::sighandler_t;
    let action = if getpid().is_init() { handler } else { libc::SIG_DFL };
    for number in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: neither action involves any memory of this process.
        unsafe { libc::signal(number, action) };
    }
}
