//! The workload and schedule of a benchmark run.

use std::time::{Duration, Instant};

use super::BenchArgs;
use super::keys::{KeyPicker, Keys};
use crate::client::Revision;
use crate::lock::Mutex;

/// The workload and schedule shared by all simulated clients.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) args: BenchArgs,
    pub(super) keys: Keys,
    pub(super) pick: KeyPicker,
    pub(super) start: Instant,
    pub(super) measured_from: Instant,
    pub(super) end: Instant,
    pub(super) acknowledged: AckTimes,
}

impl Plan {
    /// Number of clients that issue operations, as opposed to watching.
    pub(super) fn active(&self) -> u32 {
        if self.args.work.watches() { 1 } else { self.args.clients }
    }

    /// Maps `number` to a watched key. Each watcher watches one of the lowest-numbered keys.
    pub(super) fn watched_key(&self, number: u64) -> String {
        let watchers = u64::from(self.args.clients - self.active()).min(self.keys.count);
        self.keys.key(number % watchers)
    }
}

/// How long a client pauses after an error before its next operation.
pub(super) const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// A ring buffer of the times at which recent writes were acknowledged, for watch workloads. A
/// change that is delivered before its write is acknowledged has a delay of zero.
#[derive(Debug)]
pub(super) struct AckTimes(Box<[Mutex<(Revision, Instant)>]>);

impl AckTimes {
    pub(super) fn new(start: Instant) -> AckTimes {
        AckTimes((0..REVISIONS).map(|_| Mutex::new((0, start))).collect())
    }

    /// Records that the write of `revision` has just been acknowledged.
    pub(super) fn record(&self, revision: Revision) {
        *self.0[revision as usize % REVISIONS].lock() = (revision, Instant::now());
    }

    /// Returns the time since the write of `revision` was acknowledged, or zero if it has not been.
    pub(super) fn since(&self, revision: Revision, now: Instant) -> Duration {
        match *self.0[revision as usize % REVISIONS].lock() {
            (noted, at) if noted == revision => now.saturating_duration_since(at),
            _ => Duration::ZERO,
        }
    }
}

/// Capacity of the ring buffer; more revisions than a watcher is expected to lag behind.
const REVISIONS: usize = 1 << 18;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_delay_is_measured_from_the_acknowledgement() {
        let start = Instant::now();
        let acknowledged = AckTimes::new(start);
        let later = start + Duration::from_secs(60);
        assert_eq!(acknowledged.since(7, later), Duration::ZERO, "it is not acknowledged yet");
        acknowledged.record(7);
        let delay = acknowledged.since(7, later);
        assert!(delay <= Duration::from_secs(60) && delay > Duration::ZERO, "{delay:?}");
        assert_eq!(acknowledged.since(7, start), Duration::ZERO);
        assert_eq!(acknowledged.since(7 + REVISIONS as u64, later), Duration::ZERO);
    }
}
