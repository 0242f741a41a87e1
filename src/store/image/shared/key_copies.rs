//! Gives a key file a second copy if nothing else on the node could replace it.
//!
//! A shard's key files hold one linked structure, so losing any of them costs the whole shard, and
//! members that have each lost one cannot repair each other. The older snapshot and the WAL replace
//! a file that only the newest snapshot uses. Every other key file is copied to the other file set,
//! so keys that change between all snapshots are never written twice.
//!
//! On a full disk, the copies occupy the space that the node reserves for rewriting its keys. A
//! snapshot that needs this space removes them first.

use std::collections::BTreeSet;

use super::FileList;
use super::file::FileId;
use super::writer::SharedWriter;
use crate::proto::level;
use crate::raft::Index;
use crate::store::Error;
use crate::store::image::files::space::Purpose;
use crate::store::image::files::{Dir, FileGroup, Pace};

/// The disk space of the newest snapshot's key files.
#[derive(Clone, Copy, Debug)]
pub struct KeyFileBytes {
    pub originals: u64,
    /// The copies that no snapshot references, including the copy of the main file.
    pub copies: u64,
}

impl FileList {
    pub(super) fn key_files(&self) -> impl Iterator<Item = FileId> {
        self.files.iter().copied().take(self.chunk_files)
    }
}

impl Dir {
    /// Durably copies one key file of the newest snapshot, and returns its size. Returns `None` if
    /// no intact file needs a copy, or if no missing copy fits. Removes the copies if the
    /// ballast file needs their space. The WAL has the entries after `log_base`.
    ///
    /// # Errors
    /// [`Error::Disk`], or [`Error::Cancelled`] if `pace` is cancelled.
    pub fn copy_key_file(&self, log_base: Index, pace: &Pace) -> Result<Option<u32>, Error> {
        let usable = self.list()?.into_iter().filter(|(index, _)| *index >= log_base);
        let mut lists = usable.map(|(_, path)| self.file_list(&path));
        let Some(Ok(Some(newest))) = lists.next() else { return Ok(None) };
        if !self.fits(Purpose::ExistingCopies, 0) && self.key_file_bytes().copies > 0 {
            return self.remove_unused().map(|()| None);
        }
        let older: Option<BTreeSet<FileId>> = lists
            .next()
            .and_then(Result::ok)
            .map(|list| list.into_iter().flat_map(|it| it.files).collect());
        let (names, set) = (BTreeSet::from_iter(self.names()?), newest.set.other());
        let unprotected = newest.key_files().filter(|file| {
            older.as_ref().is_none_or(|older| older.contains(file))
                && !names.contains(&file.name(set))
                // A file without parity belongs to a feature level that alternates the sets.
                && file.open(self, newest.set).is_ok_and(|it| it.len == file.bytes_with_parity())
        });
        for file in unprotected.filter(|file| self.admit_copy(file.bytes_with_parity())) {
            let group = FileGroup::optional(self, pace.clone());
            let mut writer = SharedWriter::new(&group, set, "copy.values", level::PARITY, &[file])?;
            if writer.reuse(&file)?
                || file.correct(self, newest.set).is_ok() && writer.reuse(&file)?
            {
                return self.sync().map(|()| Some(file.bytes));
            }
        }
        Ok(None)
    }

    pub(crate) fn key_file_bytes(&self) -> KeyFileBytes {
        let newest = self.list().unwrap_or_default().into_iter().next();
        let Some(Ok(Some(newest))) = newest.map(|(_, path)| self.file_list(&path)) else {
            return KeyFileBytes { originals: 0, copies: self.main_copy_bytes() };
        };
        let (set, used) =
            (newest.set.other(), BTreeSet::from_iter(self.referenced_files().concat()));
        let files = BTreeSet::from_iter(newest.key_files());
        let copies = files.iter().filter(|file| !used.contains(&(**file, set)));
        let copies: u64 = copies.filter_map(|file| Some(file.open(self, set).ok()?.len)).sum();
        KeyFileBytes {
            originals: files.iter().map(FileId::bytes_with_parity).sum(),
            copies: copies + self.main_copy_bytes(),
        }
    }
}
