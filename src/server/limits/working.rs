//! Working memory for reads that cannot be streamed from the store.
//!
//! A request reserves its memory before it allocates any. Reservations are granted in arrival
//! order. One that exceeds the whole pool borrows the rest from the store's unused share, and is
//! rejected if that is too small.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::client_memory::ClientMemory;
use crate::quic::MeterGuard;

/// The node-wide pool of working memory.
pub struct WorkingMemory {
    /// One permit per KiB.
    permits: Arc<Semaphore>,
    waiters: AtomicUsize,
    lender: Arc<ClientMemory>,
    bytes_max: usize,
}

/// Working memory that one request holds until it drops this value.
#[derive(Debug, Default)]
pub struct Reservation {
    permit: Option<OwnedSemaphorePermit>,
    borrowed: Option<MeterGuard>,
    bytes: usize,
}

/// A request needs more working memory than the node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExceedsPool {
    pub bytes: usize,
    pub bytes_max: usize,
}

impl WorkingMemory {
    pub(crate) fn new(bytes_max: usize, lender: &Arc<ClientMemory>) -> WorkingMemory {
        let permits = Arc::new(Semaphore::new(bytes_max.div_ceil(KIB)));
        WorkingMemory { permits, waiters: 0.into(), lender: Arc::clone(lender), bytes_max }
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Whether a request is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }

    /// Reserves memory that only makes a request faster, if half of the pool then remains free.
    pub fn try_reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        let permits = u32::try_from(bytes.div_ceil(KIB)).ok()?;
        let permit = Arc::clone(&self.permits).try_acquire_many_owned(permits).ok()?;
        let is_spare = self.permits.available_permits() * KIB >= self.bytes_max / 2;
        is_spare.then_some(Reservation { permit: Some(permit), borrowed: None, bytes })
    }

    /// Waits until `reservation` covers `bytes` in total.
    ///
    /// # Errors
    /// If the pool is smaller than `bytes`, and the rest cannot be borrowed.
    pub async fn reserve(
        &self,
        reservation: &mut Reservation,
        bytes: usize,
    ) -> Result<(), ExceedsPool> {
        if bytes <= reservation.bytes() {
            return Ok(());
        }
        let exceeds = ExceedsPool { bytes, bytes_max: self.bytes_max };
        if bytes > self.bytes_max && !reservation.is_held() {
            // Do not wait for a reservation that cannot succeed.
            self.lender.can_lend(bytes - self.bytes_max).then_some(()).ok_or(exceeds)?;
        }
        let held = reservation.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let more = bytes.min(self.bytes_max).div_ceil(KIB) - held;
        let more = u32::try_from(more).map_err(|_| exceeds)?;
        self.waiters.fetch_add(1, Ordering::Relaxed);
        scopeguard::defer! { self.waiters.fetch_sub(1, Ordering::Relaxed); }
        let permit = Arc::clone(&self.permits).acquire_many_owned(more).await;
        let permit = permit.expect("the semaphore is never closed");
        if bytes > self.bytes_max {
            reservation.borrowed = None;
            reservation.borrowed = Some(self.lender.borrow(bytes - self.bytes_max).ok_or(exceeds)?);
        }
        reservation.bytes = bytes;
        match &mut reservation.permit {
            Some(held) => held.merge(permit),
            None => reservation.permit = Some(permit),
        }
        Ok(())
    }
}

impl Reservation {
    /// Whether the request holds memory of the pool. If so, waiting for more could deadlock.
    pub fn is_held(&self) -> bool {
        self.permit.is_some()
    }

    /// The memory that the request may use.
    pub fn bytes(&self) -> usize {
        self.bytes.max(UNRESERVED_BYTES)
    }
}

const KIB: usize = 1 << 10;
/// A request may use this much without a reservation, so that small reads never wait.
const UNRESERVED_BYTES: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_pool_has_waiters_only_while_a_request_waits() {
        let lender = ClientMemory::new(crate::server::MemoryBudget::AMPLE, 0);
        let pool = WorkingMemory::new(1 << 20, &lender);
        let (mut first, mut second) = Default::default();
        pool.reserve(&mut first, 1 << 20).await.unwrap();
        assert!(!pool.has_waiters());
        let mut waiting = Box::pin(pool.reserve(&mut second, 1 << 20));
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err());
        assert!(pool.has_waiters());
        drop(waiting);
        assert!(!pool.has_waiters());
    }

    #[test]
    fn only_half_of_the_pool_is_spare() {
        let lender = ClientMemory::new(crate::server::MemoryBudget::AMPLE, 0);
        let pool = WorkingMemory::new(1 << 20, &lender);
        assert!(pool.try_reserve_spare(513 << 10).is_none());
        let _half = pool.try_reserve_spare(512 << 10).unwrap();
        assert!(pool.try_reserve_spare(1).is_none());
    }

    #[tokio::test]
    async fn a_reservation_waits_for_others_and_one_above_the_pool_must_borrow() {
        let lender = ClientMemory::new(crate::server::MemoryBudget::AMPLE, u64::MAX);
        let pool = WorkingMemory::new(1 << 20, &lender);
        let [mut first, mut second, mut small] = [(); 3].map(|()| Reservation::default());
        pool.reserve(&mut first, 100 << 10).await.unwrap();
        pool.reserve(&mut first, 1 << 20).await.unwrap();
        assert!(timeout(Duration::ZERO, pool.reserve(&mut second, 64 << 10)).await.is_err());
        pool.reserve(&mut small, UNRESERVED_BYTES).await.unwrap();
        drop(first);
        pool.reserve(&mut second, 64 << 10).await.unwrap();
        let exceeds = ExceedsPool { bytes: 2 << 20, bytes_max: 1 << 20 };
        assert_eq!(pool.reserve(&mut second, 2 << 20).await, Err(exceeds));
        lender.set_store_bytes(0);
        pool.reserve(&mut second, 2 << 20).await.unwrap();
        assert_eq!(lender.meter.bytes(), 1 << 20);
    }
}
