//! Shared sessions, one per principal, for clients whose protocol has none.
//!
//! # Invariants
//!
//! - A disconnected client leaves only an idle session behind, which its next connection reuses.
//! - A sequence number is less than `SESSION_IN_FLIGHT_MAX` above the lowest pending one, because
//!   the cluster keeps all later outcomes (Raft thesis 6.3). Limiting only the number of pending
//!   writes would not suffice: a retried write could find the session full of later writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{Mutex as Queue, Notify, OnceCell};

use crate::lock::Mutex;
use crate::proto::command::{Principal, SessionId};
use crate::proto::limits::SESSION_IN_FLIGHT_MAX;

/// The shared sessions, keyed by principal.
#[derive(Default)]
pub(crate) struct SessionPool(Mutex<BTreeMap<Principal, Arc<SharedSession>>>);

/// The session of one principal.
#[derive(Default)]
pub(crate) struct SharedSession {
    /// The session ID. The first write opens the session.
    pub(crate) id: OnceCell<SessionId>,
    sequences: Mutex<SequenceWindow>,
    /// Orders the writes that are waiting for a sequence number.
    queue: Queue<()>,
    /// Notified when completed writes make a new sequence number available.
    moved: Notify,
}

#[derive(Default)]
struct SequenceWindow {
    last: u64,
    /// Sequence numbers of the writes in flight.
    open: BTreeSet<u64>,
}

/// A write's sequence number, which counts as in flight in its session until dropped.
pub(crate) struct SequenceGuard<'a> {
    shared: &'a SharedSession,
    pub(crate) seq: u64,
    pub(crate) acked_below: u64,
}

impl SessionPool {
    pub(crate) fn of(&self, principal: Principal) -> Arc<SharedSession> {
        let mut all = self.0.lock();
        if all.len() >= POOLED_MAX && !all.contains_key(&principal) {
            all.retain(|_, shared| Arc::strong_count(shared) > 1);
        }
        Arc::clone(all.entry(principal).or_default())
    }

    /// Discards a session that the store no longer knows. The next write opens a new one.
    pub(crate) fn forget(&self, principal: Principal, shared: &Arc<SharedSession>) {
        let mut all = self.0.lock();
        if all.get(&principal).is_some_and(|known| Arc::ptr_eq(known, shared)) {
            all.remove(&principal);
        }
    }
}

impl SharedSession {
    /// Allocates the next sequence number, waiting while it is too far above the lowest in flight.
    pub(crate) async fn next_sequence(&self) -> SequenceGuard<'_> {
        let _first = self.queue.lock().await;
        loop {
            if let Some(number) = self.take() {
                return number;
            }
            self.moved.notified().await;
        }
    }

    fn take(&self) -> Option<SequenceGuard<'_>> {
        let mut numbers = self.sequences.lock();
        if numbers.is_full() {
            return None;
        }
        numbers.last += 1;
        let seq = numbers.last;
        numbers.open.insert(seq);
        let acked_below = *numbers.open.first().expect("`seq` was just inserted into `open`");
        Some(SequenceGuard { shared: self, seq, acked_below })
    }
}

impl SequenceWindow {
    fn is_full(&self) -> bool {
        let lowest = self.open.first();
        lowest.is_some_and(|lowest| self.last - lowest + 1 >= SESSION_IN_FLIGHT_MAX as u64)
    }
}

impl Drop for SequenceGuard<'_> {
    fn drop(&mut self) {
        let mut numbers = self.shared.sequences.lock();
        let was_full = numbers.is_full();
        numbers.open.remove(&self.seq);
        if was_full && !numbers.is_full() {
            self.shared.moved.notify_one();
        }
    }
}

/// Number of pooled sessions above which idle ones are discarded.
const POOLED_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use tokio::task::yield_now;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_retried_write_blocks_the_window_although_later_writes_complete() {
        let shared = SharedSession::default();
        let refused = shared.next_sequence().await;
        for _ in 1..SESSION_IN_FLIGHT_MAX {
            drop(shared.next_sequence().await);
        }
        // Reset Tokio's cooperative budget, which the lock acquisitions above have used up.
        yield_now().await;
        let mut next = pin!(shared.next_sequence());
        assert!(timeout(Duration::ZERO, &mut next).await.is_err());
        drop(refused);
        assert_eq!(next.await.seq, SESSION_IN_FLIGHT_MAX as u64 + 1);
    }
}
