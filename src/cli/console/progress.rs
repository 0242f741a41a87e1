//! Periodic progress lines for a long, blocking step. Lines suit both a terminal and a journal.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use super::stderr::eprint_line;
use crate::lock::Mutex;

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

/// Returns a function that prints why a request is retried, at most once per interval.
pub(crate) fn retry_warnings() -> Arc<dyn Fn(&str) + Send + Sync> {
    let printed = Mutex::new(None::<Instant>);
    Arc::new(move |cause| {
        let mut printed = printed.lock();
        if printed.is_none_or(|at| at.elapsed() >= INTERVAL) {
            *printed = Some(Instant::now());
            eprint_line(format_args!("warning: retrying a request: {cause}"));
        }
    })
}

const INTERVAL: Duration = Duration::from_secs(2);
