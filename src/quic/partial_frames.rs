//! Limits the memory that one connection holds in partially received frames.
//!
//! Each reader of the connection counts its bytes here and in the principal's [`Meter`]. While that
//! meter is full, an overdraft permit lets one connection at a time keep reading.
//!
//! The permit covers all streams of the connection, because they share a flow-control window:
//! unread bytes on some streams could fill it and keep the others from completing a frame. It is
//! released once the connection holds no more than when it acquired the permit, so overdrafts never
//! accumulate. A connection that holds few bytes needs no permit, so small requests never wait
//! behind the large requests of other connections.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::meter::Meter;
use crate::lock::Mutex;
use crate::proto::limits::{LARGE_BYTES, PENDING_LARGE_BYTES_MAX};

/// Accounts for the partially received frames of one connection.
#[derive(Debug)]
pub struct PartialFrames {
    meter: Arc<Meter>,
    bytes: AtomicUsize,
    /// Whether the connection holds the permit to exceed the memory limit. Readable without a lock.
    has_overdraft: AtomicBool,
    overdraft: Mutex<Option<Overdraft>>,
    /// Whether the connection has closed. Its readers then ignore the limit, and read the error.
    has_ended: AtomicBool,
    /// Notified when waiting readers of this connection must recheck whether they may read.
    changed: Notify,
}

#[derive(Debug)]
struct Overdraft {
    _permit: OwnedSemaphorePermit,
    /// The connection's buffered bytes when it acquired the permit to exceed the memory limit.
    bytes: usize,
}

impl PartialFrames {
    /// Creates the accounting for a connection. `meter` counts its principal's partial frames.
    pub fn new(meter: Arc<Meter>) -> Arc<PartialFrames> {
        Arc::new(PartialFrames {
            meter,
            bytes: AtomicUsize::new(0),
            has_overdraft: AtomicBool::new(false),
            overdraft: Mutex::default(),
            has_ended: AtomicBool::new(false),
            changed: Notify::new(),
        })
    }

    /// Marks the connection as closed, and unblocks all its readers so that they notice.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Whether a stream reader that has buffered `own_bytes` of a frame may keep reading. With the
    /// permit to exceed the memory limit, the other streams may together buffer up to that limit,
    /// and at least what a client sends at a time, or its requests would block each other.
    pub(super) fn may_read(&self, own_bytes: usize) -> bool {
        if !self.meter.is_full() || self.has_ended.load(Ordering::SeqCst) {
            return true;
        }
        let bytes = self.bytes.load(Ordering::SeqCst);
        let others = bytes.saturating_sub(own_bytes);
        let others_max = self.meter.bytes_max().max(PENDING_LARGE_BYTES_MAX + LARGE_BYTES);
        bytes < LARGE_BYTES || (self.has_overdraft.load(Ordering::SeqCst) && others < others_max)
    }

    /// Waits until a stream reader that has buffered `own_bytes` may keep reading. Only a reader in
    /// mid-frame requests the permit to exceed the memory limit, as others may have no data coming.
    pub(super) async fn wait_for_capacity(&self, own_bytes: usize) {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.may_read(own_bytes) {
                return;
            }
            let needs_permit = own_bytes > 0 && !self.has_overdraft.load(Ordering::SeqCst);
            tokio::select! {
                () = changed => {}
                () = self.meter.wait_for_capacity() => {}
                permit = self.meter.acquire_overdraft(), if needs_permit => {
                    self.start_overdraft(permit);
                }
            }
        }
    }

    fn start_overdraft(&self, permit: OwnedSemaphorePermit) {
        let bytes = self.bytes.load(Ordering::SeqCst);
        let mut overdraft = self.overdraft.lock();
        *overdraft = Some(Overdraft { _permit: permit, bytes });
        self.has_overdraft.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Records that a stream reader's partial frame has changed from `before` to `now` bytes.
    pub(super) fn count(&self, before: usize, now: usize) {
        if now > before {
            self.bytes.fetch_add(now - before, Ordering::SeqCst);
            self.meter.add(now - before);
        } else if now < before {
            self.bytes.fetch_sub(before - now, Ordering::SeqCst);
            self.meter.remove(before - now);
            self.changed.notify_waiters();
        }
    }

    /// Releases the permit to exceed the memory limit, once the excess bytes have been freed.
    pub(super) fn settle(&self) {
        if !self.has_overdraft.load(Ordering::SeqCst) {
            return;
        }
        let mut overdraft = self.overdraft.lock();
        let bytes = self.bytes.load(Ordering::SeqCst);
        if overdraft.as_ref().is_some_and(|it| bytes <= it.bytes) || !self.meter.is_full() {
            self.has_overdraft.store(false, Ordering::SeqCst);
            *overdraft = None;
            self.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Two connections whose partial frames together reach their shared memory limit.
    fn full() -> [Arc<PartialFrames>; 2] {
        let meter = Meter::new(10 * MIB);
        let both = [(); 2].map(|()| PartialFrames::new(Arc::clone(&meter)));
        both.iter().for_each(|it| it.count(0, 5 * MIB));
        both
    }

    async fn can_read(connection: &PartialFrames, own_bytes: usize) -> bool {
        timeout(Duration::ZERO, connection.wait_for_capacity(own_bytes)).await.is_ok()
    }

    #[tokio::test]
    async fn the_overdraft_covers_all_streams_until_it_is_repaid() {
        let [first, second] = full();
        assert!(!can_read(&first, 0).await, "a reader between two frames may have nothing to read");
        assert!(can_read(&first, 5 * MIB).await && can_read(&first, 0).await);
        assert!(!can_read(&second, 5 * MIB).await);
        // Meanwhile, another stream of the first connection starts a frame.
        first.count(0, 6 * MIB);
        first.count(5 * MIB, 0);
        first.settle();
        assert!(can_read(&first, 6 * MIB).await && !can_read(&second, 5 * MIB).await);
        first.count(6 * MIB, 5 * MIB);
        first.settle();
        assert!(can_read(&second, 5 * MIB).await && !can_read(&first, 5 * MIB).await);
    }

    #[tokio::test]
    async fn an_overdraft_is_at_most_the_limit_plus_one_frame() {
        let [first, _second] = full();
        assert!(can_read(&first, 5 * MIB).await);
        first.count(0, 10 * MIB);
        assert!(!first.may_read(5 * MIB), "the other streams are at the limit");
        assert!(first.may_read(10 * MIB), "one frame may be longer than the limit");
        assert!(!first.may_read(0));
    }

    #[tokio::test]
    async fn the_large_requests_of_one_client_complete_under_a_lower_limit() {
        let connection = PartialFrames::new(Meter::new(PENDING_LARGE_BYTES_MAX / 2));
        connection.count(0, PENDING_LARGE_BYTES_MAX);
        assert!(can_read(&connection, PENDING_LARGE_BYTES_MAX / 16).await);
    }

    #[tokio::test]
    async fn readers_of_a_closed_connection_are_unblocked() {
        let [first, _second] = full();
        assert!(can_read(&first, 5 * MIB).await);
        // Two streams each buffer as much as the memory limit, so each blocks the other.
        first.count(0, 10 * MIB);
        first.count(5 * MIB, 10 * MIB);
        assert!(!can_read(&first, 10 * MIB).await);
        first.end();
        assert!(can_read(&first, 10 * MIB).await);
    }

    #[tokio::test]
    async fn a_waiting_reader_resumes_when_its_connection_gets_the_permit() {
        let [first, _second] = full();
        let waiting = tokio::spawn({
            let first = Arc::clone(&first);
            async move { first.wait_for_capacity(0).await }
        });
        tokio::task::yield_now().await;
        assert!(can_read(&first, 5 * MIB).await);
        timeout(Duration::from_secs(5), waiting).await.expect("it is notified").expect("it ends");
    }

    #[tokio::test]
    async fn a_connection_that_holds_little_is_always_read() {
        let [first, _second] = full();
        let third = PartialFrames::new(Arc::clone(&first.meter));
        assert!(third.may_read(0));
        third.count(0, LARGE_BYTES);
        assert!(!third.may_read(LARGE_BYTES));
    }
}
