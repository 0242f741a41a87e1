//! Errors from creating or opening a data directory.

use std::path::PathBuf;

use crate::proto::command::Level;
use crate::raft::{INDEX_MAX, Index};
use crate::{disk, store, wal};

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Log(#[from] wal::Error),
    #[error(transparent)]
    Snapshot(#[from] store::Error),
    #[error(
        "{0} holds no data: to join a running cluster, run `quicraft node --join HOST:PORT` with \
         the client address of any member; if this node has lost its data, run `quicraft node \
         --rejoin`; run `quicraft node --init` only to bootstrap a new cluster"
    )]
    Empty(PathBuf),
    /// The data is in an old format that a node cannot run on. The oldest directories have no ID,
    /// and later ones are recognized by their snapshot format.
    #[error(
        "{0} was written by an older quicraft, and this version cannot run on it. Nothing was \
         changed. To migrate all of its data into a new cluster, rename it to {0}.old and run \
         `quicraft snapshot restore {0}.old`"
    )]
    Older(PathBuf),
    #[error(
        "{0} already holds a node's data; nothing was changed. Start that node with `quicraft \
         node`, or use an empty directory for the new cluster. To restore a backup, first move \
         this directory away"
    )]
    NotEmpty(PathBuf),
    /// The cluster has been upgraded beyond what this binary supports.
    #[error(
        "{}: this {what} requires feature level {needed}, but this version supports only up to \
         {supported}: upgrade Quicraft", path.display()
    )]
    LevelTooHigh {
        /// The data directory, or a snapshot file.
        path: PathBuf,
        /// What `path` is: "data directory" or "snapshot".
        what: &'static str,
        /// The feature level of the cluster.
        needed: Level,
        /// The highest feature level that this binary supports.
        supported: Level,
    },
    /// Advancing a restored snapshot by `--skip-revisions` would exceed the maximum revision.
    #[error(
        "the snapshot ends at revision {index}, and skipping {skipped} more would exceed the \
         maximum of {INDEX_MAX}. Use a smaller --skip-revisions"
    )]
    TooManySkipped {
        /// The last index in the snapshot.
        index: Index,
        /// The number of revisions to skip.
        skipped: u64,
    },
    /// The WAL is corrupt, and there is no other node to repair it from.
    #[error(
        "{corruption}. Nothing was changed, and there is no other node to repair it from. Check \
         the disk; then restore from a backup, or run `quicraft log salvage {}` to continue \
         without the lost entries",
        dir.display()
    )]
    Corrupt {
        /// The first corruption found.
        corruption: wal::Corruption,
        dir: PathBuf,
    },
    /// The node has lost entries that it acknowledged.
    #[error(
        "{0} lacks entries that this member has acknowledged: it was probably emptied, or \
         restored from an older copy or disk image. Run `quicraft node --rejoin` to replace it \
         with a new member"
    )]
    Outdated(PathBuf),
    /// Truncating the WAL would discard entries of a cluster with several members.
    #[error(
        "cannot discard entries of a cluster with several members ({members}), because their \
         histories could diverge. Nothing was changed. If the other members have their data, start \
         all nodes, and this node will repair its WAL. Otherwise, start it with \
         --force-new-cluster to continue without the lost entries, or export the keys with \
         `quicraft log salvage {} --keys keys.json`",
        dir.display()
    )]
    HasOtherMembers {
        dir: PathBuf,
        /// The names of the members.
        members: String,
    },
    #[error(
        "nothing can be salvaged: the start of the WAL is lost, and no snapshot covers it. Restore \
         a backup (see `quicraft manual restore.md`)"
    )]
    NothingToSalvage,
    /// The repaired WAL or snapshot does not fit on the disk. The repair can be repeated.
    #[error("the repair is waiting for disk space: {0}")]
    RepairNeedsSpace(Box<Error>),
    /// There is a gap between the newest readable snapshot and the start of the WAL.
    #[error(
        "the WAL in {dir} starts after index {log_base}, but the newest readable snapshot ends at \
         {snapshot}: {detail}. Nothing was changed. Check the disk; then rejoin the node (see \
         `quicraft manual recover.md#a-node-lost-its-data`), or restore from a backup"
    )]
    Gap {
        dir: PathBuf,
        /// The index just before the first entry in the WAL.
        log_base: Index,
        /// The last index that a snapshot covers.
        snapshot: Index,
        /// Why the snapshots could not be read.
        detail: String,
    },
    /// The WAL, the snapshot and the membership are inconsistent.
    #[error("{dir}: {reason}")]
    Inconsistent { dir: PathBuf, reason: String },
}

impl From<disk::Error> for Error {
    fn from(error: disk::Error) -> Error {
        Error::Log(error.into())
    }
}

impl Error {
    /// Whether the disk is full.
    pub fn is_no_space(&self) -> bool {
        matches!(
            self,
            Error::RepairNeedsSpace(_)
                | Error::Log(wal::Error::NoSpace { .. })
                | Error::Snapshot(store::Error::Disk(disk::Error::NoSpace { .. }))
        )
    }

    /// Whether the data requires a newer binary.
    pub fn needs_newer(&self) -> bool {
        match self {
            Error::LevelTooHigh { .. } => true,
            Error::Log(error) => error.needs_newer(),
            Error::Snapshot(error) => error.needs_newer(),
            _ => false,
        }
    }
}
