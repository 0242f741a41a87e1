//! Receives a snapshot from another node: writes it as it arrives, verifies it and publishes it.
//!
//! A snapshot arrives as one stream with its shared files inlined. In a node's data directory they
//! are stored as separate files again, so that later snapshots can reuse them. [`Incoming::write`]
//! takes the bytes in order. Once the file list has arrived, [`Incoming::skippable`] reports the
//! byte ranges of the files that the directory already has.
//!
//! Each shared file is fsynced and renamed as soon as it has arrived with the correct hash. It
//! survives an interrupted transfer, so the next transfer can skip it, even for a different
//! snapshot. All data is read back and verified before the snapshot gets its final name.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::proto::command::Level;
use crate::store::image::files::{Dir, Pace, TemporaryFile};
use crate::store::image::format::Decoder;
use crate::store::image::format::header::{FOOTER_BYTES, Header};
use crate::store::image::format::sections::Tag;
use crate::store::image::shared::file::FileId;
use crate::store::image::shared::parity::Parity;
use crate::store::image::shared::writer::SharedWriter;
use crate::store::image::snapshot::{self, SnapshotMeta};
use crate::store::{Error, Options, Store};

/// A snapshot being received. Dropping it before [`Incoming::finish`] leaves only complete shared
/// files, which [`Dir::remove_unused`] removes.
pub struct Incoming {
    main: TemporaryFile,
    /// The temporary name of the shared file that is being received.
    shared_name: &'static str,
    /// The stream offset of the next byte.
    offset: u64,
    stage: Stage,
    /// Pins the files of an interrupted transfer until this one knows which of them it needs.
    interrupted: Option<SharedWriter>,
}

enum Stage {
    /// Receiving the header. Holds the bytes received so far.
    Header(Vec<u8>),
    /// Receiving the sections that precede the shared files, which start at this offset.
    Sections(u64),
    /// Receiving the shared files and the footer.
    Files(Box<IncomingFiles>),
    /// Writing all remaining bytes to the main snapshot file.
    SingleFile,
}

struct IncomingFiles {
    writer: SharedWriter,
    /// All shared files in stream order, of which the first `done` have arrived or been skipped.
    all: Vec<StreamedFile>,
    done: usize,
    /// The partially received shared file. `hasher` covers its contents so far.
    current: Option<(TemporaryFile, Parity)>,
    hasher: blake3::Hasher,
    /// The stream byte ranges of the files that the directory already had.
    skippable: Vec<Range<u64>>,
}

#[derive(Clone, Copy)]
struct StreamedFile {
    id: FileId,
    /// The stream offset at which the file ends.
    end: u64,
    /// Whether the directory had the file before this transfer.
    is_present: bool,
    /// Whether the snapshot can use that file without copying it.
    is_in_place: bool,
}

impl Incoming {
    /// Starts receiving a snapshot into `dir`, which is created if needed. Only one transfer may
    /// run at a time, because all use the same temporary file.
    ///
    /// # Errors
    /// [`Error::Disk`] if the file cannot be created.
    pub fn create(dir: &Dir) -> Result<Incoming, Error> {
        Incoming::with_names(dir, "incoming", "incoming.values")
    }

    /// Like [`Incoming::create`], for a repair that may overlap a transfer from the leader.
    pub(crate) fn for_repair(dir: &Dir) -> Result<Incoming, Error> {
        Incoming::with_names(dir, "fetched", "fetched.values")
    }

    fn with_names(dir: &Dir, name: &str, shared_name: &'static str) -> Result<Incoming, Error> {
        dir.create()?;
        let main = TemporaryFile::create(dir, name, Pace::default())?;
        let stage = if dir.pins.is_some() { Stage::Header(Vec::new()) } else { Stage::SingleFile };
        Ok(Incoming { main, shared_name, offset: 0, stage, interrupted: None })
    }

    /// Abandons this transfer for the one that `create` starts, which can reuse its shared files.
    pub(crate) fn replace(
        self,
        create: impl FnOnce() -> Result<Incoming, Error>,
    ) -> Result<Incoming, Error> {
        // The temporary files must be removed first, because the new transfer uses their names.
        let interrupted = self.into_writer();
        Ok(Incoming { interrupted, ..create()? })
    }

    fn into_writer(self) -> Option<SharedWriter> {
        if let Stage::Files(files) = self.stage { Some(files.writer) } else { self.interrupted }
    }

    /// Writes the next bytes of the stream.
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
            self.advance()?;
        }
        Ok(())
    }

    /// The number of bytes received or skipped so far.
    pub fn bytes(&self) -> u64 {
        self.offset
    }

    /// The offset of the next byte that is needed. The sender may skip ahead to it.
    pub fn wanted(&self) -> u64 {
        let Stage::Files(files) = &self.stage else { return self.offset };
        let existing = files.pending().iter().take_while(|file| file.is_present);
        existing.last().map_or(self.offset, |file| file.end)
    }

    /// Skips ahead to `offset` in the stream.
    ///
    /// # Errors
    /// As [`Incoming::write`].
    ///
    /// # Panics
    /// If `offset` is past the next [wanted](Incoming::wanted) byte, or before the current offset.
    pub fn skip_to(&mut self, offset: u64) -> Result<(), Error> {
        let allowed = self.offset..=self.wanted();
        assert!(allowed.contains(&offset), "skipping to {offset}, outside of {allowed:?}");
        self.offset = offset;
        self.advance()
    }

    /// The byte ranges that need not be sent, ascending, or `None` until the file list has arrived.
    /// Some of these bytes may already have arrived together with the list.
    pub fn skippable(&self) -> Option<&[Range<u64>]> {
        let Stage::Files(files) = &self.stage else { return None };
        Some(&files.skippable)
    }

    /// Whether it is known which shared files the snapshot has, if any.
    pub(crate) fn has_file_list(&self) -> bool {
        matches!(self.stage, Stage::Files(_) | Stage::SingleFile)
    }

    /// How many of the remaining bytes are known to need no disk space.
    pub(crate) fn reused_bytes(&self) -> u64 {
        let Stage::Files(files) = &self.stage else { return 0 };
        let reused = files.pending().iter().filter(|file| file.is_in_place);
        reused.map(|file| u64::from(file.id.bytes).min(file.end - self.offset)).sum()
    }

    /// Verifies every byte, makes the files durable, and gives the snapshot its final name.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the data is not a complete snapshot of this cluster.
    /// [`Error::LocalCopyCorrupt`] if the local copy of a skipped file is corrupt.
    pub fn finish(self, cluster: &[u8; 16]) -> Result<PathBuf, Error> {
        let verify = |dir: &Dir, path: &Path| Ok(((), dir.verify(path)?));
        Ok(self.publish(cluster, verify)?.2)
    }

    /// Like [`Incoming::finish`], but also loads the store.
    ///
    /// # Errors
    /// As [`Incoming::finish`] and [`Store::load`].
    pub fn load(
        self,
        cluster: &[u8; 16],
        options: Options,
    ) -> Result<(Store, SnapshotMeta), Error> {
        let (store, meta, _) = self.publish(cluster, |dir, path| {
            let (store, meta) = Store::load(dir, path, options)?;
            // Loading has not read the values that stay in their files.
            let meta = if store.evicted_bytes() > 0 { dir.verify(path)? } else { meta };
            Ok((store, meta))
        })?;
        Ok((store, meta))
    }

    /// Gives the snapshot its final name if `read` verifies it successfully.
    fn publish<T>(
        mut self,
        cluster: &[u8; 16],
        read: impl FnOnce(&Dir, &Path) -> Result<(T, SnapshotMeta), Error>,
    ) -> Result<(T, SnapshotMeta, PathBuf), Error> {
        let main = self.main.sync()?;
        let (content, meta) = match &mut self.stage {
            Stage::Files(files) if files.pending().is_empty() => {
                files.reuse_skipped()?;
                main.dir.sync()?;
                read(&main.dir, &main.path).map_err(|error| files.diagnose(error))?
            }
            Stage::Files(_) => return Err(main.corrupt(main.len, "unexpected end of file")),
            Stage::Header(_) | Stage::Sections(_) | Stage::SingleFile => {
                read(&main.dir, &main.path)?
            }
        };
        if meta.cluster != *cluster {
            return Err(main.corrupt(0, "the snapshot belongs to another cluster"));
        }
        let path = self.main.publish_as(&snapshot::name(meta.index))?;
        Ok((content, meta, path))
    }

    /// The stream offset at which the current stage or shared file ends.
    fn step_end(&self) -> u64 {
        match &self.stage {
            Stage::Header(header) => Header::bytes_of(header) as u64,
            Stage::Sections(end) => *end,
            Stage::Files(files) => files.pending().first().map_or(u64::MAX, |file| file.end),
            Stage::SingleFile => u64::MAX,
        }
    }

    /// Writes bytes that do not cross a stage or file boundary.
    fn add(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match &mut self.stage {
            Stage::Header(header) => header.extend_from_slice(bytes),
            Stage::Files(files) => match files.pending().first() {
                Some(file) if file.is_present => return Ok(()),
                Some(&file) => return files.add(&file.id, bytes),
                None => {}
            },
            Stage::Sections(_) | Stage::SingleFile => {}
        }
        self.main.write(bytes)
    }

    /// Moves on to the next stage or file once the current one is complete. Does not validate.
    fn advance(&mut self) -> Result<(), Error> {
        while self.offset >= self.step_end() {
            match &mut self.stage {
                Stage::Header(header) => match files_offset(header) {
                    Some(offset) => self.stage = Stage::Sections(offset),
                    None => (self.stage, self.interrupted) = (Stage::SingleFile, None),
                },
                Stage::Sections(_) => self.stage = self.start_files()?,
                Stage::Files(files) => files.end_file()?,
                Stage::SingleFile => break,
            }
        }
        Ok(())
    }

    /// Parses the file list, which has just arrived, and returns the next stage.
    fn start_files(&mut self) -> Result<Stage, Error> {
        let source = self.main.open_prefix(self.offset + FOOTER_BYTES)?;
        let list = match Decoder::from(source.clone()).external_files() {
            Ok(Some(list)) => list,
            Err(error @ Error::Disk(_)) => return Err(error),
            Ok(None) | Err(_) => return Ok(Stage::SingleFile),
        };
        let mut input = Decoder::from(source);
        // An invalid level is reported when the complete snapshot is verified.
        let level = input.header().and_then(|header| input.read_level(&header));
        let level = level.ok().flatten().unwrap_or(Level::FIRST);
        let writer =
            SharedWriter::new(&self.main.group, list.set, self.shared_name, level, &list.files)?;
        // Remove the files left by earlier transfers that this transfer does not need.
        self.interrupted = None;
        self.main.group.dir.remove_unused()?;
        Ok(Stage::Files(Box::new(IncomingFiles::new(writer, list.files, self.offset))))
    }
}

impl IncomingFiles {
    /// Prepares to receive the files in `ids`, the first of which starts at stream offset `offset`.
    fn new(writer: SharedWriter, ids: Vec<FileId>, mut offset: u64) -> IncomingFiles {
        let mut all = Vec::new();
        let mut skippable: Vec<Range<u64>> = Vec::new();
        for id in ids {
            let is_present = writer.has(&id);
            let end = offset + u64::from(id.bytes);
            let is_in_place = is_present && writer.is_in_place(&id);
            all.push(StreamedFile { id, end, is_present, is_in_place });
            if is_present {
                match skippable.last_mut() {
                    Some(last) if last.end == offset => last.end = end,
                    Some(_) | None => skippable.push(offset..end),
                }
            }
            offset = end;
        }
        let hasher = blake3::Hasher::new();
        IncomingFiles { writer, all, done: 0, current: None, hasher, skippable }
    }

    fn pending(&self) -> &[StreamedFile] {
        &self.all[self.done..]
    }

    /// Appends to the shared file that is being received.
    fn add(&mut self, file_id: &FileId, bytes: &[u8]) -> Result<(), Error> {
        let current = self.take_current(file_id)?;
        let (file, parity) = self.current.insert(current);
        self.hasher.update(bytes);
        parity.update(bytes);
        file.write(bytes)
    }

    fn take_current(&mut self, file_id: &FileId) -> Result<(TemporaryFile, Parity), Error> {
        let create =
            || Ok((self.writer.create()?, Parity::new(file_id.bytes as usize, file_id.hash)));
        self.current.take().map_or_else(create, Ok)
    }

    /// Completes the current file. On a hash mismatch it is discarded, and verification fails.
    fn end_file(&mut self) -> Result<(), Error> {
        let Some(&StreamedFile { id: file_id, is_present, .. }) = self.pending().first() else {
            return Ok(());
        };
        self.done += 1;
        if is_present {
            return Ok(());
        }
        let (mut file, parity) = self.take_current(&file_id)?;
        if std::mem::take(&mut self.hasher).finalize() != file_id.hash {
            return Ok(());
        }
        self.writer.complete(&mut file, parity)?;
        self.writer.publish(file, &file_id)
    }

    /// Ensures that the snapshot has its local copy of each file that the sender skipped.
    fn reuse_skipped(&mut self) -> Result<(), Error> {
        let mut skipped = self.all.iter().filter(|file| file.is_present);
        skipped.try_for_each(|file| self.writer.reuse(&file.id).map(drop))
    }

    /// Removes corrupt files after a failed verification, so that the next transfer fetches them.
    /// If only preexisting files were corrupt, the error reports a local fault, not the sender's.
    fn diagnose(&self, error: Error) -> Error {
        if !error.is_lost() {
            return error;
        }
        let (skipped, received): (Vec<_>, Vec<_>) = self.all.iter().partition(|it| it.is_present);
        let remove = |files: &[&StreamedFile]| {
            let mut removed = files.iter().map(|file| self.writer.reject_corrupt(&file.id));
            removed.try_fold(None, |first, next| Ok(first.or(next?)))
        };
        match (remove(&received), remove(&skipped)) {
            (Err(error), _) | (_, Err(error)) => error,
            (Ok(None), Ok(Some(path))) => Error::LocalCopyCorrupt { path },
            (Ok(_), Ok(_)) => error,
        }
    }
}

/// The stream offset at which the key and value files start, or `None` if the keys are not in such
/// files. That snapshot is stored as one file, because its sender may be too old to skip files.
fn files_offset(header: &[u8]) -> Option<u64> {
    let header = Header::of(header)?;
    let is_chunked = header.has_shared_files && header.has(Tag::CHUNKS);
    let are_last = header.sections.last().is_some_and(|section| section.tag == Tag::VALUES);
    let end = header.file_bytes().filter(|_| is_chunked && are_last)?;
    Some(end - FOOTER_BYTES - header.shared_bytes())
}
