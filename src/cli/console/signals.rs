//! Handles termination signals: SIGINT (Ctrl-C), SIGQUIT (Ctrl-\\), SIGTERM and SIGHUP.
//!
//! Under `nohup`, SIGHUP stays ignored, both in this process and in its children.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;
use std::{fs, io};

use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

/// A signal that this process has received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReceivedSignal {
    pub(crate) signal: Number,
    /// Whether the kernel sent the signal (as for Ctrl-C on a terminal) rather than a process.
    pub(crate) is_from_kernel: bool,
}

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

    fn matching(is_handled: impl Fn(Number) -> bool) -> io::Result<Signals> {
        let all = [Number::INT, Number::QUIT, Number::TERM, Number::HUP].into_iter();
        let all = all.filter(|number| is_handled(*number));
        Ok(Signals(all.map(|number| Ok((number, listen(number)?))).collect::<io::Result<_>>()?))
    }

    pub(crate) async fn next(&mut self) {
        self.recv().await;
    }

    pub(crate) async fn recv(&mut self) -> ReceivedSignal {
        let signal = poll_fn(|context| {
            let mut all = self.0.iter_mut();
            let received = all.find_map(|(number, signal)| {
                signal.poll_recv(context).is_ready().then_some(*number)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        ReceivedSignal { signal, is_from_kernel: is_from_kernel() }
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

static IS_FROM_KERNEL: AtomicBool = AtomicBool::new(false);

/// Whether the most recent signal was sent by the kernel. Async-signal-safe.
pub(super) fn is_from_kernel() -> bool {
    IS_FROM_KERNEL.load(Ordering::SeqCst)
}

fn listen(number: Number) -> io::Result<Signal> {
    let kind = SignalKind::from_raw(number.as_raw());
    // Register before Tokio's handler, so `IS_FROM_KERNEL` is set before the waiting task wakes.
    // SAFETY: the handler only writes an atomic variable, which is async-signal-safe.
    unsafe {
        signal_hook_registry::register_sigaction(kind.as_raw_value(), |info| {
            IS_FROM_KERNEL.store(info.si_code > 0, Ordering::SeqCst);
        })?;
    }
    signal(kind)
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
    let mut set = std::mem::MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initializes the set before the other calls read it.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGTERM);
        libc::sigaddset(set.as_mut_ptr(), libc::SIGINT);
        libc::pthread_sigmask(how, set.as_ptr(), std::ptr::null_mut());
    }
}

/// Whether this process ignores `signal`, according to `/proc/self/status`.
fn is_ignored(signal: Number) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Signals that arrive within this interval are treated as a single shutdown request.
pub(crate) const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(500);
