//! Reads a snapshot for sending, as a single stream with all its shared files inlined.

use std::sync::Arc;

use super::redaction::Redaction;
use crate::disk::File;
use crate::lock::Mutex;
use crate::raft::Index;
use crate::store::Error;
use crate::store::image::files::pins::PinGuard;
use crate::store::image::files::{Dir, Pace, SequentialReader};
use crate::store::image::format::header::{DIGEST_BYTES, FOOTER_BYTES};
use crate::store::image::shared::file::FileSource;
use crate::store::image::snapshot;

/// A snapshot being sent. It stays readable even if the snapshot is removed in the meantime.
pub struct Outgoing {
    file: Arc<dyn File>,
    index: Index,
    /// The length of the stream, including all shared files.
    bytes: u64,
    digest: [u8; DIGEST_BYTES],
    shared: Option<OutgoingFiles>,
    redaction: Redaction,
}

/// The shared files of a snapshot, which are sent just before its footer.
struct OutgoingFiles {
    index: Index,
    files: Vec<FileSource>,
    /// The end offset of each file, relative to the start of the first file.
    ends: Vec<u64>,
    /// The index and contents of the last file read. Each file is verified whole before it is sent.
    last: Mutex<Option<(usize, Vec<u8>)>>,
    marks_lost_values: bool,
    /// `None` after [`Outgoing::unpin`].
    pin: Mutex<Option<PinGuard>>,
}

impl Outgoing {
    /// Opens the snapshot at `index`, if it exists.
    ///
    /// # Errors
    /// As [`Dir::verify`], for the portions that are read.
    pub fn open(dir: &Dir, index: Index) -> Result<Option<Outgoing>, Error> {
        let Some((_, path)) = dir.list()?.into_iter().find(|found| found.0 == index) else {
            return Ok(None);
        };
        let (digest, file, pinned) = loop {
            let opened = (dir.digest(&path)?, dir.disk.open(&path)?, dir.pin_files(&path)?);
            // The snapshot may have been rewritten in the meantime, with other files.
            if opened.0 == dir.digest(&path)? {
                break opened;
            }
        };
        let redaction = Redaction::default();
        let Some((list, pins)) = pinned else {
            let bytes = file.bytes()?;
            return Ok(Some(Outgoing { file, index, bytes, digest, shared: None, redaction }));
        };
        let files = list.external_sources(&dir.with_low_priority(), &path);
        let ends = list.files.iter().scan(0, |end, file| {
            *end += u64::from(file.bytes);
            Some(*end)
        });
        let ends: Vec<u64> = ends.collect();
        let bytes = file.bytes()? + ends.last().copied().unwrap_or(0);
        let shared = Some(OutgoingFiles {
            index,
            files,
            ends,
            last: Mutex::default(),
            marks_lost_values: false,
            pin: Mutex::new(Some(pins)),
        });
        Ok(Some(Outgoing { file, index, bytes, digest, shared, redaction }))
    }

    /// Erases the values of compacted revisions from the stream, for a backup. This may read the
    /// whole snapshot. [`Outgoing::digest`] remains that of the snapshot in `dir`.
    ///
    /// # Errors
    /// As [`Dir::verify`], or [`Error::Cancelled`] if `pace` is cancelled.
    pub fn redacted(self, dir: &Dir, pace: &Pace) -> Result<Outgoing, Error> {
        let path = dir.path.join(snapshot::name(self.index));
        let main = SequentialReader::of(&dir.with_low_priority(), &path, Arc::clone(&self.file))?;
        let is_partial = self.shared.as_ref().is_some_and(|it| it.marks_lost_values);
        Ok(Outgoing { redaction: Redaction::of(&main, is_partial, pace)?, ..self })
    }

    /// Sends the intact parts of corrupt files instead of failing. Only
    /// [`Store::load_with_lost_values`](crate::store::Store::load_with_lost_values) accepts them.
    #[must_use]
    pub fn with_lost_values(self) -> Outgoing {
        let shared = self.shared.map(|it| OutgoingFiles { marks_lost_values: true, ..it });
        Outgoing { shared, ..self }
    }

    /// The index of the last log entry included in the snapshot.
    pub fn index(&self) -> Index {
        self.index
    }

    /// The length of the stream, including all shared files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The size of the files that would have been removed without this transfer.
    pub fn obsolete_bytes(&self) -> u64 {
        let Some(OutgoingFiles { files, pin, .. }) = &self.shared else { return 0 };
        let deferred = pin.lock().as_ref().map(PinGuard::deferred).unwrap_or_default();
        let ids = files.iter().map(|file| file.file_id);
        let obsolete = ids.filter(|id| id.names().iter().any(|name| deferred.contains(name)));
        obsolete.map(|id| u64::from(id.bytes)).sum()
    }

    /// Allows the removal of replaced files, which then read as zeros. Reading the stream still
    /// proves that no value is lost, because snapshots continue to list the file of a lost value.
    pub(crate) fn unpin(&self) {
        if let Some(shared) = &self.shared {
            *shared.pin.lock() = None;
        }
    }

    /// The digest that identifies the snapshot.
    pub fn digest(&self) -> [u8; DIGEST_BYTES] {
        self.digest
    }

    /// Reads up to `bytes_max` bytes at `offset`. Returns no bytes at the end of the stream.
    ///
    /// # Errors
    /// [`Error::Disk`], or [`Error::Corrupt`] if a shared file is corrupt.
    pub fn read(&self, offset: u64, bytes_max: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = self.read_stored(offset, bytes_max)?;
        self.redaction.apply(offset, &mut bytes);
        Ok(bytes)
    }

    fn read_stored(&self, offset: u64, bytes_max: usize) -> Result<Vec<u8>, Error> {
        let Some(shared) = &self.shared else {
            return self.read_file(offset, self.bytes.saturating_sub(offset), bytes_max);
        };
        let shared_bytes = shared.ends.last().copied().unwrap_or(0);
        let shared_end = self.bytes - FOOTER_BYTES;
        let shared_start = shared_end - shared_bytes;
        if offset < shared_start {
            self.read_file(offset, shared_start - offset, bytes_max)
        } else if offset < shared_end {
            shared.read(offset - shared_start, bytes_max)
        } else {
            self.read_file(offset - shared_bytes, self.bytes.saturating_sub(offset), bytes_max)
        }
    }

    /// Reads up to `left` bytes, but no more than `bytes_max`, from the main snapshot file.
    fn read_file(&self, offset: u64, left: u64, bytes_max: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; bytes_max.min(usize::try_from(left).unwrap_or(usize::MAX))];
        self.file.read_at(offset, &mut bytes)?;
        Ok(bytes)
    }
}

impl OutgoingFiles {
    fn read(&self, offset: u64, bytes_max: usize) -> Result<Vec<u8>, Error> {
        let number = self.ends.partition_point(|&end| end <= offset);
        let start = if number == 0 { 0 } else { self.ends[number - 1] };
        let mut last = self.last.lock();
        let file = match last.take().filter(|(known, _)| *known == number) {
            Some((_, file)) => file,
            None => self.contents(&self.files[number])?,
        };
        let rest = &file[(offset - start) as usize..];
        let bytes = rest[..bytes_max.min(rest.len())].to_vec();
        *last = Some((number, file));
        Ok(bytes)
    }

    fn contents(&self, file: &FileSource) -> Result<Vec<u8>, Error> {
        match file.bytes() {
            Err(error) if error.is_lost() && self.marks_lost_values => file.marked_bytes(),
            Err(_) if self.pin.lock().is_none() && file.is_replaced(self.index) => {
                Ok(vec![0; file.file_id.bytes as usize])
            }
            contents => contents,
        }
    }
}
