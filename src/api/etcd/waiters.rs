//! What a node remembers about `Lock` and `Campaign` calls that have ended; see `methods::queue`.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::lock::Mutex;
use crate::proto::command::Revision;

pub(super) struct Waiters {
    /// The create revisions of the keys that this node most recently reported as first in a queue.
    granted: Mutex<VecDeque<Revision>>,
    /// One permit for each byte that the cleanup of canceled calls may hold.
    cleanup_bytes: Arc<Semaphore>,
}

impl Waiters {
    pub(super) fn new(cleanup_bytes_max: usize) -> Waiters {
        let cleanup_bytes = Arc::new(Semaphore::new(cleanup_bytes_max));
        Waiters { granted: Mutex::default(), cleanup_bytes }
    }

    pub(super) fn record_grant(&self, created: Revision) {
        let mut granted = self.granted.lock();
        granted.truncate(GRANTS_MAX - 1);
        granted.push_front(created);
    }

    pub(super) fn was_granted(&self, created: Revision) -> bool {
        self.granted.lock().contains(&created)
    }

    /// Reserves memory for a cleanup task whose key and value have this size.
    pub(super) fn reserve_cleanup(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // The task holds the key and value, and their encoded command.
        let bytes = u32::try_from(TASK_BYTES + 2 * bytes).ok()?;
        Arc::clone(&self.cleanup_bytes).try_acquire_many_owned(bytes).ok()
    }
}

/// A repeated call for an older grant only costs one more write.
const GRANTS_MAX: usize = 1024;
/// An estimate of a cleanup task's own size.
const TASK_BYTES: usize = 4 << 10;
