//! The store's error type.

use std::io;
use std::path::PathBuf;

use super::meta::{FORMAT_VERSION, RESTORE_VERSION_MIN};
use crate::disk;
use crate::proto::client::Refusal;
use crate::proto::command::Level;

/// A failure to allocate the store's memory, or to read or write a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot reserve {} MiB of address space for the store: {source}. Raise the address space \
         limit (`ulimit -v`, `ulimit -d` or vm.overcommit_memory), or lower store_max \
         (--quota-backend-bytes)", bytes >> 20
    )]
    Reserve {
        /// The size of the failed reservation.
        bytes: u64,
        /// The error returned by the operating system.
        source: io::Error,
    },
    /// The snapshot needs a larger [`Options::arena_bytes`](super::Options::arena_bytes).
    #[error("the store's arena of {bytes} bytes is too small: the snapshot needs {needed}")]
    ArenaTooSmall {
        /// The configured arena size.
        bytes: u64,
        /// The arena size that the snapshot needs.
        needed: u64,
    },
    /// A file operation failed.
    #[error(transparent)]
    Disk(#[from] disk::Error),
    /// Values cannot be moved to or read from [`Scratch::Files`](super::Scratch::Files).
    #[error("cannot use temporary files on the disk of {}: {source}", path.display())]
    Scratch { path: PathBuf, source: io::Error },
    /// The file is corrupt or is not a snapshot.
    #[error("{} is corrupt at offset {offset}: {reason}", path.display())]
    Corrupt {
        path: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// The check that failed.
        reason: &'static str,
    },
    /// A shared file of the snapshot at `path` is missing or corrupt, and cannot be recovered.
    #[error("{} is corrupt, because one of its shared files is lost: {cause}", path.display())]
    SharedFileLost { path: PathBuf, cause: Box<Error> },
    /// A snapshot transfer skipped a file whose local copy was corrupt. The copy has been removed.
    #[error("{} was corrupt and will be fetched again: check the disk", path.display())]
    LocalCopyCorrupt { path: PathBuf },
    /// The snapshot has a format version that this build cannot load.
    #[error("{} {}", path.display(), version_text(*version))]
    Version { path: PathBuf, version: u32 },
    /// The snapshot is intact, but has a required section that only a newer build understands.
    #[error(
        "{} has a section {tag} that this quicraft version does not support{}: upgrade quicraft",
        path.display(),
        level_text(.level)
    )]
    Section {
        path: PathBuf,
        /// The tag of the unsupported section.
        tag: String,
        /// The cluster's feature level, if the snapshot records it.
        level: Option<Level>,
    },
    /// The operation was stopped through its cancel flag and left no files behind.
    #[error("the operation was cancelled")]
    Cancelled,
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
}

/// A value cannot be read from its file. The cause has been logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value cannot be read from this node's disk: retry, or use another node")]
pub struct Unreadable;

impl From<Unreadable> for Refusal {
    fn from(error: Unreadable) -> Refusal {
        Refusal::Invalid { reason: error.to_string() }
    }
}

fn version_text(version: u32) -> String {
    match version {
        ..RESTORE_VERSION_MIN => format!(
            "has format version {version}, which this quicraft version cannot read: export the \
             keys with the version that wrote it"
        ),
        RESTORE_VERSION_MIN..FORMAT_VERSION => format!(
            "was written by an older quicraft (format version {version}): run `quicraft snapshot \
             restore FILE` to restore it into a new cluster"
        ),
        _ => format!("has format version {version}: upgrade quicraft"),
    }
}

fn level_text(level: &Option<Level>) -> String {
    level.map_or_else(String::new, |level| format!(" and requires feature level {level}"))
}

impl Error {
    /// Whether this error proves that the snapshot file is corrupt or missing. After any other
    /// error, the file may still be intact.
    pub fn is_lost(&self) -> bool {
        match self {
            Error::Corrupt { .. } | Error::SharedFileLost { .. } => true,
            Error::Disk(error) => error.is_data_loss() || error.is_not_found(),
            Error::Reserve { .. }
            | Error::ArenaTooSmall { .. }
            | Error::Scratch { .. }
            | Error::LocalCopyCorrupt { .. }
            | Error::Version { .. }
            | Error::Section { .. }
            | Error::Unreadable(_)
            | Error::Cancelled => false,
        }
    }

    /// Whether the snapshot was written in an older format version.
    pub fn is_older(&self) -> bool {
        matches!(self, Error::Version { version, .. } if *version < FORMAT_VERSION)
    }

    /// Whether reading the snapshot requires a newer Quicraft version.
    pub fn needs_newer(&self) -> bool {
        match self {
            Error::Section { .. } => true,
            Error::Version { version, .. } => *version > FORMAT_VERSION,
            _ => false,
        }
    }
}
