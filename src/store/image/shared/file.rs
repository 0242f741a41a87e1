//! Names, locates and reads the shared files of a snapshot.
//!
//! A file is verified against its BLAKE3 hash before any of its contents are used.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::lock::Mutex;
use crate::store::Error;
use crate::store::image::files::{Dir, SequentialReader};
use crate::store::image::sections::BLOCK_BYTES;

/// One of two independent sets of snapshot data files. Consecutive snapshots use different sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Set {
    A,
    B,
}

/// The identity of a shared file: its length and BLAKE3 hash.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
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
    External(Dir, Set, PathBuf),
}

impl Set {
    pub(super) fn other(self) -> Set {
        match self {
            Set::A => Set::B,
            Set::B => Set::A,
        }
    }
}

impl FileId {
    pub(super) fn name(&self, set: Set) -> String {
        let hash = blake3::Hash::from_bytes(self.hash).to_hex();
        format!("{hash}{}", if set == Set::A { SUFFIXES[0] } else { SUFFIXES[1] })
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
    pub(super) fn read(&self, source: &mut SequentialReader) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; self.bytes as usize];
        self.fill(source, &mut bytes).map(|()| bytes)
    }

    /// Verifies this file's contents in `source` without keeping them.
    pub(super) fn check(&self, source: &mut SequentialReader) -> Result<(), Error> {
        self.for_each_block(source, |_, _| Ok(()))
    }

    /// Passes each block of this file to `each` with its offset, and then verifies the hash.
    fn for_each_block(
        &self,
        source: &mut SequentialReader,
        each: impl Fn(u64, &[u8]) -> Result<(), Error>,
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
        if hasher.finalize() == self.hash && source.offset == source.len {
            Ok(())
        } else {
            Err(source.corrupt(source.offset, "shared file hash mismatch"))
        }
    }

    /// Whether this file is missing or corrupt in the given set.
    pub(super) fn is_lost(&self, dir: &Dir, set: Set) -> bool {
        let checked = self.open(dir, set).and_then(|mut source| self.check(&mut source));
        checked.is_err_and(|error| error.is_lost())
    }

    /// Removes this file from the given set, if it exists.
    pub(super) fn remove(&self, dir: &Dir, set: Set) -> Result<(), Error> {
        match dir.disk.remove(&dir.path.join(self.name(set))) {
            Err(error) if !error.is_not_found() => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    pub(super) fn open(&self, dir: &Dir, set: Set) -> Result<SequentialReader, Error> {
        SequentialReader::open(dir, &dir.path.join(self.name(set)))
    }
}

impl FileSource {
    /// Reads and verifies the whole file.
    pub(crate) fn bytes(&self) -> Result<Vec<u8>, Error> {
        self.read(|source| self.file_id.read(source))
    }

    /// Verifies the file without keeping its contents.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.read(|source| self.file_id.check(source))
    }

    /// Passes each block to `each` with its offset. The blocks are intact only if this succeeds,
    /// and are passed again if the file's second copy is used.
    pub(crate) fn for_each_block(
        &self,
        each: impl Fn(u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.read(|source| self.file_id.for_each_block(source, &each))
    }

    /// Reads and verifies the file into `to`, which must have the file's length.
    pub(super) fn fill(&self, to: &mut [u8]) -> Result<(), Error> {
        self.read(|source| self.file_id.fill(source, to))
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

    /// Calls `read` on the file. If the file is corrupt, reads its copy in the other file set
    /// instead, and removes the corrupt file so that a later snapshot rewrites it.
    fn read<T>(
        &self,
        mut read: impl FnMut(&mut SequentialReader) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (dir, set) = match &self.location {
            Location::Inline(source) => return read(&mut source.clone()),
            Location::External(dir, set, _) => (dir, *set),
        };
        let mut read = |set| self.file_id.open(dir, set).and_then(|mut source| read(&mut source));
        let error = match read(set) {
            Err(error) if error.is_lost() => error,
            done => return done,
        };
        match read(set.other()) {
            Ok(done) => {
                tracing::warn!(
                    %error,
                    "using the second copy of a snapshot file: check the disk"
                );
                // Check again, because the file may have been rewritten in the meantime.
                let again =
                    self.file_id.open(dir, set).and_then(|mut it| self.file_id.check(&mut it));
                if again.is_err() {
                    // Ignore errors: the disk may be read-only.
                    let _ = dir.remove(&dir.path.join(self.file_id.name(set)));
                }
                Ok(done)
            }
            Err(other_copy) if other_copy.is_lost() => {
                Err(self.corrupt("one of its shared key or value files is missing or corrupt"))
            }
            Err(other) => Err(other),
        }
    }
}

/// Reads the files into consecutive ranges of `memory`, in parallel on all CPUs.
pub(crate) fn fill(sources: &[FileSource], mut memory: &mut [u8]) -> Result<(), Error> {
    let mut work = Vec::with_capacity(sources.len());
    let bytes = memory.len() as u64;
    for source in sources {
        let next;
        (next, memory) = memory.split_at_mut(source.file_id.bytes as usize);
        work.push((source, next));
    }
    in_parallel(work, bytes, |(source, to)| source.fill(to)).map(drop)
}

/// Maps `work`, which totals `bytes`, on all CPUs. Returns the results in order or the first error.
pub(crate) fn in_parallel<W: Send, T: Send>(
    work: Vec<W>,
    bytes: u64,
    each: impl Fn(W) -> Result<T, Error> + Sync,
) -> Result<Vec<T>, Error> {
    if bytes < PARALLEL_BYTES_MIN {
        return work.into_iter().map(each).collect();
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(work.len());
    let mut results: Vec<_> = work.iter().map(|_| None).collect();
    let work = Mutex::new(work.into_iter().zip(&mut results));
    let run = || {
        loop {
            let Some((next, result)) = work.lock().next() else { return };
            if result.insert(each(next)).is_err() {
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        (1..threads).for_each(|_| _ = scope.spawn(run));
        run();
    });
    drop(work);
    // A result can be missing only after an earlier error.
    results.into_iter().flatten().collect()
}

/// The minimum amount of data that justifies spawning threads.
const PARALLEL_BYTES_MIN: u64 = 4 << 20;
/// The file name suffix for each file set.
pub(super) const SUFFIXES: [&str; 2] = [".a.values", ".b.values"];
