//! The error type of backup targets and point-in-time recovery.

use std::io;
use std::path::{Path, PathBuf};

use crate::proto::command::Revision;
use crate::raft::Index;
use crate::{disk, store};

/// A failure to access a backup target or to recover from it. No message contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The reason never quotes the location, which may contain a secret.
    #[error("invalid backup target: {0}")]
    Location(&'static str),
    #[error("cannot access {url}: {reason}")]
    Environment { url: String, reason: String },
    #[error(
        "the backup directory {} is missing or not shared on this machine: mount the same file \
         system at the same path on every node, or enable backups again if it was deleted",
        .0.display()
    )]
    NotMounted(PathBuf),
    #[error("the backup directory {} does not exist: create or mount it first", .0.display())]
    NoDirectory(PathBuf),
    #[error("cannot {op} {}: {source}{}", path.display(), remedy(source))]
    Directory { op: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot {op} {url}: {reason}")]
    Request { op: &'static str, url: String, reason: String },
    /// The target is available, but denies access to this object or has moved it to cold storage.
    #[error("cannot read {url}: {reason}")]
    Unreadable { url: String, reason: String },
    /// The server has rejected the SSE-C key for this object, or requires one.
    #[error(
        "cannot read {url}: {reason}; the encryption key may be wrong or missing: \
         AWS_SERVER_SIDE_ENCRYPTION and AWS_SSE_CUSTOMER_KEY_BASE64 must have the values with \
         which the backups were written"
    )]
    WrongKey { url: String, reason: String },
    #[error("cannot write {url}: {reason}; free some space, or retain fewer backups")]
    Full { url: String, reason: String },
    #[error("{url} is missing")]
    Missing { url: String },
    #[error("{url} is corrupt: {reason}")]
    Corrupt { url: String, reason: String },
    #[error("{url} was written by a newer version: upgrade quicraft")]
    Version { url: String },
    #[error("cannot read the snapshot to back up: {0}")]
    Source(io::Error),
    #[error(transparent)]
    Store(store::Error),
    #[error("{url} contains no backups")]
    NoBackups { url: String },
    #[error("no backup before the recovery target is intact: {0}")]
    NoIntactBackup(String),
    #[error("{url} contains backups of several clusters; specify one of these instead:{choices}")]
    SeveralClusters { url: String, choices: String },
    #[error("the recovery time {time} is in the future (it is now {now})")]
    Future { time: String, now: String },
    #[error(
        "{requested} is before the oldest backup in {url}: the earliest possible recovery is \
         --at {time} or --revision {revision}"
    )]
    BeforeFirstBackup { requested: String, url: String, time: String, revision: Revision },
    #[error(
        "{requested} is not in {url}, whose archive ends at {time}. If the cluster is running, \
         retry in a few seconds; otherwise, the latest possible recovery is --revision {revision}"
    )]
    AfterArchive { requested: String, url: String, time: String, revision: Revision },
    #[error("the archive in {url} has a gap: log entries {first} to {last} are missing")]
    Gap { url: String, first: Index, last: Index },
    #[error(
        "cannot recover {requested}: {causes}. The last state before the gap is from {time}: \
         restore it with --revision {revision}{}",
        next_backup.map_or_else(|| " --allow-missing-withdrawals".to_owned(), |next| {
            format!(", or the first backup after the gap with --revision {next}")
        })
    )]
    BeyondGap {
        requested: String,
        causes: String,
        time: String,
        revision: Revision,
        next_backup: Option<Revision>,
    },
    #[error(
        "the archive in {url} mixes two histories at log entry {index}: stop any copy of the \
         cluster that writes to the same target"
    )]
    Diverged { url: String, index: Index },
    #[error(
        "the recovered store needs more than {} MiB at revision {revision}: raise store_max, or \
         use a machine with more memory", bytes >> 20
    )]
    TooLarge { bytes: u64, revision: Revision },
    #[error(
        "nothing was restored, because revoked or withdrawn access could return: {0}. Recover \
         these objects, or add --allow-missing-withdrawals and repeat the withdrawals afterwards"
    )]
    MissingWithdrawals(String),
    /// `missing` describes the other lost entries that need `--allow-missing-withdrawals`.
    #[error(
        "nothing was restored, because access that a later cluster has withdrawn could return: \
         add --successor NAME or --rehearsal NAME for {}",
        descendants.iter().map(|it| &*it.name).collect::<Vec<_>>().join(", ")
    )]
    Undeclared { descendants: Vec<Descendant>, missing: Vec<String> },
    #[error("{0:?} {1}")]
    UnrelatedTimeline(String, &'static str),
    #[error("the operation was cancelled")]
    Cancelled,
}

/// A descendant of the restored cluster that the operator must declare a successor or a rehearsal.
#[derive(Debug)]
pub struct Descendant {
    /// The name of its timeline.
    pub name: String,
    /// What the restored state would lose if that cluster were a successor.
    pub withdrawals: Vec<store::Withdrawal>,
    /// Why some of its changes are unknown.
    pub gap: Option<String>,
}

impl Error {
    /// Whether the request is invalid regardless of what the target contains.
    pub fn is_usage(&self) -> bool {
        matches!(self, Error::Location(_) | Error::Future { .. })
    }

    /// Whether the location, the recovery point or a cluster name matches no backup history.
    pub fn is_mismatch(&self) -> bool {
        matches!(
            self,
            Error::NoDirectory(_)
                | Error::NoBackups { .. }
                | Error::BeforeFirstBackup { .. }
                | Error::AfterArchive { .. }
                | Error::UnrelatedTimeline(..)
        )
    }

    /// Whether the error proves that an object is lost. After any other error it may be intact.
    pub fn is_lost(&self) -> bool {
        matches!(self, Error::Missing { .. } | Error::Corrupt { .. })
    }

    /// Whether the error concerns one object rather than the target, so that others can be used.
    pub fn affects_one_object(&self) -> bool {
        self.is_lost() || matches!(self, Error::Unreadable { .. } | Error::WrongKey { .. })
    }

    /// Classifies a failure to read the object at `url`.
    pub(super) fn of_read(url: String, error: io::Error) -> Error {
        let error = match error.downcast::<Error>() {
            Ok(error) => return error,
            Err(error) => error,
        };
        let (kind, reason) = (error.kind(), error.to_string());
        match kind {
            io::ErrorKind::NotFound => Error::Missing { url },
            io::ErrorKind::PermissionDenied => {
                Error::Unreadable { url, reason: reason + remedy(&error) }
            }
            _ if disk::Error::from_io("read", Path::new(&url), error).is_data_loss() => {
                Error::Corrupt { url, reason }
            }
            _ => Error::Request { op: "read", url, reason },
        }
    }

    pub(super) fn corrupt(url: String, reason: impl Into<String>) -> Error {
        Error::Corrupt { url, reason: reason.into() }
    }

    pub(super) fn wrong_size(url: String, bytes: u64, expected: u64) -> Error {
        Error::corrupt(url, format!("its size is {bytes} bytes instead of {expected}"))
    }
}

fn remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            "; under systemd, add the directory to the unit's ReadWritePaths="
        }
        io::ErrorKind::PermissionDenied => {
            "; grant access to the user that runs quicraft, and use the same user ID (UID) on all \
             machines, because only their owner can access backups"
        }
        _ => "",
    }
}
