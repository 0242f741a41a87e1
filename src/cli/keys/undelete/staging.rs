//! A local copy of old values, which survives a compaction of the history that they came from.
//!
//! A copy that fits in one transaction stays in memory. A larger one is a temporary file in the
//! format of `quicraft export`, which only its owner can read. That file has no name until it is
//! complete and is to be kept, so that a killed command leaves no partial copy behind.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::path::{Path, PathBuf};

use crate::batch_size::{UNDELETE_PAGE_BYTES, UNDELETE_PAGE_KEYS};
use crate::cli::console::{Failure, Result};
use crate::cli::keys::jsonl::{ExportedRow, Line, parse};
use crate::client::Row;
use crate::disk::NewFile;

#[derive(Default)]
pub(super) struct Staging {
    /// The lines that follow those in the file.
    buffer: Vec<u8>,
    file: Option<StagingFile>,
    /// Whether the keys need several transactions.
    pub(super) is_large: bool,
    pub(super) keys: u64,
    pub(super) has_leases: bool,
}

struct StagingFile {
    handle: File,
    path: PathBuf,
    /// Set until the file has its name.
    unnamed: Option<NewFile>,
}

impl Staging {
    pub(super) fn push(&mut self, row: &Row) -> Result {
        if self.buffer.len() >= UNDELETE_PAGE_BYTES.get()
            || self.keys == UNDELETE_PAGE_KEYS.get() as u64
        {
            self.is_large = true;
            self.flush().map_err(failure)?;
        }
        self.keys += 1;
        self.has_leases |= row.lease.is_some();
        serde_json::to_writer(&mut self.buffer, &ExportedRow::of(row))
            .map_err(|error| failure(error.into()))?;
        self.buffer.push(b'\n');
        Ok(())
    }

    /// Makes the complete copy durable, and keeps it even if the process ends, until
    /// [`Staging::discard`].
    pub(super) fn keep(&mut self) -> Result<PathBuf> {
        let file = self.flush().map_err(failure)?;
        if let Some(unnamed) = file.unnamed.take() {
            unnamed.publish().map_err(failure)?;
        }
        // An earlier call may have failed.
        fs::metadata(&file.path).map_err(failure)?;
        Ok(file.path.clone())
    }

    pub(super) fn discard(self) {
        // Ignore the error: the keys have been restored, and the file may have no name.
        let _ = self.file.map(|file| fs::remove_file(file.path));
    }

    /// Reads the copy in pages, each of which fits in one transaction.
    pub(super) fn pages(&self) -> Result<impl Iterator<Item = Result<Vec<Line>>> + use<>> {
        let file: Box<dyn BufRead> = match &self.file {
            Some(file) => Box::new(file.reader().map_err(failure)?),
            None => Box::new(io::empty()),
        };
        let mut lines = io::Read::chain(file, io::Cursor::new(self.buffer.clone())).split(b'\n');
        let mut page = move || {
            let (mut page, mut bytes) = (Vec::new(), 0);
            while page.len() < UNDELETE_PAGE_KEYS.get()
                && bytes < UNDELETE_PAGE_BYTES.get()
                && let Some(line) = lines.next().transpose()?
            {
                bytes += line.len();
                page.push(parse(&line).map_err(io::Error::other)?);
            }
            Ok(Some(page).filter(|page| !page.is_empty()))
        };
        Ok(std::iter::from_fn(move || page().map_err(failure).transpose()))
    }

    fn flush(&mut self) -> io::Result<&mut StagingFile> {
        let file = match self.file.take() {
            Some(file) => file,
            // The container image has no temporary directory, and works in its volume.
            None => StagingFile::create(&std::env::temp_dir())
                .or_else(|error| StagingFile::create(Path::new(".")).or(Err(error)))?,
        };
        let file = self.file.insert(file);
        // Reading moves the position.
        file.handle.seek(io::SeekFrom::End(0))?;
        file.handle.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(file)
    }
}

impl StagingFile {
    fn create(directory: &Path) -> io::Result<StagingFile> {
        let name = format!("undelete-{:016x}.json", RandomState::new().hash_one(directory));
        let path = std::path::absolute(directory.join(name))?;
        let unnamed = NewFile::create(path.clone(), 0o600, false)?;
        Ok(StagingFile { handle: unnamed.file().try_clone()?, path, unnamed: Some(unnamed) })
    }

    fn reader(&self) -> io::Result<BufReader<File>> {
        let mut file = self.handle.try_clone()?;
        file.rewind()?;
        Ok(BufReader::new(file))
    }
}

fn failure(error: io::Error) -> Failure {
    Failure::usage(format!(
        "cannot save the old values in {}: {error}; set TMPDIR to use another directory",
        std::env::temp_dir().display()
    ))
}
