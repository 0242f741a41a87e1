//! Allocates the sequence numbers of a session, which the cluster uses to deduplicate writes.
//!
//! Each write takes a unique number, starting at 1, and retires it on completion. Every attempt
//! carries `acked_below`, the lowest number that is still pending.
//!
//! A new number must be less than `SESSION_IN_FLIGHT_MAX` above the lowest pending one, because the
//! cluster caches a response for every number from there on. The limit therefore applies to the
//! width of the window, not to the count of pending writes (Raft thesis 6.3).

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::{OnceCell, Semaphore};

use crate::client::connections::timeline::Binding;
use crate::lock::Mutex;
use crate::proto::command::SessionId;
use crate::proto::limits::{SESSION_IN_FLIGHT_MAX, SMALL_BYTES};

/// The current session for one class of writes, which is opened on first use.
pub(in crate::client) type SessionSlot = Mutex<Arc<OnceCell<Arc<Session>>>>;

/// The sessions of a client. Small writes have their own, because a slow bulk write would keep the
/// window of a shared session from advancing.
#[derive(Debug, Default)]
pub(in crate::client) struct Sessions {
    pub(in crate::client) small: SessionSlot,
    pub(in crate::client) bulk: SessionSlot,
}

impl Sessions {
    pub(in crate::client) fn for_write(&self, bytes: usize) -> &SessionSlot {
        if bytes <= SMALL_BYTES { &self.small } else { &self.bulk }
    }
}

/// One open session of this client.
#[derive(Debug)]
pub(in crate::client) struct Session {
    /// The session ID, assigned by the cluster.
    pub(in crate::client) id: SessionId,
    /// The timeline in which the ID is this session's. In another, it may be any client's.
    pub(in crate::client) binding: Binding,
    window: Mutex<Window>,
    /// One permit for each number by which the window can grow.
    free_numbers: Semaphore,
}

impl Session {
    pub(in crate::client) fn new(id: SessionId, binding: Binding) -> Session {
        Session {
            id,
            binding,
            window: Mutex::default(),
            free_numbers: Semaphore::new(SESSION_IN_FLIGHT_MAX),
        }
    }

    /// Allocates the next sequence number, waiting in arrival order while the window is full. The
    /// number is pending until the result is dropped.
    pub(in crate::client) async fn take(self: &Arc<Self>) -> Seq {
        self.free_numbers.acquire().await.expect("the semaphore is never closed").forget();
        Seq { session: Arc::clone(self), number: self.window.lock().take() }
    }
}

/// The session sequence number of one write. Dropping it marks the number as no longer pending: the
/// write has completed or was canceled, and is never sent again.
#[derive(Debug)]
pub(in crate::client) struct Seq {
    pub(in crate::client) session: Arc<Session>,
    pub(in crate::client) number: u64,
}

impl Seq {
    /// The session's lowest pending sequence number, which is at most `self.number`.
    pub(in crate::client) fn acked_below(&self) -> u64 {
        self.session.window.lock().lowest()
    }
}

impl Drop for Seq {
    fn drop(&mut self) {
        let freed = self.session.window.lock().retire(self.number);
        self.session.free_numbers.add_permits(freed);
    }
}

/// The sequence numbers from the lowest pending one to the last one allocated.
///
/// # Invariants
/// - `done[i]` is true if number `retired + 1 + i` has completed.
/// - The front of `done`, if any, is `false`.
#[derive(Debug, Default)]
struct Window {
    retired: u64,
    done: VecDeque<bool>,
}

impl Window {
    fn lowest(&self) -> u64 {
        self.retired + 1
    }

    fn take(&mut self) -> u64 {
        assert!(self.done.len() < SESSION_IN_FLIGHT_MAX, "the window is full");
        self.done.push_back(false);
        self.retired + self.done.len() as u64
    }

    /// Marks a sequence number as completed. Returns by how much the lowest pending one advanced.
    fn retire(&mut self, number: u64) -> usize {
        assert!(number > self.retired, "sequence {number} done twice (lowest: {})", self.lowest());
        let at = (number - self.lowest()) as usize;
        assert!(at < self.done.len(), "sequence number {number} was never allocated");
        self.done[at] = true;
        let before = self.retired;
        while self.done.front() == Some(&true) {
            self.done.pop_front();
            self.retired += 1;
        }
        (self.retired - before) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_reported_bound_is_the_lowest_pending_number() {
        let session = Arc::new(Session::new(SessionId(9), Binding::default()));
        let one = session.take().await;
        let two = session.take().await;
        let three = session.take().await;
        assert_eq!((one.number, two.number, three.number), (1, 2, 3));
        drop(two);
        assert_eq!(three.acked_below(), 1);
        drop(one);
        assert_eq!(three.acked_below(), 3);
    }

    #[tokio::test]
    async fn a_stuck_write_blocks_the_window_even_if_later_ones_complete() {
        let session = Arc::new(Session::new(SessionId(9), Binding::default()));
        let stuck = session.take().await;
        for _ in 1..SESSION_IN_FLIGHT_MAX {
            drop(session.take().await);
        }
        let waiting = tokio::spawn({
            let session = Arc::clone(&session);
            async move { session.take().await.number }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(stuck);
        assert_eq!(waiting.await.unwrap(), SESSION_IN_FLIGHT_MAX as u64 + 1);
    }
}
