//! Notifies a frontend that some of its watchers have changes to read.
//!
//! The hub calls `notify` with a watcher's number. Async code awaits [`Notifier::notified`], and
//! synchronous code polls [`Notifier::take`].
//!
//! No notification is lost. One notifier serves a single waiting task and any number of watchers,
//! such as all those of a connection. A watcher is notified at most once between two reads.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use crate::lock::Mutex;

/// A queue of watchers that have changes to read, with a waker for the task that serves them.
#[derive(Debug, Default)]
pub struct Notifier {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The numbers of the notified watchers.
    notified: Vec<u64>,
    /// The waker of the waiting task.
    waker: Option<Waker>,
}

impl Notifier {
    /// Waits for a notification and returns the numbers of the notified watchers. Cancel safe.
    pub async fn notified(&self) -> Vec<u64> {
        poll_fn(|context| self.poll_notified(context)).await
    }

    /// Takes the numbers of the watchers notified since the last call, without waiting. They may
    /// include watchers that have since been dropped.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.state.lock().notified)
    }

    fn poll_notified(&self, context: &mut Context<'_>) -> Poll<Vec<u64>> {
        let mut state = self.state.lock();
        if state.notified.is_empty() {
            match &mut state.waker {
                Some(waker) => waker.clone_from(context.waker()),
                none => *none = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        Poll::Ready(std::mem::take(&mut state.notified))
    }

    pub(super) fn notify(&self, number: u64) {
        let mut state = self.state.lock();
        state.notified.push(number);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
