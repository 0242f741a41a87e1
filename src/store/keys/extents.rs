//! Extents: append-only storage for long values, which an arena shares with its compacted copies
//! so that a memory compaction copies the keys but only a few of the long values.
//!
//! Any thread can read an arena's [`Extents`], and a single [`ValueWriter`] appends to them.
//! `shard_writer` decides which values are long, and `image::compaction` which extents a compaction
//! keeps.
//!
//! An extent starts in memory. A snapshot that has written it may *evict* it, after which its
//! values are read from that file, or from the `read_cache`.
//!
//! # Invariants
//!
//! - A value is written once, before its location is published, and is never moved.
//! - An extent is freed when the last arena that references it is dropped.
//! - Every access is bounds-checked, so a corrupt image can cause a panic, but no out-of-bounds
//!   read.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use memmap2::{Advice, MmapOptions, MmapRaw};

use super::read_cache::{CACHED_READ_BYTES_MAX, CacheSlot, Lookup, ReadCache, Wanted};
use crate::lock::Mutex;
use crate::store::{Error, Unreadable, corruption};
use crate::task;

/// The location of a long value: an extent number and an offset in that extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueAt {
    pub(crate) extent: u32,
    pub(crate) offset: u32,
}

/// An append-only sequence of long values.
pub(crate) struct Extent {
    storage: Mutex<Storage>,
    /// The address at which the extent or its cached copy is or was. It is only used to prefetch.
    address: AtomicUsize,
    /// Set once the extent's store has noticed its eviction.
    cache: OnceLock<Arc<CacheSlot>>,
    /// The length of the fully written prefix of the extent.
    used: AtomicUsize,
    /// Whether the extent is sealed, and a completed snapshot has its file.
    is_written: AtomicBool,
    /// A cached prefix length and the BLAKE3 hash of that prefix.
    hash: Mutex<Option<(usize, [u8; 32])>>,
    /// Set once the file is corrupt beyond local repair: the values from peers, by offset.
    replacements: OnceLock<Mutex<BTreeMap<usize, Vec<u8>>>>,
}

#[derive(Clone)]
enum Storage {
    Memory(Arc<MmapRaw>),
    File(Arc<dyn ExtentFile>),
}

/// The file of an evicted extent. Its methods return only verified bytes.
pub(crate) trait ExtentFile: Send + Sync {
    /// Reads a range if that does not have to wait for the device. It takes one system call less
    /// with the result of [`ExtentFile::checksums`].
    fn read_cached(&self, _range: Range<usize>, _checksums: Option<&[u8]>) -> Option<Vec<u8>> {
        None
    }
    /// Reads the checksums of the whole file, if that does not have to wait for the device.
    fn checksums(&self) -> Option<Vec<u8>> {
        None
    }
    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error>;
    /// Whether this is a temporary file, which belongs to no snapshot.
    fn is_scratch(&self) -> bool {
        false
    }
    /// Starts reading a range into the page cache.
    fn start_read(&self, _range: Range<usize>) {}
    /// Repairs the file from local redundancy after a failed read, and repeats the read.
    fn recover(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        self.read(range)
    }
}

/// The bytes of a value. They stay valid if the value's extent is evicted.
#[derive(Clone)]
pub struct ValueBytes<'a>(Buffer<'a>);

#[derive(Clone)]
enum Buffer<'a> {
    Slice(Cow<'a, [u8]>),
    /// A completely written range of an extent's memory.
    Extent(Arc<MmapRaw>, Range<usize>),
}

/// A shard's reference to an extent.
#[derive(Clone)]
pub(crate) struct ExtentRef {
    pub(crate) extent: Arc<Extent>,
    /// The bytes that are attributed to this shard, if a split has given the extent to several.
    pub(crate) portion: Option<u32>,
}

/// An arena's extents, indexed by extent number.
pub(crate) struct Extents {
    chunks: [OnceLock<Chunk>; CHUNKS],
}

type Chunk = Box<[OnceLock<ExtentRef>]>;

/// Appends long values to one shard's extents. No other writer appends to its `last` extent.
#[derive(Default)]
pub(crate) struct ValueWriter {
    last: Option<(u32, Arc<Extent>, Arc<MmapRaw>)>,
    /// The number that the next extent will get.
    next: u32,
    bytes: u64,
    fragmented_bytes: u64,
    known_garbage_bytes: u64,
}

impl ValueAt {
    pub(crate) fn of_word(word: u64) -> ValueAt {
        ValueAt { extent: (word >> 32) as u32, offset: word as u32 }
    }

    pub(crate) fn word(self) -> u64 {
        u64::from(self.extent) << 32 | u64::from(self.offset)
    }
}

impl Deref for ValueBytes<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Buffer::Slice(bytes) => bytes,
            // SAFETY: the range is below the extent's `used`, and therefore within the map. Those
            // bytes were written before `used` was stored, and are never written again.
            Buffer::Extent(map, range) => unsafe {
                std::slice::from_raw_parts(map.as_ptr().add(range.start), range.len())
            },
        }
    }
}

impl<'a> ValueBytes<'a> {
    #[inline]
    pub(super) fn of(bytes: impl Into<Cow<'a, [u8]>>) -> ValueBytes<'a> {
        ValueBytes(Buffer::Slice(bytes.into()))
    }

    /// The same bytes, without borrowing from anything.
    pub(super) fn into_owned(self) -> ValueBytes<'static> {
        match self.0 {
            Buffer::Slice(bytes) => ValueBytes::of(bytes.into_owned()),
            Buffer::Extent(map, range) => ValueBytes(Buffer::Extent(map, range)),
        }
    }

    /// The memory that was allocated for these bytes.
    pub(super) fn allocated_bytes(&self) -> usize {
        if let Buffer::Slice(Cow::Owned(bytes)) = &self.0 { bytes.capacity() } else { 0 }
    }

    pub fn into_cow(self) -> Cow<'a, [u8]> {
        match self.0 {
            Buffer::Slice(bytes) => bytes,
            Buffer::Extent(..) => self.to_vec().into(),
        }
    }
}

impl ExtentRef {
    pub(crate) fn whole(extent: Arc<Extent>) -> ExtentRef {
        ExtentRef { extent, portion: None }
    }

    /// The bytes that the extent adds to the size of the shard.
    pub(crate) fn bytes(&self) -> u64 {
        self.portion.map_or(self.extent.len() as u64, u64::from)
    }
}

impl Extent {
    /// Maps a new extent, and also returns its memory. Returns `None` if the allocation fails.
    fn new(bytes: usize) -> Option<(Arc<Extent>, Arc<MmapRaw>)> {
        let map = MmapOptions::new().len(bytes).no_reserve_swap().map_anon().ok()?;
        let map = Arc::new(MmapRaw::from(map));
        // As in the arena, huge pages would increase the tail latency of puts.
        let _ = map.advise(Advice::NoHugePage);
        Some((Extent::of(Storage::Memory(Arc::clone(&map)), 0), map))
    }

    /// Creates a full extent in memory, whose contents `fill` writes.
    ///
    /// # Errors
    /// The error returned by `fill`, or [`Error::Reserve`].
    pub(crate) fn load(
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), Error>,
    ) -> Result<Arc<Extent>, Error> {
        let fail = |source| Error::Reserve { bytes: len as u64, source };
        let mut map = MmapOptions::new().len(len).no_reserve_swap().map_anon().map_err(fail)?;
        // Use huge pages to reduce TLB misses: the memory is filled at once, not by later puts.
        let _ = map.advise(Advice::HugePage);
        fill(&mut map)?;
        Ok(Extent::of(Storage::Memory(Arc::new(map.into())), len))
    }

    pub(crate) fn in_file(file: Arc<dyn ExtentFile>, len: usize) -> Arc<Extent> {
        Extent::of(Storage::File(file), len)
    }

    fn of(storage: Storage, used: usize) -> Arc<Extent> {
        let address = if let Storage::Memory(map) = &storage { map.as_ptr().addr() } else { 0 };
        Arc::new(Extent {
            address: AtomicUsize::new(address),
            cache: OnceLock::new(),
            storage: Mutex::new(storage),
            used: AtomicUsize::new(used),
            is_written: AtomicBool::new(false),
            hash: Mutex::default(),
            replacements: OnceLock::new(),
        })
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    pub(crate) fn is_evicted(&self) -> bool {
        matches!(*self.storage.lock(), Storage::File(_))
    }

    /// The extent's memory, unless it has been evicted.
    #[cfg(test)]
    pub(crate) fn memory(&self) -> Option<std::sync::Weak<MmapRaw>> {
        match &*self.storage.lock() {
            Storage::Memory(map) => Some(Arc::downgrade(map)),
            Storage::File(_) => None,
        }
    }

    pub(crate) fn is_in_scratch(&self) -> bool {
        matches!(&*self.storage.lock(), Storage::File(file) if file.is_scratch())
    }

    /// Whether the extent has a file that the next snapshot can reuse.
    pub(crate) fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Relaxed) || self.is_evicted()
    }

    /// Frees the memory of a sealed extent, or replaces its file.
    pub(crate) fn evict(&self, file: Arc<dyn ExtentFile>) {
        // Unmap the memory after the lock is released.
        let _old = std::mem::replace(&mut *self.storage.lock(), Storage::File(file));
    }

    /// Whether the extent's file is corrupt beyond local repair. Most values may still be readable.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.replacements.get().is_some()
    }

    /// Records that the file is beyond local repair, and reports the first `cause`.
    pub(crate) fn mark_corrupt(&self, cause: Option<&Error>) {
        if self.replacements.set(Mutex::default()).is_ok()
            && let Some(error) = cause
        {
            corruption::record();
            tracing::error!(
                %error,
                "some values are unreadable until another node supplies them or they are \
                 overwritten: check the disk"
            );
        }
    }

    pub(crate) fn is_replaced(&self, offset: usize) -> bool {
        self.replacements.get().is_some_and(|values| values.lock().contains_key(&offset))
    }

    /// Supplies the value at `offset` in a corrupt extent.
    pub(crate) fn replace(&self, offset: usize, value: &[u8]) {
        self.replacements.get_or_init(Mutex::default).lock().insert(offset, value.to_vec());
    }

    /// Lets `cache` keep the values that are read from the extent's file.
    pub(crate) fn use_cache(&self, cache: &Arc<ReadCache>) {
        if self.cache.get().is_none() && self.is_evicted() {
            self.cache.get_or_init(|| cache.slot(self.len()));
        }
    }

    /// Reads values for a client, if that does not have to wait for the device.
    #[inline]
    pub(crate) fn try_read_values(&self, range: Range<usize>) -> Option<ValueBytes<'static>> {
        match self.memory_or_file(&range) {
            Ok(bytes) => Some(bytes),
            Err(file) => self.try_read_evicted(&*file, range).map(ValueBytes::of),
        }
    }

    /// Reads values for a client.
    #[inline]
    pub(crate) fn read_values(
        &self,
        range: Range<usize>,
    ) -> Result<ValueBytes<'static>, Unreadable> {
        let file = match self.memory_or_file(&range) {
            Ok(bytes) => return Ok(bytes),
            Err(file) => file,
        };
        if let Some(bytes) = self.try_read_evicted(&*file, range.clone()) {
            return Ok(ValueBytes::of(bytes));
        }

        task::block_on_io(|| {
            let bytes = self.read_file(&*file, range.clone())?;
            self.maybe_cache(&*file, &range, |pages| file.read(pages).ok());
            Ok(ValueBytes::of(bytes))
        })
    }

    /// Reads a range for a snapshot, a compaction or a repair, which bypass the read cache.
    pub(crate) fn read(&self, range: Range<usize>) -> Result<ValueBytes<'static>, Unreadable> {
        self.memory_or_file(&range).or_else(|file| match file.read_cached(range.clone(), None) {
            Some(bytes) => Ok(ValueBytes::of(bytes)),
            None => task::block_on_io(|| self.read_file(&*file, range)).map(ValueBytes::of),
        })
    }

    /// Starts reading a range into the page cache, if the extent has been evicted.
    pub(crate) fn start_read(&self, range: Range<usize>) {
        let storage = self.storage.lock().clone();
        if let Storage::File(file) = storage {
            file.start_read(range);
        }
    }

    /// The range if the extent is in memory, and otherwise the extent's file.
    #[inline]
    fn memory_or_file(
        &self,
        range: &Range<usize>,
    ) -> Result<ValueBytes<'static>, Arc<dyn ExtentFile>> {
        assert!(range.start <= range.end && range.end <= self.len(), "no value at {range:?}");
        let storage = self.storage.lock().clone();
        match storage {
            Storage::Memory(map) => Ok(ValueBytes(Buffer::Extent(map, range.clone()))),
            Storage::File(file) => Err(file),
        }
    }

    fn cache_for(&self, range: &Range<usize>) -> Option<&CacheSlot> {
        let slot = self.cache.get()?;
        (range.len() <= CACHED_READ_BYTES_MAX).then_some(slot)
    }

    fn try_read_evicted(&self, file: &dyn ExtentFile, range: Range<usize>) -> Option<Vec<u8>> {
        let checksums = match self.cache_for(&range).map(|slot| slot.get(&range)) {
            Some(Lookup::Hit(bytes)) => return Some(bytes),
            Some(Lookup::Miss { checksums }) => checksums,
            None => None,
        };
        let checksums = checksums.as_deref();

        let bytes = file.read_cached(range.clone(), checksums)?;
        self.maybe_cache(file, &range, |pages| file.read_cached(pages, checksums));
        Some(bytes)
    }

    /// Gives the cache what it wants to keep, after `range` has been read from the file.
    fn maybe_cache(
        &self,
        file: &dyn ExtentFile,
        range: &Range<usize>,
        read: impl FnOnce(Range<usize>) -> Option<Vec<u8>>,
    ) {
        let Some(slot) = self.cache_for(range) else { return };
        match slot.on_read(range) {
            Wanted::Nothing => {}
            Wanted::Checksums => {
                if let Some(checksums) = file.checksums() {
                    slot.add_checksums(checksums);
                }
            }
            Wanted::Pages(pages) => {
                if let Some(contents) = read(pages.clone())
                    && let Some(address) = slot.add_pages(pages.start, &contents)
                {
                    self.address.store(address, Ordering::Relaxed);
                }
            }
        }
    }

    #[cold]
    fn read_file(&self, file: &dyn ExtentFile, range: Range<usize>) -> Result<Vec<u8>, Unreadable> {
        if let Some(replacements) = self.replacements.get() {
            let value = replacements.lock().get(&range.start).cloned();
            let value = value.filter(|value| value.len() == range.len());
            return value.or_else(|| file.read(range).ok()).ok_or(Unreadable);
        }
        file.read(range.clone()).or_else(|_| file.recover(range)).map_err(|error| {
            if error.is_lost() {
                self.mark_corrupt(Some(&error));
            } else {
                tracing::warn!(%error, "cannot read a value");
            }
            Unreadable
        })
    }

    /// The BLAKE3 hash of the extent's first `len` bytes. The result is cached, because a full
    /// extent never changes.
    pub(crate) fn hash(&self, len: usize) -> Result<[u8; 32], Unreadable> {
        if let Some(hash) = self.cached_hash(len) {
            return Ok(hash);
        }
        let hash = *blake3::hash(&self.read(0..len)?).as_bytes();
        *self.hash.lock() = Some((len, hash));
        Ok(hash)
    }

    /// The hash of the extent's first `len` bytes, if it is cached.
    pub(crate) fn cached_hash(&self, len: usize) -> Option<[u8; 32]> {
        self.hash.lock().filter(|(of, _)| *of == len).map(|(_, hash)| hash)
    }

    /// Records the verified hash of the file from which the whole extent was loaded.
    pub(crate) fn set_hash(&self, hash: [u8; 32]) {
        self.is_written.store(true, Ordering::Relaxed);
        *self.hash.lock() = Some((self.len(), hash));
    }

    /// Appends the concatenation of two slices as one value and returns its offset, or `None` if it
    /// does not fit.
    ///
    /// # Safety
    /// `map` must be this extent's memory, and no other thread may append to it.
    unsafe fn add(&self, map: &MmapRaw, value: [&[u8]; 2]) -> Option<u32> {
        let from = self.used.load(Ordering::Relaxed);
        let len = value[0].len() + value[1].len();
        if len > map.len() - from {
            return None;
        }
        prefault(map, from..from + len);
        // SAFETY: the value fits. No reader looks past `used` and there is no other writer, so no
        // reference overlaps the destination.
        unsafe {
            let mut to = map.as_mut_ptr().add(from);
            for slice in value {
                std::ptr::copy_nonoverlapping(slice.as_ptr(), to, slice.len());
                to = to.add(slice.len());
            }
        }
        self.used.store(from + len, Ordering::Release);
        u32::try_from(from).ok()
    }
}

impl Default for Extents {
    fn default() -> Extents {
        Extents { chunks: [const { OnceLock::new() }; CHUNKS] }
    }
}

impl Extents {
    #[inline]
    fn get(&self, number: u32) -> Option<&ExtentRef> {
        let chunk = number as usize / CHUNK;
        let index = number as usize % CHUNK;
        self.chunks.get(chunk)?.get()?[index].get()
    }

    /// The extent that holds the value at the given location.
    #[inline]
    pub(crate) fn of(&self, at: ValueAt) -> &Arc<Extent> {
        &self.get(at.extent).unwrap_or_else(|| panic!("no value at {at:?}")).extent
    }

    /// Prefetches the start of a value into the CPU caches.
    pub(crate) fn prefetch(&self, at: ValueAt, len: usize) {
        let start = self.of(at).address.load(Ordering::Relaxed) + at.offset as usize;
        for line in (start..start + len).step_by(LINE_BYTES).take(PREFETCH_LINES) {
            prefetch(std::ptr::without_provenance(line));
        }
    }

    /// Iterates over the references in order of their numbers.
    pub(crate) fn references(&self) -> impl Iterator<Item = &ExtentRef> {
        (0..).map_while(|number| self.get(number))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Extent>> {
        self.references().map(|reference| &reference.extent)
    }

    pub(crate) fn has_corrupt(&self) -> bool {
        self.iter().any(|extent| extent.is_corrupt())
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
    pub(crate) fn known_garbage_bytes(&self) -> u64 {
        self.known_garbage_bytes
    }

    /// Adds the [`ValueWriter::fragmented_bytes`] recorded in a snapshot.
    pub(crate) fn add_fragmented(&mut self, bytes: u64) {
        self.fragmented_bytes += bytes;
    }

    /// Takes the counts of obsolete value bytes from `image`, a compacted copy of the same shard.
    pub(crate) fn adopt_dead_stats(&mut self, image: &ValueWriter) {
        self.fragmented_bytes = image.fragmented_bytes;
        self.known_garbage_bytes = image.known_garbage_bytes;
    }

    /// Appends the concatenation of two slices as one value. Returns `None` if the allocation
    /// fails.
    pub(crate) fn add(&mut self, extents: &Extents, value: [&[u8]; 2]) -> Option<ValueAt> {
        let len = value[0].len() + value[1].len();
        let at = match self.add_to_last(value) {
            Some(at) => at,
            None if len > DEDICATED_BYTES_MIN => {
                let (extent, map) = Extent::new(len)?;
                // SAFETY: the extent is not shared yet.
                let offset = unsafe { extent.add(&map, value) }?;
                ValueAt { extent: self.number(extents, ExtentRef::whole(extent))?, offset }
            }
            None => {
                let (extent, map) = Extent::new(EXTENT_BYTES)?;
                let number = self.number(extents, ExtentRef::whole(Arc::clone(&extent)))?;
                self.last = Some((number, extent, map));
                self.add_to_last(value)?
            }
        };
        self.bytes += len as u64;
        Some(at)
    }

    /// Stops appending to the last extent, so that the next snapshot does not write its values
    /// again. A short extent is sealed only if it `may_be_evicted`.
    pub(crate) fn seal(&mut self, may_be_evicted: bool) {
        self.last.take_if(|(_, extent, _)| may_be_evicted || extent.len() > DEDICATED_BYTES_MIN);
    }

    /// Marks the sealed extents that a completed snapshot has written in their entire length.
    pub(crate) fn on_written(&self, extents: &Extents) {
        for extent in extents.iter() {
            let is_open = self.last.as_ref().is_some_and(|(_, it, _)| Arc::ptr_eq(it, extent));
            if !is_open && extent.cached_hash(extent.len()).is_some() {
                extent.is_written.store(true, Ordering::Relaxed);
            }
        }
    }

    fn add_to_last(&mut self, value: [&[u8]; 2]) -> Option<ValueAt> {
        let (number, extent, map) = self.last.as_ref()?;
        // SAFETY: only this writer, which is mutably borrowed, appends to its last extent.
        let offset = unsafe { extent.add(map, value) }?;
        Some(ValueAt { extent: *number, offset })
    }

    /// Adds another arena's extent without copying it; `dead` of its bytes are obsolete. Returns
    /// the extent's number in this arena, or `None` if there are too many extents.
    pub(crate) fn share(
        &mut self,
        extents: &Extents,
        extent: ExtentRef,
        dead: u64,
        is_full: bool,
    ) -> Option<u32> {
        let bytes = extent.bytes();
        let number = self.number(extents, extent)?;
        self.bytes += bytes;
        self.known_garbage_bytes += dead;
        self.fragmented_bytes += if is_full { dead } else { 0 };
        Some(number)
    }

    fn number(&mut self, extents: &Extents, extent: ExtentRef) -> Option<u32> {
        let number = self.next;
        let chunk = extents.chunks.get(number as usize / CHUNK)?;
        let chunk = chunk.get_or_init(|| (0..CHUNK).map(|_| OnceLock::new()).collect());
        assert!(chunk[number as usize % CHUNK].set(extent).is_ok(), "extent {number} exists");
        self.next += 1;
        Some(number)
    }
}

/// Allocates the pages of each step that starts within `range`. One system call per step costs less
/// than one fault per page. The first step is left out, so that a short extent stays small.
fn prefault(map: &MmapRaw, range: Range<usize>) {
    let first = range.start.max(1).next_multiple_of(PREFAULT_BYTES);
    for start in (first..range.end).step_by(PREFAULT_BYTES) {
        // Ignore errors: before Linux 5.14, the pages are allocated when they are written.
        let _ =
            map.advise_range(Advice::PopulateWrite, start, PREFAULT_BYTES.min(map.len() - start));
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
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!(
            "prfm pldl1keep, [{line}]",
            line = in(reg) line,
            options(nostack, readonly, preserves_flags),
        );
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = line;
}

/// The default size of an extent. Its pages are allocated as values are added.
pub(crate) const EXTENT_BYTES: usize = if cfg!(test) { 64 << 10 } else { 8 << 20 };
/// A value above this size gets a dedicated extent if it does not fit in the last extent.
const DEDICATED_BYTES_MIN: usize = EXTENT_BYTES / 4;
/// The memory that is allocated at a time. Larger steps are no cheaper, and delay a put for longer.
const PREFAULT_BYTES: usize = 64 << 10;
/// The number of cache lines of a value to prefetch. The hardware prefetcher loads the rest.
const PREFETCH_LINES: usize = 8;
const LINE_BYTES: usize = 64;
const CHUNK: usize = 1024;
/// The extent table has `CHUNKS` * `CHUNK` slots, about the kernel's limit on mappings per process.
const CHUNKS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn read(extents: &Extents, at: ValueAt, len: usize) -> Vec<u8> {
        let start = at.offset as usize;
        extents.of(at).read(start..start + len).unwrap().to_vec()
    }

    #[test]
    fn values_are_readable_from_original_and_shared_extents() {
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
                assert!(read(extents, at, value(i).len()) == value(i), "value {i}");
            }
        };
        check(&extents);
        assert_eq!(writer.bytes(), extents.references().map(ExtentRef::bytes).sum::<u64>());
        let shared = Extents::default();
        let mut sharing = ValueWriter::default();
        for (number, extent) in (0..).zip(extents.references()) {
            assert_eq!(sharing.share(&shared, extent.clone(), 0, true), Some(number));
        }
        drop(extents);
        check(&shared);
    }

    #[test]
    #[should_panic(expected = "no value at 0..3")]
    fn an_out_of_bounds_value_read_panics() {
        let extents = Extents::default();
        let mut writer = ValueWriter::default();
        let at = writer.add(&extents, [b"ab", b""]).unwrap();
        read(&extents, at, 3);
    }
}
