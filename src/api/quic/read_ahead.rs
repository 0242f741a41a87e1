//! Reads values from files for tasks that share their thread with the event loop.

use crate::server::{Service, WorkClass, WorkPermit};
use crate::store::{LoadedValues, ReadAhead};
use crate::task;

/// The permit limits the memory of the values, so drop both before waiting for anything.
pub(super) async fn read_ahead(
    service: &Service,
    mut reads: ReadAhead,
) -> (LoadedValues, Option<WorkPermit>) {
    if reads.is_complete() {
        return (reads.finish(), None);
    }
    let slow_work = &service.limits.slow_work;
    let permit = match slow_work.try_acquire(WorkClass::FileRead) {
        Some(permit) => permit,
        None => {
            // Any number of tasks may be waiting.
            reads.unload();
            slow_work.acquire(WorkClass::FileRead).await
        }
    };
    // Joining the thread fails only while the node is shutting down.
    task::spawn_blocking(|| (reads.finish(), Some(permit))).await.unwrap_or_default()
}
