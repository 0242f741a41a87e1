//! A local copy of old values, which survives a compaction of the history that they came from.
//!
//! A copy that fits in one transaction stays in memory. A larger one is a temporary file in the
//! format of `quicraft export`, which only its owner can read.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;

use tempfile::NamedTempFile;

use crate::batch_size::{UNDELETE_PAGE_BYTES, UNDELETE_PAGE_KEYS};
use crate::cli::console::{Failure, Result};
use crate::cli::keys::jsonl::{ExportedRow, Line, parse};
use crate::client::Row;

#[derive(Default)]
pub(super) struct Staging {
    /// The lines that follow those in the file.
    buffer: Vec<u8>,
    file: Option<NamedTempFile>,
    pub(super) keys: u64,
    pub(super) has_leases: bool,
}

impl Staging {
    pub(super) fn push(&mut self, row: &Row) -> Result {
        if self.buffer.len() >= UNDELETE_PAGE_BYTES.get()
            || self.keys == UNDELETE_PAGE_KEYS.get() as u64
        {
            self.flush().map_err(failure)?;
        }
        self.keys += 1;
        self.has_leases |= row.lease.is_some();
        serde_json::to_writer(&mut self.buffer, &ExportedRow::of(row))
            .map_err(|error| failure(error.into()))?;
        self.buffer.push(b'\n');
        Ok(())
    }

    /// Whether the keys need several transactions.
    pub(super) fn is_large(&self) -> bool {
        self.file.is_some()
    }

    /// Makes the copy durable, and keeps it even if the process ends, until [`Staging::discard`].
    pub(super) fn keep(&mut self) -> Result<PathBuf> {
        let file = self.flush().map_err(failure)?;
        file.as_file().sync_all().map_err(failure)?;
        file.disable_cleanup(true);
        Ok(file.path().to_owned())
    }

    pub(super) fn discard(self) {
        // Ignore the error: the keys have been restored.
        let _ = self.file.map(|file| fs::remove_file(file.path()));
    }

    /// Reads the copy in pages, each of which fits in one transaction.
    pub(super) fn pages(&self) -> Result<impl Iterator<Item = Result<Vec<Line>>> + use<>> {
        let file: Box<dyn BufRead> = match &self.file {
            Some(file) => Box::new(BufReader::new(File::open(file.path()).map_err(failure)?)),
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

    fn flush(&mut self) -> io::Result<&mut NamedTempFile> {
        let file = match self.file.take() {
            Some(file) => file,
            None => {
                let mut names = tempfile::Builder::new();
                names.prefix("undelete-").suffix(".json");
                // The container image has no temporary directory, and works in its volume.
                names.tempfile().or_else(|error| names.tempfile_in(".").or(Err(error)))?
            }
        };
        let file = self.file.insert(file);
        file.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(file)
    }
}

fn failure(error: io::Error) -> Failure {
    Failure::usage(format!(
        "cannot save the old values in {}: {error}; set TMPDIR to use another directory",
        std::env::temp_dir().display()
    ))
}
