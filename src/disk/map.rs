//! Memory-mapped files. This is the only code that holds raw pointers into the WAL.
//!
//! Other threads and the kernel may write the mapped pages at any time, so data is always copied in
//! and out, and never borrowed. Truncating a mapped file kills the process with SIGBUS; the
//! directory lock and mode 0600 keep other processes from doing so.
//!
//! A write to mapped memory that needs a new block on a full disk would also raise SIGBUS. Maps are
//! therefore written only on file systems that overwrite in place, and only after a system call
//! has written zeros to the same range.
//!
//! That system call is also where an append waits for a frozen file system. Prefaulting with
//! `MADV_POPULATE_WRITE` would wait with the address-space lock held, and so block every thread
//! that maps memory. The fault of a store locks only its own mapping (since Linux 6.7).
//!
//! A store dirties a whole folio, and readahead creates folios of up to 2 MiB, which every append
//! would then write out in full. A writable map is therefore written in ascending order, and has
//! readahead only below the write position. Those pages are also unmapped, so that they do not
//! count as resident memory of the process.

use std::fs;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};

use super::aligned_buffer::{ZEROS_BYTES_MAX, aligned_zeros};
use super::file_system::overwrites_in_place;
use super::handle::Handle;
use super::{Access, Error, Map, Result};

/// A memory map. It stays valid until its last user drops it, even if the file is deleted.
#[derive(Debug)]
pub(super) struct OsMap {
    memory: Handle<MmapRaw>,
    /// The mapped file, if the map is writable.
    in_place: Option<Handle<fs::File>>,
    /// The length of the prefix that is completely written and has been released.
    released: AtomicUsize,
    path: PathBuf,
}

impl OsMap {
    /// Maps the file at its current length.
    pub(super) fn new(file: &fs::File, path: &Path, access: Access) -> Result<OsMap> {
        let is_in_place = access == Access::ReadWrite && overwrites_in_place(file);
        let options = MmapOptions::new();
        let memory =
            if is_in_place { options.map_raw(file) } else { options.map_raw_read_only(file) };
        let memory = memory.map_err(|e| Error::from_io("map", path, e))?;
        let in_place = is_in_place.then(|| file.try_clone()).transpose();
        let in_place = in_place.map_err(|e| Error::from_io("map", path, e))?;
        if is_in_place {
            memory.advise(Advice::Random).map_err(|e| Error::from_io("map", path, e))?;
        }
        let memory = Handle::new(memory);
        let in_place = in_place.map(Handle::new);
        let released = AtomicUsize::new(0);
        Ok(OsMap { memory, in_place, released, path: path.to_owned() })
    }

    /// Unmaps the written pages below `offset`, a step at a time, and enables readahead for them.
    fn release_below(&self, offset: usize) {
        let to = offset / RELEASE_STEP_BYTES * RELEASE_STEP_BYTES;
        let from = self.released.fetch_max(to, Ordering::Relaxed);
        if from < to {
            // Ignore errors: readahead affects only performance.
            let _ = self.memory.advise_range(Advice::Normal, from, to - from);
            self.unmap_pages(from, to - from);
        }
    }

    /// Removes a range from the page tables. Its pages stay in the page cache, and stay dirty.
    fn unmap_pages(&self, offset: usize, bytes: usize) {
        self.check(offset, bytes);
        // SAFETY: the range is within the mapping (checked), which is shared and backed by a file,
        // so its content is unchanged and is faulted in again by the next access. An error only
        // leaves the pages mapped.
        let _ =
            unsafe { self.memory.unchecked_advise_range(UncheckedAdvice::DontNeed, offset, bytes) };
    }

    /// Whether the file is still as long as the map. A `stat` would make the next write update the
    /// file's timestamps.
    fn has_full_length(&self, mut file: &fs::File) -> bool {
        file.seek(SeekFrom::End(0)).is_ok_and(|length| length >= self.memory.len() as u64)
    }

    /// Writes zeros from `offset` to the end of the page that contains `end`. This unshares blocks
    /// from a reflink copy (`cp --reflink`), and puts the pages into the page cache. Faults would
    /// read them from the device, and create one folio per page. The kernel's cost of an append is
    /// mostly per folio, and a write creates folios as large as its range allows.
    fn prepare_pages(&self, file: &fs::File, offset: usize, end: usize) -> io::Result<()> {
        // A write would extend a truncated file, and hide the loss of acknowledged data. The store
        // raises SIGBUS instead, which stops the node.
        if !self.has_full_length(file) {
            return Ok(());
        }
        let mut from = offset;
        // The last page gets a separate folio, because the next append writes it out again.
        let ends = [end / PAGE_BYTES * PAGE_BYTES, end.next_multiple_of(PAGE_BYTES)];
        for to in ends.map(|to| to.min(self.memory.len())) {
            while from < to {
                let zeros = aligned_zeros((to - from).min(ZEROS_BYTES_MAX));
                file.write_all_at(zeros, from as u64)?;
                from += zeros.len();
            }
        }
        Ok(())
    }

    /// Panics unless the range is within the map.
    fn check(&self, offset: usize, bytes: usize) {
        let end = offset.checked_add(bytes);
        assert!(
            end.is_some_and(|end| end <= self.memory.len()),
            "{bytes} bytes at offset {offset} do not fit in a memory map of {} bytes",
            self.memory.len()
        );
    }
}

impl Map for OsMap {
    fn bytes(&self) -> usize {
        self.memory.len()
    }

    fn is_writable(&self) -> bool {
        self.in_place.is_some()
    }

    fn read_at(&self, offset: usize, buffer: &mut [u8]) {
        self.check(offset, buffer.len());
        // SAFETY: the source range is within the mapping (checked), which lives as long as `self`.
        // The target is an exclusive slice, so the two do not overlap. Concurrent writers touch
        // only bytes that no record covers yet, and the bytes read are accepted only if their
        // checksum matches.
        unsafe {
            let source = self.memory.as_ptr().add(offset);
            std::ptr::copy_nonoverlapping(source, buffer.as_mut_ptr(), buffer.len());
        }
    }

    fn write_at(&self, offset: usize, bytes: &[u8]) -> bool {
        let Some(file) = &self.in_place else {
            panic!("cannot write to read-only map of {}", self.path.display());
        };
        self.check(offset, bytes.len());
        assert!(offset.is_multiple_of(8) && bytes.len().is_multiple_of(8), "unaligned {offset}");
        self.release_below(offset);
        if self.prepare_pages(file, offset, offset + bytes.len()).is_err() {
            return false;
        }
        let (head, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES));
        // SAFETY: the target range is within the mapping (checked), which is writable (asserted)
        // and never borrowed, so it does not overlap `rest`. No record covers the range yet.
        unsafe {
            let target = self.memory.as_mut_ptr().add(offset + head.len());
            std::ptr::copy_nonoverlapping(rest.as_ptr(), target, rest.len());
        }
        // The release stores follow the copy, so an interrupted append has no first header.
        for (word, chunk) in head.as_chunks().0.iter().enumerate().rev() {
            let value = u64::from_ne_bytes(*chunk);
            // SAFETY: offset + 8 * word + 8 <= len (checked); the mapping is page-aligned and
            // offset a multiple of 8 (asserted), so the word is aligned; it is writable (asserted).
            // Stores are atomic, readers copy.
            let target =
                unsafe { &*self.memory.as_mut_ptr().add(offset + 8 * word).cast::<AtomicU64>() };
            target.store(value, Ordering::Release);
        }
        true
    }

    fn sync(&self, offset: usize, bytes: usize) -> Result<()> {
        self.check(offset, bytes);
        // Writeback write-protects each mapped page, with a TLB flush on every CPU that runs this
        // process. Unmapping takes one flush for the whole range.
        if bytes >= UNMAP_BYTES_MIN {
            self.unmap_pages(offset, bytes);
        }
        let failed = |source| Error::from_io("sync", &self.path, source);
        self.memory.flush_range(offset, bytes).map_err(failed)
    }
}

/// The number of written bytes that are unmapped at a time.
const RELEASE_STEP_BYTES: usize = 256 << 10;
/// The size from which unmapping an append before its sync is worth the system call.
const UNMAP_BYTES_MIN: usize = 3 * PAGE_BYTES;
/// The smallest page size of the supported platforms. Larger pages only cause some redundant work.
const PAGE_BYTES: usize = 4096;
