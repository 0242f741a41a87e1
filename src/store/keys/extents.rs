//! Extents: append-only memory for long values, which an arena shares with its compacted copies so
//! that a memory compaction copies the keys but only a few of the long values.
//!
//! Any thread can read an arena's [`Extents`], and a single [`ValueWriter`] appends to them. `tree`
//! decides which values are long, and `image::copying` which extents a compaction keeps.
//!
//! # Invariants
//!
//! - A value is written once, before its location is published, and is never moved.
//! - An extent is freed when the last arena that references it is dropped.
//! - Every access is bounds-checked, so a corrupt image can cause a panic, but no out-of-bounds
//!   read.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};

use crate::lock::Mutex;
use crate::store::Error;

/// The location of a long value: an extent number and an offset in that extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueAt {
    pub(crate) extent: u32,
    pub(crate) offset: u32,
}

/// An append-only memory region that holds long values.
pub(crate) struct Extent {
    /// The mapping that contains the extent. Extents loaded together from a snapshot share one.
    map: Arc<MmapRaw>,
    /// The extent's start offset in the mapping. Its size is `capacity`.
    from: usize,
    capacity: usize,
    /// The length of the fully written prefix of the extent.
    used: AtomicUsize,
    /// A cached prefix length and the BLAKE3 hash of that prefix.
    hash: Mutex<Option<(usize, [u8; 32])>>,
}

/// An arena's extents, indexed by extent number.
pub(crate) struct Extents {
    chunks: [OnceLock<Chunk>; CHUNKS],
}

type Chunk = Box<[OnceLock<Arc<Extent>>]>;

/// Appends long values to one shard's extents. No other writer appends to its `last` extent.
#[derive(Default)]
pub(crate) struct ValueWriter {
    last: Option<(u32, Arc<Extent>)>,
    /// The number that the next extent will get.
    next: u32,
    bytes: u64,
    fragmented_bytes: u64,
    leftover_bytes: u64,
}

impl ValueAt {
    pub(crate) fn of_word(word: u64) -> ValueAt {
        ValueAt { extent: (word >> 32) as u32, offset: word as u32 }
    }

    pub(crate) fn word(self) -> u64 {
        u64::from(self.extent) << 32 | u64::from(self.offset)
    }
}

impl Extent {
    /// Maps a new extent. Returns `None` if the allocation fails.
    fn new(bytes: usize) -> Option<Extent> {
        let map = MmapOptions::new().len(bytes).no_reserve_swap().map_anon().ok()?;
        let map = MmapRaw::from(map);
        // As in the arena, huge pages would increase the tail latency of puts.
        let _ = map.advise(Advice::NoHugePage);
        Some(Extent::of(Arc::new(map), 0, bytes, 0))
    }

    fn of(map: Arc<MmapRaw>, from: usize, capacity: usize, used: usize) -> Extent {
        Extent { map, from, capacity, used: AtomicUsize::new(used), hash: Mutex::default() }
    }

    /// The BLAKE3 hash of the extent's first `len` bytes. The result is cached, because a full
    /// extent never changes.
    pub(crate) fn hash(&self, len: usize) -> [u8; 32] {
        self.cached_hash(len).unwrap_or_else(|| {
            let hash = *blake3::hash(&self.bytes()[..len]).as_bytes();
            *self.hash.lock() = Some((len, hash));
            hash
        })
    }

    /// The hash of the extent's first `len` bytes, if it is cached.
    pub(crate) fn cached_hash(&self, len: usize) -> Option<[u8; 32]> {
        self.hash.lock().filter(|(of, _)| *of == len).map(|(_, hash)| hash)
    }

    /// Caches an already verified hash of the whole extent.
    pub(crate) fn set_hash(&self, hash: [u8; 32]) {
        *self.hash.lock() = Some((self.bytes().len(), hash));
    }

    /// The concatenated values in the extent.
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        let used = self.used.load(Ordering::Acquire);
        // SAFETY: the extent is within the map, and `used` is at most its capacity. The bytes below
        // `used` were written before `used` was stored, and are never written again.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().add(self.from), used) }
    }

    /// Appends the concatenation of two slices as one value and returns its offset, or `None` if it
    /// does not fit.
    ///
    /// # Safety
    /// No other thread may append to this extent.
    unsafe fn add(&self, value: [&[u8]; 2]) -> Option<u32> {
        let from = self.used.load(Ordering::Relaxed);
        let len = value[0].len() + value[1].len();
        if len > self.capacity - from {
            return None;
        }
        // SAFETY: the value fits. No reader looks past `used` and there is no other writer, so no
        // reference overlaps the destination.
        unsafe {
            let mut to = self.map.as_mut_ptr().add(self.from + from);
            for slice in value {
                std::ptr::copy_nonoverlapping(slice.as_ptr(), to, slice.len());
                to = to.add(slice.len());
            }
        }
        self.used.store(from + len, Ordering::Release);
        u32::try_from(from).ok()
    }
}

impl Drop for Extent {
    /// Releases the extent's pages if other extents keep the mapping alive.
    fn drop(&mut self) {
        let page = rustix::param::page_size();
        let from = self.from.next_multiple_of(page);
        let to = (self.from + self.capacity) / page * page;
        if from < to && Arc::strong_count(&self.map) > 1 {
            // SAFETY: the pages are within the extent, which has no readers left. If the call
            // fails, they are freed together with the mapping.
            let _ = unsafe {
                self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, from, to - from)
            };
        }
    }
}

impl Default for Extents {
    fn default() -> Extents {
        Extents { chunks: [const { OnceLock::new() }; CHUNKS] }
    }
}

impl Extents {
    #[inline]
    fn get(&self, number: u32) -> Option<&Arc<Extent>> {
        let chunk = number as usize / CHUNK;
        let index = number as usize % CHUNK;
        self.chunks.get(chunk)?.get()?[index].get()
    }

    /// Returns the value of length `len` at the given location.
    #[inline]
    pub(crate) fn value(&self, at: ValueAt, len: usize) -> &[u8] {
        let value = self
            .get(at.extent)
            .and_then(|extent| extent.bytes().get(at.offset as usize..)?.get(..len));
        value.unwrap_or_else(|| panic!("there is no value of {len} bytes at {at:?}"))
    }

    /// Prefetches the start of a value into the CPU caches.
    pub(crate) fn prefetch(&self, at: ValueAt, len: usize) {
        let value = self.value(at, len);
        for line in value.chunks(LINE_BYTES).take(PREFETCH_LINES) {
            prefetch(line.as_ptr());
        }
    }

    /// Iterates over the extents in order of their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Extent>> {
        (0..).map_while(|number| self.get(number))
    }

    /// Creates extents with the given lengths in one mapping, whose contents `fill` writes.
    ///
    /// # Errors
    /// The error returned by `fill`, or [`Error::Reserve`].
    pub(crate) fn restore(
        lengths: &[u32],
        fill: impl FnOnce(&mut [u8]) -> Result<(), Error>,
    ) -> Result<Vec<Arc<Extent>>, Error> {
        if lengths.is_empty() {
            return Ok(Vec::new());
        }
        let bytes = lengths.iter().map(|&len| len as usize).sum();
        let fail = |source| Error::Reserve { bytes: bytes as u64, source };
        let mut map = MmapOptions::new().len(bytes).no_reserve_swap().map_anon().map_err(fail)?;
        // Use huge pages to reduce TLB misses: the memory is filled at once, not by later puts.
        let _ = map.advise(Advice::HugePage);
        fill(&mut map)?;
        let map = Arc::new(MmapRaw::from(map));
        let mut from = 0;
        let extents = lengths.iter().map(|&len| {
            let start = from;
            let capacity = len as usize;
            from += capacity;
            Arc::new(Extent::of(Arc::clone(&map), start, capacity, capacity))
        });
        Ok(extents.collect())
    }
}

impl ValueWriter {
    /// The total size of the values in all extents, including dead values.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bytes of obsolete values in extents that are too full to be worth compacting.
    pub(crate) fn fragmented_bytes(&self) -> u64 {
        self.fragmented_bytes
    }

    /// The bytes of obsolete values that the last memory compaction left in the extents.
    pub(crate) fn leftover_bytes(&self) -> u64 {
        self.leftover_bytes
    }

    /// Adds the [`ValueWriter::fragmented_bytes`] recorded in a snapshot.
    pub(crate) fn add_fragmented(&mut self, bytes: u64) {
        self.fragmented_bytes += bytes;
    }

    /// Takes the counts of obsolete value bytes from `image`, a compacted copy of the same shard.
    pub(crate) fn adopt_dead_stats(&mut self, image: &ValueWriter) {
        self.fragmented_bytes = image.fragmented_bytes;
        self.leftover_bytes = image.leftover_bytes;
    }

    /// Appends the concatenation of two slices as one value. Returns `None` if the allocation
    /// fails.
    pub(crate) fn add(&mut self, extents: &Extents, value: [&[u8]; 2]) -> Option<ValueAt> {
        let len = value[0].len() + value[1].len();
        let at = match self.add_to_last(value) {
            Some(at) => at,
            None if len > DEDICATED_BYTES_MIN => {
                let extent = Arc::new(Extent::new(len)?);
                // SAFETY: the extent is not shared yet.
                let offset = unsafe { extent.add(value) }?;
                ValueAt { extent: self.number(extents, extent)?, offset }
            }
            None => {
                let extent = Arc::new(Extent::new(EXTENT_BYTES)?);
                let number = self.number(extents, Arc::clone(&extent))?;
                self.last = Some((number, extent));
                self.add_to_last(value)?
            }
        };
        self.bytes += len as u64;
        Some(at)
    }

    /// Stops appending to the last extent unless it is short, so that the next snapshot does not
    /// write its values again.
    pub(crate) fn seal(&mut self) {
        self.last.take_if(|(_, extent)| extent.bytes().len() > DEDICATED_BYTES_MIN);
    }

    fn add_to_last(&mut self, value: [&[u8]; 2]) -> Option<ValueAt> {
        let (number, extent) = self.last.as_ref()?;
        // SAFETY: only this writer, which is mutably borrowed, appends to its last extent.
        let offset = unsafe { extent.add(value) }?;
        Some(ValueAt { extent: *number, offset })
    }

    /// Adds another arena's extent without copying it; `dead` of its bytes are obsolete. Returns
    /// the extent's number in this arena, or `None` if there are too many extents.
    pub(crate) fn share(
        &mut self,
        extents: &Extents,
        extent: Arc<Extent>,
        dead: u64,
        is_full: bool,
    ) -> Option<u32> {
        let bytes = extent.bytes().len() as u64;
        let number = self.number(extents, extent)?;
        self.bytes += bytes;
        self.leftover_bytes += dead;
        self.fragmented_bytes += if is_full { dead } else { 0 };
        Some(number)
    }

    fn number(&mut self, extents: &Extents, extent: Arc<Extent>) -> Option<u32> {
        let number = self.next;
        let chunk = extents.chunks.get(number as usize / CHUNK)?;
        let chunk = chunk.get_or_init(|| (0..CHUNK).map(|_| OnceLock::new()).collect());
        assert!(chunk[number as usize % CHUNK].set(extent).is_ok(), "extent {number} exists");
        self.next += 1;
        Some(number)
    }
}

/// Prefetches the cache line at the given address.
#[inline]
pub(super) fn prefetch(line: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch has no observable effect, whatever the address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(line.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = line;
}

/// The default size of an extent. Its pages consume no memory until values are written to them.
pub(crate) const EXTENT_BYTES: usize = if cfg!(test) { 64 << 10 } else { 8 << 20 };
/// A value above this size gets a dedicated extent if it does not fit in the last extent.
const DEDICATED_BYTES_MIN: usize = EXTENT_BYTES / 4;
/// The number of cache lines of a value to prefetch. The hardware prefetcher loads the rest.
const PREFETCH_LINES: usize = 8;
const LINE_BYTES: usize = 64;
const CHUNK: usize = 1024;
/// The extent table has `CHUNKS` * `CHUNK` slots, about the kernel's limit on mappings per process.
const CHUNKS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_readable_from_original_shared_and_restored_extents() {
        let extents = Extents::default();
        let mut writer = ValueWriter::default();
        let lengths = [
            0,
            1,
            100,
            EXTENT_BYTES,
            7,
            DEDICATED_BYTES_MIN + 1,
            DEDICATED_BYTES_MIN,
            2 * EXTENT_BYTES,
        ];
        let value = |i: usize| vec![i as u8; lengths[i % lengths.len()]];
        let locations: Vec<ValueAt> = (0..100)
            .map(|i| {
                writer
                    .add(
                        &extents,
                        [
                            &value(i)[..lengths[i % lengths.len()] / 3],
                            &value(i)[lengths[i % lengths.len()] / 3..],
                        ],
                    )
                    .unwrap()
            })
            .collect();
        let check = |extents: &Extents| {
            for (i, &at) in locations.iter().enumerate() {
                assert!(extents.value(at, value(i).len()) == value(i), "value {i}");
            }
        };
        check(&extents);
        let all: Vec<u8> = extents.iter().flat_map(|extent| extent.bytes().to_vec()).collect();
        assert_eq!(writer.bytes(), all.len() as u64);
        let shared = Extents::default();
        let mut sharing = ValueWriter::default();
        for (number, extent) in (0..).zip(extents.iter()) {
            assert_eq!(sharing.share(&shared, Arc::clone(extent), 0, true), Some(number));
        }
        drop(extents);
        check(&shared);
        let lengths: Vec<u32> = shared.iter().map(|extent| extent.bytes().len() as u32).collect();
        let fill = |memory: &mut [u8]| {
            memory.copy_from_slice(&all);
            Ok(())
        };
        let restored = Extents::default();
        let mut writer = ValueWriter::default();
        for extent in Extents::restore(&lengths, fill).unwrap() {
            writer.share(&restored, extent, 0, true).unwrap();
        }
        check(&restored);
        // New values go into a new extent, and a restored extent outlives its neighbors.
        let at = writer.add(&restored, [b"more", b""]).unwrap();
        assert_eq!((at.extent as usize, restored.value(at, 4)), (lengths.len(), &b"more"[..]));
        let kept = Arc::clone(restored.iter().nth(1).unwrap());
        let expected = kept.bytes().to_vec();
        drop((restored, writer));
        assert!(kept.bytes() == expected);
    }

    #[test]
    #[should_panic(expected = "there is no value of 3 bytes")]
    fn an_out_of_bounds_value_read_panics() {
        let extents = Extents::default();
        let mut writer = ValueWriter::default();
        let at = writer.add(&extents, [b"ab", b""]).unwrap();
        extents.value(at, 3);
    }
}
