//! Collects the results of all soak-test clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hdrhistogram::Histogram;
use quicraft::client::Error;

/// Results since the last progress line, and the stop flag. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Stats(Arc<(Mutex<Counts>, AtomicBool)>);

pub(crate) struct Counts {
    pub(crate) latencies: Histogram<u64>,
    pub(crate) errors: Vec<String>,
    /// Responses that violate a consistency guarantee. Unlike the other fields, never reset.
    pub(crate) violations: Vec<String>,
}

impl Stats {
    pub(crate) fn new() -> Stats {
        let latencies = Histogram::new_with_bounds(1, 60_000_000, 3).unwrap();
        let counts = Counts { latencies, errors: Vec::new(), violations: Vec::new() };
        Stats(Arc::new((Mutex::new(counts), AtomicBool::new(false))))
    }

    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.0.lock().unwrap()
    }

    pub(crate) fn success(&self, elapsed: Duration) {
        self.counts().latencies.saturating_record(elapsed.as_micros() as u64);
    }

    pub(crate) fn error(&self, error: &Error) {
        self.counts().errors.push(error.to_string());
    }

    pub(crate) fn violation(&self, what: String) {
        self.counts().violations.push(what);
    }

    /// Signals all clients to stop.
    pub(crate) fn stop(&self) {
        self.0.1.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.0.1.load(Ordering::Relaxed)
    }
}
