//! The pace and the timeout of loops that wait for a condition.

use std::time::{Duration, Instant};

use crate::{POLL, WAIT_TIMEOUT};

/// Polls `probe` until it returns a value. On timeout, panics with `what` in the message.
pub async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let mut poll = Poll::start();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(!poll.has_timed_out(), "{what}: timed out");
        tokio::time::sleep(poll.next_pause()).await;
    }
}

/// Adapts to the duration of each attempt. Many attempts start a process or connect to every node,
/// and repeating them without a pause would starve the nodes of CPU time.
pub(crate) struct Poll {
    started: Instant,
    attempt_started: Instant,
    attempts: u32,
}

impl Poll {
    pub(crate) fn start() -> Poll {
        let now = Instant::now();
        Poll { started: now, attempt_started: now, attempts: 0 }
    }

    /// Whether to give up. The timeout is extended if it has allowed only a few attempts.
    pub(crate) fn has_timed_out(&self) -> bool {
        let factor = if self.attempts < ATTEMPTS_MIN { 4 } else { 1 };
        self.started.elapsed() >= factor * WAIT_TIMEOUT
    }

    /// Records a failed attempt, and returns the pause before the next one.
    pub(crate) fn next_pause(&mut self) -> Duration {
        let pause = (3 * self.attempt_started.elapsed()).clamp(POLL, PAUSE_MAX);
        self.attempt_started = Instant::now() + pause;
        self.attempts += 1;
        pause
    }
}

const ATTEMPTS_MIN: u32 = 200;
const PAUSE_MAX: Duration = Duration::from_millis(250);
