//! A snapshot from another node: written as it arrives, verified, then published.
//!
//! It arrives as one file, with its shared files inside. In a node's directory these become files
//! of their own again, so that later snapshots need not write them.
//!
//! **In and out:** [`Incoming::write`] takes the bytes in their order. Once the list of files has
//! arrived, [`Incoming::needless`] names the bytes of those that the directory has already.
//!
//! **Always:** each shared file is synced and named when it has arrived with the right hash. It
//! outlasts an interrupted transfer, and the next one does without it, whichever snapshot that is
//! of. All bytes are read back and checked before the snapshot gets its name.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::files::{Dir, NewFile, Pace};
use super::format::Input;
use super::header::{END_BYTES, Header};
use super::sections::Tag;
use super::shared::stored::Stored;
use super::shared::writer::{Reads, Writer};
use super::snapshot::{self, SnapshotMeta};
use crate::store::{Error, Options, Store};

/// A snapshot in the making. If it is dropped before [`Incoming::finish`], only complete shared
/// files are left, which [`Dir::remove_unused`] removes.
pub struct Incoming {
    own: NewFile,
    /// The offset of the next byte.
    offset: u64,
    stage: Stage,
}

enum Stage {
    /// The header, as far as it has arrived.
    Header(Vec<u8>),
    /// The sections before the shared files, which begin at this offset.
    Sections(u64),
    /// The shared files, and the end after them.
    Files(Box<Files>),
    /// All is for the snapshot's own file.
    Whole,
}

struct Files {
    writer: Writer,
    /// The files to come, each with its end, and whether the directory has it.
    next: VecDeque<(Stored, u64, bool)>,
    /// The first of them, as far as it has arrived, and the hash of that.
    begun: Option<NewFile>,
    hasher: blake3::Hasher,
    /// All that the directory had, and all that have arrived.
    present: Vec<Stored>,
    arrived: Vec<Stored>,
    /// The places of those that the directory had.
    needless: Vec<Range<u64>>,
}

impl Incoming {
    /// Begins a file in `dir`, which is created if it is missing. Only one at a time: a second one
    /// would overwrite the first.
    ///
    /// # Errors
    /// [`Error::Disk`] if the file cannot be made.
    pub fn create(dir: &Dir) -> Result<Incoming, Error> {
        dir.create()?;
        let own = NewFile::create(dir, "incoming", Pace::default())?;
        let stage = if dir.in_use.is_some() { Stage::Header(Vec::new()) } else { Stage::Whole };
        Ok(Incoming { own, offset: 0, stage })
    }

    /// Adds the next bytes.
    ///
    /// # Errors
    /// [`Error::Disk`], for example on a full disk.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let step = usize::try_from(self.step_end() - self.offset).unwrap_or(usize::MAX);
            let next;
            (next, bytes) = bytes.split_at(bytes.len().min(step));
            self.add(next)?;
            self.offset += next.len() as u64;
            self.go_on()?;
        }
        Ok(())
    }

    /// The number of bytes so far, with those that were left out.
    pub fn bytes(&self) -> u64 {
        self.offset
    }

    /// The offset of the next byte that is needed. Those before it may be left out.
    pub fn wanted(&self) -> u64 {
        let Stage::Files(files) = &self.stage else { return self.offset };
        let present = files.next.iter().take_while(|&&(.., is_present)| is_present);
        present.last().map_or(self.offset, |&(_, end, _)| end)
    }

    /// Leaves out the bytes before this offset.
    ///
    /// # Errors
    /// As [`Incoming::write`].
    ///
    /// # Panics
    /// If one of them is [wanted](Incoming::wanted), or the offset lies before the next byte.
    pub fn skip_to(&mut self, offset: u64) -> Result<(), Error> {
        let allowed = self.offset..=self.wanted();
        assert!(allowed.contains(&offset), "skipping to {offset}, outside of {allowed:?}");
        self.offset = offset;
        self.go_on()
    }

    /// The bytes that need not be sent, ascending; `None` until the list of files is here. Some may
    /// have come together with the list.
    pub fn needless(&self) -> Option<&[Range<u64>]> {
        let Stage::Files(files) = &self.stage else { return None };
        Some(&files.needless)
    }

    /// Checks every byte, makes the files durable and gives the snapshot its name.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is no complete snapshot of this cluster. [`Error::Lacking`] if a
    /// file that was left out is damaged here.
    pub fn finish(self, cluster: &[u8; 16]) -> Result<PathBuf, Error> {
        let verify = |dir: &Dir, path: &Path| Ok(((), dir.verify(path)?));
        Ok(self.publish(cluster, verify)?.2)
    }

    /// Finishes it, and loads its store with the same reading.
    ///
    /// # Errors
    /// As [`Incoming::finish`] and [`Store::load`].
    pub fn load(
        self,
        cluster: &[u8; 16],
        options: Options,
    ) -> Result<(Store, SnapshotMeta), Error> {
        let (store, meta, _) =
            self.publish(cluster, |dir, path| Store::load(dir, path, options))?;
        Ok((store, meta))
    }

    /// Gives the snapshot its name if `read` accepts all its bytes.
    fn publish<T>(
        mut self,
        cluster: &[u8; 16],
        read: impl FnOnce(&Dir, &Path) -> Result<(T, SnapshotMeta), Error>,
    ) -> Result<(T, SnapshotMeta, PathBuf), Error> {
        let own = self.own.sync()?;
        let (content, meta) = match &mut self.stage {
            Stage::Files(files) if files.next.is_empty() => {
                files.complete()?;
                read(&own.dir, &own.path).map_err(|error| files.blame(error))?
            }
            Stage::Files(_) => return Err(own.corrupt(own.len, "the file ends too early")),
            Stage::Header(_) | Stage::Sections(_) | Stage::Whole => read(&own.dir, &own.path)?,
        };
        if meta.cluster != *cluster {
            return Err(own.corrupt(0, "it is of another cluster"));
        }
        let path = self.own.publish_as(&snapshot::name(meta.index))?;
        Ok((content, meta, path))
    }

    /// The offset at which the bytes get another meaning.
    fn step_end(&self) -> u64 {
        match &self.stage {
            Stage::Header(header) => Header::bytes_of(header) as u64,
            Stage::Sections(end) => *end,
            Stage::Files(files) => files.next.front().map_or(u64::MAX, |&(_, end, _)| end),
            Stage::Whole => u64::MAX,
        }
    }

    /// Writes bytes that all have the same meaning.
    fn add(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match &mut self.stage {
            Stage::Header(header) => header.extend_from_slice(bytes),
            Stage::Files(files) => match files.next.front() {
                Some((.., true)) => return Ok(()),
                Some((.., false)) => return files.add(bytes),
                None => {}
            },
            Stage::Sections(_) | Stage::Whole => {}
        }
        self.own.write(bytes)
    }

    /// Ends the steps that are complete. What makes no sense is left to [`Incoming::finish`].
    fn go_on(&mut self) -> Result<(), Error> {
        while self.offset >= self.step_end() {
            match &mut self.stage {
                Stage::Header(header) => {
                    self.stage = files_offset(header).map_or(Stage::Whole, Stage::Sections);
                }
                Stage::Sections(_) => self.stage = self.begin_files()?,
                Stage::Files(files) => files.end_file()?,
                Stage::Whole => break,
            }
        }
        Ok(())
    }

    /// Reads the list of files, which has just arrived.
    fn begin_files(&mut self) -> Result<Stage, Error> {
        let input = Input::from(self.own.beginning(self.offset + END_BYTES)?);
        let list = match input.files_beside() {
            Ok(Some(list)) => list,
            Err(error @ Error::Disk(_)) => return Err(error),
            Ok(None) | Err(_) => return Ok(Stage::Whole),
        };
        let group = self.own.group.clone();
        let writer = Writer::new(group, list.set, "incoming.values", Reads::None, &list.files)?;
        // What earlier transfers have left, and this one does not need.
        self.own.group.dir.remove_unused()?;
        Ok(Stage::Files(Box::new(Files::new(writer, list.files, self.offset))))
    }
}

impl Files {
    /// These files, of which the first begins at `offset`.
    fn new(writer: Writer, all: Vec<Stored>, mut offset: u64) -> Files {
        let (mut next, mut present) = (VecDeque::new(), Vec::new());
        let mut needless: Vec<Range<u64>> = Vec::new();
        for stored in all {
            let (is_present, end) = (writer.has(&stored), offset + u64::from(stored.bytes));
            next.push_back((stored, end, is_present));
            if is_present {
                present.push(stored);
                match needless.last_mut() {
                    Some(last) if last.end == offset => last.end = end,
                    Some(_) | None => needless.push(offset..end),
                }
            }
            offset = end;
        }
        let hasher = blake3::Hasher::new();
        Files { writer, next, begun: None, hasher, present, arrived: Vec::new(), needless }
    }

    /// Adds to the file that is arriving.
    fn add(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let file = self.take_begun()?;
        self.hasher.update(bytes);
        self.begun.insert(file).write(bytes)
    }

    fn take_begun(&mut self) -> Result<NewFile, Error> {
        self.begun.take().map_or_else(|| self.writer.create(), Ok)
    }

    /// A file with wrong bytes is dropped. The final check then refuses the snapshot.
    fn end_file(&mut self) -> Result<(), Error> {
        let Some((stored, _, false)) = self.next.pop_front() else { return Ok(()) };
        let mut file = self.take_begun()?;
        self.arrived.push(stored);
        if std::mem::take(&mut self.hasher).finalize() != stored.hash {
            return Ok(());
        }
        file.sync()?;
        self.writer.name(file, &stored)
    }

    /// Brings the files that were there into the snapshot's set. The reading finds damaged ones.
    fn complete(&mut self) -> Result<(), Error> {
        self.present.iter().try_for_each(|stored| self.writer.add_again(stored).map(drop))?;
        self.writer.sync()
    }

    /// Removes damaged files after the reading has failed, so that the next transfer brings them.
    /// The sender is not to blame for one that was here before.
    fn blame(&self, error: Error) -> Error {
        if !error.is_lost() {
            return error;
        }
        let remove = |files: &[Stored]| {
            let mut removed = files.iter().map(|stored| self.writer.remove_damaged(stored));
            removed.try_fold(None, |first, next| Ok(first.or(next?)))
        };
        match (remove(&self.arrived), remove(&self.present)) {
            (Err(error), _) | (_, Err(error)) => error,
            (Ok(None), Ok(Some(path))) => Error::Lacking { path },
            (Ok(_), Ok(_)) => error,
        }
    }
}

/// Where the shared files begin in a snapshot with this header, if it has its keys in them. Any
/// other snapshot stays one file, because its sender may be too old to leave out bytes.
fn files_offset(header: &[u8]) -> Option<u64> {
    let header = Header::of(header)?;
    let has = |tag| header.sections.iter().any(|section| section.tag == tag);
    let are_last = header.sections.last().is_some_and(|section| section.tag == Tag::VALUES);
    let end = header.file_bytes().filter(|_| header.has_files && has(Tag::PIECES) && are_last)?;
    Some(end - END_BYTES - header.shared_bytes())
}
