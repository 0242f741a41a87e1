//! Keeps the evicted values that clients read repeatedly, in memory that the node does not need.
//!
//! An evicted extent that is being read has a [`CachedExtent`]: a sparse copy of its file, in which
//! a value has the same offset. The file is immutable, so nothing is ever invalidated. A page is
//! copied when a value in it is read for the second time, so a single scan copies nothing.
//!
//! Each copy is a separate mapping, which returns its memory to the kernel as soon as it is
//! dropped. Freed blocks of a heap would stay resident, where the store's mappings cannot use them.
//!
//! # Invariants
//!
//! - A copy contains only bytes that have been verified against the file's checksums.
//! - A read never displaces anything. It adds to the cache only within the limit, and only
//!   [`ReadCache::trim`] and [`ReadCache::age`] drop copies, the least used first.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use memmap2::{Advice, MmapMut, MmapOptions};

use crate::lock::Mutex;

/// The memory limit and the copies of a store's extents. The limit is 0 until it is set.
#[derive(Default)]
pub struct ReadCache {
    bytes: AtomicU64,
    bytes_max: AtomicU64,
    /// Whether the limit has prevented a copy since the last call of [`ReadCache::age`].
    was_full: AtomicBool,
    extents: Mutex<Vec<Weak<CacheSlot>>>,
}

/// The place of one extent's copy.
pub(super) struct CacheSlot {
    cache: Arc<ReadCache>,
    extent_bytes: usize,
    copy: Mutex<Option<CachedExtent>>,
}

/// What is known about the reads of one extent, and the pages that have been copied.
struct CachedExtent {
    /// The number of reads, which [`ReadCache::age`] halves.
    reads: u64,
    /// One bit for each [`LINE_BYTES`], which is set once the first of these bytes has been read.
    seen: Bitmap,
    /// The file's block checksums, which save a system call for each value that is not copied.
    checksums: Option<Arc<[u8]>>,
    /// One bit for each page that `map` contains.
    pages: Bitmap,
    map: Option<MmapMut>,
    charge: Charge,
}

/// The result of looking for a value in the cache.
pub(super) enum Lookup {
    Hit(Vec<u8>),
    Miss { checksums: Option<Arc<[u8]>> },
}

/// What the cache would keep after a read from the file.
pub(super) enum Wanted {
    Nothing,
    Checksums,
    Pages(Range<usize>),
}

impl ReadCache {
    /// The memory in use.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Sets the limit. Returns whether the cache exceeds it until the next [`ReadCache::trim`].
    pub fn set_bytes_max(&self, bytes_max: u64) -> bool {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        self.bytes() > bytes_max
    }

    /// Drops copies until the cache is within its limit. Unmapping them takes time.
    pub fn trim(&self) {
        self.trim_to(self.bytes_max.load(Ordering::Relaxed));
    }

    /// Drops the copies that are no longer read. If the cache has been full, it also frees 1/8 of
    /// it for other values. Call this at regular intervals.
    pub fn age(&self) {
        for slot in self.slots() {
            // Unmap the memory after the lock is released.
            let _unused = slot.copy.lock().take_if(|copy| {
                copy.reads /= 2;
                copy.reads == 0
            });
        }
        if self.was_full.swap(false, Ordering::Relaxed) {
            self.trim_to(self.bytes_max.load(Ordering::Relaxed) / 8 * 7);
        }
    }

    /// Creates the slot for an extent of this size.
    pub(super) fn slot(self: &Arc<Self>, extent_bytes: usize) -> Arc<CacheSlot> {
        let slot = CacheSlot { cache: Arc::clone(self), extent_bytes, copy: Mutex::default() };
        let slot = Arc::new(slot);
        let mut extents = self.extents.lock();
        if extents.len() == extents.capacity() {
            extents.retain(|slot| slot.strong_count() > 0);
        }
        extents.push(Arc::downgrade(&slot));
        slot
    }

    fn slots(&self) -> Vec<Arc<CacheSlot>> {
        self.extents.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn trim_to(&self, bytes_max: u64) {
        if self.bytes() <= bytes_max {
            return;
        }
        let mut slots = self.slots();
        slots.sort_by_cached_key(|slot| slot.copy.lock().as_ref().map(CachedExtent::reads_per_gib));

        for slot in slots {
            if self.bytes() <= bytes_max {
                break;
            }
            let _unused = slot.copy.lock().take();
        }
    }

    /// Whether this many more bytes are within the limit.
    fn has_space(&self, bytes: usize) -> bool {
        let has_space = self.bytes() + bytes as u64 <= self.bytes_max.load(Ordering::Relaxed);
        if !has_space {
            self.was_full.store(true, Ordering::Relaxed);
        }
        has_space
    }
}

impl CacheSlot {
    pub(super) fn get(&self, range: &Range<usize>) -> Lookup {
        let mut copy = self.copy.lock();
        let Some(copy) = &mut *copy else { return Lookup::Miss { checksums: None } };
        copy.reads += 1;
        match &copy.map {
            Some(map) if pages_of(range).all(|page| copy.pages.contains(page)) => {
                Lookup::Hit(map[range.clone()].to_vec())
            }
            _ => Lookup::Miss { checksums: copy.checksums.clone() },
        }
    }

    /// Records that a range has been read from the file.
    pub(super) fn on_read(&self, range: &Range<usize>) -> Wanted {
        let mut copy = self.copy.lock();
        if copy.is_none() {
            *copy = CachedExtent::new(&self.cache, self.extent_bytes);
        }
        let Some(copy) = &mut *copy else { return Wanted::Nothing };

        // Adjacent ranges share no line in this way, so a scan does not seem to repeat itself.
        let lines = range.start.div_ceil(LINE_BYTES)..range.end.div_ceil(LINE_BYTES);
        let is_repeated = lines.clone().any(|line| copy.seen.contains(line));
        lines.for_each(|line| copy.seen.insert(line));

        let pages = pages_of(range);
        let pages = pages.start * PAGE_BYTES..self.extent_bytes.min(pages.end * PAGE_BYTES);
        if is_repeated && self.cache.has_space(pages.len()) {
            Wanted::Pages(pages)
        } else if copy.checksums.is_none()
            && copy.reads >= CHECKSUM_READS_MIN
            && self.cache.has_space(self.extent_bytes / CHECKSUM_DIVISOR)
        {
            Wanted::Checksums
        } else {
            Wanted::Nothing
        }
    }

    pub(super) fn add_checksums(&self, checksums: Vec<u8>) {
        if let Some(copy) = &mut *self.copy.lock()
            && copy.checksums.is_none()
            && copy.charge.try_add(checksums.len())
        {
            copy.checksums = Some(checksums.into());
        }
    }

    /// Copies the verified contents of [`Wanted::Pages`]. Returns the address of the copy.
    pub(super) fn add_pages(&self, start: usize, contents: &[u8]) -> Option<usize> {
        let mut copy = self.copy.lock();
        let CachedExtent { pages, map, charge, .. } = copy.as_mut()?;
        let map = match map {
            Some(map) => map,
            None => map.insert(new_map(self.extent_bytes)?),
        };

        for (page, bytes) in (start / PAGE_BYTES..).zip(contents.chunks(PAGE_BYTES)) {
            if !pages.contains(page) && charge.try_add(bytes.len().next_multiple_of(4096)) {
                let at = page * PAGE_BYTES;
                // Ignore errors: before Linux 5.14, the memory is allocated when it is written.
                let _ = map.advise_range(Advice::PopulateWrite, at, bytes.len());
                map[at..at + bytes.len()].copy_from_slice(bytes);
                pages.insert(page);
            }
        }
        Some(map.as_ptr().addr())
    }
}

impl CachedExtent {
    /// Returns `None` if the cache is full.
    fn new(cache: &Arc<ReadCache>, extent_bytes: usize) -> Option<CachedExtent> {
        let lines = extent_bytes.div_ceil(LINE_BYTES);
        let mut charge = Charge { cache: Arc::clone(cache), bytes: 0 };
        if !charge.try_add(size_of::<CachedExtent>() + lines / 8) {
            return None;
        }
        let pages = Bitmap::new(extent_bytes.div_ceil(PAGE_BYTES));
        let seen = Bitmap::new(lines);
        Some(CachedExtent { reads: 1, seen, checksums: None, pages, map: None, charge })
    }

    fn reads_per_gib(&self) -> u64 {
        self.reads.saturating_mul(1 << 30) / self.charge.bytes
    }
}

fn pages_of(range: &Range<usize>) -> Range<usize> {
    range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES)
}

fn new_map(bytes: usize) -> Option<MmapMut> {
    let map = MmapOptions::new().len(bytes).no_reserve_swap().map_anon().ok()?;
    // A huge page would use more memory than has been charged.
    let _ = map.advise(Advice::NoHugePage);
    Some(map)
}

/// Memory that counts against the limit until it is dropped.
struct Charge {
    cache: Arc<ReadCache>,
    bytes: u64,
}

impl Charge {
    fn try_add(&mut self, bytes: usize) -> bool {
        let bytes_max = self.cache.bytes_max.load(Ordering::Relaxed);
        let add = |used: u64| Some(used + bytes as u64).filter(|sum| *sum <= bytes_max);
        if self.cache.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            self.cache.was_full.store(true, Ordering::Relaxed);
            return false;
        }
        self.bytes += bytes as u64;
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.cache.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct Bitmap(Box<[u64]>);

impl Bitmap {
    fn new(bits: usize) -> Bitmap {
        Bitmap(vec![0; bits.div_ceil(64)].into())
    }

    fn contains(&self, bit: usize) -> bool {
        self.0[bit / 64] >> (bit % 64) & 1 == 1
    }

    fn insert(&mut self, bit: usize) {
        self.0[bit / 64] |= 1 << (bit % 64);
    }
}

/// The longest read that is cached. A longer one costs little more from the kernel's page cache.
pub(super) const CACHED_READ_BYTES_MAX: usize = 128 << 10;
/// The unit that is copied. Smaller pages take more reads until a whole range is cached.
const PAGE_BYTES: usize = if cfg!(test) { 4 << 10 } else { 32 << 10 };
/// The unit in which reads are recorded. It is smaller than any value in an extent.
const LINE_BYTES: usize = if cfg!(test) { 16 } else { 64 };
/// The number of reads of an extent after which its checksums are worth reading at once.
const CHECKSUM_READS_MIN: u64 = 16;
/// The size of an extent divided by the size of its checksums.
const CHECKSUM_DIVISOR: usize = 128;
