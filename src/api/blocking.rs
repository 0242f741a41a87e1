//! Runs blocking work on the blocking thread pool.

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::store::ReadAhead;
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

/// Reads values into the page cache, for a task that shares its thread with the event loop.
pub(super) async fn read_ahead(reads: Option<ReadAhead>) {
    static THREADS: Semaphore = Semaphore::const_new(READ_THREADS_MAX);
    if let Some(reads) = reads {
        // Joining the thread fails only while the node is shutting down.
        let _ = spawn_blocking_with(THREADS.acquire().await, || reads.run()).await;
    }
}

const READ_THREADS_MAX: usize = 8;
