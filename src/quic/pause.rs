//! Stops an endpoint from receiving while a condition holds.
//!
//! Peers and clients take acknowledgments as proof that a node is alive. A node whose event loop
//! hangs must therefore send none, even if other threads drive its connections.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

use crate::lock::Mutex;

/// A condition for which one task waits.
pub(crate) struct Pause {
    is_paused: Box<dyn Fn() -> bool + Send + Sync>,
    next_check: Mutex<Option<Pin<Box<Sleep>>>>,
}

impl Pause {
    pub(crate) fn new(is_paused: impl Fn() -> bool + Send + Sync + 'static) -> Pause {
        Pause { is_paused: Box::new(is_paused), next_check: Mutex::default() }
    }

    pub(crate) fn poll_resumed(&self, context: &mut Context<'_>) -> Poll<()> {
        while (self.is_paused)() {
            let mut next_check = self.next_check.lock();
            let timer = next_check.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
            ready!(timer.as_mut().poll(context));
            *next_check = None;
        }
        Poll::Ready(())
    }

    /// Runs `work` only while there is no pause.
    pub(crate) async fn apply_to<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let polled = poll_fn(|context| {
            ready!(self.poll_resumed(context));
            work.as_mut().poll(context)
        });
        polled.await
    }
}

/// Much shorter than a heartbeat interval, because the node's timers resume with its event loop.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
