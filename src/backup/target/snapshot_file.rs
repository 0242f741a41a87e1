//! Presents an object as a read-only [`File`], so that the store verifies and loads a backup
//! without a local copy. Reads report progress and observe cancellation.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use super::backend::ObjectReader;
use crate::backup::options::{Options, Phase};
use crate::disk::{Access, Error, File, Map, Result};

pub(super) struct SnapshotFile {
    reader: Box<dyn ObjectReader>,
    /// The object's URL, for error messages.
    path: PathBuf,
    options: Options,
    phase: Phase,
    read_bytes: AtomicU64,
}

impl SnapshotFile {
    pub(super) fn new(
        reader: Box<dyn ObjectReader>,
        path: PathBuf,
        options: Options,
        phase: Phase,
    ) -> SnapshotFile {
        SnapshotFile { reader, path, options, phase, read_bytes: AtomicU64::new(0) }
    }

    fn reject<T>(&self, op: &'static str) -> Result<T> {
        Err(Error::from_io(op, &self.path, io::ErrorKind::Unsupported.into()))
    }
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotFile({})", self.path.display())
    }
}

impl File for SnapshotFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let proceed = self.options.check_cancelled().map_err(io::Error::other);
        let read = proceed.and_then(|()| self.reader.read_at(offset, buffer));
        read.map_err(|error| Error::from_io("read", &self.path, error))?;
        let (bytes, total) = (buffer.len() as u64, self.reader.bytes());
        let done = self.read_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.options.report(self.phase, done.min(total), total);
        Ok(())
    }

    fn bytes(&self) -> Result<u64> {
        Ok(self.reader.bytes())
    }

    fn drop_cache(&self) -> Result<()> {
        Ok(())
    }

    fn write_at(&self, _: u64, _: &[u8]) -> Result<()> {
        self.reject("write")
    }

    fn sync(&self) -> Result<()> {
        self.reject("sync")
    }

    fn allocate(&self, _: u64) -> Result<u64> {
        self.reject("allocate")
    }

    fn reserve(&self, _: u64) -> Result<()> {
        self.reject("allocate")
    }

    fn truncate(&self, _: u64) -> Result<()> {
        self.reject("truncate")
    }

    fn map(&self, _: Access) -> Result<Arc<dyn Map>> {
        self.reject("map")
    }
}
