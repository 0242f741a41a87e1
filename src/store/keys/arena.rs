//! The arena: one reserved memory region that holds keys, versions and short values. It contains
//! most of the store's `unsafe` code; the rest is in `reuse`, `extents`, `frozen`, and the payload
//! accessors of `records` and `versions`.
//!
//! Records link to each other by 32-bit offsets, so the region's bytes (its *image*) can be written
//! to a file as they are. One thread writes, and any number of threads read without locks:
//! [`Arena::reserve`] returns the only [`ArenaWriter`], which holds the shared [`Arena`].
//!
//! # Invariants
//!
//! - A record consists of 8-byte *words* followed by *payload* bytes. Both are written before any
//!   reader learns the record's offset. After that, words are accessed only atomically, and the
//!   payload is immutable.
//! - Allocated memory is never moved or freed while the arena lives. Dead versions are dropped by
//!   switching to a compacted arena, after which the old memory can be reused ([`Arena::recycle`]).
//! - Every access is bounds-checked, so a corrupt image can cause a panic, but no out-of-bounds
//!   read.

use std::ops::Range;
use std::sync::Arc;
pub(crate) use std::sync::atomic::fence;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use memmap2::{Advice, MmapOptions, MmapRaw};

use super::baseline::{LINE_UNITS, LineBitmap};
use super::dictionaries::Dictionaries;
use super::extents::{Extents, prefetch};
pub(crate) use super::offset::{Offset, UNIT_BYTES, word_of};
use super::overwritten::OldWords;
use crate::store::Error;

/// The largest arena that 32-bit offsets can address.
pub(crate) const ARENA_BYTES_MAX: u64 = (u32::MAX as u64) * UNIT_BYTES as u64;

/// The read-only side of an arena, shared between threads.
pub(crate) struct Arena {
    /// Owns the mapping, which is accessed only through raw pointers.
    map: MmapRaw,
    /// The number of allocated 8-byte units, which is also the offset of the next record.
    used: AtomicU32,
    /// The number of leading bytes that may be nonzero because the memory was recycled.
    stale: usize,
    /// The extents: separate memory regions that hold this arena's long values.
    extents: Extents,
    dictionaries: Dictionaries,
}

/// The only handle that can allocate in or write to an arena. It is not `Clone`, because the
/// arena's soundness depends on having a single writer.
pub(crate) struct ArenaWriter {
    arena: Arc<Arena>,
    /// The old contents of words overwritten since a checkpoint, which its snapshot still needs.
    overwritten: Option<Arc<OldWords>>,
    /// The arena's length in 8-byte units at the last checkpoint or snapshot load. `changed` tracks
    /// which 64-byte lines within that length have been overwritten since.
    image_units: u32,
    changed: LineBitmap,
}

impl Arena {
    /// Reserves address space for an arena. Pages consume memory only once they are written.
    pub(crate) fn reserve(bytes: u64) -> Result<ArenaWriter, Error> {
        let bytes = Arena::capacity_for(bytes);
        let fail = |source| Error::Reserve { bytes, source };
        let len =
            usize::try_from(bytes).map_err(|_| fail(std::io::ErrorKind::OutOfMemory.into()))?;
        let map = MmapOptions::new().len(len).no_reserve_swap().map_anon().map_err(fail)?;
        let map = MmapRaw::from(map);
        // Disable huge pages, which doubled the tail latency of puts. Ignore the error from a
        // kernel that does not support them.
        let _ = map.advise(Advice::NoHugePage);
        let arena = Arena {
            map,
            used: AtomicU32::new(1),
            stale: 0,
            extents: Extents::default(),
            dictionaries: Dictionaries::default(),
        };
        Ok(ArenaWriter::new(arena.into()))
    }

    /// The actual capacity of an arena that is reserved with the size `bytes`.
    pub(crate) fn capacity_for(bytes: u64) -> u64 {
        bytes.clamp(ARENA_BYTES_MIN, ARENA_BYTES_MAX) & !(UNIT_BYTES as u64 - 1)
    }

    /// The number of allocated bytes, including the 8 reserved at offset 0 (the null offset).
    pub(crate) fn used_bytes(&self) -> u64 {
        u64::from(self.used.load(Ordering::Relaxed)) * UNIT_BYTES as u64
    }

    /// The extents: separate memory regions that hold this arena's long values.
    #[inline]
    pub(crate) fn extents(&self) -> &Extents {
        &self.extents
    }

    /// The dictionaries of this arena's compressed values.
    pub(crate) fn dictionaries(&self) -> &Dictionaries {
        &self.dictionaries
    }

    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Loads the `index`th 4-byte half-word of the record at `at`, with acquire ordering.
    #[inline]
    pub(crate) fn half(&self, at: Offset, index: usize) -> u32 {
        self.half_ref(at, index).load(Ordering::Acquire)
    }

    /// Loads the `index`th 8-byte word of the record at `at`, with acquire ordering.
    #[inline]
    pub(crate) fn word(&self, at: Offset, index: usize) -> u64 {
        self.word_ref(at, index).load(Ordering::Acquire)
    }

    #[inline]
    fn half_ref(&self, at: Offset, index: usize) -> &AtomicU32 {
        #[cfg(test)]
        crate::interleave::scheduling_point();
        let pointer = self.pointer(at, index * 4, 4).cast::<AtomicU32>();
        // SAFETY: the pointer is in bounds (checked by `pointer`) and aligned (the map is
        // page-aligned, and offsets are multiples of 8). The memory is initialized, since anonymous
        // pages start as zeros. Once a word is visible to other threads, it is accessed only
        // through atomics of this size (see the module docs; records, versions and buckets comply).
        unsafe { &*pointer }
    }

    #[inline]
    fn word_ref(&self, at: Offset, index: usize) -> &AtomicU64 {
        #[cfg(test)]
        crate::interleave::scheduling_point();
        let pointer = self.pointer(at, index * 8, 8).cast::<AtomicU64>();
        // SAFETY: as in `half_ref`, with a size and alignment of 8.
        unsafe { &*pointer }
    }

    /// Prefetches the `index`th word of the record at `at` into the CPU caches. The word may be
    /// out of bounds.
    #[inline]
    pub(crate) fn prefetch(&self, at: Offset, index: usize) {
        prefetch(self.map.as_ptr().wrapping_add(at.bytes() + index * 8));
    }

    /// The payload of the record at `at`: the `len` immutable bytes after its `words` 8-byte words.
    ///
    /// # Safety
    /// The record at `at` must have been allocated with `words` words and at least `len` payload
    /// bytes, and the caller must be the writer or have obtained `at` through an acquire load. The
    /// payload is then complete and immutable.
    #[inline]
    pub(crate) unsafe fn payload(&self, at: Offset, words: usize, len: usize) -> &[u8] {
        let pointer = self.pointer(at, words * 8, len);
        // SAFETY: the range is in bounds (checked by `pointer`), initialized, and immutable since
        // before the record was published.
        unsafe { std::slice::from_raw_parts(pointer, len) }
    }

    /// Appends the given range of the arena, measured in 8-byte units, to `to`.
    ///
    /// # Safety
    /// The units must be allocated, and must not be written during the call.
    pub(crate) unsafe fn copy(&self, units: Range<u32>, to: &mut Vec<u8>) {
        let len = units.len() * UNIT_BYTES;
        let pointer = self.pointer(Offset(units.start), 0, len);
        // SAFETY: the range is in bounds (checked by `pointer`), initialized, and not written while
        // the slice lives.
        to.extend_from_slice(unsafe { std::slice::from_raw_parts(pointer, len) });
    }

    #[cold]
    fn out_of_bounds(&self, start: usize, len: usize) -> ! {
        panic!(
            "arena access at offset {start} of {len} bytes exceeds the capacity {}",
            self.map.len()
        );
    }

    /// Returns a bounds-checked pointer to the `len` bytes that start `skip` bytes after `at`.
    #[inline]
    fn pointer(&self, at: Offset, skip: usize, len: usize) -> *mut u8 {
        let start = at.bytes() + skip;
        if start + len > self.map.len() {
            self.out_of_bounds(start, len);
        }
        // SAFETY: `start + len` was just checked to be within the map.
        unsafe { self.map.as_mut_ptr().add(start) }
    }
}

impl ArenaWriter {
    fn new(arena: Arc<Arena>) -> ArenaWriter {
        ArenaWriter { arena, overwritten: None, image_units: 0, changed: LineBitmap::default() }
    }

    /// Enables huge pages for the first `len` bytes only. A compaction or snapshot load fills those
    /// bytes off the writer thread, where faulting in a huge page delays no request, and later
    /// reads of them cause fewer TLB misses.
    pub(crate) fn advise_huge_pages(&mut self, len: u64) {
        let map = &self.arena.map;
        let len = (len as usize).min(map.len()) / HUGE_BYTES * HUGE_BYTES;
        let rest = map.len() - len;
        // Ignore errors from a kernel that does not support huge pages.
        let _ = map.advise_range(Advice::HugePage, 0, len);
        let _ = map.advise_range(Advice::NoHugePage, len, rest);
    }

    /// The read-only side of the arena.
    pub(crate) fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    /// Allocates a record with the given words, followed by the two concatenated payload slices.
    /// Returns `None` if the arena is full.
    #[inline]
    pub(crate) fn alloc(&mut self, words: &[u64], payload: [&[u8]; 2]) -> Option<Offset> {
        let words_bytes = size_of_val(words);
        let bytes = words_bytes + payload[0].len() + payload[1].len();
        let units = bytes.div_ceil(UNIT_BYTES);
        let (at, record) = self.bump(units)?;
        // SAFETY: `record` points to `units` units, enough for the words and the payload. They were
        // just allocated, so no other record, reference or payload slice overlaps them, and
        // `&mut self` excludes concurrent allocations.
        unsafe {
            if bytes < units * UNIT_BYTES {
                record.add((units - 1) * UNIT_BYTES).write_bytes(0, UNIT_BYTES);
            }
            std::ptr::copy_nonoverlapping(words.as_ptr().cast(), record, words_bytes);
            let mut to = record.add(words_bytes);
            for slice in payload {
                std::ptr::copy_nonoverlapping(slice.as_ptr(), to, slice.len());
                to = to.add(slice.len());
            }
        }
        Some(at)
    }

    /// Allocates a record of `words` zeroed words. Fresh pages consume no memory until they are
    /// written. Returns `None` if the arena is full.
    pub(crate) fn alloc_zeros(&mut self, words: usize) -> Option<Offset> {
        let (at, record) = self.bump(words)?;
        if at.bytes() < self.arena.stale {
            // SAFETY: as in `alloc`.
            unsafe { record.write_bytes(0, words * UNIT_BYTES) };
        }
        Some(at)
    }

    /// Allocates `units` * 8 bytes and returns their offset and address.
    #[inline]
    fn bump(&mut self, units: usize) -> Option<(Offset, *mut u8)> {
        let used = self.arena.used.load(Ordering::Relaxed);
        let end = used.checked_add(u32::try_from(units).ok()?)?;
        if Offset(end).bytes() > self.arena.map.len() {
            return None;
        }
        self.arena.used.store(end, Ordering::Relaxed);
        Some((Offset(used), self.arena.pointer(Offset(used), 0, units * UNIT_BYTES)))
    }

    /// Stores the `index`th 4-byte half-word of the record at `at`, with release ordering.
    #[inline]
    pub(crate) fn set_half(&mut self, at: Offset, index: usize, value: u32) {
        if at.0 < self.image_units {
            self.before_store(at, index / 2);
        }
        self.arena.half_ref(at, index).store(value, Ordering::Release);
    }

    /// Stores the `index`th 8-byte word of the record at `at`, with release ordering.
    #[inline]
    pub(crate) fn set_word(&mut self, at: Offset, index: usize, value: u64) {
        if at.0 < self.image_units {
            self.before_store(at, index);
        }
        self.arena.word_ref(at, index).store(value, Ordering::Release);
    }

    /// Prepares to overwrite a word that existed at the last checkpoint: marks its 64-byte line as
    /// changed, and saves the old contents if the thread writing the snapshot still needs them.
    fn before_store(&mut self, at: Offset, index: usize) {
        let unit = Offset(at.0 + index as u32);
        self.changed.insert(unit.0 / LINE_UNITS);
        if let Some(words) = &self.overwritten {
            words.before_store(unit.0, || self.arena.word(unit, 0));
        }
    }

    /// Freezes the allocated bytes as an image: from now on, words are saved before they are
    /// overwritten. Also returns the lines that changed since the previous image.
    ///
    /// # Panics
    /// If the previous image is still being read.
    pub(crate) fn freeze_image(&mut self) -> (Arc<OldWords>, LineBitmap) {
        let is_free = self.overwritten.as_ref().is_none_or(|earlier| earlier.is_read());
        assert!(is_free, "the arena's previous checkpoint is still being read");
        self.image_units = self.arena.used.load(Ordering::Relaxed);
        let overwritten = self.overwritten.insert(Arc::new(OldWords::new(self.image_units)));
        (Arc::clone(overwritten), std::mem::take(&mut self.changed))
    }

    /// All allocated bytes.
    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        let len = Offset(self.arena.used.load(Ordering::Relaxed)).bytes();
        let pointer = self.arena.pointer(Offset::NULL, 0, len);
        // SAFETY: the range is in bounds and initialized. Only the writer stores to it, and the
        // writer is borrowed for as long as the slice lives.
        unsafe { std::slice::from_raw_parts(pointer, len) }
    }

    /// Sets the extents of an arena that has no readers yet.
    pub(crate) fn set_extents(&mut self, extents: Extents) {
        let arena =
            Arc::get_mut(&mut self.arena).expect("an arena has no readers while it is loaded");
        arena.extents = extents;
    }

    /// Marks the first `len` bytes as allocated and returns them, so that the caller can fill them
    /// from a snapshot. The arena must have no readers.
    pub(crate) fn restore(&mut self, len: u64) -> Result<&mut [u8], Error> {
        let capacity = self.arena.capacity_bytes();
        if len > capacity {
            return Err(Error::ArenaTooSmall { bytes: capacity, needed: len });
        }
        assert_eq!(len % UNIT_BYTES as u64, 0, "a saved arena's length must be a multiple of 8");
        self.advise_huge_pages(len);
        let arena =
            Arc::get_mut(&mut self.arena).expect("an arena has no readers while it is loaded");
        let units = u32::try_from(len / UNIT_BYTES as u64).expect("`len` fits in the arena");
        arena.used = AtomicU32::new(units.max(1));
        self.image_units = units;
        // SAFETY: `len` bytes are in bounds, and `get_mut` proved that no other reference to the
        // arena exists.
        Ok(unsafe { std::slice::from_raw_parts_mut(arena.map.as_mut_ptr(), len as usize) })
    }
}

/// The huge page size of most CPUs.
const HUGE_BYTES: usize = 2 << 20;
/// The minimum arena size, enough for the root record and a few keys.
const ARENA_BYTES_MIN: u64 = 64 << 10;

const _: () = assert!(usize::BITS >= 64, "the arena requires a 64-bit address space");

mod reuse;
