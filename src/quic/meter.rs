//! Memory accounting with backpressure for the bytes buffered in send queues and frame readers.
//!
//! A task adds the bytes that it buffers to a [`Meter`], and removes them when it passes them on.
//! Meters form a hierarchy: the meter of each principal is a child of the node's meter.
//!
//! Adding never fails, and costs one atomic addition per level. For backpressure, a task calls
//! [`Meter::wait_for_capacity`] while a meter is full. A parent's limit applies only to children
//! above 1/16 of their own limit, so a few heavy users do not block the many light ones. Once the
//! root meter reaches eight times its limit, it is overloaded and all tasks wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// A memory budget: counts buffered bytes against a limit, optionally within a parent budget.
#[derive(Debug)]
pub struct Meter {
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    parent: Option<Arc<Meter>>,
    /// Notified when capacity is freed.
    capacity_freed: Notify,
    /// The number of tasks waiting for capacity. A task increments it before its final check of
    /// `bytes`, and `remove` reads it after subtracting, so no wakeup is lost.
    waiting: AtomicUsize,
    /// The bytes removed since waiters were last notified.
    freed: AtomicUsize,
    /// The single permit that lets one connection keep reading although the memory limit is hit.
    overdraft: Arc<Semaphore>,
}

impl Meter {
    /// Creates a root meter.
    pub fn new(bytes_max: usize) -> Arc<Meter> {
        Arc::new(Meter::with(bytes_max, None))
    }

    /// Creates a child meter, whose bytes also count toward `parent`.
    pub fn child_of(parent: &Arc<Meter>, bytes_max: usize) -> Arc<Meter> {
        Arc::new(Meter::with(bytes_max, Some(Arc::clone(parent))))
    }

    fn with(bytes_max: usize, parent: Option<Arc<Meter>>) -> Meter {
        Meter {
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(bytes_max),
            parent,
            capacity_freed: Notify::new(),
            waiting: AtomicUsize::new(0),
            freed: AtomicUsize::new(0),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// The limit in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Changes the limit, without waking the tasks that wait for capacity.
    pub fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// The lowest limit of this meter and its ancestors.
    pub fn effective_bytes_max(&self) -> usize {
        let inherited = self.parent.as_ref().map_or(usize::MAX, |it| it.effective_bytes_max());
        self.bytes_max().min(inherited)
    }

    /// The number of buffered bytes currently counted against the limit.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    /// Counts `bytes` of buffered data against the limits of this meter and its ancestors.
    pub fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Some(parent) = &self.parent {
            parent.add(bytes);
        }
    }

    /// Counts `bytes` against this meter's limit until the returned guard is dropped.
    pub fn track(self: &Arc<Meter>, bytes: usize) -> MeterGuard {
        self.add(bytes);
        MeterGuard { meter: Arc::clone(self), bytes }
    }

    /// Stops counting `bytes`, and wakes the tasks waiting for capacity once enough is freed.
    pub fn remove(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::SeqCst);
        debug_assert!(before >= bytes, "removing {bytes} bytes from a meter that holds {before}");
        if self.waiting.load(Ordering::SeqCst) > 0 {
            // Batch the wakeups, because each one makes every waiting task recheck the limit.
            let freed = self.freed.fetch_add(bytes, Ordering::Relaxed) + bytes;
            if freed >= self.bytes_max() / STEPS {
                self.notify();
            }
        }
        if let Some(parent) = &self.parent {
            parent.remove(bytes);
        }
    }

    /// Wakes the tasks that are waiting for capacity, so that they recheck the limit.
    pub fn notify(&self) {
        self.freed.store(0, Ordering::Relaxed);
        self.capacity_freed.notify_waiters();
    }

    /// The number of bytes that can still be buffered before this meter is full.
    pub fn available_bytes(&self) -> usize {
        let buffered = self.bytes();
        let own = self.bytes_max().saturating_sub(buffered);
        let allowance = (self.bytes_max() / STEPS).saturating_sub(buffered);
        self.parent.as_ref().map_or(own, |parent| own.min(parent.available_bytes().max(allowance)))
    }

    /// Whether a memory limit has been reached, so that callers must wait before buffering more.
    pub fn is_full(&self) -> bool {
        self.full().is_some()
    }

    /// Whether this meter or an ancestor holds at least this percentage of its limit.
    pub fn has_reached(&self, percent: usize) -> bool {
        self.bytes().saturating_mul(100) >= self.bytes_max().saturating_mul(percent)
            || self.parent.as_ref().is_some_and(|parent| parent.has_reached(percent))
    }

    /// Whether the root meter is so far over its limit that all callers must wait to buffer more.
    fn is_overloaded(&self) -> bool {
        let root = self.root();
        root.bytes() >= root.bytes_max().saturating_mul(OVERLOAD_FACTOR)
    }

    fn root(&self) -> &Meter {
        self.parent.as_ref().map_or(self, |parent| parent.root())
    }

    /// Returns the meter, this one or an ancestor, whose limit currently prevents buffering more.
    fn full(&self) -> Option<&Meter> {
        if self.is_overloaded() {
            return Some(self.root());
        }
        let buffered = self.bytes();
        if buffered >= self.bytes_max() {
            return Some(self);
        }
        self.parent
            .as_deref()
            .filter(|_| buffered >= self.bytes_max() / STEPS)
            .and_then(Meter::full)
    }

    /// Waits until the meter is no longer full.
    pub async fn wait_for_capacity(&self) {
        while let Some(full) = self.full() {
            let _waiting = WaiterGuard::new(&full.waiting);
            let mut notified = std::pin::pin!(full.capacity_freed.notified());
            notified.as_mut().enable();
            if !self.is_full() {
                return;
            }
            notified.await;
        }
    }

    /// Waits for a condition, which is checked whenever this meter has freed capacity.
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        let _waiting = WaiterGuard::new(&self.waiting);
        loop {
            let notified = self.capacity_freed.notified();
            if condition() {
                return;
            }
            notified.await;
        }
    }

    /// Acquires the single permit to keep reading although the meter is full, in FIFO order.
    /// Without it, partial frames could fill the meter so that none could ever complete.
    pub async fn acquire_overdraft(&self) -> OwnedSemaphorePermit {
        let overdraft = Arc::clone(&self.full().unwrap_or(self).overdraft);
        overdraft.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits until the meter is no longer full, or returns the overdraft permit if it comes first.
    pub async fn capacity_or_overdraft(&self) -> Option<OwnedSemaphorePermit> {
        tokio::select! {
            biased;
            () = self.wait_for_capacity() => None,
            permit = self.acquire_overdraft() => Some(permit),
        }
    }
}

/// A guard that counts bytes in a meter until it is dropped.
#[derive(Debug)]
pub struct MeterGuard {
    meter: Arc<Meter>,
    bytes: usize,
}

impl Drop for MeterGuard {
    fn drop(&mut self) {
        self.meter.remove(self.bytes);
    }
}

struct WaiterGuard<'a>(&'a AtomicUsize);

impl WaiterGuard<'_> {
    fn new(waiting: &AtomicUsize) -> WaiterGuard<'_> {
        waiting.fetch_add(1, Ordering::SeqCst);
        WaiterGuard(waiting)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A root meter is overloaded at this multiple of its limit.
const OVERLOAD_FACTOR: usize = 8;
/// Tasks waiting for capacity are woken each time 1/`STEPS` of a meter's limit has been freed.
const STEPS: usize = 16;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[test]
    fn a_child_counts_in_its_parent_and_light_users_are_not_blocked() {
        let node = Meter::new(1000);
        let greedy = Meter::child_of(&node, 1600);
        let modest = Meter::child_of(&node, 1600);
        greedy.add(1000);
        assert_eq!(node.bytes(), 1000);
        assert!(greedy.is_full() && !modest.is_full());
        assert_eq!((greedy.available_bytes(), modest.available_bytes()), (0, 100));
        modest.add(100);
        assert!(modest.is_full(), "it has reached the share allowed while the parent is full");
        greedy.remove(500);
        assert!(!modest.is_full() && !greedy.is_full());
        assert_eq!(greedy.available_bytes(), 400);
    }

    #[tokio::test]
    async fn a_waiter_resumes_when_enough_is_freed() {
        let node = Meter::new(1600);
        let own = Meter::child_of(&node, 3200);
        own.add(1600);
        let waiting = tokio::spawn({
            let own = Arc::clone(&own);
            async move { own.wait_for_capacity().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        own.remove(100);
        timeout(Duration::from_secs(5), waiting).await.expect("it resumes").expect("it ends");
        assert_eq!(node.waiting.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn light_users_wait_once_the_root_is_overloaded() {
        let node = Meter::new(100);
        let principal = Meter::child_of(&node, 1_000_000);
        let greedy = Meter::child_of(&principal, 1_000_000);
        let modest = Meter::child_of(&principal, 1_000_000);
        greedy.add(799);
        assert!(!modest.is_full() && !modest.is_overloaded());
        greedy.add(1);
        assert!(modest.is_full() && modest.is_overloaded());
        let waiting = tokio::spawn({
            let modest = Arc::clone(&modest);
            async move { modest.wait_for_capacity().await }
        });
        tokio::task::yield_now().await;
        greedy.remove(100);
        timeout(Duration::from_secs(5), waiting).await.expect("it resumes").expect("it ends");
    }

    #[tokio::test]
    async fn only_one_holder_has_the_overdraft_permit() {
        let own = Meter::child_of(&Meter::new(4000), 1000);
        own.add(1000);
        let first = own.acquire_overdraft().await;
        assert!(timeout(Duration::ZERO, own.acquire_overdraft()).await.is_err());
        drop(first);
        let next = timeout(Duration::from_secs(5), own.acquire_overdraft()).await;
        drop(next.expect("the next waiter gets the permit"));
    }
}
