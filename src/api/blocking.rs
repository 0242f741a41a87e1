//! Runs blocking work on the blocking thread pool.

use tokio::task::JoinHandle;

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
