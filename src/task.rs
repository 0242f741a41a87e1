//! Starts runtimes, and spawns boxed tasks.
//!
//! Boxing means that tokio's large task code is instantiated once, not once per future type.

use std::pin::Pin;
#[cfg(feature = "storage")]
use std::{convert::Infallible, io, sync::mpsc, thread, time::Duration};

#[cfg(feature = "storage")]
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

/// How long a thread for blocking work stays idle before it exits.
#[cfg(feature = "storage")]
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A boxed future. Its code is compiled once, where the box is created, whereas the code of an
/// `async` function is compiled again in each crate that calls it.
pub(crate) type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Like [`Boxed`], for the commands of the CLI, which never move between threads.
#[cfg(feature = "storage")]
pub(crate) type LocalBoxed<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Starts a runtime for a node. Without `workers`, its tasks run on the thread that drives it.
///
/// # Errors
/// If the process has reached its limit on threads or file descriptors.
#[cfg(feature = "storage")]
pub(crate) fn start_runtime(name: &str, workers: usize) -> io::Result<Runtime> {
    // One thread is a margin, because the kernel still counts a thread briefly after it is joined.
    probe_threads(workers + 3)?;

    let mut builder = Builder::new_current_thread();
    if workers > 0 {
        builder = Builder::new_multi_thread();
        builder.worker_threads(workers);
    }
    let runtime = builder.thread_name(name).thread_keep_alive(IDLE_TIMEOUT).enable_all().build()?;
    reserve_blocking_thread(&runtime);
    Ok(runtime)
}

/// The threads on which a group of tasks runs. Dropping them cancels these tasks without waiting.
#[cfg(feature = "storage")]
pub(crate) struct Workers {
    handle: Handle,
    runtime: Option<Runtime>,
}

#[cfg(feature = "storage")]
impl Workers {
    /// Starts `count` threads. If that is 0, the tasks belong to the current runtime instead.
    ///
    /// # Errors
    /// See [`start_runtime`].
    pub(crate) fn start(name: &str, count: usize) -> io::Result<Workers> {
        let runtime = (count > 0).then(|| start_runtime(name, count)).transpose()?;
        let handle = runtime.as_ref().map_or_else(Handle::current, |it| it.handle().clone());
        Ok(Workers { handle, runtime })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Calls `start`, whose tasks and sockets then belong to these threads.
    pub(crate) fn enter<T>(&self, start: impl FnOnce() -> T) -> T {
        let _context = self.handle.enter();
        start()
    }

    /// Cancels the tasks, and waits until the threads have dropped them.
    pub(crate) async fn stop(mut self) {
        let runtime = self.runtime.take();
        let stop = |runtime: Runtime| runtime.shutdown_timeout(Duration::from_secs(10));
        // The task fails only while the process exits.
        let _ = spawn_blocking(move || runtime.map(stop)).await;
    }
}

#[cfg(feature = "storage")]
impl Drop for Workers {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Keeps one thread available for blocking work, until the runtime shuts down.
///
/// Tokio panics if it cannot start a thread while its pool is empty, and otherwise queues the work.
/// One thread of the pool therefore never exits, and gives another one an empty job before that
/// thread's idle timeout. Keeping all threads instead would let one burst use up a process limit.
#[cfg(feature = "storage")]
fn reserve_blocking_thread(runtime: &Runtime) {
    let _context = runtime.enter();
    let (running, shutdown) = mpsc::sync_channel::<Infallible>(0);
    // A runtime drops its tasks before it waits for its threads.
    spawn(async move {
        let _running = running;
        std::future::pending::<()>().await;
    });
    spawn_blocking(move || {
        // Idle threads take jobs in turn, so half of the timeout or less would keep several.
        while shutdown.recv_timeout(IDLE_TIMEOUT * 3 / 5) == Err(mpsc::RecvTimeoutError::Timeout) {
            spawn_blocking(|| ());
        }
    });
    spawn_blocking(|| ());
}

/// Checks that this many more threads can run at once.
#[cfg(feature = "storage")]
fn probe_threads(count: usize) -> io::Result<()> {
    if count == 0 {
        return Ok(());
    }
    let probe = thread::Builder::new().spawn(move || probe_threads(count - 1))?;
    probe.join().expect("the probe does not panic")
}

/// Starts `work` on a scoped thread, and returns the function that waits for its result. If no
/// thread can be started, that function does the work itself.
#[cfg(feature = "storage")]
pub(crate) fn spawn_or_defer<'scope, T: Send + 'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> impl FnOnce() -> T {
    // A failed spawn drops its closure, so the closure must not own the work.
    let work = std::sync::Arc::new(crate::lock::Mutex::new(Some(work)));
    let run = move || {
        let work = work.lock().take();
        work.expect("the work runs once")()
    };
    let thread = thread::Builder::new().spawn_scoped(scope, run.clone());
    move || match thread {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(_) => run(),
    }
}

/// Spawns a task on the current runtime.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let work: Boxed<'static, T> = Box::pin(work);
    tokio::spawn(work)
}

/// Spawns a task on the given runtime.
#[cfg(feature = "storage")]
pub(crate) fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let work: Boxed<'static, T> = Box::pin(work);
    runtime.spawn(work)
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
    use tokio::runtime::RuntimeFlavor;
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(all(test, feature = "storage", target_os = "linux"))]
mod tests {
    use std::sync::{Arc, Barrier};
    use std::time::Instant;

    use super::*;
    use crate::disk::threads_named;

    #[test]
    fn the_threads_of_a_burst_exit() {
        const BURST: usize = 20;
        let runtime = start_runtime("burst", 0).unwrap();
        let barrier = Arc::new(Barrier::new(BURST + 1));
        for _ in 0..BURST {
            let barrier = Arc::clone(&barrier);
            runtime.spawn_blocking(move || barrier.wait());
        }
        barrier.wait();
        assert!(threads_named("burst") >= BURST);

        // One thread is available for work, and the other one keeps it from exiting.
        let deadline = Instant::now() + 12 * IDLE_TIMEOUT;
        while threads_named("burst") != 2 {
            assert!(Instant::now() < deadline, "{} threads remain", threads_named("burst"));
            thread::sleep(Duration::from_millis(50));
        }
    }
}
