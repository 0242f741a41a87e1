//! Collects the latencies and errors of a benchmark run.
//!
//! Each thread has its own tally, and the tallies are merged at the end. Latencies are stored in
//! HDR histograms (microseconds, three significant digits), so merging preserves the percentiles.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::client::Error;

/// The latencies and errors recorded by a group of simulated clients.
#[derive(Clone, Debug)]
pub(super) struct Tally {
    latencies: Histogram<u64>,
    /// Number of occurrences of each error message.
    pub(super) errors: BTreeMap<String, u64>,
    /// The first error that was recorded.
    pub(super) cause: Option<Error>,
    /// Number of successful writes in a watch workload.
    pub(super) writes: u64,
}

impl Default for Tally {
    fn default() -> Tally {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MAX_US, 3)
            .expect("invalid bounds or precision for the latency histogram");
        Tally { latencies, errors: BTreeMap::new(), cause: None, writes: 0 }
    }
}

impl Tally {
    pub(super) fn success(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.latencies.saturating_record(micros.max(1));
    }

    /// Records a failed operation. Errors are grouped by message.
    pub(super) fn error(&mut self, error: &Error) {
        self.cause.get_or_insert_with(|| error.clone());
        let mut name = error.to_string();
        if !self.errors.contains_key(&name) && self.errors.len() >= ERRORS_MAX {
            name = "other errors".to_owned();
        }
        *self.errors.entry(name).or_default() += 1;
    }

    /// Adds the latencies, error counts and write count of `other` to this tally.
    pub(super) fn add(&mut self, other: &Tally) {
        self.latencies.add(&other.latencies).expect("latency histogram bounds must match");
        for (error, count) in &other.errors {
            *self.errors.entry(error.clone()).or_default() += count;
        }
        self.writes += other.writes;
        self.cause = self.cause.take().or_else(|| other.cause.clone());
    }

    /// Number of successful operations.
    pub(super) fn operations(&self) -> u64 {
        self.latencies.len()
    }

    /// Returns a latency percentile in milliseconds.
    pub(super) fn percentile_ms(&self, percent: f64) -> f64 {
        self.latencies.value_at_percentile(percent) as f64 / 1000.0
    }

    pub(super) fn mean_ms(&self) -> f64 {
        self.latencies.mean() / 1000.0
    }
}

/// Upper bound of the latency histogram. Larger latencies are clamped to it.
const LATENCY_MAX_US: u64 = 600_000_000;
/// Maximum number of distinct error messages. Any others are counted as "other errors".
const ERRORS_MAX: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tallies_add_up() {
        let mut worker = Tally::default();
        let mut two = Tally::default();
        (1..=100).for_each(|ms| worker.success(Duration::from_millis(ms)));
        two.success(Duration::from_secs(3600));
        two.error(&Error::NoSpace);
        two.error(&Error::NoSpace);
        worker.add(&two);
        assert_eq!(worker.operations(), 101);
        assert_eq!(worker.errors[&Error::NoSpace.to_string()], 2);
        assert_eq!(worker.cause, Some(Error::NoSpace));
        assert!(
            (49.0..53.0).contains(&worker.percentile_ms(50.0)),
            "{}",
            worker.percentile_ms(50.0)
        );
        assert!(worker.percentile_ms(100.0) >= 599_000.0);
    }
}
