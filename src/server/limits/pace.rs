//! Limits the share of the node's thread that is spent on watch responses.
//!
//! A frontend acquires a [`Permit`] before it builds a response with events, and releases it
//! afterwards. Only the responses that are built on the node's thread are paced.
//!
//! Watch responses use at most a fixed fraction of CPU time, and watches are served in FIFO order.
//! Unused time accumulates for a short burst, so an idle node responds immediately. Under load a
//! watch waits longer, so its next response batches more events at a lower cost per event.

use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::sleep_until;

use crate::lock::Mutex;

/// The CPU rate limiter shared by all watches.
pub(crate) struct Pacer {
    /// Permits, granted in FIFO order.
    permits: Semaphore,
    share: Mutex<CpuBudget>,
    node_thread: ThreadId,
}

/// A permit to build one watch response.
pub struct Permit<'a> {
    /// The budget that is charged, if any.
    share: Option<&'a Mutex<CpuBudget>>,
    _permit: SemaphorePermit<'a>,
}

impl Pacer {
    /// Must be called on the node's thread.
    pub(crate) fn new() -> Pacer {
        let share = Mutex::new(CpuBudget::new(CpuSample::now()));
        Pacer { permits: Semaphore::new(PERMITS_MAX), share, node_thread: thread::current().id() }
    }

    /// Waits until earlier watches have been served and CPU budget is available.
    pub(crate) async fn acquire(&self) -> Permit<'_> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        if thread::current().id() != self.node_thread {
            return Permit { share: None, _permit: permit };
        }
        loop {
            let started = self.share.lock().start(CpuSample::now());
            match started {
                Ok(()) => return Permit { share: Some(&self.share), _permit: permit },
                Err(until) => sleep_until(until.into()).await,
            }
        }
    }
}

impl Permit<'_> {
    /// Releases the permit after yielding to other tasks, so that the time QUIC spends sending the
    /// response is also charged.
    pub async fn end(self) {
        yield_now().await;
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        if let Some(share) = self.share {
            share.lock().end(CpuSample::now());
        }
    }
}

/// An instant, with the CPU time that the node's thread had consumed by then.
#[derive(Clone, Copy, Debug)]
struct CpuSample {
    at: Instant,
    busy: Duration,
}

impl CpuSample {
    fn now() -> CpuSample {
        let busy = clock_gettime(ClockId::ThreadCPUTime);
        let busy = Duration::new(busy.tv_sec as u64, busy.tv_nsec as u32);
        CpuSample { at: Instant::now(), busy }
    }
}

/// The CPU time used to build watch responses. Concurrent responses are not counted twice.
#[derive(Debug)]
struct CpuBudget {
    active: usize,
    /// The CPU sample up to which usage has been accounted for in `next_allowed`.
    counted: CpuSample,
    /// The earliest time at which the usage so far is within the allowed CPU share.
    next_allowed: Instant,
}

impl CpuBudget {
    fn new(now: CpuSample) -> CpuBudget {
        CpuBudget { active: 0, counted: now, next_allowed: now.at }
    }

    /// Starts counting CPU time for one watch response.
    ///
    /// # Errors
    /// If the budget is exhausted, returns the time to wait until.
    fn start(&mut self, now: CpuSample) -> Result<(), Instant> {
        self.count(now);
        if self.next_allowed > now.at {
            return Err(self.next_allowed);
        }
        self.active += 1;
        Ok(())
    }

    fn end(&mut self, now: CpuSample) {
        self.count(now);
        self.active -= 1;
    }

    fn count(&mut self, now: CpuSample) {
        if self.active > 0 {
            let oldest = self.counted.at.checked_sub(BURST_CREDIT_MAX).unwrap_or(self.counted.at);
            let taken = now.busy.saturating_sub(self.counted.busy);
            self.next_allowed = self.next_allowed.max(oldest) + taken * SHARE_DIVISOR;
        }
        self.counted = now;
    }
}

/// Watch responses may use 1 / `SHARE_DIVISOR` of the node thread's time.
const SHARE_DIVISOR: u32 = 8;
/// Maximum idle time for which unused CPU budget accumulates, to allow a later burst.
const BURST_CREDIT_MAX: Duration = Duration::from_millis(100);
/// Maximum number of watch responses built together. QUIC packs them into shared datagrams, and an
/// arriving write waits for at most this many.
const PERMITS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    impl CpuSample {
        /// Simulates 1 ms of work on this thread, while other threads use the CPU for another 1 ms.
        fn work(&mut self) {
            self.busy += MS;
            self.at += 2 * MS;
        }
    }

    #[test]
    fn responses_use_no_more_than_their_cpu_share() {
        let start = CpuSample::now();
        let mut share = CpuBudget::new(start);
        let mut now = start;
        while now.at < start.at + 1000 * MS {
            match share.start(now) {
                Ok(()) => {
                    // A permit held at the same time as another one uses no additional CPU budget.
                    share.start(now).unwrap();
                    now.work();
                    share.end(now);
                    share.end(now);
                }
                Err(until) => now.at = until,
            }
        }
        let busy = now.busy - start.busy;
        let allowed = 1000 * MS / SHARE_DIVISOR;
        assert!(busy >= allowed && busy <= allowed + MS, "{busy:?}");
    }

    #[test]
    fn a_burst_may_use_the_credit_from_idle_time() {
        let mut now = CpuSample::now();
        let mut share = CpuBudget::new(now);
        now.at += 100 * BURST_CREDIT_MAX;
        let rested = now;
        while share.start(now).is_ok() {
            now.work();
            share.end(now);
        }
        let burst = now.busy - rested.busy;
        assert!(
            burst >= BURST_CREDIT_MAX / SHARE_DIVISOR
                && burst <= BURST_CREDIT_MAX / (SHARE_DIVISOR - 2) + MS,
            "{burst:?}"
        );
    }
}
