//! Names, locates and reads the shared files of a snapshot.
//!
//! A file is verified against its BLAKE3 hash before any of its contents are used.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::parity::{self, Parity};
use crate::disk;
use crate::raft::Index;
use crate::store::image::files::{Dir, SequentialReader};
use crate::store::image::format::sections::BLOCK_BYTES;
use crate::store::{Error, corruption};

/// One of two independent sets of snapshot shared files. Each holds one copy of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum FileSet {
    A,
    B,
}

/// The identity of a shared file: its length and BLAKE3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FileId {
    pub(crate) bytes: u32,
    pub(crate) hash: [u8; 32],
}

/// A shared file and the location from which to read it.
pub(crate) struct FileSource {
    pub(crate) file_id: FileId,
    pub(super) location: Location,
}

pub(super) enum Location {
    /// The file's bytes are stored inside the main snapshot file.
    Inline(SequentialReader),
    /// A separate file in the given directory and file set, for the snapshot at the given path.
    External(Dir, FileSet, PathBuf),
}

impl FileSet {
    pub(super) fn other(self) -> FileSet {
        match self {
            FileSet::A => FileSet::B,
            FileSet::B => FileSet::A,
        }
    }
}

impl FileId {
    pub(super) fn name(&self, set: FileSet) -> String {
        let hash = blake3::Hash::from_bytes(self.hash).to_hex();
        format!("{hash}{}", if set == FileSet::A { SUFFIXES[0] } else { SUFFIXES[1] })
    }

    /// The names of the file in both sets.
    pub(crate) fn names(&self) -> [String; 2] {
        [self.name(FileSet::A), self.name(FileSet::B)]
    }

    pub(super) fn path(&self, dir: &Dir, set: FileSet) -> PathBuf {
        dir.path.join(self.name(set))
    }

    /// The length of this file with its parity trailer.
    pub(crate) fn bytes_with_parity(&self) -> u64 {
        u64::from(self.bytes) + parity::trailer_bytes(self.bytes as usize) as u64
    }

    /// Reads this file's contents from `source` into `to`, and verifies the hash.
    fn fill(&self, source: &mut SequentialReader, to: &mut [u8]) -> Result<(), Error> {
        let mut hasher = blake3::Hasher::new();
        for block in to.chunks_mut(BLOCK_BYTES) {
            source.read(block)?;
            hasher.update(block);
        }
        self.compare(source, &hasher)
    }

    /// Reads and verifies this file's contents from `source`.
    pub(super) fn read(&self, mut source: SequentialReader) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; self.bytes as usize];
        self.fill(&mut source, &mut bytes).map(|()| bytes)
    }

    /// Verifies this file's contents in `source` without keeping them.
    pub(super) fn check(&self, source: &mut SequentialReader) -> Result<(), Error> {
        self.for_each_block(source, |_, _| Ok(()))
    }

    /// Passes each block of this file to `each` with its offset, and then verifies the hash.
    fn for_each_block(
        &self,
        source: &mut SequentialReader,
        mut each: impl FnMut(u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut hasher = blake3::Hasher::new();
        let mut block = vec![0; BLOCK_BYTES];
        let bytes = self.bytes as usize;
        for offset in (0..bytes).step_by(BLOCK_BYTES) {
            let block = &mut block[..(bytes - offset).min(BLOCK_BYTES)];
            source.read(block)?;
            hasher.update(block);
            each(offset as u64, block)?;
        }
        self.compare(source, &hasher)
    }

    fn compare(&self, source: &SequentialReader, hasher: &blake3::Hasher) -> Result<(), Error> {
        let is_complete = source.len == source.offset || source.len == self.bytes_with_parity();
        if hasher.finalize() == self.hash && is_complete {
            Ok(())
        } else {
            Err(source.corrupt(source.offset, "shared file hash mismatch"))
        }
    }

    /// Reads this file from the device, and verifies its contents and its trailer, if it has one.
    pub(super) fn verify(&self, dir: &Dir, set: FileSet) -> Result<(), Error> {
        let mut source = self.open(dir, set)?.uncached()?;
        let mut parity = Parity::new(self.bytes as usize, self.hash);
        self.for_each_block(&mut source, |_, block| {
            parity.update(block);
            Ok(())
        })?;
        let mut trailer = vec![0; (source.len - source.offset) as usize];
        source.read(&mut trailer)?;
        let is_valid = trailer.is_empty() || trailer == parity.trailer();
        if is_valid { Ok(()) } else { Err(source.corrupt(self.bytes.into(), "parity mismatch")) }
    }

    /// Recovers the contents of a corrupt file from its parity, and corrects the file in place.
    pub(super) fn correct(&self, dir: &Dir, set: FileSet) -> Result<Vec<u8>, Error> {
        let path = self.path(dir, set);
        let file = dir.disk.open(&path)?;
        let reason = "shared file hash mismatch";
        let len = file.bytes()?;
        // A truncation may have removed only a part of the trailer.
        if len <= u64::from(self.bytes) || len > self.bytes_with_parity() {
            return Err(Error::Corrupt { path, offset: 0, reason });
        }
        let offsets = || (0..).step_by(disk::BLOCK_BYTES);
        let mut stored = vec![0; self.bytes_with_parity() as usize];
        for (offset, page) in offsets().zip(stored[..len as usize].chunks_mut(disk::BLOCK_BYTES)) {
            match file.read_at(offset, page) {
                Err(error) if error.is_data_loss() => page.fill(0),
                read => read?,
            }
        }
        let (contents, trailer) = stored.split_at_mut(self.bytes as usize);
        if blake3::hash(contents) != self.hash {
            parity::correct(contents, trailer, self.hash);
        }
        if blake3::hash(contents) != self.hash {
            return Err(Error::Corrupt { path, offset: 0, reason });
        }
        trailer.copy_from_slice(&Parity::of(contents, self.hash).trailer());
        corruption::record();
        tracing::warn!("corrected {} with its parity: check the disk", path.display());
        // Only corrupt pages are written, so that a power failure cannot make the file worse.
        let written = offsets().zip(stored.chunks(disk::BLOCK_BYTES)).try_for_each(|(at, page)| {
            let found = &mut [0; disk::BLOCK_BYTES][..page.len()];
            let is_intact = file.read_at(at, found).is_ok() && found == page;
            if is_intact { Ok(()) } else { file.write_at(at, page) }
        });
        // Ignore errors: the disk may be read-only.
        let _ = written.and_then(|()| file.sync());
        stored.truncate(self.bytes as usize);
        Ok(stored)
    }

    /// Whether this file is missing in the given set, or corrupt beyond correction.
    pub(super) fn is_lost(&self, dir: &Dir, set: FileSet) -> bool {
        let checked = self.open(dir, set).and_then(|mut source| self.check(&mut source));
        checked.is_err_and(|error| error.is_lost())
            && self.correct(dir, set).is_err_and(|error| error.is_lost())
    }

    pub(crate) fn open(&self, dir: &Dir, set: FileSet) -> Result<SequentialReader, Error> {
        SequentialReader::open(dir, &self.path(dir, set))
    }
}

impl FileSource {
    /// Reads and verifies the whole file.
    pub(crate) fn bytes(&self) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; self.file_id.bytes as usize];
        self.fill(&mut bytes).map(|()| bytes)
    }

    /// Verifies the file without keeping its contents.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.for_each_block(|_, _| Ok(()))
    }

    /// Passes each block to `each` with its offset. The blocks are intact only if this succeeds,
    /// and are passed again if the file turns out to be corrupt.
    pub(crate) fn for_each_block(
        &self,
        each: impl Fn(u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let recovered = self.read(|source| self.file_id.for_each_block(source, &each))?;
        recovered.map_or(Ok(()), |contents| each(0, &contents))
    }

    /// Reads and verifies the file into `to`, which must have the file's length.
    pub(super) fn fill(&self, to: &mut [u8]) -> Result<(), Error> {
        if let Some(recovered) = self.read(|source| self.file_id.fill(source, to))? {
            to.copy_from_slice(&recovered);
        }
        Ok(())
    }

    /// Whether a snapshot that does not list this file has superseded the one at `index`.
    pub(crate) fn is_replaced(&self, index: Index) -> bool {
        let Location::External(dir, ..) = &self.location else { return false };
        let newest_list = || {
            let (_, path) = dir.list().ok()?.into_iter().next().filter(|it| it.0 >= index)?;
            dir.file_list(&path).ok()?
        };
        // The newest snapshot may be replaced before its list is read.
        newest_list().or_else(newest_list).is_some_and(|list| !list.files.contains(&self.file_id))
    }

    /// Returns a corruption error for the snapshot that depends on this file.
    pub(super) fn corrupt(&self, reason: &'static str) -> Error {
        match &self.location {
            Location::Inline(source) => source.corrupt(source.offset, reason),
            Location::External(.., snapshot) => {
                Error::Corrupt { path: snapshot.clone(), offset: 0, reason }
            }
        }
    }

    /// Calls `read` on the file. If the file is corrupt, returns its contents instead, as recovered
    /// from its parity or from its copy in the other file set.
    fn read(
        &self,
        read: impl FnOnce(&mut SequentialReader) -> Result<(), Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let file_id = &self.file_id;
        let (dir, set, snapshot) = match &self.location {
            Location::Inline(source) => return read(&mut source.clone()).map(|()| None),
            Location::External(dir, set, snapshot) => (dir, *set, snapshot),
        };
        let error = match file_id.open(dir, set).and_then(|mut source| read(&mut source)) {
            Err(error) if error.is_lost() => error,
            done => return done.map(|()| None),
        };
        match file_id.correct(dir, set) {
            Err(error) if error.is_lost() => {}
            corrected => return corrected.map(Some),
        }
        match file_id.open(dir, set.other()).and_then(|source| file_id.read(source)) {
            // An unpinned file is removed together with its snapshot.
            Ok(contents) if file_id.open(dir, set).is_err() && dir.disk.open(snapshot).is_err() => {
                Ok(Some(contents))
            }
            Ok(contents) => {
                corruption::record();
                tracing::warn!(%error, "using the second copy of a snapshot file: check the disk");
                // Check again, because the file may have been rewritten in the meantime.
                if file_id.is_lost(dir, set) {
                    // A later snapshot rewrites it. Ignore errors: the disk may be read-only.
                    let _ = dir.remove(&file_id.path(dir, set));
                }
                Ok(Some(contents))
            }
            Err(other_copy) if other_copy.is_lost() => {
                Err(Error::SharedFileLost { path: snapshot.clone(), cause: Box::new(error) })
            }
            Err(other) => Err(other),
        }
    }
}

/// The file name suffix for each file set.
pub(crate) const SUFFIXES: [&str; 2] = [".a.values", ".b.values"];
