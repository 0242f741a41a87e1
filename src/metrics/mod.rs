//! The metrics of a running node: plain atomics that are updated where the work is done.
//!
//! [`Metrics`] groups them by the thread that writes them. Any thread may read them at any time.
//! Callers pass in times, and the frontends define metric names and text formats.
//!
//! A metric normally has a single writer, so an update is just a load and a store. Work is counted
//! once per event-loop iteration, not per request. If a metric has several writers, all of them
//! must use the `..._shared` methods.

mod calls;
mod histogram;
mod requests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::lock::Mutex;

pub use calls::{CODES, Calls, CallsByVersion, MethodMetrics};
pub use histogram::{BUCKETS, Histogram, Sizes, bound};
pub use requests::{Cause, Op, RequestCounters, RequestResult, SlowRequests};

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    const fn new() -> Counter {
        Counter(AtomicU64::new(0))
    }

    /// Increments the counter by `more`. Only one thread may update the counter.
    pub fn add(&self, more: u64) {
        self.0.store(self.get().wrapping_add(more), Ordering::Relaxed);
    }

    /// Increments the counter by `more`. Safe if several threads update the counter.
    pub fn add_shared(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A value that can increase and decrease.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    const fn new() -> Gauge {
        Gauge(AtomicU64::new(0))
    }

    pub fn set(&self, now: u64) {
        self.0.store(now, Ordering::Relaxed);
    }

    /// Raises the value to at least `to`. Safe with multiple writers.
    pub fn raise(&self, to: u64) {
        self.0.fetch_max(to, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts of log lines by level: error, warn, info, and debug or trace. Updated by any thread.
pub static LOG_LINES: [Counter; 4] = [const { Counter::new() }; 4];

/// Counts of `/health` requests that succeeded and that failed. Updated by any thread.
pub static HEALTH_PROBES: [Counter; 2] = [const { Counter::new() }; 2];

/// Log lines dropped because standard error did not accept them. Updated by any thread.
pub static LOG_LINES_LOST: Gauge = Gauge::new();

/// All metrics that a node records. Other values are read from its components at scrape time.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Event-loop metrics, written by the node's thread.
    pub turns: Turns,
    /// Native API request counts, written by any thread.
    pub requests: RequestCounters,
    /// Slow-request counts, written by multiple threads.
    pub slow: SlowRequests,
    /// WAL metrics, written by the WAL thread.
    pub log: WalMetrics,
    /// Checkpoint metrics, written by the checkpoint thread.
    pub checkpoints: Checkpoints,
    /// etcd API call metrics, set once the etcd port is open.
    pub calls: OnceLock<Arc<Calls>>,
    /// Watches cancelled because their next revision was compacted. Updated by any thread.
    pub watches_compacted: Counter,
}

impl Metrics {
    /// The number of client writes that timed out, or were rejected for lack of a leader or of
    /// capacity. A write that the node has retried internally is counted once.
    pub fn failed_writes(&self) -> u64 {
        let native = self.requests.counts().filter(|it| matches!(it.1, "unknown" | "no_space"));
        let writes = ["Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke"];
        let codes = ["Canceled", "DeadlineExceeded", "ResourceExhausted", "Unavailable"];
        let etcd = self.calls.get().map_or(0, |calls| calls.completed(&writes, &codes));
        native.map(|(.., count)| count).sum::<u64>() + etcd
    }
}

/// Metrics of the node's event loop.
#[derive(Debug, Default)]
pub struct Turns {
    /// Duration of an event-loop iteration, including applying entries.
    pub turn: Histogram,
    /// Time from the arrival of an event-loop iteration's first request to the iteration's start.
    pub queue: Histogram,
    /// Time from the start of the event-loop iteration that proposes writes until they commit.
    pub commit: Histogram,
    /// Time from the start of the event-loop iteration that receives reads until they may proceed.
    pub read_round: Histogram,
    /// Time that an event-loop iteration spends applying entries and responding to requests.
    pub apply: Histogram,
    /// Write latency from arrival to response, with one observation per write.
    pub writes: Histogram,
    /// Read latency from arrival to response. Gets that arrive together count as one read.
    pub reads: Histogram,
    /// The longest event-loop delay in the current and previous second, in nanoseconds.
    pub late_ns: Gauge,
    /// How late heartbeats are sent relative to their schedule.
    pub heartbeat_late: Histogram,
    /// Raft log entries appended per event-loop iteration, excluding iterations that append none.
    pub entries: Sizes,
    /// Counts of elections, snapshot transfers and similar events.
    pub events: Events,
}

/// Counters of role changes and snapshot transfers.
#[derive(Debug, Default)]
pub struct Events {
    /// Leader changes seen by this node.
    pub leader_changes: Counter,
    /// Pre-vote rounds started by this node.
    pub prevotes: Counter,
    /// Elections started by this node.
    pub elections: Counter,
    /// State hash mismatches between nodes that applied the same entries.
    pub divergences: Counter,
    /// Snapshots successfully sent to other nodes.
    pub snapshots_sent: Counter,
    /// Outgoing snapshot transfers that failed.
    pub snapshots_failed: Counter,
    /// Snapshot transfers, in either direction, that failed for lack of space on the receiver.
    pub snapshots_no_space: Counter,
    /// Snapshots received from a leader.
    pub snapshots_received: Counter,
}

/// Metrics of WAL writes.
#[derive(Debug, Default)]
pub struct WalMetrics {
    /// Time to write and fsync a batch.
    pub sync: Histogram,
    /// Total size of the entries that were appended.
    pub entry_bytes: Counter,
    /// Start time of the current WAL write, in nanoseconds on the event loop's clock; 0 if idle.
    pub started_ns: Gauge,
}

impl WalMetrics {
    /// How long the write in progress has been running; 0 if idle.
    pub fn running_ns(&self, now_ns: u64) -> u64 {
        match self.started_ns.get() {
            0 => 0,
            started_ns => now_ns.saturating_sub(started_ns),
        }
    }
}

/// Metrics of checkpoints, which write snapshot files.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// Checkpoint duration.
    pub duration: Histogram,
    /// Number of failed checkpoints.
    pub failed: Counter,
    failing: Mutex<Option<FailureStreak>>,
    /// Unix time in seconds of the last successful checkpoint since startup. Written by the node's
    /// thread.
    pub succeeded_s: Gauge,
}

/// An ongoing series of checkpoint failures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureStreak {
    /// Time of the first failure, in nanoseconds on the event loop's clock.
    pub since_ns: u64,
    /// The reason for the latest failure.
    pub why: String,
    /// Disk space needed by the last checkpoint, if it failed for lack of space; otherwise 0.
    pub needed_bytes: u64,
}

impl Checkpoints {
    /// Records a finished checkpoint. A failure includes its reason and the disk space needed.
    pub fn end(&self, now_ns: u64, error: Option<(String, u64)>) {
        self.failed.add(u64::from(error.is_some()));
        let mut failing = self.failing.lock();
        let since_ns = failing.take().map_or(now_ns, |failing| failing.since_ns);
        *failing = error.map(|(why, needed_bytes)| FailureStreak { since_ns, why, needed_bytes });
    }

    /// The current run of consecutive checkpoint failures; `None` if the last one succeeded.
    pub fn failing(&self) -> Option<FailureStreak> {
        self.failing.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_adds_up_and_a_gauge_is_replaced() {
        let counter = Counter::default();
        let gauge = Gauge::default();
        counter.add(2);
        counter.add_shared(3);
        gauge.set(7);
        gauge.set(4);
        assert_eq!((counter.get(), gauge.get()), (5, 4));
    }
}
