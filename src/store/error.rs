//! Errors of the store's memory and files.

use std::io;
use std::path::PathBuf;

use super::meta::{FORMAT_VERSION, RESTORED_MIN};
use crate::disk;
use crate::proto::command::Level;

/// Errors of the store's memory and files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address space could not be reserved.
    #[error(
        "cannot reserve {} MiB of address space for the store: {source}. Raise the limit of the \
         address space (`ulimit -v`, \
         `ulimit -d`, or vm.overcommit_memory), or lower store_max", bytes >> 20
    )]
    Reserve {
        /// The requested size.
        bytes: u64,
        /// The system's reason.
        source: io::Error,
    },
    /// The snapshot needs a larger [`Options::arena_bytes`](super::Options::arena_bytes).
    #[error("the store's arena of {bytes} bytes is too small: the snapshot needs {needed}")]
    ArenaTooSmall {
        /// The configured size.
        bytes: u64,
        /// The size of the snapshot's image.
        needed: u64,
    },
    /// The disk refused an operation on a file.
    #[error(transparent)]
    Disk(#[from] disk::Error),
    /// The file is damaged or no snapshot.
    #[error("{} is damaged at offset {offset}: {reason}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The place in the file.
        offset: u64,
        /// The contradiction.
        reason: &'static str,
    },
    /// A transfer has left out a file, and that is damaged here. It was removed.
    #[error("{} was damaged here, and comes with the next try: check the disk", path.display())]
    Lacking {
        /// The file.
        path: PathBuf,
    },
    /// The file is of another format version. This build reads only its own.
    #[error("{} {}", path.display(), version_text(*version))]
    Version {
        /// The file.
        path: PathBuf,
        version: u32,
    },
    /// The file is intact, but of a newer build, with a section that this build must understand.
    #[error(
        "{} has a section {tag} that this quicraft does not know{}: start a newer quicraft",
        path.display(),
        level_text(.level)
    )]
    Section {
        /// The file.
        path: PathBuf,
        /// The name of the section.
        tag: String,
        /// The feature level of the cluster, if the file says so.
        level: Option<Level>,
    },
    /// The caller's flag stopped it; nothing is left behind.
    #[error("it was cancelled")]
    Cancelled,
}

fn version_text(version: u32) -> String {
    match version {
        ..RESTORED_MIN => format!(
            "has format version {version}, which this quicraft does not read: export the keys with \
             the version that wrote it"
        ),
        RESTORED_MIN..FORMAT_VERSION => format!(
            "is of an older quicraft (format version {version}): `quicraft snapshot restore` takes \
             it over into a new cluster"
        ),
        _ => format!("has format version {version}: start a newer quicraft"),
    }
}

fn level_text(level: &Option<Level>) -> String {
    level.map_or_else(String::new, |level| format!(" and needs feature level {level}"))
}

impl Error {
    /// Whether the file holds other bytes than were written. After any other error its content is
    /// unknown.
    pub fn is_lost(&self) -> bool {
        match self {
            Error::Corrupt { .. } => true,
            Error::Disk(error) => error.is_lost() || error.is_not_found(),
            Error::Reserve { .. }
            | Error::ArenaTooSmall { .. }
            | Error::Lacking { .. }
            | Error::Version { .. }
            | Error::Section { .. }
            | Error::Cancelled => false,
        }
    }

    /// Whether the file is of an older version of the program.
    pub fn is_older(&self) -> bool {
        matches!(self, Error::Version { version, .. } if *version < FORMAT_VERSION)
    }

    /// Whether the file is of a later version of the program.
    pub fn needs_newer(&self) -> bool {
        match self {
            Error::Section { .. } => true,
            Error::Version { version, .. } => *version > FORMAT_VERSION,
            _ => false,
        }
    }
}
