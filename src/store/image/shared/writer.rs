//! Writes the shared files of a new snapshot that are not in its directory yet.
//!
//! A file is fsynced before it gets its final name, and read back before its snapshot is published.
//! Reused files are verified by `scrub` instead.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::file::{FileId, FileSet};
use super::parity::Parity;
use crate::proto::command::Level;
use crate::proto::level;
use crate::store::image::files::pins::PinGuard;
use crate::store::image::files::{FileGroup, SequentialReader, TEMPORARY, TemporaryFile};
use crate::store::{Error, corruption};

/// Writes the shared files of one snapshot, and pins them until it is dropped.
pub(crate) struct SharedWriter {
    pub(super) group: FileGroup,
    pub(crate) set: FileSet,
    /// The temporary name of the file being written. A checkpoint and a transfer may write the same
    /// file concurrently, so they use different temporary names.
    temporary: &'static str,
    has_parity: bool,
    /// Whether reused files are read, and rewritten if they are corrupt.
    pub(crate) verify_all: bool,
    /// The names of the files in the directory.
    existing: BTreeSet<String>,
    pins: Vec<PinGuard>,
    /// The total size of the files that this writer has created.
    pub(crate) new_bytes: u64,
}

impl SharedWriter {
    /// Creates a writer for the files of `group`, and pins the `known` files for reuse.
    pub(crate) fn new(
        group: &FileGroup,
        set: FileSet,
        temporary: &'static str,
        level: Level,
        known: &[FileId],
    ) -> Result<SharedWriter, Error> {
        let group = group.clone();
        let pins = vec![group.dir.pin(known)];
        let existing = group.dir.names()?.into_iter().collect();
        let has_parity = level >= level::PARITY;
        Ok(SharedWriter {
            group,
            set,
            temporary,
            has_parity,
            verify_all: false,
            existing,
            pins,
            new_bytes: 0,
        })
    }

    /// Whether the directory has either of the file's two copies. The contents are not verified.
    pub(crate) fn has(&self, file_id: &FileId) -> bool {
        [FileSet::A, FileSet::B].iter().any(|&set| self.existing.contains(&file_id.name(set)))
            && !self.existing.contains(&corruption_marker(file_id))
    }

    /// Writes `bytes` as a shared file, unless an intact file with that hash exists.
    pub(crate) fn add(&mut self, file_id: FileId, bytes: &[u8]) -> Result<(), Error> {
        self.pins.push(self.group.dir.pin(&[file_id]));
        if self.is_intact(&file_id)? { Ok(()) } else { self.write(&file_id, bytes) }
    }

    /// Like [`SharedWriter::add`], but reads an existing file, because `bytes` will be freed.
    pub(super) fn add_verified(&mut self, file_id: FileId, bytes: &[u8]) -> Result<(), Error> {
        let verify_all = std::mem::replace(&mut self.verify_all, true);
        let added = self.add(file_id, bytes);
        self.verify_all = verify_all;
        added
    }

    /// Reuses an existing shared file for this snapshot, copying it from the other of the two file
    /// sets if necessary. Returns false if neither set has an intact copy.
    pub(crate) fn reuse(&mut self, file_id: &FileId) -> Result<bool, Error> {
        if self.is_intact(file_id)? {
            return Ok(true);
        }
        let other_copy = file_id
            .open(&self.group.paced_dir(), self.set.other())
            .and_then(SequentialReader::uncached);
        match other_copy.and_then(|source| file_id.read(source)) {
            Ok(bytes) => self.write(file_id, &bytes).map(|()| true),
            Err(error) if error.is_lost() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Creates the writer's temporary file. Only one may exist at a time.
    pub(crate) fn create(&self) -> Result<TemporaryFile, Error> {
        self.group.create(self.temporary)
    }

    /// Appends the parity trailer if the feature level allows it, and fsyncs the file.
    pub(crate) fn complete(
        &self,
        file: &mut TemporaryFile,
        parity: Parity,
    ) -> Result<SequentialReader, Error> {
        if self.has_parity {
            file.write(&parity.trailer())?;
        }
        file.sync()
    }

    /// Renames a completely written and fsynced file to its content-addressed name.
    pub(crate) fn publish(&mut self, file: TemporaryFile, file_id: &FileId) -> Result<(), Error> {
        let name = file_id.name(self.set);
        file.rename_to(&name)?;
        self.existing.insert(name);
        if let Some(marker) = self.existing.take(&corruption_marker(file_id)) {
            self.group.dir.unlink(&marker)?;
        }
        self.new_bytes += u64::from(file_id.bytes);
        Ok(())
    }

    /// If both copies of a file are missing or corrupt, makes the next transfer fetch the file, and
    /// returns its path.
    pub(crate) fn reject_corrupt(&self, file_id: &FileId) -> Result<Option<PathBuf>, Error> {
        let dir = &self.group.dir;
        let sets = [self.set, self.set.other()];
        if !sets.iter().all(|&set| file_id.is_lost(dir, set)) {
            return Ok(None);
        }
        if dir.referenced_files().iter().flatten().any(|(id, _)| id == file_id) {
            // This node's own snapshot may have the last copy of the file's intact values.
            dir.unlink(&corruption_marker(file_id))?;
            dir.disk.create(&dir.path.join(corruption_marker(file_id)))?;
        } else {
            sets.iter().try_for_each(|&set| dir.unlink(&file_id.name(set)))?;
        }
        Ok(Some(file_id.path(dir, self.set)))
    }

    fn write(&mut self, file_id: &FileId, bytes: &[u8]) -> Result<(), Error> {
        let mut file = self.create()?;
        file.write(bytes)?;
        let mut source = self.complete(&mut file, Parity::of(bytes, file_id.hash))?;
        file_id.check(&mut source).map_err(|error| match error {
            Error::Corrupt { path, .. } if blake3::hash(bytes) != file_id.hash => {
                let reason = "the data was corrupted in this machine's memory: restart the node";
                Error::Corrupt { path, offset: 0, reason }
            }
            other => other,
        })?;
        // The store has the same bytes in memory, so caching the file would double their cost.
        source.uncached()?;
        self.publish(file, file_id)
    }

    /// Whether this writer's set has the file. It must have parity if new files do.
    pub(crate) fn is_in_place(&self, file_id: &FileId) -> bool {
        // Check the disk too: unpinned files may have been removed to free space on a full disk.
        self.existing.contains(&file_id.name(self.set))
            && file_id
                .open(&self.group.dir, self.set)
                .is_ok_and(|file| !self.has_parity || file.len == file_id.bytes_with_parity())
    }

    fn is_intact(&self, file_id: &FileId) -> Result<bool, Error> {
        self.group.pace.check()?;
        let exists = self.is_in_place(file_id);
        if !exists || !self.verify_all {
            return Ok(exists);
        }
        self.group.throttle(file_id.bytes as usize)?;
        match file_id.verify(&self.group.paced_dir(), self.set) {
            Err(Error::Disk(error)) if error.is_out_of_descriptors() => Err(error.into()),
            Err(error) => {
                corruption::record();
                tracing::warn!(%error, "rewriting a corrupt snapshot file: check the disk");
                Ok(false)
            }
            Ok(()) => Ok(true),
        }
    }
}

/// The name of an empty file that keeps a transfer from reusing a corrupt file.
fn corruption_marker(file_id: &FileId) -> String {
    format!("{}.corrupt{TEMPORARY}", file_id.name(FileSet::A))
}
