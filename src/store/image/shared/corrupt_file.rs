//! Reads the remaining values of an extent file that is missing, or corrupt beyond local repair.
//!
//! A stream has no block checksums. In a partial backup, the sender therefore fills each lost block
//! with a *marker*: repetitions of the file's hash, which the file itself cannot contain.

use std::ops::Range;
use std::sync::Arc;

use super::file::{FileId, FileSet, FileSource, Location};
use super::parity::BLOCK_BYTES;
use super::value_file::ValueFile;
use crate::store::image::files::{Dir, SequentialReader};
use crate::store::keys::extents::{Extent, ExtentFile};
use crate::store::{Error, Unreadable};

/// The copies of a file that still have their checksums. There may be none.
#[derive(Default)]
pub(super) struct RemainingCopies(pub(super) Vec<Arc<ValueFile>>);

/// A file in a partial backup, and the numbers of its lost blocks in ascending order.
struct MarkedFile {
    source: SequentialReader,
    lost: Vec<usize>,
}

impl RemainingCopies {
    pub(super) fn open(dir: &Dir, id: FileId) -> Result<RemainingCopies, Error> {
        let copies = [FileSet::A, FileSet::B].into_iter().map(|set| ValueFile::open(dir, id, set));
        let remaining = copies.filter(|copy| !copy.as_ref().is_err_and(Error::is_lost));
        remaining.collect::<Result<_, _>>().map(RemainingCopies)
    }
}

impl ExtentFile for RemainingCopies {
    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        Ok(self.0.iter().find_map(|copy| copy.read(range.clone()).ok()).ok_or(Unreadable)?)
    }
}

impl MarkedFile {
    /// Returns `None` if no block is marked, because the corruption may then be anywhere.
    fn open(source: &SequentialReader, id: FileId) -> Option<MarkedFile> {
        let mut contents = vec![0; id.bytes as usize];
        source.clone().read(&mut contents).ok()?;
        let marker = marker(id);
        let blocks = contents.chunks(BLOCK_BYTES).enumerate();
        let lost = blocks.filter_map(|(number, block)| marker.starts_with(block).then_some(number));
        let lost: Vec<_> = lost.collect();
        (!lost.is_empty()).then(|| MarkedFile { source: source.clone(), lost })
    }
}

impl ExtentFile for MarkedFile {
    fn read(&self, range: Range<usize>) -> Result<Vec<u8>, Error> {
        let mut blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        if blocks.any(|number| self.lost.binary_search(&number).is_ok()) {
            return Err(Unreadable.into());
        }
        let (mut source, mut value) = (self.source.clone(), vec![0; range.len()]);
        source.offset += range.start as u64;
        source.read(&mut value).map(|()| value)
    }
}

impl FileSource {
    /// Creates the extent of a file whose load has failed, and reports the `cause`.
    pub(crate) fn corrupt_extent(&self, cause: Option<&Error>) -> Result<Arc<Extent>, Error> {
        let extent = Extent::in_file(self.open_remains()?, self.file_id.bytes as usize);
        extent.set_hash(self.file_id.hash);
        extent.mark_corrupt(cause);
        Ok(extent)
    }

    /// The contents of a corrupt file for a partial backup.
    pub(crate) fn marked_bytes(&self) -> Result<Vec<u8>, Error> {
        let (file, len) = (self.open_remains()?, self.file_id.bytes as usize);
        let marker = marker(self.file_id);
        let mut contents = Vec::with_capacity(len);
        for start in (0..len).step_by(BLOCK_BYTES) {
            let block = start..len.min(start + BLOCK_BYTES);
            let lost = &marker[..block.len()];
            contents.extend_from_slice(file.read(block).as_deref().unwrap_or(lost));
        }
        Ok(contents)
    }

    /// The lost ranges in the result of [`FileSource::marked_bytes`].
    pub(crate) fn marked_ranges(&self, contents: &[u8]) -> Vec<Range<u32>> {
        let marker = marker(self.file_id);
        let blocks = (0..).step_by(BLOCK_BYTES).zip(contents.chunks(BLOCK_BYTES));
        let lost = blocks.filter(|(_, block)| marker.starts_with(block));
        lost.map(|(start, block)| start..start + block.len() as u32).collect()
    }

    fn open_remains(&self) -> Result<Arc<dyn ExtentFile>, Error> {
        Ok(match &self.location {
            Location::External(dir, ..) => Arc::new(RemainingCopies::open(dir, self.file_id)?),
            Location::Inline(source) => match MarkedFile::open(source, self.file_id) {
                Some(file) => Arc::new(file),
                None => Arc::new(RemainingCopies::default()),
            },
        })
    }
}

fn marker(id: FileId) -> Vec<u8> {
    id.hash.repeat(BLOCK_BYTES / id.hash.len())
}
