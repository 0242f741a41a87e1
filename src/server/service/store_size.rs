//! The size and the limit of the store, with and without compression.
//!
//! `store_max` limits the bytes in memory, and etcd's quota the plain bytes. Each is converted at
//! the current ratio of the two, so that size divided by limit tells how full the store is in
//! either unit.

use super::Service;

pub struct StoreSize {
    /// The stored size at which the store is full.
    pub stored_bytes_max: u64,
    /// The size that the store would have without compression.
    pub plain_bytes: u64,
    /// The plain size at which the store is full.
    pub plain_bytes_max: u64,
}

impl Service {
    pub fn store_size(&self) -> StoreSize {
        let (stored, saved) = {
            let published = self.published();
            (published.status.store_bytes, published.stats.saved_bytes)
        };
        let plain = stored + saved;
        let convert = |bytes: u64, to: u64, from: u64| {
            let converted = u128::from(bytes) * u128::from(to.max(1)) / u128::from(from.max(1));
            u64::try_from(converted).unwrap_or(u64::MAX)
        };
        let memory = self.limits.store_bytes_max;
        let quota = self.limits.quota_bytes.unwrap_or(u64::MAX);
        StoreSize {
            stored_bytes_max: memory.min(convert(quota, stored, plain)),
            plain_bytes: plain,
            plain_bytes_max: quota.min(convert(memory, plain, stored)),
        }
    }
}
