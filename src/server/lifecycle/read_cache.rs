//! Lends the store's unused memory to its read cache, and takes it back as the store grows.
//!
//! The cache gets half of what is unused. The other half is headroom, so that writes and clients
//! never wait for the thread that shrinks the cache.

use std::sync::Arc;

use tokio::task::JoinHandle;

use crate::server::Service;
use crate::store::ReadCache;
use crate::task;

#[derive(Default)]
pub(super) struct ReadCacheLimit {
    aged_at_ms: u64,
    /// The thread that drops parts of the cache, which is too slow for the event loop.
    job: Option<JoinHandle<()>>,
}

impl ReadCacheLimit {
    /// Adapts the limit to a store that uses this much memory. Called in every turn.
    pub(super) fn update(
        &mut self,
        cache: &Arc<ReadCache>,
        service: &Service,
        store_bytes: u64,
        clock_ms: u64,
    ) {
        let is_too_large = cache.set_bytes_max(service.limits.unused_store_bytes(store_bytes) / 2);
        let must_age = clock_ms >= self.aged_at_ms + AGING_INTERVAL_MS && cache.bytes() > 0;
        if !is_too_large && !must_age || self.job.as_ref().is_some_and(|job| !job.is_finished()) {
            return;
        }

        if must_age {
            self.aged_at_ms = clock_ms;
        }
        let cache = Arc::clone(cache);
        self.job = Some(task::spawn_blocking(move || {
            cache.trim();
            if must_age {
                cache.age();
            }
        }));
    }
}

/// At this interval, values that are no longer read leave the cache within about ten minutes.
const AGING_INTERVAL_MS: u64 = 30_000;
