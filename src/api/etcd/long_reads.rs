//! Runs long reads with `block_in_place`, so that other requests move to another thread meanwhile.
//!
//! Only a few long reads run this way at a time, because each occupies a CPU.

use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use tokio::time::{Instant, timeout_at};

use super::errors::{self, Result};
use crate::api::blocking::spawn_blocking_with;
use crate::auth::accesses;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Operand, Step, Txn};
use crate::store::Reader;

static LONG_READS: Semaphore = Semaphore::const_new(LONG_READS_MAX);
/// Limits concurrent scans of the entire store. The native port has a separate limit for its reads.
static FULL_SCANS: Semaphore = Semaphore::const_new(FULL_SCANS_MAX);
/// Limits the reads that compare many values. Each holds up to two values that it has decompressed
/// or read from files, and that no response accounts for.
static VALUE_SCANS: Semaphore = Semaphore::const_new(VALUE_SCANS_MAX);

/// Runs `work`, using `block_in_place` if the ranges contain many keys and a permit is free.
pub(super) fn read<'a, T>(
    reader: &Reader,
    ranges: impl IntoIterator<Item = KeyRange<'a>>,
    work: impl FnOnce() -> T,
) -> T {
    run(reader.has_many(ranges, SHORT_KEYS), work)
}

/// Runs `work` with `block_in_place` if it is long and a permit is free, and otherwise inline.
pub(super) fn run<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    if !is_long {
        return work();
    }
    match LONG_READS.try_acquire() {
        Ok(_permit) => block_in_place(work),
        Err(_) => work(),
    }
}

/// Like [`run`], but work that `scans_values` is always long, and waits for a permit.
pub(super) async fn run_limited<T>(
    is_long: bool,
    scans_values: bool,
    deadline: Instant,
    work: impl FnOnce() -> T,
) -> Result<T> {
    if !scans_values {
        return Ok(run(is_long, work));
    }
    // Boxed, so that this branch does not enlarge the future of every request.
    let permit = Box::pin(timeout_at(deadline, VALUE_SCANS.acquire())).await;
    let _permit = permit.map_err(|_| errors::TOO_MANY_REQUESTS)?;
    Ok(block_in_place(work))
}

/// Whether a transaction compares the values of a key range.
pub(super) fn compares_many_values(txn: &Txn<'_>) -> bool {
    txn.steps.iter().any(|step| {
        let Step::If { compares, .. } = step else { return false };
        compares.iter().any(|it| it.keys.to != End::One && matches!(it.operand, Operand::Value(_)))
    })
}

/// Runs work that reads the entire store on a blocking thread, after waiting for a permit.
pub(super) async fn full_scan<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let permit = FULL_SCANS.acquire().await.map_err(|_| errors::STOPPED)?;
    spawn_blocking_with(permit, work).await.map_err(|_| errors::STOPPED.into())
}

/// The key ranges that a transaction visits, including those that it compares or deletes.
pub(super) fn ranges<'a>(txn: &Txn<'a>) -> impl Iterator<Item = KeyRange<'a>> {
    accesses::of_txn(txn).into_iter().map(|access| access.range)
}

/// The most keys that are read without `block_in_place`. Reading them takes less than a
/// millisecond, whereas `block_in_place` costs a few microseconds.
pub(super) const SHORT_KEYS: usize = 4096;
/// The maximum number of concurrent `block_in_place` reads. Without a limit, hundreds of threads
/// would starve the node's event loop of CPU.
const LONG_READS_MAX: usize = 4;
/// The maximum number of concurrent scans of the entire store.
const FULL_SCANS_MAX: usize = 2;
const VALUE_SCANS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_value_scans_wait_for_other_value_scans() {
        let others = VALUE_SCANS.acquire_many(VALUE_SCANS_MAX as u32).await;
        let read = |scans_values| run_limited(false, scans_values, Instant::now(), || ());
        assert!(read(false).await.is_ok() && read(true).await.is_err());
        drop(others);
        assert!(read(true).await.is_ok());
    }

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit() {
        let (end, ended) = mpsc::channel::<()>();
        assert!(timeout(Duration::ZERO, full_scan(move || ended.recv())).await.is_err());
        assert_eq!(FULL_SCANS.available_permits(), FULL_SCANS_MAX - 1);
        drop(end);
    }
}
