//! Handles termination signals: SIGINT (Ctrl-C), SIGQUIT (Ctrl-\\), SIGTERM and SIGHUP.
//!
//! Under `nohup`, SIGHUP stays ignored, both in this process and in its children. A process that
//! runs a user's command leaves every ignored signal ignored, so that the command inherits that.

use std::ffi::OsString;
use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicI32, Ordering};
use std::task::Poll;
use std::time::Duration;
use std::{io, ptr};

use procfs::ProcResult;
use procfs::process::Process;
use rustix::process::{
    DumpableBehavior, Pid, Signal as Number, set_dumpable_behavior, set_parent_process_death_signal,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

const TERMINATION_SIGNALS: [Number; 4] = [Number::INT, Number::QUIT, Number::TERM, Number::HUP];
/// Servers reload, upgrade or drain on these signals.
const USER_SIGNALS: [Number; 3] = [Number::USR1, Number::USR2, Number::WINCH];

/// Listeners for the termination signals. Once installed, the signals no longer kill the process.
pub(crate) struct Signals(Vec<(Number, Signal)>);

impl Signals {
    /// Installs the signal handlers. Must be called inside a Tokio runtime.
    pub(crate) fn new() -> io::Result<Signals> {
        Signals::matching(|number| number != Number::HUP || !is_ignored(number))
    }

    /// Like [`Signals::new`], but all ignored signals stay ignored, as in a background job.
    pub(crate) fn unless_ignored() -> io::Result<Signals> {
        Signals::matching(|number| !is_ignored(number))
    }

    /// The handlers of a process that runs `command`, which may be empty.
    pub(crate) fn for_command(command: &[OsString]) -> io::Result<Signals> {
        if command.is_empty() { Signals::new() } else { Signals::unless_ignored() }
    }

    fn matching(is_handled: impl Fn(Number) -> bool) -> io::Result<Signals> {
        // In the shell, an earlier command may have received a signal.
        LAST_TERMINATION.store(0, Ordering::SeqCst);
        let all = TERMINATION_SIGNALS.into_iter().filter(|number| is_handled(*number));
        Ok(Signals(all.map(|number| Ok((number, listen(number)?))).collect::<io::Result<_>>()?))
    }

    /// Also listens for SIGUSR1, SIGUSR2 and SIGWINCH, unless they are ignored.
    pub(crate) fn with_user_signals(mut self) -> io::Result<Signals> {
        for number in USER_SIGNALS.into_iter().filter(|number| !is_ignored(*number)) {
            self.0.push((number, signal(SignalKind::from_raw(number.as_raw()))?));
        }
        Ok(self)
    }

    pub(crate) async fn next(&mut self) {
        self.recv().await;
    }

    pub(crate) async fn recv(&mut self) -> Number {
        poll_fn(|context| {
            let mut all = self.0.iter_mut();
            let received = all.find_map(|(number, signal)| {
                signal.poll_recv(context).is_ready().then_some(*number)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Discards the signals that arrive within [`SIGNAL_DEBOUNCE`], because a terminal and a
    /// supervisor may both send one for the same shutdown.
    pub(crate) async fn debounce(&mut self) {
        let all = async {
            loop {
                self.next().await;
            }
        };
        let _ = timeout(SIGNAL_DEBOUNCE, all).await;
    }
}

static LAST_TERMINATION: AtomicI32 = AtomicI32::new(0);

/// The number of the last termination signal, even if no task has received it. Async-signal-safe.
pub(super) fn last_termination() -> Option<i32> {
    Some(LAST_TERMINATION.load(Ordering::SeqCst)).filter(|number| *number != 0)
}

/// The exit code of a command that runs until a signal stops it. Only Ctrl-C is an interruption.
pub(crate) fn stop_code() -> u8 {
    if last_termination() == Some(Number::INT.as_raw()) { INTERRUPTED_CODE } else { 0 }
}

/// Replaces the exit code of an interrupted command with the code for the signal that it received.
pub(crate) fn with_signal(code: u8) -> u8 {
    let signal = last_termination().filter(|_| code == INTERRUPTED_CODE);
    signal.and_then(|number| u8::try_from(128 + number).ok()).unwrap_or(code)
}

/// Terminates this process with the signal that it has received, if `code` reports that signal. A
/// shell stops a script only if its command dies by the signal, and systemd counts such a death as
/// a clean stop.
pub(crate) fn reraise(code: u8) {
    let Some(signal) = last_termination().and_then(Number::from_named_raw) else { return };
    if i32::from(code) == 128 + signal.as_raw() {
        // SIGQUIT would write the private key to a core file.
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
        terminate_by(signal);
    }
}

/// A child of this process that has exited. It is not reaped.
pub(super) fn exited_child() -> Option<Pid> {
    let mut info = MaybeUninit::<libc::siginfo_t>::zeroed();
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: all zeros are a valid `siginfo_t`, whose PID stays 0 unless a child has exited.
    let pid = unsafe {
        libc::waitid(libc::P_ALL, 0, info.as_mut_ptr(), options);
        info.assume_init().si_pid()
    };
    Pid::from_raw(pid)
}

fn listen(number: Number) -> io::Result<Signal> {
    let raw = number.as_raw();
    // Register before Tokio's handler, so that the variable is set before the waiting task wakes.
    // SAFETY: the handler only writes an atomic variable, which is async-signal-safe.
    unsafe {
        signal_hook_registry::register(raw, move || LAST_TERMINATION.store(raw, Ordering::SeqCst))?;
    }
    signal(SignalKind::from_raw(raw))
}

/// Makes `command` receive SIGTERM when this process dies.
pub(super) fn terminate_with_parent(command: &mut Command) {
    let follow_parent = || Ok(set_parent_process_death_signal(Some(Number::TERM))?);
    // SAFETY: the closure makes one system call, and does not allocate.
    unsafe { command.pre_exec(follow_parent) };
}

/// Makes `command` exit instead of starting if a termination signal has preceded it. Such a signal
/// has missed the command, and is not forwarded if it was sent to the process group.
pub(super) fn cancel_after_termination(command: &mut Command) {
    let before_exec = || match last_termination() {
        // SAFETY: `_exit` is async-signal-safe and runs no destructors.
        Some(number) => unsafe { libc::_exit(128 + number) },
        None => Ok(()),
    };
    // SAFETY: the closure calls only async-signal-safe functions, and does not allocate.
    unsafe { command.pre_exec(before_exec) };
}

/// Terminates this process with `signal`, as if it had no handler. Returns if this is the first
/// process of a container, which the kernel protects from such signals.
pub(crate) fn terminate_by(signal: Number) {
    // SAFETY: restoring the default action and raising a signal involve no memory of this process.
    unsafe {
        libc::signal(signal.as_raw(), libc::SIG_DFL);
        libc::raise(signal.as_raw());
    }
}

/// Blocks or unblocks SIGTERM and SIGINT on this thread. They stay pending across an `exec`.
pub(crate) fn block_stop_signals(is_blocked: bool) {
    let how = if is_blocked { libc::SIG_BLOCK } else { libc::SIG_UNBLOCK };
    change_mask(how, &set_of([Number::TERM, Number::INT]));
}

/// Starts `command` with the termination signals and [`USER_SIGNALS`] blocked.
pub(super) fn block_in_child(command: &mut Command) {
    let set = set_of(TERMINATION_SIGNALS.into_iter().chain(USER_SIGNALS));
    let before_exec = move || {
        change_mask(libc::SIG_BLOCK, &set);
        Ok(())
    };
    // SAFETY: the closure calls only an async-signal-safe function, and does not allocate.
    unsafe { command.pre_exec(before_exec) };
}

/// The mask of the signals that were sent to a process, and that it has blocked. It is empty if the
/// status cannot be read, which includes a process whose name is not UTF-8.
pub(super) fn pending_in(pid: Pid) -> u64 {
    Process::new(pid.as_raw_pid()).and_then(|it| it.status()).map_or(0, |status| status.shdpnd)
}

/// The bit of a signal in a mask, as in `/proc`.
pub(super) fn mask_of(signal: Number) -> u64 {
    1 << (signal.as_raw() - 1)
}

fn set_of(signals: impl IntoIterator<Item = Number>) -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initializes the set before the other calls read it.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in signals {
            libc::sigaddset(set.as_mut_ptr(), signal.as_raw());
        }
        set.assume_init()
    }
}

fn change_mask(how: libc::c_int, set: &libc::sigset_t) {
    // SAFETY: the set is initialized, and only the signal mask of this thread changes.
    unsafe { libc::pthread_sigmask(how, set, ptr::null_mut()) };
}

fn is_ignored(signal: Number) -> bool {
    is_ignored_in(Process::myself(), signal)
}

pub(super) fn is_ignored_by(pid: Pid, signal: Number) -> bool {
    is_ignored_in(Process::new(pid.as_raw_pid()), signal)
}

/// Reads `stat`, which omits the real-time signals, but unlike `status` is parsed for every name.
fn is_ignored_in(process: ProcResult<Process>, signal: Number) -> bool {
    process.and_then(|it| it.stat()).is_ok_and(|stat| stat.sigignore & mask_of(signal) != 0)
}

const INTERRUPTED_CODE: u8 = 130;
/// Signals that arrive within this interval are treated as a single shutdown request.
pub(crate) const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(500);
