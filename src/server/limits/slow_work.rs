//! The pool for requests that would block an event loop, because they need much CPU time or wait
//! for a disk.
//!
//! Each class of work has its own threads and waits in arrival order, so a flood of one class
//! delays neither another class nor the node's event loop. Work keeps its permit until it returns,
//! even if the client cancels the request.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::server::MemoryBudget;
use crate::{cpus, task};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkClass {
    /// Visits many keys.
    LongRead,
    /// Compares or sorts many values. It holds up to two that no response accounts for.
    ValueScan,
    /// Reads the entire store, for a hash or an etcd snapshot.
    FullScan,
    /// Measures the data by prefix.
    Measurement,
    /// Reads a page of values from files.
    FileRead,
    /// Computes a bcrypt hash.
    Password,
    /// Sends an etcd snapshot, and mostly waits for the client.
    Transfer,
    /// Converts a long message to JSON.
    Json,
}

/// A handle to the node's pool.
#[derive(Clone)]
pub struct SlowWork {
    /// Indexed by class.
    permits: [Arc<Semaphore>; WorkClass::ALL.len()],
}

/// The permission to occupy one thread.
pub struct WorkPermit {
    _permit: OwnedSemaphorePermit,
}

impl WorkClass {
    const ALL: [WorkClass; 8] = {
        use WorkClass::*;
        [LongRead, ValueScan, FullScan, Measurement, FileRead, Password, Transfer, Json]
    };

    fn threads(self, memory: MemoryBudget, cpus: usize) -> usize {
        // Half of the CPUs remain for other requests.
        let cpus = (cpus / 2).clamp(2, CPUS_MAX);
        let readers = cpus.min((memory.total() / MEMORY_PER_READER) as usize).max(2);
        match self {
            WorkClass::LongRead => 2 * readers,
            WorkClass::ValueScan => readers,
            WorkClass::FullScan => 2,
            WorkClass::Measurement => 1,
            WorkClass::FileRead => 4 * readers,
            WorkClass::Password => cpus,
            WorkClass::Transfer => 64,
            WorkClass::Json => 4,
        }
    }
}

impl SlowWork {
    pub(crate) fn new(memory: MemoryBudget) -> SlowWork {
        let cpus = cpus::within(memory.total());
        let permits = |class: WorkClass| Arc::new(Semaphore::new(class.threads(memory, cpus)));
        SlowWork { permits: WorkClass::ALL.map(permits) }
    }

    pub async fn acquire(&self, class: WorkClass) -> WorkPermit {
        let permit = Arc::clone(&self.permits[class as usize]).acquire_owned().await;
        WorkPermit { _permit: permit.expect("the semaphore is never closed") }
    }

    pub fn try_acquire(&self, class: WorkClass) -> Option<WorkPermit> {
        let permit = Arc::clone(&self.permits[class as usize]).try_acquire_owned();
        Some(WorkPermit { _permit: permit.ok()? })
    }

    /// Waits for a thread and runs `work` on it. Returns `None` if the node is shutting down.
    pub async fn run<T: Send + 'static>(
        &self,
        class: WorkClass,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.acquire(class).await.spawn(work).await
    }
}

impl WorkPermit {
    /// Starts `work` on a blocking thread. The result is `None` if the node is shutting down.
    pub fn spawn<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Option<T>> {
        let thread = task::spawn_blocking(move || {
            let _permit = self;
            work()
        });
        async { thread.await.ok() }
    }

    /// Runs `work`, which may borrow, on this thread. The other tasks of the runtime, which must be
    /// multi-threaded, move to another thread in the meantime.
    pub fn run_in_place<T>(self, work: impl FnOnce() -> T) -> T {
        tokio::task::block_in_place(work)
    }
}

/// Keeps the sum of all classes below the 512 blocking threads of a runtime.
const CPUS_MAX: usize = 16;
/// The memory budget that justifies another set of threads that read the store.
const MEMORY_PER_READER: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use std::iter::from_fn;
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn each_class_waits_only_for_its_own_threads() {
        let pool = SlowWork::new(MemoryBudget::AMPLE);
        let mut permits = Vec::new();
        for (index, class) in WorkClass::ALL.into_iter().enumerate() {
            assert_eq!(class as usize, index);
            assert!(pool.acquire(class).now_or_never().is_some(), "{class:?}");
            permits.extend(from_fn(|| pool.try_acquire(class)));
            assert!(pool.acquire(class).now_or_never().is_none(), "{class:?}");
        }
    }

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit() {
        let pool = SlowWork::new(MemoryBudget::AMPLE);
        let (finish, finished) = mpsc::channel::<()>();
        assert!(pool.run(WorkClass::Measurement, move || finished.recv()).now_or_never().is_none());
        assert!(pool.try_acquire(WorkClass::Measurement).is_none());
        drop(finish);
        pool.acquire(WorkClass::Measurement).await;
    }
}
