//! Runs long reads with `block_in_place`, so that other requests move to another thread meanwhile.
//!
//! Only a few long reads run this way at a time, because each occupies a CPU.

use tokio::sync::Semaphore;
use tokio::task::block_in_place;

use super::errors::{self, Result};
use crate::api::blocking::spawn_blocking_with;
use crate::auth::accesses;
use crate::proto::range::KeyRange;
use crate::proto::txn::Txn;
use crate::store::Reader;

static LONG_READS: Semaphore = Semaphore::const_new(LONG_READS_MAX);
/// Limits concurrent scans of the entire store. The native port has a separate limit for its reads.
static FULL_SCANS: Semaphore = Semaphore::const_new(FULL_SCANS_MAX);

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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit() {
        let (end, ended) = mpsc::channel::<()>();
        assert!(timeout(Duration::ZERO, full_scan(move || ended.recv())).await.is_err());
        assert_eq!(FULL_SCANS.available_permits(), FULL_SCANS_MAX - 1);
        drop(end);
    }
}
