//! Memory accounting with backpressure for the bytes held in queues and readers.
//!
//! A holder adds the bytes that it buffers to a [`Meter`], and removes them when it passes them on.
//! Meters form a hierarchy: a principal's meter is a child of the node's.
//!
//! Adding never fails, and costs one atomic addition per level. Instead, a holder calls
//! [`Meter::wait_for_capacity`] while a meter is full. A parent's limit applies only to children
//! above 1/16 of their own limit, so a few heavy users do not block the many light ones. Once the
//! root reaches eight times its limit, it is overloaded and all holders wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// A byte counter with a limit, optionally nested in a parent meter.
#[derive(Debug)]
pub struct Meter {
    bytes: AtomicUsize,
    bytes_max: usize,
    whole: Option<Arc<Meter>>,
    /// Notified when capacity is freed.
    room: Notify,
    /// The number of waiting holders. A holder increments it before its final check of `bytes`, and
    /// `remove` reads it after subtracting, so no wakeup is lost.
    waiting: AtomicUsize,
    /// The bytes removed since waiters were last notified.
    freed: AtomicUsize,
    /// The permit that lets one holder proceed although the meter is full.
    exceeding: Arc<Semaphore>,
    /// Notified when bytes are added while the meter is overloaded.
    crowd: Notify,
}

impl Meter {
    /// Creates a root meter.
    pub fn new(bytes_max: usize) -> Arc<Meter> {
        Arc::new(Meter::with(bytes_max, None))
    }

    /// Creates a child meter, whose bytes also count toward `parent`.
    pub fn part_of(whole: &Arc<Meter>, bytes_max: usize) -> Arc<Meter> {
        Arc::new(Meter::with(bytes_max, Some(Arc::clone(whole))))
    }

    fn with(bytes_max: usize, whole: Option<Arc<Meter>>) -> Meter {
        Meter {
            bytes: AtomicUsize::new(0),
            bytes_max,
            whole,
            room: Notify::new(),
            waiting: AtomicUsize::new(0),
            freed: AtomicUsize::new(0),
            exceeding: Arc::new(Semaphore::new(1)),
            crowd: Notify::new(),
        }
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The bytes currently held.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    pub fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        match &self.whole {
            Some(whole) => whole.add(bytes),
            None if self.is_crowded() => self.crowd.notify_waiters(),
            None => {}
        }
    }

    /// Adds `bytes` until the returned guard is dropped.
    pub fn weigh(self: &Arc<Meter>, bytes: usize) -> Weight {
        self.add(bytes);
        Weight { meter: Arc::clone(self), bytes }
    }

    /// Subtracts `bytes`, and wakes waiting holders once enough has been freed.
    pub fn remove(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::SeqCst);
        debug_assert!(before >= bytes, "removing {bytes} bytes from a meter that holds {before}");
        if self.waiting.load(Ordering::SeqCst) > 0 {
            // Batch the wakeups, because each one makes every waiting holder recheck.
            let freed = self.freed.fetch_add(bytes, Ordering::Relaxed) + bytes;
            if freed >= self.bytes_max / STEPS {
                self.ring();
            }
        }
        if let Some(whole) = &self.whole {
            whole.remove(bytes);
        }
    }

    /// Wakes waiting holders so that they recheck.
    pub fn ring(&self) {
        self.freed.store(0, Ordering::Relaxed);
        self.room.notify_waiters();
    }

    /// The bytes that can still be added before a holder must wait.
    pub fn room_bytes(&self) -> usize {
        let held = self.bytes();
        let own = self.bytes_max.saturating_sub(held);
        let little = (self.bytes_max / STEPS).saturating_sub(held);
        self.whole.as_ref().map_or(own, |whole| own.min(whole.room_bytes().max(little)))
    }

    /// Whether a holder must wait before it adds bytes.
    pub fn is_full(&self) -> bool {
        self.full().is_some()
    }

    /// Whether the root meter is so far over its limit that even light users must wait.
    pub fn is_crowded(&self) -> bool {
        let outermost = self.outermost();
        outermost.bytes() >= outermost.bytes_max.saturating_mul(CROWD)
    }

    /// Waits until the root meter is overloaded.
    pub async fn crowded(&self) {
        let mut rung = std::pin::pin!(self.outermost().crowd.notified());
        rung.as_mut().enable();
        if !self.is_crowded() {
            rung.await;
        }
    }

    fn outermost(&self) -> &Meter {
        self.whole.as_ref().map_or(self, |whole| whole.outermost())
    }

    /// Returns the meter that blocks this holder: this meter or one of its ancestors.
    fn full(&self) -> Option<&Meter> {
        if self.is_crowded() {
            return Some(self.outermost());
        }
        let held = self.bytes();
        if held >= self.bytes_max {
            return Some(self);
        }
        self.whole.as_deref().filter(|_| held >= self.bytes_max / STEPS).and_then(Meter::full)
    }

    /// Waits until the meter is no longer full.
    pub async fn room(&self) {
        while let Some(full) = self.full() {
            let _waiting = Waiting::new(&full.waiting);
            let mut rung = std::pin::pin!(full.room.notified());
            rung.as_mut().enable();
            if !self.is_full() {
                return;
            }
            rung.await;
        }
    }

    /// Acquires the permit to proceed although the meter is full. One holder at a time has it, in
    /// FIFO order. Without it, holders of partial frames would deadlock.
    pub async fn exceed(&self) -> OwnedSemaphorePermit {
        let exceeding = Arc::clone(&self.full().unwrap_or(self).exceeding);
        exceeding.acquire_owned().await.expect("the semaphore is never closed")
    }
}

/// A guard that counts bytes in a meter until it is dropped.
#[derive(Debug)]
pub struct Weight {
    meter: Arc<Meter>,
    bytes: usize,
}

impl Drop for Weight {
    fn drop(&mut self) {
        self.meter.remove(self.bytes);
    }
}

struct Waiting<'a>(&'a AtomicUsize);

impl Waiting<'_> {
    fn new(waiting: &AtomicUsize) -> Waiting<'_> {
        waiting.fetch_add(1, Ordering::SeqCst);
        Waiting(waiting)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A root meter is overloaded at this multiple of its limit.
const CROWD: usize = 8;
/// Waiters are woken each time the limit divided by this has been freed.
const STEPS: usize = 16;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[test]
    fn a_part_counts_in_the_whole_and_little_is_never_stopped_by_others() {
        let node = Meter::new(1000);
        let (greedy, modest) = (Meter::part_of(&node, 1600), Meter::part_of(&node, 1600));
        greedy.add(1000);
        assert_eq!(node.bytes(), 1000);
        assert!(greedy.is_full() && !modest.is_full());
        assert_eq!((greedy.room_bytes(), modest.room_bytes()), (0, 100));
        modest.add(100);
        assert!(modest.is_full(), "it has reached the share allowed while the parent is full");
        greedy.remove(500);
        assert!(!modest.is_full() && !greedy.is_full());
        assert_eq!(greedy.room_bytes(), 400);
    }

    #[tokio::test]
    async fn who_waits_goes_on_when_enough_was_given_back() {
        let node = Meter::new(1600);
        let own = Meter::part_of(&node, 3200);
        own.add(1600);
        let waiting = tokio::spawn({
            let own = Arc::clone(&own);
            async move { own.room().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        own.remove(100);
        timeout(Duration::from_secs(5), waiting).await.expect("it resumes").expect("it ends");
        assert_eq!(node.waiting.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn once_it_is_crowded_holders_of_little_wait_too() {
        let node = Meter::new(100);
        let principal = Meter::part_of(&node, 1_000_000);
        let (greedy, modest) =
            (Meter::part_of(&principal, 1_000_000), Meter::part_of(&principal, 1_000_000));
        greedy.add(799);
        assert!(!modest.is_full() && !modest.is_crowded());
        let crowded = tokio::spawn({
            let modest = Arc::clone(&modest);
            async move { modest.crowded().await }
        });
        tokio::task::yield_now().await;
        greedy.add(1);
        timeout(Duration::from_secs(5), crowded).await.expect("it is notified").expect("it ends");
        assert!(modest.is_full() && modest.is_crowded());
        let waiting = tokio::spawn({
            let modest = Arc::clone(&modest);
            async move { modest.room().await }
        });
        tokio::task::yield_now().await;
        greedy.remove(100);
        timeout(Duration::from_secs(5), waiting).await.expect("it resumes").expect("it ends");
    }

    #[tokio::test]
    async fn one_at_a_time_goes_on_although_it_is_full() {
        let own = Meter::part_of(&Meter::new(4000), 1000);
        own.add(1000);
        let first = own.exceed().await;
        assert!(timeout(Duration::ZERO, own.exceed()).await.is_err());
        drop(first);
        let next = timeout(Duration::from_secs(5), own.exceed()).await;
        drop(next.expect("the next waiter gets the permit"));
    }
}
