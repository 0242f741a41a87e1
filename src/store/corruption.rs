//! Counts corrupt snapshot files, so that monitoring shows a failing disk even after a repair.

use std::sync::atomic::{AtomicU64, Ordering};

static FOUND: AtomicU64 = AtomicU64::new(0);

pub(crate) fn record() {
    FOUND.fetch_add(1, Ordering::Relaxed);
}

/// How often this process has found a snapshot file corrupt or missing.
pub fn count() -> u64 {
    FOUND.load(Ordering::Relaxed)
}
