//! The order in which unary responses get memory while it is full.
//!
//! A stuck client is only detected seconds after its response has started, so a backlog of them
//! drains slowly. The newest and the smallest response therefore bypass the backlog. They alternate
//! with the oldest one, so that no response starves.

use std::cmp::Reverse;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use crate::lock::Mutex;

#[derive(Default)]
pub(super) struct ResponseQueue {
    waiters: Mutex<Vec<Waiter>>,
    added: Notify,
}

struct Waiter {
    since: Instant,
    bytes: usize,
    /// Wakes the request, which drops the inner sender when it runs.
    wake: oneshot::Sender<oneshot::Sender<()>>,
}

impl ResponseQueue {
    /// Waits until this response is selected.
    pub(super) async fn wait(&self, since: Instant, bytes: usize) {
        let (wake, woken) = oneshot::channel();
        self.waiters.lock().push(Waiter { since, bytes, wake });
        self.added.notify_one();
        drop(woken.await);
    }

    /// Wakes one request at a time whenever `has_memory`, which may wait briefly. Never returns.
    pub(super) async fn serve<F: Future<Output = bool>>(&self, has_memory: impl Fn() -> F) {
        let mut step = 0;
        loop {
            if !self.has_waiters() {
                self.added.notified().await;
            } else if has_memory().await
                && let Some(waiter) = self.select(step)
            {
                step = (step + 1) % 3;
                let (running, has_run) = oneshot::channel();
                drop(waiter.wake.send(running));
                let _ = timeout(WAKE_TIMEOUT, has_run).await;
            }
        }
    }

    /// Removes canceled requests, and returns whether any request remains.
    fn has_waiters(&self) -> bool {
        let mut waiters = self.waiters.lock();
        waiters.retain(|waiter| !waiter.wake.is_closed());
        !waiters.is_empty()
    }

    fn select(&self, step: usize) -> Option<Waiter> {
        let mut waiters = self.waiters.lock();
        let all = waiters.iter().enumerate();
        let (index, _) = match step {
            0 => all.max_by_key(|(_, it)| it.since),
            1 => all.min_by_key(|(_, it)| (it.bytes, Reverse(it.since))),
            _ => all.min_by_key(|(_, it)| it.since),
        }?;
        Some(waiters.swap_remove(index))
    }
}

/// How long a request that was woken but has not run can delay the next one.
const WAKE_TIMEOUT: Duration = Duration::from_millis(1);
