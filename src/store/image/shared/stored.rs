//! A shared file of a snapshot: its name, and where its bytes are read.
//!
//! **Always:** a file is compared with its BLAKE3 hash before any of it is used.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::lock::Mutex;
use crate::store::Error;
use crate::store::image::files::{Dir, Source};
use crate::store::image::sections::BLOCK_BYTES;

/// One of the two sets of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Set {
    A,
    B,
}

/// The length and the hash of a file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) bytes: u32,
    pub(crate) hash: [u8; 32],
}

/// Where the bytes of a file are read.
pub(crate) struct FileSource {
    pub(crate) stored: Stored,
    pub(super) place: Place,
}

pub(super) enum Place {
    /// Inside of the snapshot's file.
    Inside(Source),
    /// In a file of this set, beside this snapshot.
    Apart(Dir, Set, PathBuf),
}

impl Set {
    pub(super) fn other(self) -> Set {
        match self {
            Set::A => Set::B,
            Set::B => Set::A,
        }
    }
}

impl Stored {
    pub(super) fn name(&self, set: Set) -> String {
        let hash = blake3::Hash::from_bytes(self.hash).to_hex();
        format!("{hash}{}", if set == Set::A { SUFFIXES[0] } else { SUFFIXES[1] })
    }

    /// Fills `to` from a source that has just these bytes.
    fn fill(&self, source: &mut Source, to: &mut [u8]) -> Result<(), Error> {
        let mut hasher = blake3::Hasher::new();
        for block in to.chunks_mut(BLOCK_BYTES) {
            source.read(block)?;
            hasher.update(block);
        }
        self.compare(source, &hasher)
    }

    /// The bytes of such a source.
    pub(super) fn read(&self, source: &mut Source) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; self.bytes as usize];
        self.fill(source, &mut bytes).map(|()| bytes)
    }

    /// Reads all of such a source.
    pub(super) fn check(&self, source: &mut Source) -> Result<(), Error> {
        let mut hasher = blake3::Hasher::new();
        let mut block = vec![0; BLOCK_BYTES];
        let mut left = self.bytes as usize;
        while left > 0 {
            let block = &mut block[..left.min(BLOCK_BYTES)];
            source.read(block)?;
            hasher.update(block);
            left -= block.len();
        }
        self.compare(source, &hasher)
    }

    fn compare(&self, source: &Source, hasher: &blake3::Hasher) -> Result<(), Error> {
        match hasher.finalize() == self.hash && source.offset == source.len {
            true => Ok(()),
            false => Err(source.corrupt(source.offset, "the hash of its keys or values is wrong")),
        }
    }

    /// Whether the set lacks the file, or has it damaged.
    pub(super) fn is_lost(&self, dir: &Dir, set: Set) -> bool {
        let checked = self.open(dir, set).and_then(|mut source| self.check(&mut source));
        checked.is_err_and(|error| error.is_lost())
    }

    /// Removes the file from the set, if it is there.
    pub(super) fn remove(&self, dir: &Dir, set: Set) -> Result<(), Error> {
        match dir.disk.remove(&dir.path.join(self.name(set))) {
            Err(error) if !error.is_not_found() => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    pub(super) fn open(&self, dir: &Dir, set: Set) -> Result<Source, Error> {
        Source::open(dir, &dir.path.join(self.name(set)))
    }
}

impl FileSource {
    /// The whole file.
    pub(crate) fn bytes(&self) -> Result<Vec<u8>, Error> {
        self.read(|source| self.stored.read(source))
    }

    /// Reads the file, and keeps nothing.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.read(|source| self.stored.check(source))
    }

    /// Fills `to`, which has the file's length.
    pub(super) fn fill(&self, to: &mut [u8]) -> Result<(), Error> {
        self.read(|source| self.stored.fill(source, to))
    }

    /// The error for a file without which its snapshot is lost.
    pub(super) fn corrupt(&self, reason: &'static str) -> Error {
        match &self.place {
            Place::Inside(source) => source.corrupt(source.offset, reason),
            Place::Apart(.., snapshot) => {
                Error::Corrupt { path: snapshot.clone(), offset: 0, reason }
            }
        }
    }

    /// Lets `read` read the file. A damaged file is replaced by its twin, and removed, so that
    /// the next snapshot of its set writes it again.
    fn read<T>(&self, mut read: impl FnMut(&mut Source) -> Result<T, Error>) -> Result<T, Error> {
        let (dir, set) = match &self.place {
            Place::Inside(source) => return read(&mut source.clone()),
            Place::Apart(dir, set, _) => (dir, *set),
        };
        let mut read = |set| self.stored.open(dir, set).and_then(|mut source| read(&mut source));
        let error = match read(set) {
            Err(error) if error.is_lost() => error,
            done => return done,
        };
        match read(set.other()) {
            Ok(done) => {
                tracing::warn!(%error, "its twin is used: check the disk");
                // Somebody may have written it again meanwhile.
                let again =
                    self.stored.open(dir, set).and_then(|mut it| self.stored.check(&mut it));
                if again.is_err() {
                    // A disk that is only read keeps it.
                    let _ = dir.remove(&dir.path.join(self.stored.name(set)));
                }
                Ok(done)
            }
            Err(twin) if twin.is_lost() => {
                Err(self.corrupt("a file with keys or values beside it is missing or damaged"))
            }
            Err(other) => Err(other),
        }
    }
}

/// Fills `memory` with the files, one after the other, on all processors.
pub(crate) fn fill(sources: &[FileSource], mut memory: &mut [u8]) -> Result<(), Error> {
    let (mut work, bytes) = (Vec::with_capacity(sources.len()), memory.len() as u64);
    for source in sources {
        let next;
        (next, memory) = memory.split_at_mut(source.stored.bytes as usize);
        work.push((source, next));
    }
    in_parallel(work, bytes, |(source, to)| source.fill(to)).map(drop)
}

/// Does work of so many bytes on all processors. Returns its results in order, or the first error.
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
    // Work is left undone only behind an error.
    results.into_iter().flatten().collect()
}

/// Fewer bytes are not worth a thread.
const PARALLEL_BYTES_MIN: u64 = 4 << 20;
/// The last part of a file's name, for each set.
pub(super) const SUFFIXES: [&str; 2] = [".a.values", ".b.values"];
