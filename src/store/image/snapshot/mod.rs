//! Snapshot files: checksummed copies of the store at one revision.
//!
//! They let a node restart without the start of the Raft log, and bring a lagging follower up to
//! date. [`Checkpoint::write`] creates one in a [`Dir`], and [`Store::load`] and
//! [`Dir::load_newest`] read one. [`Dir::verify`], [`Dir::list`] and [`Dir::retain`] manage them.
//! `format` and `internals/format.md` describe the encoding; `legacy` reads older formats.
//! `rebase` turns a backup into the first snapshot of a new cluster.
//!
//! # Invariants
//!
//! - A file is named `{index:016x}.snap` only after it has been completely written, fsynced and
//!   read back from disk. [`Dir::restore_from`] leaves the read-back to the node's first start.
//! - Any changed, missing or added byte is detected as corruption.
//! - [`Dir::load_newest`] neither loads nor removes a corrupt snapshot.
//!
//! [`Checkpoint::write`]: crate::store::Checkpoint::write

pub(crate) mod checkpoint;
pub(crate) mod legacy;
pub(crate) mod load;
mod main_copy;
pub(crate) mod rebase;
mod retention;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::retention::Remainder;
pub use super::files::Dir;
pub(crate) use super::files::space::Purpose;
use super::files::{CORRUPT_EXTENSION, in_parallel};
pub(crate) use super::format::header::Header;
use super::format::header::{DIGEST_BYTES, FOOTER_BYTES};
pub use super::format::label::Label;
use super::format::sections::Tag;
use super::format::{self, Decoder, Encoder};
pub use super::shared::Copies;
use super::shared::file::FileSource;
pub use super::shared::key_copies::KeyFileBytes;
pub use super::shared::scrub::{Scrub, ScrubStep};
use crate::proto::command::{Level, Revision};
use crate::raft::{Index, Membership, Term};
pub use crate::store::meta::{MEMBERSHIP_BYTES_MAX, SnapshotMeta};
use crate::store::{ClusterMetadata, Error, Options, Store};

/// A description of a newly written snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The path of the main snapshot file.
    pub path: PathBuf,
    /// The index of the last log entry included in the snapshot.
    pub index: Index,
    /// The term of the last log entry included in the snapshot.
    pub term: Term,
    pub revision: Revision,
    /// The snapshot's size, including all its shared files.
    pub bytes: u64,
    /// The bytes written for this snapshot. The rest is in files reused from earlier snapshots.
    pub new_bytes: u64,
}

/// The result of loading the newest snapshot.
pub struct Recovery {
    /// The store and metadata of the newest intact snapshot, if there is one.
    pub loaded: Option<(Store, SnapshotMeta)>,
    /// The errors of the newer snapshots that were skipped as corrupt, newest first.
    pub corrupt: Vec<Error>,
}

/// A summary of a snapshot's contents, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub meta: SnapshotMeta,
    pub keys: u64,
    /// The total size of the live keys and their values.
    pub live_bytes: u64,
    pub revision: Revision,
    /// The oldest revision that has not been compacted.
    pub oldest: Revision,
    pub level: Level,
    pub state_hash: u64,
    /// The snapshot's size, including all its shared files.
    pub bytes: u64,
    /// When and where the snapshot was taken, if it is a backup that records this.
    pub label: Option<Label>,
}

/// What a restore needs to know about a state before it reads the keys.
#[derive(Clone, Debug)]
pub struct Preview {
    /// The ID of the cluster that the state belongs to; all zeros if it is unknown.
    pub cluster: [u8; 16],
    pub index: Index,
    pub revision: Revision,
    pub level: Level,
    pub keys: u64,
    /// The approximate size of the state as a snapshot.
    pub bytes: u64,
    /// The part of `bytes` that consists of values which a node can leave in files.
    pub evictable_bytes: u64,
    /// The replicated time in Unix milliseconds; 0 if it is unknown.
    pub time_ms: u64,
    /// The cluster's members; empty if they are unknown.
    pub membership: Membership,
    pub label: Option<Label>,
    pub metadata: Arc<ClusterMetadata>,
}

impl Preview {
    /// The least memory that the state needs with a value cache of this size.
    pub fn memory_bytes(&self, cache_bytes: u64) -> u64 {
        // Up to 1/9 of a snapshot consists of patches, which need no memory of their own.
        (self.bytes - self.evictable_bytes.saturating_sub(cache_bytes)) / 9 * 8
    }
}

impl Dir {
    /// Lists the snapshots, newest first, based on file names alone.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn list(&self) -> Result<Vec<(Index, PathBuf)>, Error> {
        let names = self.names()?;
        let path = |name: &String| Some((index_of(name)?, self.path.join(name)));
        Ok(names.iter().rev().filter_map(path).collect())
    }

    /// The index and term of the newest intact snapshot.
    ///
    /// # Errors
    /// [`Error::Disk`], [`Error::Version`].
    pub fn newest_intact(&self) -> Result<Option<(Index, Term)>, Error> {
        for (_, path) in self.list()? {
            match self.verify(&path) {
                Ok(meta) => return Ok(Some((meta.index, meta.term))),
                Err(error) if error.is_lost() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Reads an entire snapshot and verifies every byte.
    ///
    /// # Errors
    /// [`Error::Corrupt`], [`Error::Version`], [`Error::Disk`].
    pub fn verify(&self, path: &Path) -> Result<SnapshotMeta, Error> {
        Ok(self.describe(path)?.meta)
    }

    /// Verifies an entire snapshot and returns a summary of its contents.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn describe(&self, path: &Path) -> Result<Description, Error> {
        describe(Decoder::open(self, path)?, true)
    }

    /// The feature level that a snapshot requires. Reads only the start of the file.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn level(&self, path: &Path) -> Result<Level, Error> {
        let mut input = Decoder::open(self, path)?;
        let header = input.header()?;
        Ok(input.read_level(&header)?.unwrap_or(Level::FIRST))
    }

    /// Whether a snapshot contains a backup schedule. Reads only the header.
    pub(crate) fn has_backup_schedule(&self, path: &Path) -> Result<bool, Error> {
        Ok(Decoder::open(self, path)?.header()?.has(Tag::BACKUP_SCHEDULE))
    }

    /// The metadata of an already verified snapshot. Reads only the header.
    pub(crate) fn meta(&self, path: &Path) -> Result<SnapshotMeta, Error> {
        Ok(Decoder::open(self, path)?.header()?.meta)
    }

    /// A snapshot's size including all its shared files, according to its header.
    pub(crate) fn total_bytes(&self, path: &Path) -> Result<u64, Error> {
        let header = Decoder::open(self, path)?.header()?;
        Ok(header.file_bytes().expect("the header was validated"))
    }

    /// Reads the digest that identifies a snapshot, without verifying it.
    ///
    /// # Errors
    /// [`Error::Disk`], [`Error::Corrupt`] for a file that is too short.
    pub fn digest(&self, path: &Path) -> Result<[u8; DIGEST_BYTES], Error> {
        let mut input = Decoder::open(self, path)?;
        // Reading the header excludes a label from the length. A corrupt file has no valid label.
        let _ = input.header();
        let mut source = input.source;
        let mut digest = [0; DIGEST_BYTES];
        source.offset = source.len.saturating_sub(FOOTER_BYTES);
        source.read(&mut digest)?;
        Ok(digest)
    }

    /// Removes temporary files and loads the newest intact snapshot.
    ///
    /// # Errors
    /// If the directory or a file cannot be read, memory is insufficient, or a snapshot has an
    /// unsupported format. Falling back to an older snapshot would then present stale state.
    pub fn load_newest(&self, options: Options) -> Result<Recovery, Error> {
        self.remove_unfinished().and_then(|()| self.newest(options))
    }

    /// Loads the newest intact snapshot, without removing temporary files.
    ///
    /// # Errors
    /// As [`Dir::load_newest`].
    pub fn newest(&self, options: Options) -> Result<Recovery, Error> {
        self.first_loadable(|path| Store::load(self, path, options))
    }

    /// Loads the newest snapshot whose keys are intact. Some of its values may be unreadable.
    ///
    /// # Errors
    /// As [`Dir::load_newest`].
    pub fn newest_with_lost_values(&self, options: Options) -> Result<Recovery, Error> {
        self.first_loadable(|path| Store::load_with_lost_values(self, path, options))
    }

    fn first_loadable(
        &self,
        load: impl Fn(&Path) -> Result<(Store, SnapshotMeta), Error>,
    ) -> Result<Recovery, Error> {
        let mut corrupt = Vec::new();
        for (_, path) in self.list_with_copy()? {
            match load(&path) {
                Ok(loaded) => return Ok(Recovery { loaded: Some(loaded), corrupt }),
                Err(error) if error.is_lost() => corrupt.push(error),
                Err(error) => return Err(error),
            }
        }
        Ok(Recovery { loaded: None, corrupt })
    }

    /// If the newest snapshot is corrupt, and a WAL that starts after `log_base` can rebuild its
    /// state, renames the corrupt snapshots. Returns the index from which the next start replays.
    ///
    /// # Errors
    /// As [`Dir::newest_intact`].
    pub fn revert_to_intact(&self, log_base: Index) -> Result<Option<Index>, Error> {
        let intact = self.newest_intact()?.unwrap_or_default().0;
        let mut corrupt = self.list()?;
        corrupt.retain(|(index, _)| *index > intact);
        if intact < log_base || corrupt.is_empty() {
            return Ok(None);
        }
        corrupt.iter().try_for_each(|(_, path)| self.set_aside(path))?;
        Ok(Some(intact))
    }

    /// Renames the corrupt snapshots that [`Dir::load_newest`] found, so that they are no longer
    /// listed, and removes their corrupt shared files.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn quarantine(&self, corrupt: &[Error]) -> Result<(), Error> {
        for error in corrupt {
            // Leave unreadable files alone, since they may be intact.
            if let Error::Corrupt { path, .. } | Error::SharedFileLost { path, .. } = error {
                self.remove_corrupt_files(path)?;
                self.set_aside(path)?;
            }
        }
        Ok(())
    }

    fn set_aside(&self, path: &Path) -> Result<(), Error> {
        // A remaining copy could bring the snapshot back.
        self.remove_main_copy()?;
        self.disk.rename(path, &path.with_extension(CORRUPT_EXTENSION))?;
        self.sync()
    }
}

/// The file name of the snapshot at `index`.
pub fn name(index: Index) -> String {
    format!("{:016x}{SUFFIX}", index.0)
}

/// Writes the footer, verifies the file by reading it back, and gives it its final name.
fn finish(mut output: Encoder, header: &Header) -> Result<SnapshotInfo, Error> {
    output.end()?;
    if output.file.group.pace.is_loaded_next {
        output.file.sync_cached()?;
    } else {
        let back = describe(output.file.sync()?.into(), false)?;
        assert_eq!(back.meta, header.meta, "the metadata read back matches what was written");
    }
    output.file.group.pace.check()?;
    let &Header { meta: SnapshotMeta { index, term, .. }, revision, .. } = header;
    let bytes = header.file_bytes().expect("the file has been written");
    let new_bytes = output.bytes;
    let path = output.file.publish_as(&name(index))?;
    Ok(SnapshotInfo { path, index, term, revision, bytes, new_bytes })
}

/// Verifies a snapshot and summarizes its contents. Shared files that are stored separately are
/// verified only if `with_files` is set.
fn describe(mut input: Decoder, with_files: bool) -> Result<Description, Error> {
    let header = input.header()?;
    let mut level = Some(Level::FIRST);
    let mut extents = Vec::new();
    for section in &header.sections {
        match section.tag {
            Tag::LEVEL => level = format::decode_level(&input.read_section(section.bytes)?),
            Tag::EXTENTS => extents = input.read_section(section.bytes)?,
            Tag::VALUES if header.has_shared_files => {
                let sources = input.files(&header, &extents)?;
                let read = sources.iter().filter(|_| with_files || input.has_inline_files);
                in_parallel(read.collect(), section.bytes, FileSource::check)?;
            }
            _ => input.for_each_block(section.bytes, |_| Ok(()))?,
        }
    }
    input.end()?;
    let level = level.ok_or_else(|| input.source.corrupt(0, "invalid feature level"))?;
    let label_bytes = input.label.as_ref().map_or(0, |label| label.encode().len() as u64);
    let bytes = header.file_bytes().expect("the header was validated") + label_bytes;
    Ok(Description {
        label: input.label,
        level,
        meta: header.meta,
        keys: header.counts.keys,
        live_bytes: header.counts.live_bytes,
        revision: header.revision,
        oldest: header.oldest,
        state_hash: header.state_hash,
        bytes,
    })
}

fn index_of(name: &str) -> Option<Index> {
    let index = u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
    (self::name(Index(index)) == name).then_some(Index(index))
}

const SUFFIX: &str = ".snap";
