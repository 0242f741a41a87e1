//! The size and the limit of the store, with and without compression.
//!
//! `store_max` limits the bytes in memory, and etcd's quota the plain bytes. Each is converted at
//! the current ratio of the two, so that size divided by limit tells how full the store is in
//! either unit.

use super::Service;
use crate::proto::size::{CompressionRatio, PlainBytes, StoredBytes};

pub struct StoreSize {
    /// The stored size at which the store is full.
    pub stored_bytes_max: StoredBytes,
    /// The size that the store would have without compression.
    pub plain_bytes: PlainBytes,
    /// The plain size at which the store is full.
    pub plain_bytes_max: PlainBytes,
}

impl Service {
    pub fn store_size(&self) -> StoreSize {
        let (stored, saved) = {
            let published = self.published();
            (StoredBytes(published.status.store_bytes), published.stats.saved_bytes)
        };
        let ratio = CompressionRatio::of(stored, saved);
        let memory = StoredBytes(self.limits.store_bytes_max);
        let quota = self.limits.quota_bytes.unwrap_or(PlainBytes::MAX);
        StoreSize {
            stored_bytes_max: memory.min(ratio.stored(quota)),
            plain_bytes: stored.plain(saved),
            plain_bytes_max: quota.min(ratio.plain(memory)),
        }
    }
}
