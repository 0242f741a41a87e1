//! Wakes the tasks that poll the node's state, during turns that the event loop runs anyway.
//!
//! With a timer of its own, each such task would wake an idle node's thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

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

    /// Waits for the first pulse after `due`, or a little longer if the event loop is not running.
    /// Then advances `due` by `period`, without making up for a pause.
    pub(crate) async fn tick(&self, due: &mut Instant, period: Duration) {
        let pulses = async {
            while Instant::now() < *due {
                self.next().await;
            }
        };
        let _ = timeout_at(*due + LATENESS_MAX, pulses).await;
        let now = Instant::now();
        *due = if now < *due + LATENESS_MAX { *due } else { now } + period;
    }
}

/// Slightly less than two default heartbeat intervals.
const INTERVAL_MS_MIN: u64 = 90;
const LATENESS_MAX: Duration = Duration::from_millis(300);
