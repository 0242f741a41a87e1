//! Temporary files without a name, which the kernel frees when they are closed.
//!
//! All temporary data in one directory shares one file, and therefore one descriptor.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use rustix::fs::{FallocateFlags, fallocate};

use super::{BLOCK_BYTES, process};
use crate::lock::Mutex;

/// A range of a temporary file. Dropping it frees its disk space.
pub struct UnnamedRange {
    shared: Arc<UnnamedFile>,
    start: u64,
    bytes: u64,
}

struct UnnamedFile {
    dir: PathBuf,
    file: File,
    end: AtomicU64,
}

impl UnnamedFile {
    fn of(dir: &Path) -> io::Result<Arc<UnnamedFile>> {
        static FILES: Mutex<Vec<Weak<UnnamedFile>>> = Mutex::new(Vec::new());
        let mut files = FILES.lock();
        files.retain(|file| file.strong_count() > 0);
        if let Some(found) = files.iter().filter_map(Weak::upgrade).find(|it| it.dir == dir) {
            return Ok(found);
        }
        let file = tempfile::tempfile_in(dir)?;
        let new = Arc::new(UnnamedFile { dir: dir.to_owned(), file, end: AtomicU64::new(0) });
        files.push(Arc::downgrade(&new));
        Ok(new)
    }
}

impl UnnamedRange {
    /// Stores `contents` in the directory `near`, or else in its closest existing ancestor.
    ///
    /// # Errors
    /// I/O errors. A nearly full disk counts as full, because other programs may be using it.
    pub fn write(near: &Path, contents: &[u8]) -> io::Result<UnnamedRange> {
        let dir = near.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."));
        let space = process::space(dir);
        if space.is_ok_and(|it| it.free_bytes < FREE_BYTES_MIN.min(it.size_bytes / 16)) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
        }
        let shared = UnnamedFile::of(dir)?;
        let bytes = contents.len().next_multiple_of(BLOCK_BYTES) as u64;
        let start = shared.end.fetch_add(bytes, Ordering::Relaxed);
        let range = UnnamedRange { shared, start, bytes };
        range.shared.file.write_all_at(contents, start)?;
        // Dirty pages would count against a container's memory limit.
        range.shared.file.sync_data()?;
        Ok(range)
    }

    /// Fills `buffer` from `offset` within the range.
    ///
    /// # Errors
    /// I/O errors.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.shared.file.read_exact_at(buffer, self.start + offset)
    }
}

impl Drop for UnnamedRange {
    fn drop(&mut self) {
        // Ignore errors: a file system without holes frees the space with the last range.
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = fallocate(&self.shared.file, flags, self.start, self.bytes);
    }
}

const FREE_BYTES_MIN: u64 = 128 << 20;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn ranges_share_a_descriptor_and_are_freed_separately() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] =
            [1, 2].map(|byte| UnnamedRange::write(dir.path(), &vec![byte; 300_000]).unwrap());
        assert!(Arc::ptr_eq(&first.shared, &second.shared));
        drop(first);
        assert!(second.shared.file.metadata().unwrap().blocks() * 512 < 400_000);
        let mut read = vec![0; 300_000];
        second.read_at(0, &mut read).unwrap();
        assert!(read == vec![2; 300_000]);
    }
}
