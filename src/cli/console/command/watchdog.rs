//! A watchdog process that kills a command running under a lock when `quicraft lock` cannot,
//! because it has been killed, or stopped by Ctrl-Z or a debugger.
//!
//! The watchdog starts first, so the command never runs unsupervised. It reads little-endian 64-bit
//! numbers from standard input:
//!
//! 1. the lock's deadline, in milliseconds on the monotonic clock;
//! 2. the command's PID, which that process writes before its `exec`;
//! 3. a new deadline after each renewal;
//! 4. [`DONE`], once the command has exited or failed to start.
//!
//! End of input without [`DONE`] means that `quicraft lock` has died.
//!
//! The watchdog kills the command at the deadline, and sends SIGTERM first if `quicraft lock` has
//! died. It runs in its own process group, so job-control signals do not reach it. It cannot find
//! processes that daemonized before `quicraft lock` was killed.

use std::io::{self, stdin};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, ExitCode, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionbio, read, write};
use rustix::process::{Pid, Signal, getpid, getppid};
use rustix::time::{ClockId, clock_gettime};

use super::processes::{send, tree};
use super::terminal;
use crate::cli::console::signals;

/// Handle to the watchdog process of a command. Dropping it makes the watchdog exit.
pub(super) struct Watchdog {
    pub(super) pid: Pid,
    pipe: ChildStdin,
}

impl Watchdog {
    /// Starts a watchdog process for `command`, which the caller spawns next, under a lock that
    /// is held until `until`.
    pub(super) fn start(command: &mut Command, until: Instant) -> io::Result<Watchdog> {
        // Use /proc/self/exe, because the binary may have been replaced on disk.
        let mut watchdog = Command::new("/proc/self/exe");
        watchdog.arg0("quicraft").arg(NAME).arg(getpid().to_string());
        watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = terminal::start(watchdog.process_group(0))?;
        let pipe = process.stdin.take().expect("the watchdog was spawned with a piped stdin");
        let watchdog = Watchdog { pid: Pid::from_child(&process), pipe };
        // Non-blocking, so that a stopped watchdog cannot block this process.
        ioctl_fionbio(&watchdog.pipe, true)?;
        watchdog.set_deadline(until);
        let pipe = watchdog.pipe.as_fd().try_clone_to_owned()?;
        let before_exec = move || {
            write(&pipe, &u64::from(std::process::id()).to_le_bytes())?;
            // A Ctrl-C before this point missed the command, and will not be forwarded to it.
            if signals::is_from_kernel() {
                // SAFETY: `_exit` is async-signal-safe and runs no destructors.
                unsafe { libc::_exit(130) };
            }
            Ok(())
        };
        // SAFETY: the closure calls only async-signal-safe functions, and does not allocate.
        unsafe { command.pre_exec(before_exec) };
        Ok(watchdog)
    }

    /// Sends the watchdog the time until which the lock is guaranteed to be held.
    pub(super) fn set_deadline(&self, until: Instant) {
        let left = until.saturating_duration_since(Instant::now());
        self.send(now_ms() + left.as_millis() as u64);
    }

    fn send(&self, until_ms: u64) {
        // Ignore a failed write to the watchdog: this process also enforces the lock's deadline.
        let _ = write(&self.pipe, &until_ms.to_le_bytes());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.send(DONE);
    }
}

/// Runs the watchdog if this process was started as one. Returns `None` otherwise.
pub(crate) fn main() -> Option<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    words.next().filter(|word| word == NAME)?;
    supervise(Pid::from_raw(words.next()?.to_str()?.parse().ok()?)?);
    Some(ExitCode::SUCCESS)
}

/// Supervises the command until it exits. `lock` is the `quicraft lock` process that starts it.
fn supervise(lock: Pid) {
    let Some(until_ms) = receive() else { return };
    let Some(command) = receive().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) else {
        return;
    };
    let Some(until_ms) = wait_for_deadline(until_ms) else { return };
    // Include the descendants of the `quicraft lock` process only while it is still our parent.
    // Once it has died, its PID may have been reused.
    let find = |mut roots: Vec<Pid>| {
        roots.extend(getppid().filter(|&parent| parent == lock));
        let mut found = tree(&roots);
        found.retain(|&pid| pid != lock && pid != getpid());
        found
    };
    let mut left = find(vec![command]);
    if now_ms() < until_ms {
        send(&left, Signal::TERM);
    }
    let timeout_at_ms = now_ms().max(until_ms) + TIMEOUT_MS;
    while !left.is_empty() && now_ms() < timeout_at_ms {
        if now_ms() >= until_ms {
            send(&left, Signal::KILL);
        }
        sleep(POLL_INTERVAL);
        left = find(left);
    }
}

/// Waits until `quicraft lock` dies or the lock expires, and returns the lock's last deadline.
/// Returns `None` if the command exits first.
fn wait_for_deadline(mut until_ms: u64) -> Option<u64> {
    loop {
        let left = Duration::from_millis(until_ms.saturating_sub(now_ms())).min(DAY);
        let left = Timespec::try_from(left).expect("a poll timeout of at most one day must fit");
        match poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&left)) {
            Ok(1..) => match receive() {
                None => return Some(until_ms),
                Some(DONE) => return None,
                Some(renewed) => until_ms = renewed,
            },
            Ok(0) if now_ms() >= until_ms => return Some(until_ms),
            Ok(0) | Err(_) => {}
        }
    }
}

/// Reads the next number from standard input. Returns `None` at the end of input.
fn receive() -> Option<u64> {
    let mut bytes = [0; 8];
    (read(stdin(), &mut bytes) == Ok(bytes.len())).then(|| u64::from_le_bytes(bytes))
}

/// The monotonic clock in milliseconds, which is comparable across processes.
fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

/// The internal first argument that starts the binary as a watchdog.
const NAME: &str = "lock-guard";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for a killed process to exit.
const TIMEOUT_MS: u64 = 10_000;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Value that `quicraft lock` sends the watchdog instead of a deadline once the command has exited.
const DONE: u64 = 0;
