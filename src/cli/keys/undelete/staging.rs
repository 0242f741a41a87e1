//! A local copy of old values, which survives a compaction of the history that they came from.
//!
//! A copy that fits in one transaction stays in memory. A larger one is a temporary file in the
//! format of `quicraft export`, which only its owner can read. That file has no name until it is
//! complete and is to be kept, so that a killed command leaves no partial copy behind.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::path::{Path, PathBuf};

use crate::batch_size::{UNDELETE_PAGE_BYTES, UNDELETE_PAGE_KEYS};
use crate::cli::console::{Failure, Result};
use crate::cli::keys::jsonl::{ExportedRow, Line, parse};
use crate::client::Row;

#[derive(Default)]
pub(super) struct Staging {
    /// The lines that follow those in the file.
    buffer: Vec<u8>,
    file: Option<File>,
    /// The name of the file, once it is kept.
    path: Option<PathBuf>,
    pub(super) keys: u64,
    pub(super) has_leases: bool,
}

impl Staging {
    pub(super) fn push(&mut self, row: &Row) -> Result {
        self.add(&ExportedRow::of(row))
    }

    pub(super) fn push_line(&mut self, line: &Line) -> Result {
        self.add(&ExportedRow::of_line(line))
    }

    fn add(&mut self, row: &ExportedRow<'_>) -> Result {
        if self.buffer.len() >= UNDELETE_PAGE_BYTES.get()
            || self.keys == UNDELETE_PAGE_KEYS.get() as u64
        {
            self.flush().map_err(failure)?;
        }
        self.keys += 1;
        self.has_leases |= row.lease.is_some();
        serde_json::to_writer(&mut self.buffer, row).map_err(|error| failure(error.into()))?;
        self.buffer.push(b'\n');
        Ok(())
    }

    /// Whether the keys need several transactions.
    pub(super) fn is_large(&self) -> bool {
        self.file.is_some()
    }

    /// Makes the complete copy durable, and keeps it even if the process ends, until
    /// [`Staging::discard`].
    pub(super) fn keep(&mut self) -> Result<PathBuf> {
        if let Some(path) = &self.path {
            return Ok(path.clone());
        }
        let (file, path) = self.copy_to_named_file().map_err(failure)?;
        self.buffer.clear();
        self.file = Some(file);
        Ok(self.path.insert(path).clone())
    }

    fn copy_to_named_file(&self) -> io::Result<(File, PathBuf)> {
        let mut names = tempfile::Builder::new();
        names.prefix("undelete-").suffix(".json");
        let mut named = create(|directory| names.tempfile_in(directory))?;
        io::copy(&mut self.contents()?, &mut named)?;
        named.as_file().sync_all()?;
        Ok(named.keep()?)
    }

    pub(super) fn discard(self) {
        // Ignore the error: the keys have been restored.
        let _ = self.path.map(fs::remove_file);
    }

    /// Reads the copy in pages, each of which fits in one transaction.
    pub(super) fn pages(&self) -> Result<impl Iterator<Item = Result<Vec<Line>>> + use<>> {
        let mut lines = self.contents().map_err(failure)?.split(b'\n');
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

    /// Reads the copy from its start. All readers share the position in the file.
    fn contents(&self) -> io::Result<impl BufRead + use<>> {
        let file: Box<dyn BufRead> = match &self.file {
            Some(file) => {
                let mut file = file.try_clone()?;
                file.rewind()?;
                Box::new(BufReader::new(file))
            }
            None => Box::new(io::empty()),
        };
        Ok(io::Read::chain(file, io::Cursor::new(self.buffer.clone())))
    }

    fn flush(&mut self) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => create(|directory| tempfile::tempfile_in(directory))?,
        };
        self.file.insert(file).write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// Creates a file in the temporary directory. The container image has none, and uses its volume.
fn create<T>(file_in: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
    file_in(&std::env::temp_dir()).or_else(|error| file_in(Path::new(".")).or(Err(error)))
}

fn failure(error: io::Error) -> Failure {
    Failure::usage(format!(
        "cannot save the old values in {}: {error}; set TMPDIR to use another directory",
        std::env::temp_dir().display()
    ))
}
