//! Describes corruption found in the WAL.

use std::fmt;
use std::path::{Path, PathBuf};

/// A location in the WAL where the disk returned different bytes than were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The corrupt file.
    pub path: PathBuf,
    /// The byte offset of the corruption in the file.
    pub offset: u64,
    /// A description of the inconsistency, for the operator.
    pub reason: String,
}

impl Corruption {
    pub(super) fn new(path: &Path, offset: usize, reason: impl Into<String>) -> Corruption {
        Corruption { path: path.to_owned(), offset: offset as u64, reason: reason.into() }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is corrupt at offset {}: {}", self.path.display(), self.offset, self.reason)
    }
}
