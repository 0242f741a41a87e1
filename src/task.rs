//! Spawns boxed tasks.
//!
//! Boxing means that tokio's large task code is instantiated once, not once per future type.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// A boxed future. Its code is compiled once, where the box is created, whereas the code of an
/// `async` function is compiled again in each crate that calls it.
pub(crate) type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Like [`Boxed`], for the commands of the CLI, which never move between threads.
#[cfg(feature = "storage")]
pub(crate) type LocalBoxed<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Spawns a task on the current runtime.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let work: Boxed<'static, T> = Box::pin(work);
    tokio::spawn(work)
}

/// Runs blocking work on the runtime's blocking thread pool.
#[cfg(feature = "storage")]
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// Runs work that waits for a disk. A multi-threaded runtime moves its other tasks to another
/// thread in the meantime.
#[cfg(feature = "storage")]
pub(crate) fn block_on_io<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
