//! Writes the shared files of a new snapshot that are not in its directory yet.
//!
//! A file is fsynced before it gets its final name, and read back before its snapshot is published.
//! Each snapshot also verifies a sample of the files that it reuses, and rewrites corrupt ones.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::stored::{Set, Stored};
use crate::raft::Index;
use crate::store::Error;
use crate::store::image::files::{FileGroup, NewFile, Source};
use crate::store::image::in_use::Used;

/// Writes the shared files of one snapshot, and pins them until it is dropped.
pub(crate) struct Writer {
    group: FileGroup,
    pub(crate) set: Set,
    /// The temporary name of the file being written. A checkpoint and a transfer may write the same
    /// file concurrently, so they use different temporary names.
    unfinished: &'static str,
    reads: Reads,
    /// The names of the files in the directory.
    there: BTreeSet<String>,
    used: Vec<Used>,
    /// The total size of the files that this writer has created.
    pub(crate) new_bytes: u64,
}

/// Which of the reused shared files a writer verifies.
#[derive(Clone, Copy)]
pub(crate) enum Reads {
    /// A rotating sample, selected by the snapshot's index.
    Some(Index),
    All,
    /// None of the files, because the caller verifies the whole snapshot afterward.
    None,
}

impl Writer {
    /// Creates a writer for the given file set, and pins the `known` files so they can be reused.
    pub(crate) fn new(
        group: FileGroup,
        set: Set,
        unfinished: &'static str,
        reads: Reads,
        known: &[Stored],
    ) -> Result<Writer, Error> {
        let used = vec![group.dir.keep(known)];
        let there = group.dir.names()?.into_iter().collect();
        Ok(Writer { group, set, unfinished, reads, there, used, new_bytes: 0 })
    }

    /// Whether a known file exists in either set. Its contents are not verified.
    pub(crate) fn has(&self, stored: &Stored) -> bool {
        [Set::A, Set::B].iter().any(|&set| self.there.contains(&stored.name(set)))
    }

    /// Ensures that the set has a file with the given contents, and writes it if necessary.
    pub(crate) fn add(&mut self, stored: Stored, bytes: &[u8]) -> Result<(), Error> {
        self.used.push(self.group.dir.keep(&[stored]));
        if self.is_sound(&stored)? { Ok(()) } else { self.write(&stored, bytes) }
    }

    /// Ensures that a known file is in the set, copying it from the other set if necessary. Returns
    /// false if neither set has an intact copy.
    pub(crate) fn add_again(&mut self, stored: &Stored) -> Result<bool, Error> {
        if self.is_sound(stored)? {
            return Ok(true);
        }
        let twin = stored.open(&self.group.dir, self.set.other()).and_then(Source::uncached);
        match twin.and_then(|mut twin| stored.read(&mut twin)) {
            Ok(bytes) => self.write(stored, &bytes).map(|()| true),
            Err(error) if error.is_lost() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Creates the writer's temporary file. Only one may exist at a time.
    pub(crate) fn create(&self) -> Result<NewFile, Error> {
        self.group.create(self.unfinished)
    }

    /// Renames a completely written and fsynced file to its content-addressed name.
    pub(crate) fn name(&mut self, file: NewFile, stored: &Stored) -> Result<(), Error> {
        let name = stored.name(self.set);
        file.rename_to(&name)?;
        self.there.insert(name);
        self.new_bytes += u64::from(stored.bytes);
        Ok(())
    }

    /// If neither set has an intact copy of a file, removes both and returns its path in this set.
    pub(crate) fn remove_damaged(&self, stored: &Stored) -> Result<Option<PathBuf>, Error> {
        let dir = &self.group.dir;
        let sets = [self.set, self.set.other()];
        if !sets.iter().all(|&set| stored.is_lost(dir, set)) {
            return Ok(None);
        }
        sets.iter().try_for_each(|&set| stored.remove(dir, set))?;
        Ok(Some(dir.path.join(stored.name(self.set))))
    }

    /// Fsyncs the directory, which makes all renames durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        let dir = &self.group.dir;
        Ok(dir.disk.sync_dir(&dir.path)?)
    }

    fn write(&mut self, stored: &Stored, bytes: &[u8]) -> Result<(), Error> {
        let mut file = self.create()?;
        file.write(bytes)?;
        stored.check(&mut file.sync()?).map_err(|error| match error {
            Error::Corrupt { path, .. } if blake3::hash(bytes) != stored.hash => {
                let reason = "the data was corrupted in this machine's memory: restart the node";
                Error::Corrupt { path, offset: 0, reason }
            }
            other => other,
        })?;
        self.name(file, stored)
    }

    /// Whether the set has this file. A file selected for verification is read, rate-limited.
    fn is_sound(&self, stored: &Stored) -> Result<bool, Error> {
        self.group.pace.check()?;
        let (dir, name) = (&self.group.dir, stored.name(self.set));
        // On a full disk, older snapshots and their unpinned files may have been removed since.
        if !self.there.contains(&name) || dir.disk.open(&dir.path.join(name)).is_err() {
            return Ok(false);
        }
        let is_its_turn = |index: Index| {
            (u64::from(stored.hash[0]) + index.0).is_multiple_of(SNAPSHOTS_PER_CHECK)
        };
        let is_read = match self.reads {
            Reads::Some(index) => is_its_turn(index),
            Reads::All => true,
            Reads::None => false,
        };
        if !is_read {
            return Ok(true);
        }
        self.group.spend(stored.bytes as usize)?;
        let source = stored.open(dir, self.set).and_then(Source::uncached);
        let checked = source.and_then(|mut source| stored.check(&mut source));
        if let Err(error) = &checked {
            tracing::warn!(%error, "rewriting a corrupt snapshot file: check the disk");
        }
        Ok(checked.is_ok())
    }
}

/// Each snapshot verifies 1 in this many of the shared files that it reuses.
const SNAPSHOTS_PER_CHECK: u64 = 8;
