//! Gives values their second copy as soon as they leave memory.
//!
//! Alternating file sets would create that copy only with the next snapshot, and from the first
//! copy, which may be corrupt by then. A snapshot with the `COPY` section therefore has its extents
//! in both sets, so they depend neither on the WAL nor on the older snapshot. Second copies are
//! kept only for the newest snapshot, and only while the disk has space for them.

use std::collections::BTreeSet;
use std::path::Path;

use super::FileList;
use super::file::FileId;
use super::writer::SharedWriter;
use crate::store::Error;
use crate::store::image::files::Dir;
use crate::store::image::files::space::Purpose;
use crate::store::image::format::Decoder;
use crate::store::image::format::sections::Tag;

impl SharedWriter {
    /// Copies the files that the other set lacks, unless they are corrupt.
    pub(crate) fn add_second_copies(
        &mut self,
        files: &[FileId],
        on_progress: &mut dyn FnMut(),
    ) -> Result<(), Error> {
        self.set = self.set.other();
        let copied = files.iter().try_for_each(|file| {
            on_progress();
            let has_space = self.group.dir.fits(Purpose::SpareValues, file.bytes_with_parity());
            if has_space { self.reuse(file).map(drop) } else { Ok(()) }
        });
        self.set = self.set.other();
        copied
    }
}

impl Dir {
    /// Whether a snapshot's files are retained in both sets. If in doubt, they are.
    pub(super) fn has_second_copies(&self, snapshot: &Path) -> bool {
        let header = Decoder::open(self, snapshot).and_then(|mut input| input.header());
        header.ok().is_none_or(|header| header.has(Tag::SECOND_COPIES))
    }

    /// Removes the second copies of the newest snapshot's intact files, unless they are pinned or
    /// belong to an older snapshot. Returns whether any was removed.
    pub(crate) fn remove_second_copies(&self) -> Result<bool, Error> {
        Ok(self.release_main_copy()? | self.remove_shared_copies()?)
    }

    fn remove_shared_copies(&self) -> Result<bool, Error> {
        let (Some(pins), [(_, path), ..]) = (&self.pins, &self.list()?[..]) else {
            return Ok(false);
        };
        let Ok(Some(FileList { set, mut files, .. })) = self.file_list(path) else {
            return Ok(false);
        };
        let (_removal, pins) = pins.lock();
        let used = BTreeSet::from_iter(self.referenced_files().concat());
        files.retain(|file| {
            !used.contains(&(*file, set.other()))
                && !pins.contains_key(&file.name(set.other()))
                && file.open(self, set.other()).is_ok()
                && file.verify(self, set).is_ok()
        });
        files.iter().try_for_each(|file| self.unlink(&file.name(set.other())))?;
        Ok(files.iter().any(|file| file.open(self, set.other()).is_err()))
    }
}
