//! Errors of importing and exporting data. The caller adds the file name to the message.

use std::io;
use std::path::{Path, PathBuf};

use super::batch::Oversized;
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::raft::Index;
use crate::store::{self, ImportError};
use crate::{bolt, disk, text, wal};

/// Why an etcd snapshot, or data from an older Quicraft version, cannot be imported, or a member
/// cannot be converted to etcd.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is truncated or corrupt, or was not created by `etcdctl snapshot save`.
    #[error(
        "the trailing checksum is missing or wrong: take a new snapshot with `etcdctl snapshot \
         save`. If this is the file `member/snap/db` of a stopped etcd, add --skip-hash-check"
    )]
    BadChecksum,
    #[error(transparent)]
    Database(#[from] bolt::Error),
    /// The file is intact, but the store rejects a key or lease in it.
    #[error("cannot import {subject} {}: {cause}", location(*.offset))]
    Rejected { subject: String, offset: Option<u64>, cause: ImportError },
    /// A change of a live migration exceeds a limit.
    #[error(transparent)]
    Oversized(#[from] Oversized),
    /// A file of an etcd member cannot be interpreted.
    #[error("cannot read {}: {reason}", .path.display())]
    File { path: PathBuf, reason: String },
    #[error("it belongs to etcd {0}, and only etcd 3.4 to 3.7 are supported")]
    Version(String),
    #[error(
        "the result of log entry {index} depends on etcd's patch version: set \
         QUICRAFT_ETCD_VERSION to the version that ran, such as 3.6.11, or start etcd again and \
         stop it with SIGTERM"
    )]
    PatchVersion { index: Index },
    #[error("its keys and history need more than {} of memory", text::human_bytes(*.0))]
    Memory(u64),
    /// An entry that may be uncommitted has no exact equivalent in etcd.
    #[error("it stopped before it knew whether {0} was committed")]
    Uncommitted(&'static str),
    #[error("cannot write {}: {source}", .path.display())]
    Write { path: PathBuf, source: io::Error },
    /// The file cannot be read.
    #[error(transparent)]
    Disk(#[from] disk::Error),
    /// The WAL of an older version cannot be read.
    #[error(transparent)]
    Log(#[from] wal::Error),
    /// A log entry of etcd or of an older version cannot be decoded.
    #[error("log entry {index} is not a valid command")]
    InvalidEntry { index: Index },
    /// The start of the log was purged, and no valid snapshot covers it.
    #[error(
        "the WAL starts after entry {log}, but the newest valid snapshot ends at {snapshot}: use \
         the data directory of another node"
    )]
    Gap { snapshot: Index, log: Index },
    /// The store cannot be created, or its snapshot cannot be written.
    #[error(transparent)]
    Store(#[from] store::Error),
}

fn location(offset: Option<u64>) -> String {
    offset.map_or("in the WAL".to_owned(), |offset| format!("at offset {offset}"))
}

impl Error {
    pub(super) fn file(path: &Path, reason: impl ToString) -> Error {
        Error::File { path: path.to_owned(), reason: reason.to_string() }
    }

    /// Adds the name of the database to an error about its content.
    pub(super) fn in_file(self, path: &Path) -> Error {
        if matches!(self, Error::Database(_)) { Error::file(path, self) } else { self }
    }

    /// The error for a key that the store rejects.
    pub(super) fn key(offset: Option<u64>, key: &[u8], at: Revision, cause: ImportError) -> Error {
        let key = text::sanitize_fragment(&String::from_utf8_lossy(key));
        Error::Rejected { subject: format!("key {key} of revision {at}"), offset, cause }
    }

    /// The error for a lease that the store rejects.
    pub(super) fn lease(offset: Option<u64>, id: LeaseId, cause: ImportError) -> Error {
        Error::Rejected { subject: format!("lease {id}"), offset, cause }
    }

    pub(super) fn corrupt(row: bolt::Row<'_>, reason: &'static str) -> Error {
        Error::Database(bolt::Error::Corrupt { offset: row.offset, reason })
    }
}

impl From<store::Unreadable> for Error {
    fn from(error: store::Unreadable) -> Error {
        Error::Store(error.into())
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Database(error.into())
    }
}
