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
pub struct Bell {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The numbers of the notified watchers.
    rung: Vec<u64>,
    /// The waker of the waiting task.
    waits: Option<Waker>,
}

impl Bell {
    /// Waits for a notification and returns the numbers of the notified watchers. Cancel safe.
    pub async fn rung(&self) -> Vec<u64> {
        poll_fn(|context| self.poll_rung(context)).await
    }

    /// Takes the numbers of the watchers notified since the last call, without waiting. They may
    /// include watchers that have since been dropped.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.state.lock().rung)
    }

    fn poll_rung(&self, context: &mut Context<'_>) -> Poll<Vec<u64>> {
        let mut state = self.state.lock();
        if state.rung.is_empty() {
            match &mut state.waits {
                Some(waker) => waker.clone_from(context.waker()),
                none => *none = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        Poll::Ready(std::mem::take(&mut state.rung))
    }

    pub(super) fn ring(&self, number: u64) {
        let mut state = self.state.lock();
        state.rung.push(number);
        let waker = state.waits.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
