//! Tasks whose work is in a box.
//!
//! So a program has tokio's long code for a task once, and not again for each kind of work.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// A future in a box. Its code is compiled once, where the box is made. The code of an `async`
/// function is compiled again in each crate that calls it.
pub(crate) type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Like [`Boxed`], for the commands of the CLI, which never move between threads.
#[cfg(feature = "server")]
pub(crate) type LocalBoxed<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Begins a task of the present runtime.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let work: Boxed<'static, T> = Box::pin(work);
    tokio::spawn(work)
}

/// Begins work that may block, on a thread of its own.
#[cfg(feature = "server")]
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}
