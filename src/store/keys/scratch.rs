//! Keeps long values out of memory while a store is built outside a running node: by an import, a
//! restore or a conversion.
//!
//! The extents go to an unnamed file, so a killed process leaves nothing behind. Each is freed as
//! soon as a snapshot has its own copy, so a restore needs the disk space only once.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::extents::{Extent, ExtentFile};
use super::keyspace::Keyspace;
use crate::disk::UnnamedRange;
use crate::store::Error;

/// Where a store keeps the long values that have no snapshot file to be read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scratch {
    Memory,
    /// Temporary files on the file system of this path, which need not exist yet.
    Files(PathBuf),
    /// Nowhere: the values read as zeros. Such a store is only good for its keys and sizes.
    Discard,
}

impl Scratch {
    /// Evicts a sealed extent.
    pub(crate) fn evict(&self, extent: &Extent) -> Result<(), Error> {
        match self {
            Scratch::Memory => {}
            Scratch::Files(near) => {
                let contents = extent.read(0..extent.len())?;
                // A snapshot needs the hash, and would have to read the file twice.
                extent.hash(extent.len())?;
                let failed = |source| Error::Scratch { path: near.clone(), source };
                extent.evict(Arc::new(ScratchFile {
                    file: UnnamedRange::write(near, &contents).map_err(failed)?,
                    len: contents.len(),
                    checksums: contents.chunks(BLOCK_BYTES).map(crc32fast::hash).collect(),
                    near: near.clone(),
                }));
            }
            Scratch::Discard => extent.evict(Arc::new(Zeros)),
        }
        Ok(())
    }

    /// Seals and evicts all extents that are in memory.
    pub(crate) fn evict_all(&self, space: &mut Keyspace) -> Result<(), Error> {
        if *self == Scratch::Memory {
            return Ok(());
        }
        for writer in space.writers_mut() {
            writer.seal_extent(true);
            let mut cached = writer.arena().extents().iter().filter(|it| !it.is_evicted());
            cached.try_for_each(|extent| self.evict(extent))?;
        }
        space.measure();
        Ok(())
    }
}

struct ScratchFile {
    file: UnnamedRange,
    len: usize,
    checksums: Vec<u32>,
    near: PathBuf,
}

impl ExtentFile for ScratchFile {
    fn is_scratch(&self) -> bool {
        true
    }

    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        let failed = |source| Error::Scratch { path: self.near.clone(), source };
        let first = range.start / BLOCK_BYTES;
        let start = first * BLOCK_BYTES;
        let mut bytes = vec![0; range.end.next_multiple_of(BLOCK_BYTES).min(self.len) - start];
        self.file.read_at(start as u64, &mut bytes).map_err(failed)?;
        let mut blocks = bytes.chunks(BLOCK_BYTES).zip(&self.checksums[first..]);
        if blocks.any(|(block, checksum)| crc32fast::hash(block) != *checksum) {
            return Err(failed(io::Error::other("checksum mismatch")));
        }
        bytes.truncate(range.end - start);
        bytes.drain(..range.start - start);
        Ok(bytes)
    }
}

struct Zeros;

impl ExtentFile for Zeros {
    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        Ok(vec![0; range.len()])
    }
}

/// The bytes per checksum. The checksums take 0.5 MiB of memory per GiB.
const BLOCK_BYTES: usize = 8 << 10;
