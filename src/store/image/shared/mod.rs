//! Keys and long values in files of their own, which one snapshot after the other uses.
//!
//! So a snapshot writes only what has no file yet. A full extent never changes, and `pieces` cuts
//! the keys into files.
//!
//! **In and out:** a [`Writer`](writer::Writer) makes the files that a new snapshot lacks, and
//! returns their [`FileList`]. [`Input::files`] finds them again. [`Dir::remove_unused`] removes
//! the files that no snapshot names any more.
//!
//! **Always:** a file has the BLAKE3 hash of its bytes for its name. So a file with the right name
//! has the right content, or is damaged. There are two sets of files, and a snapshot uses the one
//! that the snapshot before it does not use. So two snapshots that complete the same log share
//! no file, and a damaged one can often be replaced by its twin. A received one keeps its set.
//!
//! **Left out:** snapshots that leave their directory: they have these files inside.

pub(super) mod pieces;
pub(super) mod stored;
pub(super) mod writer;

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use self::stored::{FileSource, Place, SUFFIXES, Set, Stored};
use super::files::{DAMAGED, Dir};
use super::format::Input;
use super::header::Header;
use super::in_use::Used;
use super::sections::Tag;
use crate::raft::Index;
use crate::store::Error;

/// The files of a snapshot: the content of the section `EXTE` in format version 6.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileList {
    pub(super) set: Set,
    /// The dead bytes in extents that are too spread for a compaction.
    pub(super) spread_bytes: u64,
    /// The pieces of all parts, then the extents of all parts.
    pub(super) files: Vec<Stored>,
}

impl FileList {
    /// The places of the files, beside the snapshot at `path`.
    pub(super) fn beside(&self, dir: &Dir, path: &Path) -> Vec<FileSource> {
        let place = || Place::Apart(dir.clone(), self.set, path.to_owned());
        self.files.iter().map(|&stored| FileSource { stored, place: place() }).collect()
    }
}

impl Input {
    /// The list in the content of the section `EXTE`.
    pub(super) fn file_list(&self, header: &Header, section: &[u8]) -> Result<FileList, Error> {
        let bytes = header.shared_bytes();
        let list = postcard::take_from_bytes(section).ok().filter(|(list, rest)| {
            let FileList { spread_bytes, files, .. } = list;
            let sum: u64 = files.iter().map(|file| u64::from(file.bytes)).sum();
            rest.is_empty() && sum == bytes && *spread_bytes <= bytes
        });
        let senseless = || self.source.corrupt(0, "its list of files makes no sense");
        list.map(|(list, _)| list).ok_or_else(senseless)
    }

    /// The places of the files that this section `EXTE` names. All before them was read.
    pub(super) fn files(
        &mut self,
        header: &Header,
        section: &[u8],
    ) -> Result<Vec<FileSource>, Error> {
        let list = self.file_list(header, section)?;
        if !self.has_files_inside {
            return Ok(list.beside(&self.source.dir, &self.source.path));
        }
        let inside = list.files.into_iter().map(|stored| {
            let place = Place::Inside(self.source.part(stored.bytes.into())?);
            Ok(FileSource { stored, place })
        });
        inside.collect()
    }

    /// The files beside a snapshot of which nothing was read yet; `None` if it has all inside.
    pub(super) fn files_beside(mut self) -> Result<Option<FileList>, Error> {
        let header = self.header()?;
        if self.has_files_inside {
            return Ok(None);
        }
        for section in header.sections.iter().take_while(|section| section.tag != Tag::VALUES) {
            if section.tag == Tag::EXTENTS {
                let list = self.whole(section.bytes)?;
                return self.file_list(&header, &list).map(Some);
            }
            self.skip(section.bytes)?;
        }
        Err(self.source.corrupt(0, "it has no list of its files"))
    }
}

impl Dir {
    fn file_list(&self, path: &Path) -> Result<Option<FileList>, Error> {
        Input::open(self, path)?.files_beside()
    }

    /// Keeps these files in both sets until the answer is dropped.
    fn keep(&self, files: &[Stored]) -> Used {
        let names = files.iter().flat_map(|it| [Set::A, Set::B].map(|set| it.name(set)));
        self.in_use.clone().unwrap_or_default().keep(names.collect())
    }

    /// The set that the newest sound snapshot does not use, but for the one at `index`. If that
    /// is the only one, it keeps its set when it is written anew.
    pub(super) fn next_set(&self, index: Index) -> Result<Set, Error> {
        let mut all = self.list()?;
        all.sort_by_key(|(other, _)| *other == index);
        for (other, path) in all {
            match self.file_list(&path) {
                Err(error) if error.is_lost() => {}
                list if other == index => return Ok(list?.map_or(Set::A, |list| list.set)),
                list => return Ok(list?.map_or(Set::A, |list| list.set.other())),
            }
        }
        Ok(Set::A)
    }

    /// The files that a snapshot names, if it has any, kept until [`Used`] is dropped.
    pub(super) fn used_files(&self, path: &Path) -> Result<Option<(FileList, Used)>, Error> {
        let Some(list) = self.file_list(path)? else { return Ok(None) };
        let used = self.keep(&list.files);
        // Files are removed after their snapshot. So if that is still there, they are, too.
        self.disk.open(path)?;
        Ok(Some((list, used)))
    }

    /// Removes the damaged ones among a snapshot's files, durably. A later snapshot would take them
    /// for sound by their names.
    pub(super) fn remove_damaged_files(&self, path: &Path) -> Result<(), Error> {
        let Ok(Some(FileList { set, files, .. })) = self.file_list(path) else { return Ok(()) };
        let mut lost = files.iter().filter(|stored| stored.is_lost(self, set));
        lost.try_for_each(|stored| stored.remove(self, set))?;
        Ok(self.disk.sync_dir(&self.path)?)
    }

    /// Removes the files that no snapshot names and nobody uses, durably.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn remove_unused(&self) -> Result<(), Error> {
        let Some(in_use) = &self.in_use else { return Ok(()) };
        let (_removal, in_use) = in_use.lock();
        let all = self.names()?;
        let mut files: BTreeSet<&String> =
            all.iter().filter(|name| SUFFIXES.iter().any(|it| name.ends_with(it))).collect();
        if files.is_empty() {
            return Ok(());
        }
        let mut needed = BTreeSet::new();
        let snapshots = self.list()?.into_iter().map(|(_, path)| (path, true));
        let damaged = all.iter().filter(|name| name.ends_with(DAMAGED));
        let damaged = damaged.map(|name| (self.path.join(name), false));
        for (path, is_needed) in snapshots.chain(damaged) {
            let named = match self.file_list(&path) {
                Ok(named) => named,
                // It may name any of them.
                Err(_) if is_needed => return Ok(()),
                Err(_) => None,
            };
            let Some(FileList { set, files: named, .. }) = named else { continue };
            for stored in named {
                // Without the file its twin is needed.
                let name = stored.name(set);
                let is_there = files.contains(&name);
                needed.insert(if is_there { name } else { stored.name(set.other()) });
            }
        }
        files.retain(|name| !needed.contains(*name) && !in_use.contains_key(*name));
        for name in files.iter().copied() {
            match self.disk.remove(&self.path.join(name)) {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                Ok(()) | Err(_) => {}
            }
        }
        if files.is_empty() { Ok(()) } else { Ok(self.disk.sync_dir(&self.path)?) }
    }
}
