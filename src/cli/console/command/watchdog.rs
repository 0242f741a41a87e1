//! A watchdog process that kills a command running under a lock when `quicraft lock` cannot,
//! because it has been killed, or stopped by Ctrl-Z or a debugger. It also stops the command of
//! `quicraft register`, which has no deadline, if that process dies.
//!
//! The watchdog starts first, so the command never runs unsupervised. It reads little-endian 64-bit
//! numbers from standard input:
//!
//! 1. the lock's deadline, in milliseconds on the monotonic clock;
//! 2. the command's PID, which that process writes before its `exec`;
//! 3. a new deadline after each renewal, [`ORPHAN`] plus the PID of an orphan of the command, or
//!    [`UNRELATED`] plus the PID of a process that does not belong to the command;
//! 4. [`DONE`], once the command has exited or failed to start.
//!
//! End of input without [`DONE`] means that `quicraft lock` has died.
//!
//! The watchdog kills the command at the deadline, and sends SIGTERM first if `quicraft lock` has
//! died. It runs in its own process group, so job-control signals do not reach it, and it blocks
//! the termination signals.
//!
//! When `quicraft lock` dies, its orphans pass to another parent, so the watchdog also finds the
//! processes of the command by the job ID in [`JOB_VARIABLE`]. It misses an orphan that has
//! replaced its environment, unless `quicraft lock` has reported that orphan.

use std::env;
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

use super::processes::{Process, find_by_variable, send, tree};
use super::terminal;
use crate::cli::console::signals;

/// Handle to the watchdog process of a command. Dropping it makes the watchdog exit.
pub(super) struct Watchdog {
    pipe: ChildStdin,
}

impl Watchdog {
    /// Starts a watchdog process for `command`, which the caller spawns next, under a lock that
    /// is held until `until`, if any.
    pub(super) fn start(command: &mut Command, until: Option<Instant>) -> io::Result<Watchdog> {
        let job_id = format!("{}-{}", getpid(), now_ms());
        let outer_ids = env::var(JOB_VARIABLE).unwrap_or_default();
        command.env(JOB_VARIABLE, format!("{outer_ids} {job_id}").trim_start());

        // Use /proc/self/exe, because the binary may have been replaced on disk.
        let mut watchdog = Command::new("/proc/self/exe");
        watchdog.arg0("quicraft").arg(NAME).arg(getpid().to_string()).arg(job_id);
        signals::block_in_child(&mut watchdog);
        watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = terminal::start(watchdog.process_group(0))?;
        let pipe = process.stdin.take().expect("the watchdog was spawned with a piped stdin");
        let watchdog = Watchdog { pipe };
        // Non-blocking, so that a stopped watchdog cannot block this process.
        ioctl_fionbio(&watchdog.pipe, true)?;
        match until {
            Some(until) => watchdog.set_deadline(until),
            None => watchdog.send(NO_DEADLINE),
        }
        let pipe = watchdog.pipe.as_fd().try_clone_to_owned()?;
        let before_exec = move || {
            write(&pipe, &u64::from(std::process::id()).to_le_bytes())?;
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

    /// Sends the watchdog a process that it cannot find among the descendants of the command.
    pub(super) fn add_orphan(&self, pid: Pid) {
        self.send(ORPHAN | u64::from(pid.as_raw_pid().unsigned_abs()));
    }

    /// Sends the watchdog a descendant of this process that it must not kill.
    pub(super) fn exclude(&self, pid: Pid) {
        self.send(UNRELATED | u64::from(pid.as_raw_pid().unsigned_abs()));
    }

    fn send(&self, number: u64) {
        // Ignore a failed write to the watchdog: this process also enforces the lock's deadline.
        let _ = write(&self.pipe, &number.to_le_bytes());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.send(DONE);
    }
}

/// Runs the watchdog if this process was started as one. Returns `None` otherwise.
pub(crate) fn main() -> Option<ExitCode> {
    let mut words = env::args_os().skip(1);
    words.next().filter(|word| word == NAME)?;
    let lock = Pid::from_raw(words.next()?.to_str()?.parse().ok()?)?;
    supervise(lock, words.next()?.to_str()?);
    Some(ExitCode::SUCCESS)
}

/// Supervises the command until it exits. `lock` is the `quicraft lock` process that starts it.
fn supervise(lock: Pid, job_id: &str) {
    let Some(until_ms) = receive() else { return };
    let Some(command) = receive().and_then(to_pid) else { return };
    let mut orphans = Vec::new();
    let mut unrelated = Vec::new();
    let until_ms = match wait_for_deadline(until_ms, &mut orphans, &mut unrelated) {
        None => return,
        Some(NO_DEADLINE) => now_ms() + TIMEOUT_MS,
        Some(until_ms) => until_ms,
    };

    // The watchdog has started before every process of the command.
    let mut watchdog = Process::find(getpid());
    // Include the descendants of the `quicraft lock` process only while it is still our parent.
    // Once it has died, its PID may have been reused.
    let mut find = |mut roots: Vec<Pid>| {
        roots.extend(getppid().filter(|&parent| parent == lock));
        match watchdog.and_then(|oldest| find_job(oldest, job_id)) {
            Some(members) => roots.extend(members),
            None => watchdog = None,
        }
        let mut found = tree(&roots);
        let running = unrelated.iter().filter(|process| process.is_running());
        let spared = tree(&Vec::from_iter(running.map(|process| process.pid)));
        found.retain(|pid| *pid != lock && *pid != getpid() && !spared.contains(pid));
        found
    };
    let orphans = orphans.iter().filter(|orphan| orphan.is_running()).map(|orphan| orphan.pid);
    let mut left = find(orphans.chain([command]).collect());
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

/// The processes that have the job's ID in their environment. Returns `None` if the search hangs,
/// which any process that is stuck on a dead file system can cause.
fn find_job(oldest: Process, job_id: &str) -> Option<Vec<Pid>> {
    let (sender, found) = std::sync::mpsc::sync_channel(1);
    let job_id = job_id.to_owned();
    let search = move || _ = sender.send(find_by_variable(&oldest, JOB_VARIABLE, &job_id));
    std::thread::Builder::new().spawn(search).ok()?;
    found.recv_timeout(SEARCH_TIMEOUT).ok()
}

/// Waits until `quicraft lock` dies or the lock expires, and returns the lock's last deadline.
/// Returns `None` if the command exits first.
fn wait_for_deadline(
    mut until_ms: u64,
    orphans: &mut Vec<Process>,
    unrelated: &mut Vec<Process>,
) -> Option<u64> {
    loop {
        let left = Duration::from_millis(until_ms.saturating_sub(now_ms())).min(DAY);
        let left = Timespec::try_from(left).expect("a poll timeout of at most one day must fit");
        match poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&left)) {
            Ok(1..) => match receive() {
                None => return Some(until_ms),
                Some(DONE) => return None,
                Some(orphan) if orphan & ORPHAN != 0 => {
                    orphans.retain(Process::is_running);
                    orphans.extend(to_pid(orphan & !ORPHAN).and_then(Process::find));
                }
                Some(other) if other & UNRELATED != 0 => {
                    unrelated.retain(Process::is_running);
                    unrelated.extend(to_pid(other & !UNRELATED).and_then(Process::find));
                }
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

fn to_pid(number: u64) -> Option<Pid> {
    Pid::from_raw(number.try_into().ok()?)
}

/// The monotonic clock in milliseconds, which is comparable across processes.
fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

/// The internal first argument that starts the binary as a watchdog.
const NAME: &str = "lock-guard";
/// The variable that lists the IDs of the nested jobs to which a process belongs. Without the
/// underscore, commands would warn about an unknown setting.
const JOB_VARIABLE: &str = "_QUICRAFT_JOB";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for a killed process to exit, and for a terminated one without a deadline.
const TIMEOUT_MS: u64 = 10_000;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Value that `quicraft lock` sends the watchdog instead of a deadline once the command has exited.
const DONE: u64 = 0;
/// The bits that distinguish a PID from a deadline.
const ORPHAN: u64 = 1 << 63;
const UNRELATED: u64 = 1 << 62;
const NO_DEADLINE: u64 = UNRELATED - 1;
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
