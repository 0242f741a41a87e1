//! Shared files: content-addressed files of keys and long values that successive snapshots reuse.
//!
//! A snapshot writes only the data that has no file yet: a full extent never changes, and `chunks`
//! divides the arenas into files. A [`SharedWriter`](writer::SharedWriter) creates the missing
//! files, a [`FileList`] records them, and [`Decoder::files`] locates them again.
//! [`Dir::remove_unused`] removes unreferenced files. A snapshot that leaves its directory has its
//! shared files inlined.
//!
//! # Invariants
//!
//! - A file is named after the BLAKE3 hash of its contents, so a file with the right name either
//!   has the right contents or is corrupt.
//! - There are two file sets. With [`Copies::Two`], consecutive snapshots alternate between them,
//!   and a corrupt file can often be replaced by its second copy. With [`Copies::One`], they use
//!   the same set. A received snapshot keeps the sender's set. See also `second_copies` and
//!   `key_copies`.

pub(super) mod chunks;
mod corrupt_file;
pub(super) mod extents;
pub(super) mod file;
pub(super) mod key_copies;
pub(super) mod parity;
pub(super) mod scrub;
mod second_copies;
mod value_file;
pub(super) mod writer;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use self::file::{FileId, FileSet, FileSource, Location, SUFFIXES};
use super::files::pins::PinGuard;
use super::files::{COPY_SUFFIX, CORRUPT_EXTENSION, Dir};
use super::format::Decoder;
use super::format::header::Header;
use super::format::sections::Tag;
use crate::raft::Index;
use crate::store::Error;
use crate::store::image::files::space::Purpose;

/// How many copies of each shared file a directory keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copies {
    One,
    Two,
}

/// The list of a snapshot's shared files: the contents of the `EXTE` section in format version 6.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileList {
    pub(super) set: FileSet,
    /// The bytes of obsolete values in extents (value regions) too full to be worth compacting.
    pub(super) fragmented_bytes: u64,
    /// The chunk files of all shards, followed by the extent files of all shards.
    pub(super) files: Vec<FileId>,
    /// The number of chunk files, which follows from the `PIEC` section.
    #[serde(skip)]
    pub(super) chunk_files: usize,
}

impl FileList {
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| u64::from(file.bytes)).sum()
    }

    /// The sources for the listed files, stored next to the snapshot at `path`.
    pub(super) fn external_sources(&self, dir: &Dir, path: &Path) -> Vec<FileSource> {
        let location = || Location::External(dir.clone(), self.set, path.to_owned());
        self.files.iter().map(|&file_id| FileSource { file_id, location: location() }).collect()
    }
}

impl Decoder {
    /// Decodes and validates the file list in the `EXTE` section.
    pub(super) fn file_list(&self, header: &Header, section: &[u8]) -> Result<FileList, Error> {
        let bytes = header.shared_bytes();
        let list = crate::proto::decode::<FileList>(section, "file list").ok();
        list.filter(|list| list.bytes() == bytes && list.fragmented_bytes <= bytes)
            .ok_or_else(|| self.source.corrupt(0, "invalid list of shared files"))
    }

    /// Locates the shared files listed in `EXTE`. The reader must be at the start of `VALS`.
    pub(super) fn files(
        &mut self,
        header: &Header,
        section: &[u8],
    ) -> Result<Vec<FileSource>, Error> {
        let list = self.file_list(header, section)?;
        if !self.has_inline_files {
            return Ok(list.external_sources(&self.source.dir, &self.source.path));
        }
        let inline = list.files.into_iter().map(|file_id| {
            let location = Location::Inline(self.source.split_off(file_id.bytes.into())?);
            Ok(FileSource { file_id, location })
        });
        inline.collect()
    }

    /// Reads the file list from a freshly opened snapshot. `None` if it has no separate files.
    pub(super) fn external_files(mut self) -> Result<Option<FileList>, Error> {
        let header = self.header()?;
        if self.has_inline_files {
            return Ok(None);
        }
        let mut chunk_files = 0;
        for section in header.sections.iter().take_while(|section| section.tag != Tag::VALUES) {
            match section.tag {
                Tag::EXTENTS => {
                    let list = self.read_section(section.bytes)?;
                    return Ok(Some(FileList { chunk_files, ..self.file_list(&header, &list)? }));
                }
                Tag::CHUNKS => chunk_files = chunks::file_count(&self.read_section(section.bytes)?),
                _ => _ = self.split_off(section.bytes)?,
            }
        }
        Err(self.source.corrupt(0, "missing list of shared files"))
    }
}

impl Dir {
    fn file_list(&self, path: &Path) -> Result<Option<FileList>, Error> {
        Decoder::open(self, path)?.external_files()
    }

    /// Protects both copies of the given files from removal until the returned guard is dropped.
    pub(super) fn pin(&self, files: &[FileId]) -> PinGuard {
        let names = files.iter().flat_map(|it| [FileSet::A, FileSet::B].map(|set| it.name(set)));
        self.pins.clone().unwrap_or_default().pin(names.collect())
    }

    /// The shared files of each snapshot, newest first. An unreadable snapshot has none.
    pub(super) fn referenced_files(&self) -> Vec<Vec<(FileId, FileSet)>> {
        let files = |(_, path): (Index, PathBuf)| match self.file_list(&path) {
            Ok(Some(FileList { set, files, .. })) => files.iter().map(|it| (*it, set)).collect(),
            Ok(None) | Err(_) => Vec::new(),
        };
        self.list().unwrap_or_default().into_iter().map(files).collect()
    }

    /// The size of the files that the older snapshots have in common with the newest one.
    pub(super) fn common_bytes(&self) -> u64 {
        let mut all = self.referenced_files().into_iter();
        let newest: BTreeSet<_> = all.next().into_iter().flatten().collect();
        all.flatten().filter(|it| newest.contains(it)).map(|(it, _)| u64::from(it.bytes)).sum()
    }

    /// Chooses the file set of a new snapshot at `index`, from the set of the newest intact
    /// snapshot. A snapshot that is being rewritten keeps its set.
    pub(super) fn next_set(&self, index: Index, copies: Copies) -> Result<FileSet, Error> {
        let mut all = self.list()?;
        all.sort_by_key(|(other, _)| *other != index);
        for (other, path) in all {
            match self.file_list(&path) {
                Err(error) if error.is_lost() => {}
                list if other == index || copies == Copies::One => {
                    return Ok(list?.map_or(FileSet::A, |list| list.set));
                }
                list => return Ok(list?.map_or(FileSet::A, |list| list.set.other())),
            }
        }
        Ok(FileSet::A)
    }

    /// Returns a snapshot's file list, if it has one, and a guard that pins the files.
    pub(super) fn pin_files(&self, path: &Path) -> Result<Option<(FileList, PinGuard)>, Error> {
        let Some(list) = self.file_list(path)? else { return Ok(None) };
        // A snapshot on a full disk needs the space of the key files' second copies.
        let (keys, values) = list.files.split_at(list.chunk_files.min(list.files.len()));
        let missing = keys.iter().filter(|file| file.open(self, list.set).is_err());
        let copies = missing.chain(values).map(|file| file.name(list.set.other()));
        let names = list.files.iter().map(|file| file.name(list.set)).chain(copies);
        let pins = self.pins.clone().unwrap_or_default().pin(names.collect());
        // A snapshot is removed before its shared files, so if it exists, they were pinned in time.
        self.disk.open(path)?;
        Ok(Some((list, pins)))
    }

    /// Durably removes a snapshot's corrupt shared files, which a later snapshot would otherwise
    /// reuse based on their names. Other snapshots keep theirs, which may still have intact values.
    pub(super) fn remove_corrupt_files(&self, path: &Path) -> Result<(), Error> {
        let Ok(Some(FileList { set, files, .. })) = self.file_list(path) else { return Ok(()) };
        let others = self.list()?.into_iter().filter(|(_, other)| other != path);
        let lists = others.filter_map(|(_, other)| self.file_list(&other).ok().flatten());
        let used: BTreeSet<FileId> = lists.flat_map(|list| list.files).collect();
        let is_needed = |id: &FileId| used.contains(id) && id.is_lost(self, set.other());
        let mut lost = files.iter().filter(|id| id.is_lost(self, set) && !is_needed(id));
        lost.try_for_each(|file_id| self.unlink(&file_id.name(set)))?;
        self.sync()
    }

    pub(super) fn shared_names(&self) -> Result<Vec<String>, Error> {
        let mut names = self.names()?;
        names.retain(|name| SUFFIXES.iter().any(|it| name.ends_with(it)));
        Ok(names)
    }

    /// The disk space of the shared files that [`Dir::available_bytes`] does not count. That
    /// includes unreferenced files, which may belong to a snapshot whose main file is lost.
    pub(crate) fn retained_bytes(&self) -> u64 {
        let size = |name: String| self.disk.open(&self.path.join(name)).ok()?.bytes().ok();
        let all: u64 = self.shared_names().into_iter().flatten().filter_map(size).sum();
        all.saturating_sub(self.older_bytes() + self.key_file_bytes().copies)
    }

    /// Durably removes the shared files that are neither referenced by a snapshot nor pinned.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn remove_unused(&self) -> Result<(), Error> {
        let Some(pins) = &self.pins else { return Ok(()) };
        let (_removal, pinned) = pins.lock();
        let all = self.names()?;
        let mut files: BTreeSet<&String> =
            all.iter().filter(|name| SUFFIXES.iter().any(|it| name.ends_with(it))).collect();
        if files.is_empty() {
            return Ok(());
        }

        // Quarantined snapshots and copies of main files also keep the files that they reference.
        let mut needed = BTreeSet::new();
        let snapshots = self.list()?.into_iter().map(|(_, path)| (path, true));
        let spare =
            all.iter().filter(|it| it.ends_with(CORRUPT_EXTENSION) || it.ends_with(COPY_SUFFIX));
        let spare = spare.map(|name| (self.path.join(name), false));
        let mut newest = Vec::new();
        for (age, (path, is_needed)) in snapshots.chain(spare).enumerate() {
            let named = match self.file_list(&path) {
                Ok(named) => named,
                // A snapshot with an unreadable file list may reference any file.
                Err(_) if is_needed => return Ok(()),
                Err(_) => None,
            };
            let Some(list) = named else { continue };

            let set = list.set;
            let is_superseded = is_needed && age > 0;
            let has_second_copies = !is_superseded && self.has_second_copies(&path);
            if !is_superseded && self.fits(Purpose::ExistingCopies, 0) {
                needed.extend(list.key_files().map(|file| file.name(set.other())));
            }

            for file_id in list.files {
                // If the file is missing, keep its copy in the other file set as the fallback.
                let name = file_id.name(set);
                if has_second_copies || !files.contains(&name) {
                    needed.insert(file_id.name(set.other()));
                }
                needed.insert(name);
                if age == 0 {
                    newest.push((file_id, set));
                }
            }
        }

        // The removal of an unused file is deferred while the file is pinned.
        files.retain(|name| !needed.contains(*name));
        pins.set_deferred(files.extract_if(.., |it| pinned.contains_key(*it)).cloned().collect());

        // A second copy may be the last intact one.
        for (file_id, set) in newest {
            let second = file_id.name(set.other());
            if files.contains(&second) && file_id.verify(self, set).is_err() {
                files.remove(&second);
            }
        }

        for name in &files {
            self.unlink(name)?;
        }
        if files.is_empty() { Ok(()) } else { self.sync() }
    }
}
