//! Classifies the failures of a migration by whether another attempt can succeed.

use crate::cli::console::Failure;
use crate::proto::migration::MigrationRefusal;
use crate::{client, migration};

pub(super) type Result<T = ()> = std::result::Result<T, Error>;

/// Why an attempt to migrate has stopped.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The migration can resume over new connections.
    #[error("{0}")]
    Transient(String),
    /// The source no longer has the revisions that follow the target's.
    #[error("etcd has compacted its history past revision {revision}, the last one copied")]
    Compacted { revision: u64 },
    /// The migration has already ended.
    #[error("{}", MigrationRefusal::Finished)]
    Finished,
    #[error(transparent)]
    Fatal(#[from] Failure),
}

impl Error {
    /// A fatal error with exit code 4.
    pub(super) fn refused(text: impl std::fmt::Display) -> Error {
        Error::Fatal(Failure::refused(text))
    }

    /// The failure to report if the error is not retried.
    pub(super) fn into_failure(self) -> Failure {
        match self {
            Error::Transient(cause) => Failure::unavailable(cause),
            Error::Compacted { .. } => Failure::refused(format!(
                "{self}: run the command again with --reload to load a new snapshot"
            )),
            Error::Finished => Failure::refused(self),
            Error::Fatal(failure) => failure,
        }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        match error {
            client::Error::NoSpace => Error::refused(
                "the cluster is out of space: raise store_max (--quota-backend-bytes) or free disk \
                 space, and run the command again",
            ),
            error if error.is_retryable() || !error.outcome_known() => {
                Error::Transient(format!("this cluster: {error}"))
            }
            error => Error::Fatal(error.into()),
        }
    }
}

impl From<MigrationRefusal> for Error {
    fn from(refusal: MigrationRefusal) -> Error {
        match refusal {
            MigrationRefusal::Finished => Error::Finished,
            refusal => Error::refused(refusal),
        }
    }
}

impl From<migration::Error> for Error {
    fn from(error: migration::Error) -> Error {
        Error::refused(format!("etcd's snapshot: {error}"))
    }
}

impl From<migration::Oversized> for Error {
    fn from(error: migration::Oversized) -> Error {
        Error::refused(error)
    }
}
