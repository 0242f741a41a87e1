//! Errors of reading a bbolt database.

use std::io;

/// Why a bbolt file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is corrupt or not a bbolt database.
    #[error("corrupt at offset {offset}: {reason}")]
    Corrupt { offset: u64, reason: &'static str },
    /// An I/O error occurred.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// A corruption error at file offset `offset`.
    pub(super) fn at(offset: u64, reason: &'static str) -> Error {
        Error::Corrupt { offset, reason }
    }
}
