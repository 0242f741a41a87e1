//! One reserved region of memory that holds the keys, their versions and short values, and most of
//! the store's `unsafe` code. The rest is in `reuse` below, in `extents`, in the two payload views
//! of `records` and `versions`, and in the copy of an image in `frozen`.
//!
//! Records link to each other by 32-bit offsets. One thread writes them, and any number of threads
//! read them without a lock. An image of the region is a file without any translation.
//!
//! **In and out:** [`Arena::reserve`] gives the shared half (loads) and the one [`ArenaWriter`]
//! (allocation and stores). A record is some 8-byte *words* and after them *payload* bytes. Both
//! are written before any reader knows the record's offset. After that, words are only touched as
//! atomics, and the payload is never written again.
//!
//! **Always:** allocated memory is never moved or freed while the arena lives. Every access is
//! bounds-checked, so a damaged image can cause a panic but no read of foreign memory.
//!
//! **Left out:** freeing. Dead versions go when the store swaps to a compacted image. The memory of
//! the old arena can then take the next one ([`Arena::recycle`]).

use std::ops::Range;
use std::sync::Arc;
pub(crate) use std::sync::atomic::fence;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use memmap2::{Advice, MmapOptions, MmapRaw};

use super::extents::{Extents, prefetch};
pub(crate) use super::offset::{Offset, UNIT_BYTES, word_of};
use super::overwritten::Overwritten;
use super::saved::{LINE_UNITS, Lines};
use crate::store::Error;

/// The reach of 32-bit offsets.
pub(crate) const ARENA_BYTES_MAX: u64 = (u32::MAX as u64) * UNIT_BYTES as u64;

/// The region: loads only, from any thread.
pub(crate) struct Arena {
    /// Keeps the region mapped. Its bytes are reached through raw pointers only.
    map: MmapRaw,
    /// Units handed out; the next record starts here.
    used: AtomicU32,
    /// Bytes from the beginning that may still hold data of an earlier arena in this memory.
    stale: usize,
    /// The memory of long values.
    extents: Extents,
}

/// The one handle that may allocate and store. It is not `Clone`: the arena is sound because there
/// is only one.
pub(crate) struct ArenaWriter {
    arena: Arc<Arena>,
    /// Old words for the reader of the frozen image, if this arena was frozen.
    overwritten: Option<Arc<Overwritten>>,
    /// The units of the last image that was frozen or restored, and the lines of them that were
    /// stored to since.
    image_units: u32,
    changed: Lines,
}

impl Arena {
    /// Reserves address space; pages take memory when they are first written.
    pub(crate) fn reserve(bytes: u64) -> Result<ArenaWriter, Error> {
        let bytes = Arena::fitting(bytes);
        let fail = |source| Error::Reserve { bytes, source };
        let len =
            usize::try_from(bytes).map_err(|_| fail(std::io::ErrorKind::OutOfMemory.into()))?;
        let map = MmapOptions::new().len(len).no_reserve_swap().map_anon().map_err(fail)?;
        let map = MmapRaw::from(map);
        // Huge pages doubled the tail latency of puts. A kernel without them refuses the call,
        // which is fine.
        let _ = map.advise(Advice::NoHugePage);
        let arena = Arena { map, used: AtomicU32::new(1), stale: 0, extents: Extents::default() };
        Ok(ArenaWriter::new(arena.into()))
    }

    /// The capacity of an arena for which so much is asked.
    pub(crate) fn fitting(bytes: u64) -> u64 {
        bytes.clamp(ARENA_BYTES_MIN, ARENA_BYTES_MAX) & !(UNIT_BYTES as u64 - 1)
    }

    /// Bytes handed out, with the reserved first unit.
    pub(crate) fn used_bytes(&self) -> u64 {
        u64::from(self.used.load(Ordering::Relaxed)) * UNIT_BYTES as u64
    }

    /// The memory of long values.
    #[inline]
    pub(crate) fn extents(&self) -> &Extents {
        &self.extents
    }

    /// Bytes that can be handed out at all.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Loads the `index`th 4 bytes of the record at `at`, and with it all that was stored before
    /// it.
    #[inline]
    pub(crate) fn half(&self, at: Offset, index: usize) -> u32 {
        self.half_ref(at, index).load(Ordering::Acquire)
    }

    /// Loads the `index`th 8 bytes of the record at `at`, and with it all that was stored before
    /// it.
    #[inline]
    pub(crate) fn word(&self, at: Offset, index: usize) -> u64 {
        self.word_ref(at, index).load(Ordering::Acquire)
    }

    #[inline]
    fn half_ref(&self, at: Offset, index: usize) -> &AtomicU32 {
        let pointer = self.pointer(at, index * 4, 4).cast::<AtomicU32>();
        // SAFETY: in bounds (`pointer` checked it), aligned (the map is page-aligned, offsets are
        // multiples of 8, `index * 4` of 4), initialised (anonymous memory is zero, and stays so or
        // is written), and words are only touched as atomics of this size once they can be known to
        // another thread (module docs; the records, versions and buckets hold to it).
        unsafe { &*pointer }
    }

    #[inline]
    fn word_ref(&self, at: Offset, index: usize) -> &AtomicU64 {
        let pointer = self.pointer(at, index * 8, 8).cast::<AtomicU64>();
        // SAFETY: as in `half_ref`, with a size and alignment of 8.
        unsafe { &*pointer }
    }

    /// Asks the processor to load the `index`th 8 bytes of the record at `at` into its caches,
    /// without waiting for them.
    #[inline]
    pub(crate) fn prefetch(&self, at: Offset, index: usize) {
        prefetch(self.pointer(at, index * 8, 8));
    }

    /// The payload of a record that has `words` words.
    ///
    /// # Safety
    /// The record at `at` was allocated with `words` words and at least `len` payload bytes. The
    /// caller learnt of it through an acquiring load, or is the writer. So the payload is complete
    /// and never written again.
    #[inline]
    pub(crate) unsafe fn payload(&self, at: Offset, words: usize, len: usize) -> &[u8] {
        let pointer = self.pointer(at, words * 8, len);
        // SAFETY: in bounds (`pointer` checked it), initialised, and immutable from before
        // publication on.
        unsafe { std::slice::from_raw_parts(pointer, len) }
    }

    /// Adds the bytes of these units to `to`.
    ///
    /// # Safety
    /// They were allocated, and nobody stores to them meanwhile.
    pub(crate) unsafe fn copy(&self, units: Range<u32>, to: &mut Vec<u8>) {
        let len = units.len() * UNIT_BYTES;
        let pointer = self.pointer(Offset(units.start), 0, len);
        // SAFETY: in bounds (`pointer` checked it), initialised, and not written to as long as the
        // slice lives.
        to.extend_from_slice(unsafe { std::slice::from_raw_parts(pointer, len) });
    }

    #[cold]
    fn out_of_bounds(&self, start: usize, len: usize) -> ! {
        panic!("arena access at {start} of {len} bytes beyond {}", self.map.len());
    }

    /// A pointer to `len` bytes, `skip` bytes after `at`.
    #[inline]
    fn pointer(&self, at: Offset, skip: usize, len: usize) -> *mut u8 {
        let start = at.bytes() + skip;
        if start + len > self.map.len() {
            self.out_of_bounds(start, len);
        }
        // SAFETY: `start + len` was just checked to lie in the map.
        unsafe { self.map.as_mut_ptr().add(start) }
    }
}

impl ArenaWriter {
    fn new(arena: Arc<Arena>) -> ArenaWriter {
        ArenaWriter { arena, overwritten: None, image_units: 0, changed: Lines::default() }
    }

    /// Uses huge pages for the first `len` bytes only. An image is made outside of the writer's
    /// thread, where the time for such a page delays nobody. Reads of the image then miss the
    /// translation cache less often.
    pub(crate) fn expect_image(&mut self, len: u64) {
        let map = &self.arena.map;
        let len = (len as usize).min(map.len()) / HUGE_BYTES * HUGE_BYTES;
        let rest = map.len() - len;
        // A kernel without them refuses the call, which is fine.
        let _ = map.advise_range(Advice::HugePage, 0, len);
        let _ = map.advise_range(Advice::NoHugePage, len, rest);
    }

    /// The shared half.
    pub(crate) fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    /// A new record of these words and the payload after them, in two parts; `None` if the arena is
    /// full.
    #[inline]
    pub(crate) fn alloc(&mut self, words: &[u64], payload: [&[u8]; 2]) -> Option<Offset> {
        let words_bytes = size_of_val(words);
        let bytes = words_bytes + payload[0].len() + payload[1].len();
        let units = bytes.div_ceil(UNIT_BYTES);
        let (at, record) = self.take(units)?;
        // SAFETY: `record` has room for the units, and so for words and parts; it lies above what
        // was handed out, so no record, and therefore no reference and no part, overlaps it; `&mut
        // self` keeps any other allocation away.
        unsafe {
            if bytes < units * UNIT_BYTES {
                record.add((units - 1) * UNIT_BYTES).write_bytes(0, UNIT_BYTES);
            }
            std::ptr::copy_nonoverlapping(words.as_ptr().cast(), record, words_bytes);
            let mut to = record.add(words_bytes);
            for part in payload {
                std::ptr::copy_nonoverlapping(part.as_ptr(), to, part.len());
                to = to.add(part.len());
            }
        }
        Some(at)
    }

    /// A new record of so many words, all zero. Its pages take no memory before they are used.
    /// `None` if the arena is full.
    pub(crate) fn alloc_zeros(&mut self, words: usize) -> Option<Offset> {
        let (at, record) = self.take(words)?;
        if at.bytes() < self.arena.stale {
            // SAFETY: as in `alloc`.
            unsafe { record.write_bytes(0, words * UNIT_BYTES) };
        }
        Some(at)
    }

    /// Allocates the next units and returns their place.
    #[inline]
    fn take(&mut self, units: usize) -> Option<(Offset, *mut u8)> {
        let used = self.arena.used.load(Ordering::Relaxed);
        let end = used.checked_add(u32::try_from(units).ok()?)?;
        if Offset(end).bytes() > self.arena.map.len() {
            return None;
        }
        self.arena.used.store(end, Ordering::Relaxed);
        Some((Offset(used), self.arena.pointer(Offset(used), 0, units * UNIT_BYTES)))
    }

    /// Stores the `index`th 4 bytes of the record at `at`, publishing all that was stored before.
    #[inline]
    pub(crate) fn set_half(&mut self, at: Offset, index: usize, value: u32) {
        if at.0 < self.image_units {
            self.keep(at, index / 2);
        }
        self.arena.half_ref(at, index).store(value, Ordering::Release);
    }

    /// Stores the `index`th 8 bytes of the record at `at`, publishing all that was stored before.
    #[inline]
    pub(crate) fn set_word(&mut self, at: Offset, index: usize, value: u64) {
        if at.0 < self.image_units {
            self.keep(at, index);
        }
        self.arena.word_ref(at, index).store(value, Ordering::Release);
    }

    /// Notes that the `index`th 8 bytes of a record of the image change, and keeps them for the
    /// reader of that.
    fn keep(&mut self, at: Offset, index: usize) {
        let unit = Offset(at.0 + index as u32);
        self.changed.insert(unit.0 / LINE_UNITS);
        if let Some(words) = &self.overwritten {
            words.before_store(unit.0, || self.arena.word(unit, 0));
        }
    }

    /// From now on keeps words of the image before they are overwritten. Also returns the lines
    /// that have changed since the image before it.
    ///
    /// # Panics
    /// If an earlier image is not read yet.
    pub(crate) fn keep_image(&mut self) -> (Arc<Overwritten>, Lines) {
        let is_free = self.overwritten.as_ref().is_none_or(|earlier| earlier.is_read());
        assert!(is_free, "one image of an arena is read at a time");
        self.image_units = self.arena.used.load(Ordering::Relaxed);
        let overwritten = self.overwritten.insert(Arc::new(Overwritten::new(self.image_units)));
        (Arc::clone(overwritten), std::mem::take(&mut self.changed))
    }

    /// All allocated bytes.
    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        let len = Offset(self.arena.used.load(Ordering::Relaxed)).bytes();
        let pointer = self.arena.pointer(Offset::NULL, 0, len);
        // SAFETY: in bounds and initialised. Only the one writer stores, and it is borrowed as long
        // as the slice.
        unsafe { std::slice::from_raw_parts(pointer, len) }
    }

    /// Sets the extents of an arena without readers.
    pub(crate) fn set_extents(&mut self, extents: Extents) {
        let arena =
            Arc::get_mut(&mut self.arena).expect("an arena is restored before it is shared");
        arena.extents = extents;
    }

    /// Makes the first `len` bytes an image, which `fill` writes. Only for an arena without
    /// readers.
    pub(crate) fn restore(&mut self, len: u64) -> Result<&mut [u8], Error> {
        let capacity = self.arena.capacity_bytes();
        if len > capacity {
            return Err(Error::ArenaTooSmall { bytes: capacity, needed: len });
        }
        assert_eq!(len % UNIT_BYTES as u64, 0, "an image is whole units");
        self.expect_image(len);
        let arena =
            Arc::get_mut(&mut self.arena).expect("an arena is restored before it is shared");
        let units = u32::try_from(len / UNIT_BYTES as u64).expect("at most the capacity");
        arena.used = AtomicU32::new(units.max(1));
        self.image_units = units;
        // SAFETY: `len` bytes are in bounds, and `get_mut` proved that no other reference to the
        // arena exists.
        Ok(unsafe { std::slice::from_raw_parts_mut(arena.map.as_mut_ptr(), len as usize) })
    }
}

/// A huge page of most processors.
const HUGE_BYTES: usize = 2 << 20;
/// Room for the root record and a few keys.
const ARENA_BYTES_MIN: u64 = 64 << 10;

const _: () = assert!(usize::BITS >= 64, "the arena is larger than 32-bit address spaces");

mod reuse;
