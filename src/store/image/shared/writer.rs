//! Makes the files of a new snapshot that its directory lacks.
//!
//! **Always:** a file was synced before it gets its name, and is read back before its snapshot gets
//! one. Each snapshot reads some of the files that it uses again, and replaces the damaged ones.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::stored::{Set, Stored};
use crate::raft::Index;
use crate::store::Error;
use crate::store::image::files::{FileGroup, NewFile, Source};
use crate::store::image::in_use::Used;

/// The writer of one snapshot's files. They stay until it is dropped.
pub(crate) struct Writer {
    group: FileGroup,
    pub(crate) set: Set,
    /// The name of the file in the making. A checkpoint and a transfer may make the same file at
    /// the same time, so each has its own.
    unfinished: &'static str,
    reads: Reads,
    /// The names in the directory.
    there: BTreeSet<String>,
    used: Vec<Used>,
    /// The bytes of the files that it has made.
    pub(crate) new_bytes: u64,
}

/// Which of the files that are used again are read.
#[derive(Clone, Copy)]
pub(crate) enum Reads {
    /// Those whose turn it is for the snapshot at this index.
    Some(Index),
    All,
    /// The caller reads all in the end.
    None,
}

impl Writer {
    /// A writer of files in this set. It may use the `known` ones again, and those that it makes.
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

    /// Whether a known file is there in any set, unchecked.
    pub(crate) fn has(&self, stored: &Stored) -> bool {
        [Set::A, Set::B].iter().any(|&set| self.there.contains(&stored.name(set)))
    }

    /// Sees to it that these bytes have a file.
    pub(crate) fn add(&mut self, stored: Stored, bytes: &[u8]) -> Result<(), Error> {
        self.used.push(self.group.dir.keep(&[stored]));
        if self.is_sound(&stored)? { Ok(()) } else { self.write(&stored, bytes) }
    }

    /// Sees to it that a known file is in the set, if need be as a copy of its twin. False if
    /// neither is sound.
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

    /// Begins a file, of which there is one at a time.
    pub(crate) fn create(&self) -> Result<NewFile, Error> {
        self.group.create(self.unfinished)
    }

    /// Gives its name to a file that was written from these bytes, and synced.
    pub(crate) fn name(&mut self, file: NewFile, stored: &Stored) -> Result<(), Error> {
        let name = stored.name(self.set);
        file.rename_to(&name)?;
        self.there.insert(name);
        self.new_bytes += u64::from(stored.bytes);
        Ok(())
    }

    /// Removes a file from both sets if neither has it sound. Returns its path in this one then.
    pub(crate) fn remove_damaged(&self, stored: &Stored) -> Result<Option<PathBuf>, Error> {
        let dir = &self.group.dir;
        let sets = [self.set, self.set.other()];
        if !sets.iter().all(|&set| stored.is_lost(dir, set)) {
            return Ok(None);
        }
        sets.iter().try_for_each(|&set| stored.remove(dir, set))?;
        Ok(Some(dir.path.join(stored.name(self.set))))
    }

    /// Makes the names of all files durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        let dir = &self.group.dir;
        Ok(dir.disk.sync_dir(&dir.path)?)
    }

    fn write(&mut self, stored: &Stored, bytes: &[u8]) -> Result<(), Error> {
        let mut file = self.create()?;
        file.write(bytes)?;
        stored.check(&mut file.sync()?).map_err(|error| match error {
            Error::Corrupt { path, .. } if blake3::hash(bytes) != stored.hash => {
                let reason = "this machine's memory has changed it: start the node again";
                Error::Corrupt { path, offset: 0, reason }
            }
            other => other,
        })?;
        self.name(file, stored)
    }

    /// Whether the set has this file. If it is the file's turn, it is read at the snapshot's speed.
    fn is_sound(&self, stored: &Stored) -> Result<bool, Error> {
        self.group.pace.check()?;
        let (dir, name) = (&self.group.dir, stored.name(self.set));
        // On a full disk older snapshots go meanwhile, with the files that were not known.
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
            tracing::warn!(%error, "it is written again: check the disk");
        }
        Ok(checked.is_ok())
    }
}

/// A snapshot reads one in so many of the files that it uses again.
const SNAPSHOTS_PER_CHECK: u64 = 8;
