//! A reference-counted background task.
//!
//! A watch may be idle for hours, and QUIC is slow to detect a dead node, so the watches of a
//! connection share one task that pings the node (`routes::watchdog`).

use std::sync::{Arc, Weak};

use tokio::task::AbortHandle;

use crate::lock::Mutex;
use crate::task;

/// A task that runs while at least one [`TaskGuard`] exists.
#[derive(Debug, Default)]
pub(in crate::client) struct SharedTask(Mutex<Weak<TaskGuard>>);

/// Aborts the shared task when the last reference is dropped.
#[derive(Debug)]
pub(in crate::client) struct TaskGuard(AbortHandle);

impl SharedTask {
    /// Returns a guard that keeps the task running, and spawns the task if necessary.
    pub(in crate::client) fn hold<T>(&self, task: impl FnOnce() -> T) -> Arc<TaskGuard>
    where
        T: Future<Output = ()> + Send + 'static,
    {
        let mut slot = self.0.lock();
        if let Some(guard) = slot.upgrade() {
            return guard;
        }
        let guard = Arc::new(TaskGuard(task::spawn(task()).abort_handle()));
        *slot = Arc::downgrade(&guard);
        guard
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}
