//! Collects the results of all soak-test clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hdrhistogram::Histogram;
use quicraft::client::Error;

/// Results since the last progress line, and the stop flag. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Seen(Arc<(Mutex<Counts>, AtomicBool)>);

pub(crate) struct Counts {
    pub(crate) latencies: Histogram<u64>,
    pub(crate) errors: Vec<String>,
    /// Responses that violate a consistency guarantee. Unlike the other fields, never reset.
    pub(crate) wrong: Vec<String>,
}

impl Seen {
    pub(crate) fn new() -> Seen {
        let latencies = Histogram::new_with_bounds(1, 60_000_000, 3).unwrap();
        let counts = Counts { latencies, errors: Vec::new(), wrong: Vec::new() };
        Seen(Arc::new((Mutex::new(counts), AtomicBool::new(false))))
    }

    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.0.lock().unwrap()
    }

    pub(crate) fn success(&self, took: Duration) {
        self.counts().latencies.saturating_record(took.as_micros() as u64);
    }

    pub(crate) fn error(&self, error: &Error) {
        self.counts().errors.push(error.to_string());
    }

    pub(crate) fn wrong(&self, what: String) {
        self.counts().wrong.push(what);
    }

    /// Signals all clients to stop.
    pub(crate) fn end(&self) {
        self.0.1.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.0.1.load(Ordering::Relaxed)
    }
}
