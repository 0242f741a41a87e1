//! Divides the size of the store into memory and files.
//!
//! Long values beyond [`Options::cache_bytes`](crate::store::Options::cache_bytes) are *uncached*.
//! They do not count against the memory limit, although they are *unevicted*, and still in memory,
//! until the next snapshot evicts them. The node limits the unevicted values separately.

use std::sync::Arc;

use crate::proto::level;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::{Error, ReadCache, Scratch, Store};

impl Store {
    pub fn uncached_bytes(&self) -> u64 {
        self.uncached_bytes_with(u64::MAX)
    }

    /// The uncached bytes of this store if its cache were limited to `cache_bytes_max`.
    pub fn uncached_bytes_with(&self, cache_bytes_max: u64) -> u64 {
        // Reads from files need the checksums in the parity trailer.
        if self.level < level::PARITY {
            return 0;
        }
        self.space.extent_bytes.saturating_sub(self.cache_bytes().min(cache_bytes_max))
    }

    /// [`Store::counted_bytes`] if the cache were limited to `cache_bytes_max`.
    pub fn counted_bytes_with(&self, cache_bytes_max: u64) -> u64 {
        self.bytes() - self.uncached_bytes_with(cache_bytes_max) + self.overhead_bytes()
    }

    /// The share of the large values that counts toward `store_max`.
    pub fn cached_permille(&self) -> u64 {
        1000 - self.uncached_bytes() * 1000 / self.space.extent_bytes.max(1)
    }

    pub fn cache_bytes(&self) -> u64 {
        self.options.cache_bytes
    }

    pub fn unevicted_bytes(&self) -> u64 {
        self.uncached_bytes().saturating_sub(self.evicted_bytes())
    }

    /// The size of the values that are only in files.
    pub fn evicted_bytes(&self) -> u64 {
        self.space.evicted_bytes
    }

    /// The cache of the evicted values. It is not part of any size of the store.
    pub fn read_cache(&self) -> &Arc<ReadCache> {
        &self.space.read_cache
    }

    /// Whether a file of evicted values was found corrupt.
    pub fn has_corrupt_values(&self) -> bool {
        self.space.writers().iter().any(|writer| writer.arena().extents().has_corrupt())
    }

    /// The memory of the shards with a full cache and no unevicted values.
    pub fn memory_bytes(&self) -> u64 {
        self.bytes() - self.uncached_bytes()
    }

    /// Moves the long values to `scratch` if they exceed the cache by an extent.
    ///
    /// # Errors
    /// [`Error::Scratch`].
    pub fn maybe_spill(&mut self, scratch: &Scratch) -> Result<(), Error> {
        let is_due = self.unevicted_bytes() > EXTENT_BYTES as u64;
        if is_due { scratch.evict_all(&mut self.space) } else { Ok(()) }
    }
}
