//! Snapshot files: the store at one revision, checked to the last byte.
//!
//! They let a node restart without the beginning of the log, and bring a follower up to date.
//!
//! **In and out:** [`Checkpoint::write`] makes one in a [`Dir`]. [`Store::load`] and
//! [`Dir::load_newest`] read one. [`Dir::verify`], [`Dir::list`] and [`Dir::retain`] look after
//! them.
//!
//! [`Checkpoint::write`]: crate::store::Checkpoint::write
//!
//! **Always:** a file named `{index:016x}.snap` was complete and synced, and was read back from the
//! disk, before it got its name. Any changed, missing or added byte makes it damaged.
//! [`Dir::load_newest`] never loads or removes damaged snapshots.
//!
//! **Left out:** the way to another node (`outgoing` and `incoming`).
//!
//! **More:** `load` makes a store of a file. `format` and `docs/format.md` have its bytes.

use std::path::{Path, PathBuf};

use super::digest::DIGEST_BYTES;
pub use super::files::Dir;
use super::files::{DAMAGED, NewFile, Pace, Source};
use super::format::{self, Input, Output};
use super::header::END_BYTES;
pub(crate) use super::header::Header;
use super::sections::Tag;
use super::shared::stored::{FileSource, in_parallel};
use crate::proto::command::{Level, Revision};
use crate::raft::{Index, Term};
pub use crate::store::meta::{MEMBERSHIP_BYTES_MAX, SnapshotMeta};
use crate::store::{Error, Options, Store};

/// A written snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The file.
    pub path: PathBuf,
    /// The last entry that is included.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    pub revision: Revision,
    /// The file's length, with all its shared files.
    pub bytes: u64,
    /// The bytes that were written for it. The others lie in files of earlier snapshots.
    pub new_bytes: u64,
}

/// The result of loading the newest snapshot.
pub struct Recovery {
    /// The store of the newest undamaged snapshot, with its meta data; `None` if there is none.
    pub loaded: Option<(Store, SnapshotMeta)>,
    /// Why newer files were skipped, newest first.
    pub damaged: Vec<Error>,
}

/// The content of a snapshot file, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// Its meta data.
    pub meta: SnapshotMeta,
    pub keys: u64,
    /// Bytes of the keys and their values.
    pub live_bytes: u64,
    pub revision: Revision,
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// The feature level of the cluster.
    pub level: Level,
    pub state_hash: u64,
    /// The length of the file, with all its shared files.
    pub bytes: u64,
}

impl Dir {
    /// The snapshots, newest first, by name only.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn list(&self) -> Result<Vec<(Index, PathBuf)>, Error> {
        let names = self.names()?;
        let path = |name: &String| Some((index_of(name)?, self.path.join(name)));
        Ok(names.iter().rev().filter_map(path).collect())
    }

    /// Index and term of the newest snapshot that is not damaged.
    ///
    /// # Errors
    /// [`Error::Disk`], [`Error::Version`].
    pub fn newest_sound(&self) -> Result<Option<(Index, Term)>, Error> {
        for (_, path) in self.list()? {
            match self.verify(&path) {
                Ok(meta) => return Ok(Some((meta.index, meta.term))),
                Err(error) if error.is_lost() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Reads a whole file and checks every byte.
    ///
    /// # Errors
    /// [`Error::Corrupt`], [`Error::Version`], [`Error::Disk`].
    pub fn verify(&self, path: &Path) -> Result<SnapshotMeta, Error> {
        Ok(self.describe(path)?.meta)
    }

    /// Reads a whole file, checks every byte, and describes its content.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn describe(&self, path: &Path) -> Result<Description, Error> {
        describe(Input::open(self, path)?, true)
    }

    /// The feature level that a snapshot needs. Only the beginning of the file is read.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn level(&self, path: &Path) -> Result<Level, Error> {
        let mut input = Input::open(self, path)?;
        let header = input.header()?;
        Ok(input.level_ahead(&header)?.unwrap_or(Level::FIRST))
    }

    /// The meta data of a file that was verified. Only its beginning is read.
    pub(crate) fn meta(&self, path: &Path) -> Result<SnapshotMeta, Error> {
        Ok(Input::open(self, path)?.header()?.meta)
    }

    /// The length of a snapshot with all its shared files, by its header.
    pub(crate) fn whole_bytes(&self, path: &Path) -> Result<u64, Error> {
        let header = Input::open(self, path)?.header()?;
        Ok(header.file_bytes().expect("the header was checked"))
    }

    /// The digest that identifies a snapshot file, unchecked.
    ///
    /// # Errors
    /// [`Error::Disk`], [`Error::Corrupt`] for a file that is too short.
    pub fn digest(&self, path: &Path) -> Result<[u8; DIGEST_BYTES], Error> {
        let mut source = Source::open(self, path)?;
        let mut digest = [0; DIGEST_BYTES];
        source.offset = source.len.saturating_sub(END_BYTES);
        source.read(&mut digest)?;
        Ok(digest)
    }

    /// Makes a snapshot in this directory from the one at `path` in `from`: the same keys and
    /// sessions under another `meta`. Index and revision go on `skipped` places later. Every byte
    /// is checked on the way.
    ///
    /// Clients that saw the skipped revisions must not continue from them. So if there are any, all
    /// older revisions count as compacted.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn adopt(
        &self,
        from: &Dir,
        path: &Path,
        skipped: u64,
        meta: impl FnOnce(SnapshotMeta) -> SnapshotMeta,
    ) -> Result<SnapshotInfo, Error> {
        let mut input = Input::open(from, path)?;
        let mut header = input.header()?;
        header.meta = meta(header.meta);
        if skipped > 0 {
            header.meta.index = header.meta.index.plus(skipped);
            header.revision = header.revision.plus(skipped);
            header.oldest = header.revision;
        }
        let file = NewFile::create(self, &name(header.meta.index), Pace::default())?;
        let mut output = Output::begin(file, &header)?;
        let mut extents = Vec::new();
        for section in &header.sections {
            match section.tag {
                Tag::VALUES if header.has_files => {
                    for source in input.files(&header, &extents)? {
                        output.file_inside(&source.bytes()?)?;
                    }
                }
                tag => input.pass(section.bytes, |block| {
                    if tag == Tag::EXTENTS {
                        extents.extend_from_slice(block);
                    }
                    output.block(block)
                })?,
            }
        }
        input.end()?;
        finish(output, &header)
    }

    /// Loads the newest undamaged snapshot, and removes unfinished files.
    ///
    /// # Errors
    /// If the directory or a file cannot be read, if memory is short, or if a snapshot has another
    /// format version. An older state must not pass for the newest then.
    pub fn load_newest(&self, options: Options) -> Result<Recovery, Error> {
        self.remove_unfinished().and_then(|()| self.newest(options))
    }

    /// Loads the newest undamaged snapshot, and leaves the others as they are.
    ///
    /// # Errors
    /// As [`Dir::load_newest`].
    pub fn newest(&self, options: Options) -> Result<Recovery, Error> {
        let mut damaged = Vec::new();
        for (_, path) in self.list()? {
            match Store::load(self, &path, options) {
                Ok(loaded) => return Ok(Recovery { loaded: Some(loaded), damaged }),
                Err(error) if error.is_lost() => damaged.push(error),
                Err(error) => return Err(error),
            }
        }
        Ok(Recovery { loaded: None, damaged })
    }

    /// Renames the damaged files that [`Dir::load_newest`] found, so that they no longer count as
    /// snapshots. Their damaged shared files are removed.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn set_aside(&self, damaged: &[Error]) -> Result<(), Error> {
        for error in damaged {
            // The state of unreadable files is unknown.
            if let Error::Corrupt { path, .. } = error {
                self.remove_damaged_files(path)?;
                self.rename(path, &path.with_extension(DAMAGED))?;
            }
        }
        Ok(())
    }
}

/// The file name of the snapshot at `index`.
pub fn name(index: Index) -> String {
    format!("{:016x}{SUFFIX}", index.0)
}

/// Reads a file back and gives it its name.
pub(crate) fn finish(mut output: Output, header: &Header) -> Result<SnapshotInfo, Error> {
    output.end()?;
    let back = describe(output.file.sync()?.into(), false)?;
    assert_eq!(back.meta, header.meta, "a snapshot says what was written");
    output.file.group.pace.check()?;
    let Description { meta: SnapshotMeta { index, term, .. }, revision, bytes, .. } = back;
    let new_bytes = output.bytes;
    let path = output.file.publish_as(&name(index))?;
    Ok(SnapshotInfo { path, index, term, revision, bytes, new_bytes })
}

/// Checks every byte, and describes the content. Shared files beside the snapshot
/// are checked too if `with_files`.
fn describe(mut input: Input, with_files: bool) -> Result<Description, Error> {
    let header = input.header()?;
    let (mut level, mut extents) = (Some(Level::FIRST), Vec::new());
    for section in &header.sections {
        match section.tag {
            Tag::LEVEL => level = format::decode_level(&input.whole(section.bytes)?),
            Tag::EXTENTS => extents = input.whole(section.bytes)?,
            Tag::VALUES if header.has_files => {
                let sources = input.files(&header, &extents)?;
                let read = sources.iter().filter(|_| with_files || input.has_files_inside);
                in_parallel(read.collect(), section.bytes, FileSource::check)?;
            }
            _ => input.pass(section.bytes, |_| Ok(()))?,
        }
    }
    input.end()?;
    let level = level.ok_or_else(|| input.source.corrupt(0, "its feature level is none"))?;
    let bytes = header.file_bytes().expect("the header was checked");
    Ok(Description {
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
    let digits = name.strip_suffix(SUFFIX)?;
    let plain = digits.len() == 16 && !digits.starts_with('+');
    let index = u64::from_str_radix(digits, 16).ok().filter(|_| plain)?;
    (self::name(Index(index)) == name).then_some(Index(index))
}

const SUFFIX: &str = ".snap";
