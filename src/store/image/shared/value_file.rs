//! Reads single values from the shared file of an evicted extent.
//!
//! Every read is verified with the block checksums in the file's parity trailer. A reader of an
//! old shard is unaffected if a later snapshot removes the file (see `pool`).

use std::ops::Range;
use std::sync::Arc;

use super::file::{FileId, FileSet};
use super::parity::{self, BLOCK_BYTES, CRC_BYTES, Parity};
use crate::lock::Mutex;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::proto::peer::FetchValue;
use crate::store::image::files::Dir;
use crate::store::image::files::pins::PinGuard;
use crate::store::image::files::pool::PooledFile;
use crate::store::keys::extents::ExtentFile;
use crate::store::{Error, corruption};

pub(super) struct ValueFile {
    file: Arc<PooledFile>,
    id: FileId,
    dir: Dir,
    set: FileSet,
    /// Keeps the file under its name while no snapshot lists it.
    pub(super) pin: Mutex<Option<PinGuard>>,
}

impl Dir {
    /// Reads an intact value from either copy of a file, which no snapshot needs to reference.
    pub fn read_value(&self, want: FetchValue) -> Option<Vec<u8>> {
        let id = FileId { bytes: want.file_bytes, hash: want.file_hash };
        let end = want.offset.checked_add(want.bytes)?;
        if end > id.bytes || want.bytes as usize > VALUE_BYTES_CEILING {
            return None;
        }
        let read = |set| ValueFile::open(self, id, set)?.read(want.offset as usize..end as usize);
        [FileSet::A, FileSet::B].into_iter().find_map(|set| read(set).ok())
    }
}

impl ValueFile {
    /// Opens a file that has a parity trailer, without reading it.
    pub(super) fn open(dir: &Dir, id: FileId, set: FileSet) -> Result<Arc<ValueFile>, Error> {
        let file = PooledFile::open(&dir.disk, &id.path(dir, set))?;
        let is_complete = file.with(|file| file.bytes())? == id.bytes_with_parity();
        let dir = Dir::new(Arc::clone(&dir.disk), dir.path.clone());
        let file = ValueFile { file, id, dir, set, pin: Mutex::default() };
        if is_complete { Ok(Arc::new(file)) } else { Err(file.corrupt(0, "wrong file length")) }
    }

    /// Reads the blocks of a range, and their checksums unless those of the whole file are `known`.
    /// Returns `None` if they do not match.
    fn read_with<E>(
        &self,
        range: Range<usize>,
        known: Option<&[u8]>,
        read: impl Fn(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let len = self.id.bytes as usize;
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let start = blocks.start * BLOCK_BYTES;
        let end = blocks.end * BLOCK_BYTES;
        let mut buffer = vec![0; blocks.len() * (BLOCK_BYTES + CRC_BYTES)];
        let (contents, checksums) = buffer.split_at_mut(end - start);

        // Attempt both reads, because a miss in the page cache starts the I/O.
        let first = read(start as u64, &mut contents[..end.min(len) - start]);
        match known {
            Some(all) => {
                checksums.copy_from_slice(&all[blocks.start * CRC_BYTES..][..checksums.len()])
            }
            None => read((len + blocks.start * CRC_BYTES) as u64, checksums)?,
        }
        first?;

        let mut pairs = contents.as_chunks().0.iter().zip(checksums.chunks(CRC_BYTES));
        let is_valid =
            pairs.all(|(block, stored)| parity::checksum(block, &self.id.hash) == stored);
        buffer.truncate(range.end - start);
        buffer.drain(..range.start - start);
        Ok(is_valid.then_some(buffer))
    }

    /// Overwrites this file with its second copy, and returns the contents.
    fn restore_from_copy(&self) -> Result<Vec<u8>, Error> {
        let mut contents = self.id.read(self.id.open(&self.dir, self.set.other())?)?;
        let path = self.id.path(&self.dir, self.set);
        corruption::record();
        tracing::warn!(?path, "using the second copy of a snapshot file: check the disk");
        contents.extend(Parity::of(&contents, self.id.hash).trailer());
        // Ignore errors: the disk may be read-only.
        let _ = self.file.overwrite(&contents);
        Ok(contents)
    }

    fn corrupt(&self, offset: usize, reason: &'static str) -> Error {
        Error::Corrupt { path: self.id.path(&self.dir, self.set), offset: offset as u64, reason }
    }
}

impl ExtentFile for ValueFile {
    fn read_cached(&self, range: Range<usize>, checksums: Option<&[u8]>) -> Option<Vec<u8>> {
        self.file.try_with(|file| {
            let read = |at, to: &mut [u8]| file.read_cached(at, to).then_some(()).ok_or(());
            match self.read_with(range.clone(), checksums, read).ok()? {
                // The given checksums are unverified, and the file may have been repaired since.
                None if checksums.is_some() => self.read_with(range, None, read).ok()?,
                value => value,
            }
        })?
    }

    fn checksums(&self) -> Option<Vec<u8>> {
        let mut checksums = vec![0; (self.id.bytes as usize).div_ceil(BLOCK_BYTES) * CRC_BYTES];
        let is_read =
            self.file.try_with(|file| file.read_cached(self.id.bytes.into(), &mut checksums))?;
        is_read.then_some(checksums)
    }

    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        let value = self
            .file
            .with(|file| self.read_with(range.clone(), None, |at, to| file.read_at(at, to)))?;
        value.ok_or_else(|| self.corrupt(range.start, "value checksum mismatch"))
    }

    fn start_read(&self, range: Range<usize>) {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        for (base, bytes) in [(0, BLOCK_BYTES), (self.id.bytes as usize, CRC_BYTES)] {
            let (offset, len) = (base + blocks.start * bytes, blocks.len() * bytes);
            self.file.try_with(|file| file.start_read(offset as u64, len as u64));
        }
    }

    fn recover(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        // A recovery holds the whole file in memory, so only one runs at a time.
        static RECOVERY: Mutex<()> = Mutex::new(());
        let _recovery = RECOVERY.lock();
        let error = match self.read(range.clone()) {
            Err(error) if error.is_lost() => error,
            read => return read,
        };
        let contents = match self.id.correct(&self.dir, self.set) {
            Err(error) if error.is_lost() => self.restore_from_copy(),
            corrected => corrected,
        };
        Ok(contents.map_err(|other| if other.is_lost() { error } else { other })?[range].to_vec())
    }
}
