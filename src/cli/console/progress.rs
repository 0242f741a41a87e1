//! Periodic progress lines for a long, blocking step. Lines suit both a terminal and a journal.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use super::stderr::eprint_line;

/// Runs `work`, and prints `status` with the elapsed time on standard error every few seconds.
pub(crate) fn with_progress<T>(status: impl Fn() -> String + Send, work: impl FnOnce() -> T) -> T {
    let (running, done) = sync_channel::<()>(0);
    let started = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while done.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                eprint_line(format_args!("{} ({} s)", status(), started.elapsed().as_secs()));
            }
        });
        let _running = running;
        work()
    })
}

const INTERVAL: Duration = Duration::from_secs(2);
