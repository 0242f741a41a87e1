//! Stores extents as shared files, evicts those that exceed the cache, and opens them again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::corrupt_file::RemainingCopies;
use super::file::{FileId, FileSource, Location};
use super::value_file::ValueFile;
use super::writer::SharedWriter;
use crate::store::image::files::space::Purpose;
use crate::store::keys::extents::{Extent, ExtentFile};
use crate::store::keys::frozen::FrozenKeys;
use crate::store::{Error, Scratch};

/// For each extent of each shard, its position among the extent files and the shard's portion of
/// it: the contents of the `XREF` section.
pub(crate) type References = Vec<(u32, Option<u32>)>;

/// An extent to write.
pub(crate) struct PlannedExtent {
    extent: Arc<Extent>,
    pub(crate) len: usize,
    /// The number of later extents in its shard.
    age: usize,
    should_evict: bool,
    /// The file from which the values will be read.
    file: Option<Arc<dyn ExtentFile>>,
}

/// Lists each extent once, and selects the oldest ones for eviction. Also returns the references,
/// if a split has divided any extent.
pub(crate) fn plan(
    frozen: &FrozenKeys,
    cache_bytes: u64,
) -> (Vec<PlannedExtent>, Option<References>) {
    let (mut planned, mut references) = (Vec::new(), References::new());
    let mut positions = BTreeMap::new();
    for shard in &frozen.shards {
        for ((reference, len), age) in shard.extents.iter().zip((0..shard.extents.len()).rev()) {
            let position = positions.entry(Arc::as_ptr(&reference.extent)).or_insert_with(|| {
                let extent = Arc::clone(&reference.extent);
                planned.push(PlannedExtent {
                    extent,
                    len: *len,
                    age,
                    should_evict: false,
                    file: None,
                });
                planned.len() as u32 - 1
            });
            references.push((*position, reference.portion));
        }
    }
    let mut cached: Vec<_> = planned.iter_mut().filter(|it| !it.extent.is_evicted()).collect();
    cached.sort_by_key(|it| Reverse(it.age));
    let mut bytes: u64 = cached.iter().map(|it| it.len as u64).sum();
    for oldest in cached {
        oldest.should_evict = bytes > cache_bytes;
        bytes -= oldest.len as u64;
    }
    let is_divided = references.iter().any(|(_, portion)| portion.is_some());
    (planned, is_divided.then_some(references))
}

impl PlannedExtent {
    /// Whether the values are only in files after the snapshot.
    pub(crate) fn leaves_memory(&self) -> bool {
        self.should_evict || self.extent.is_evicted()
    }

    /// Ensures that the snapshot has the extent's file.
    pub(crate) fn write(&mut self, writer: &mut SharedWriter) -> Result<FileId, Error> {
        let PlannedExtent { extent, len, .. } = &*self;
        let file_id = FileId { bytes: *len as u32, hash: extent.hash(*len)? };
        if !extent.is_evicted() || !writer.reuse(&file_id)? {
            match extent.read(0..*len) {
                // Snapshots must not stop for lost values, so this one lists the corrupt file.
                Err(_) if extent.is_corrupt() => {}
                contents if self.should_evict => writer.add_verified(file_id, &contents?)?,
                contents => writer.add(file_id, &contents?)?,
            }
        }
        if extent.is_corrupt() {
            let copies = RemainingCopies::open(&writer.group.dir, file_id)?;
            if !copies.0.is_empty() {
                self.file = Some(Arc::new(copies));
            }
        } else if self.leaves_memory() {
            // An evicted extent switches to this snapshot's copy, because the other may be removed.
            self.file = Some(ValueFile::open(&writer.group.dir, file_id, writer.set)?);
            self.maybe_evict_early(writer, file_id)?;
        }
        Ok(file_id)
    }

    /// Frees memory that writes may be waiting for, or a temporary copy, before the snapshot is
    /// complete. If the snapshot fails, the file stays for the next attempt.
    fn maybe_evict_early(&self, writer: &SharedWriter, file_id: FileId) -> Result<(), Error> {
        let dir = &writer.group.dir;
        let is_urgent = self.should_evict && writer.group.pace.is_urgent();
        if self.extent.is_in_scratch() || is_urgent && dir.fits(Purpose::SpareValues, 0) {
            let file = ValueFile::open(dir, file_id, writer.set)?;
            *file.pin.lock() = Some(dir.pin(&[file_id]));
            self.extent.evict(file);
        }
        Ok(())
    }

    /// Evicts the extent as planned, once the snapshot is complete.
    pub(crate) fn maybe_evict(self) {
        if let Some(file) = self.file {
            self.extent.evict(file);
        }
    }
}

impl FileSource {
    /// Creates the extent of this file. With `stays_in_file`, it is not read unless necessary.
    pub(crate) fn extent(&self, stays_in_file: bool) -> Result<Arc<Extent>, Error> {
        let len = self.file_id.bytes as usize;
        let file = if stays_in_file { self.open_values()? } else { None };
        let extent = match file {
            Some(file) => Extent::in_file(file, len),
            None => Extent::load(len, |memory| self.fill(memory))?,
        };
        extent.set_hash(self.file_id.hash);
        Ok(extent)
    }

    /// Creates the extent of this file for [`Dir::offline`](crate::store::snapshot::Dir::offline).
    pub(crate) fn offline_extent(&self, scratch: &Scratch) -> Result<Arc<Extent>, Error> {
        // A corrupt file is recovered into memory once, because its disk may be read-only.
        let is_intact = matches!(&self.location, Location::External(dir, set, _)
            if self.file_id.verify(dir, *set).is_ok());
        let extent = self.extent(is_intact)?;
        if !extent.is_evicted() {
            scratch.evict(&extent)?;
        }
        Ok(extent)
    }

    /// Opens either copy; `None` if the file is embedded, missing, truncated or without parity.
    fn open_values(&self) -> Result<Option<Arc<ValueFile>>, Error> {
        let Location::External(dir, set, _) = &self.location else { return Ok(None) };
        let mut copies =
            [*set, set.other()].into_iter().map(|it| ValueFile::open(dir, self.file_id, it));
        copies.find(|copy| !copy.as_ref().is_err_and(Error::is_lost)).transpose()
    }
}
