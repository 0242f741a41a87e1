//! Wakes the tasks that poll the node's state, during turns that the event loop runs anyway.
//!
//! With a timer of its own, each such task would wake an idle node's thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// A signal that fires about every 100 ms, and at least every 270 ms, while the event loop runs.
#[derive(Default)]
pub(crate) struct Pulse {
    last_ms: AtomicU64,
    waiters: Notify,
}

impl Pulse {
    /// Called in every turn.
    pub(crate) fn beat(&self, clock_ms: u64) {
        if clock_ms >= self.last_ms.load(Ordering::Relaxed) + INTERVAL_MS_MIN {
            self.last_ms.store(clock_ms, Ordering::Relaxed);
            self.waiters.notify_waiters();
        }
    }

    pub(crate) async fn next(&self) {
        self.waiters.notified().await;
    }

    /// Sleeps until the pulse that is nearest to the end of `duration`, or a little longer if the
    /// event loop is not running.
    pub(crate) async fn sleep(&self, duration: Duration) {
        let started = Instant::now();
        let pulses = async {
            while started.elapsed() + Duration::from_millis(INTERVAL_MS_MIN / 2) < duration {
                self.next().await;
            }
        };
        let _ = timeout(duration + LATENESS_MAX, pulses).await;
    }
}

/// Slightly less than two default heartbeat intervals.
const INTERVAL_MS_MIN: u64 = 90;
const LATENESS_MAX: Duration = Duration::from_millis(300);
