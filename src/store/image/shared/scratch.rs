//! Keeps long values out of memory while a store is built outside a running node: by an import, a
//! restore or a conversion.
//!
//! Each extent becomes an unnamed file in the format of a shared file, so its reads are verified,
//! and a killed process leaves nothing behind. The file is freed as soon as a snapshot has its own
//! copy, so a restore needs the disk space only once.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::file::{FileId, Set};
use super::parity::Parity;
use super::value_file::ValueFile;
use crate::disk::{self, ReadDisk};
use crate::store::image::files::Dir;
use crate::store::keys::extents::{EXTENT_BYTES, Extent, ExtentFile};
use crate::store::keys::keyspace::Keyspace;
use crate::store::{Error, Store};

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
    pub(super) fn evict(&self, extent: &Extent) -> Result<(), Error> {
        match self {
            Scratch::Memory => {}
            Scratch::Files(near) => {
                let contents = extent.read(0..extent.len())?;
                let id = FileId { bytes: extent.len() as u32, hash: extent.hash(extent.len())? };
                let trailer = Parity::of(&contents, id.hash).trailer();
                let file = disk::write_unnamed(near, &[&contents, &trailer])
                    .map_err(|source| Error::Scratch { path: near.clone(), source })?;
                let disk = Arc::new(ReadDisk::with(&near.join(id.name(Set::A)), file));
                extent.evict(ValueFile::open(&Dir::new(disk, near.clone()), id, Set::A)?);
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
        for tree in space.trees_mut() {
            tree.seal_extent(true);
            let mut cached = tree.arena().extents().iter().filter(|it| !it.is_evicted());
            cached.try_for_each(|extent| self.evict(extent))?;
        }
        space.measure();
        Ok(())
    }
}

impl Store {
    /// Moves the long values to `scratch` if they exceed the cache by an extent.
    ///
    /// # Errors
    /// [`Error::Scratch`].
    pub fn maybe_spill(&mut self, scratch: &Scratch) -> Result<(), Error> {
        let is_due = self.unsaved_bytes() > EXTENT_BYTES as u64;
        if is_due { scratch.evict_all(&mut self.space) } else { Ok(()) }
    }
}

struct Zeros;

impl ExtentFile for Zeros {
    fn read_cached(&self, range: Range<usize>) -> Option<Vec<u8>> {
        self.read(range).ok()
    }

    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        Ok(vec![0; range.len()])
    }

    fn recover(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        self.read(range)
    }
}
