//! Runs blocking work on the blocking thread pool.

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use crate::store::{LoadedValues, ReadAhead};
use crate::task;

/// Runs `work` and holds `permit` until it returns, even if the client cancels the request.
pub(super) fn spawn_blocking_with<T: Send + 'static>(
    permit: impl Send + 'static,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    task::spawn_blocking(move || {
        let _permit = permit;
        work()
    })
}

/// Reads values for a task that shares its thread with the event loop. The permit limits their
/// memory, so drop both before waiting for anything.
pub(super) async fn read_ahead(
    reads: Option<ReadAhead>,
) -> (LoadedValues, Option<SemaphorePermit<'static>>) {
    static THREADS: Semaphore = Semaphore::const_new(READ_THREADS_MAX);
    let Some(reads) = reads else { return Default::default() };
    let permit = THREADS.acquire().await.ok();
    // Joining the thread fails only while the node is shutting down.
    task::spawn_blocking(|| (reads.run(), permit)).await.unwrap_or_default()
}

const READ_THREADS_MAX: usize = 8;
