//! Counts how many times in sequence a call waits for a quorum.
//!
//! Each wait costs one round trip between members at the leader, and two at a follower. The
//! requests that a call submits in one poll are in flight together, so they count as one wait.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;

use crate::metrics::Counter;

thread_local!(static HAS_SUBMITTED: Cell<bool> = const { Cell::new(false) });

/// Notes that the future that is being polled has submitted a request to the node.
pub(super) fn record() {
    HAS_SUBMITTED.set(true);
}

/// Runs `call`, and adds its waits to `counter`.
pub fn count_quorum_waits<F: Future>(
    counter: &Counter,
    mut call: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        HAS_SUBMITTED.set(false);
        let polled = call.as_mut().poll(context);
        if HAS_SUBMITTED.take() {
            counter.add_shared(1);
        }
        polled
    })
}
