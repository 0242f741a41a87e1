//! A snapshot from another node: written as it arrives, verified, then published.
//!
//! It arrives as one file, with its shared files inside. In a node's directory these become files
//! of their own again, so that later snapshots need not write them.
//!
//! **In and out:** [`Incoming::write`] takes the bytes in their order. Once the list of files has
//! arrived, [`Incoming::take_needless`] names the bytes of those that the directory has already.
//!
//! **Always:** each shared file is verified and named when it is complete. It outlasts an
//! interrupted transfer, and the next one does without it, whichever snapshot that is of.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;

use super::files::{Dir, NewFile, Pace};
use super::format::Input;
use super::header::{END_BYTES, Header};
use super::sections::Tag;
use super::shared::stored::Stored;
use super::shared::writer::Writer;
use super::snapshot;
use crate::store::Error;

/// A snapshot in the making. If it is dropped before [`Incoming::finish`], only complete shared
/// files are left, which [`Dir::remove_unused`] removes.
pub struct Incoming {
    own: NewFile,
    /// The offset of the next byte.
    offset: u64,
    stage: Stage,
    needless: Vec<Range<u64>>,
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
    /// The first of them, as far as it has arrived.
    begun: Option<NewFile>,
    /// All that the directory had.
    present: Vec<Stored>,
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
        Ok(Incoming { own, offset: 0, stage, needless: Vec::new() })
    }

    /// Adds the next bytes.
    ///
    /// # Errors
    /// [`Error::Disk`], for example on a full disk. [`Error::Corrupt`] for a damaged shared file.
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

    /// The bytes that need not be sent, ascending. They are returned once, when they are known.
    pub fn take_needless(&mut self) -> Vec<Range<u64>> {
        std::mem::take(&mut self.needless)
    }

    /// Checks every byte, makes the files durable and gives the snapshot its name.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is no complete snapshot of this cluster. [`Error::Lacking`] if a
    /// file that was left out is damaged here.
    pub fn finish(mut self, cluster: &[u8; 16]) -> Result<PathBuf, Error> {
        let source = self.own.sync()?;
        let temporary = source.path.clone();
        let corrupt = |reason| Error::Corrupt { path: temporary.clone(), offset: 0, reason };
        let has_read_files = match &mut self.stage {
            Stage::Files(files) if files.next.is_empty() => files.finish().map(|()| true)?,
            Stage::Files(_) => return Err(corrupt("the file ends too early")),
            Stage::Header(_) | Stage::Sections(_) | Stage::Whole => false,
        };
        let meta = snapshot::describe(source.into(), !has_read_files)?.meta;
        if meta.cluster != *cluster {
            return Err(corrupt("it is of another cluster"));
        }
        self.own.publish_as(&snapshot::name(meta.index))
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
                Some((.., false)) => return files.begun(&self.own)?.write(bytes),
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
                Stage::Files(files) => files.end_file(&self.own)?,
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
        let writer = Writer::new(self.own.group.clone(), list.set, None, &list.files)?;
        // What earlier transfers have left, and this one does not need.
        self.own.group.dir.remove_unused()?;
        let (mut next, mut present, mut end) = (VecDeque::new(), Vec::new(), self.offset);
        for stored in list.files {
            let (bytes, is_present) = (end..end + u64::from(stored.bytes), writer.has(&stored));
            end = bytes.end;
            next.push_back((stored, end, is_present));
            present.extend(is_present.then_some(stored));
            match self.needless.last_mut() {
                _ if !is_present => {}
                Some(last) if last.end == bytes.start => last.end = end,
                Some(_) | None => self.needless.push(bytes),
            }
        }
        Ok(Stage::Files(Box::new(Files { writer, next, begun: None, present })))
    }
}

impl Files {
    fn begun(&mut self, own: &NewFile) -> Result<&mut NewFile, Error> {
        let file = self.take_begun(own)?;
        Ok(self.begun.insert(file))
    }

    /// Its name is not that of its hash, which a checkpoint may be writing.
    fn take_begun(&mut self, own: &NewFile) -> Result<NewFile, Error> {
        self.begun.take().map_or_else(|| own.group.create("incoming.values"), Ok)
    }

    fn end_file(&mut self, own: &NewFile) -> Result<(), Error> {
        let Some((stored, _, false)) = self.next.pop_front() else { return Ok(()) };
        let file = self.take_begun(own)?;
        self.writer.finish_file(file, &stored)
    }

    /// Reads the files that were there before. The next transfer brings the damaged ones.
    fn finish(&mut self) -> Result<(), Error> {
        let mut lacking = None;
        for stored in &self.present {
            if !self.writer.add_again(stored)? {
                lacking = Some(self.writer.remove(stored)?);
            }
        }
        self.writer.sync()?;
        lacking.map_or(Ok(()), |path| Err(Error::Lacking { path }))
    }
}

/// Where the shared files begin in a snapshot with this header, if it has its keys in them. Earlier
/// versions write no such snapshot, and cannot leave out files.
fn files_offset(header: &[u8]) -> Option<u64> {
    let header = Header::of(header)?;
    let has = |tag| header.sections.iter().any(|section| section.tag == tag);
    let are_last = header.sections.last().is_some_and(|section| section.tag == Tag::VALUES);
    let end = header.file_bytes().filter(|_| header.has_files && has(Tag::PIECES) && are_last)?;
    Some(end - END_BYTES - header.shared_bytes())
}
