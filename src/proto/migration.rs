//! The replicated commands of a live migration, which copies another cluster revision by revision.
//!
//! [`MigrationOp::Begin`] makes an empty cluster read-only. Batches of [`Record`]s then add the
//! source's revisions under their own numbers, and [`MigrationOp::Finish`] admits other writes. A
//! batch is applied atomically, and holds only whole revisions. A batch that exceeds the size of a
//! request is sent in parts.

use serde::{Deserialize, Serialize};

use super::Malformed;
use super::lease::LeaseId;

/// Identifies who drives a migration. Only the runner of the last `Begin` may continue it, so a
/// delayed request of an earlier process or attempt has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runner {
    /// A random ID of the process.
    pub id: u64,
    /// The number of earlier `Begin` commands of the process. Only the first one supersedes another
    /// process.
    pub attempt: u64,
}

/// A step of a live migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationOp<'a> {
    /// Starts a migration into an empty cluster, or resumes it.
    Begin {
        /// The etcd cluster ID of the source.
        source: u64,
    },
    /// Stores a part of a batch other than the last.
    Stage {
        /// The size of the earlier parts.
        offset: u64,
        /// The bytes of the part.
        #[serde(borrow, with = "serde_bytes")]
        part: &'a [u8],
    },
    /// Applies the batch that consists of the staged parts and this one.
    Apply {
        /// The revision that the cluster must have before the batch.
        after: u64,
        /// The number of records in the batch, from which the leader estimates its memory.
        records: u32,
        /// The size of the staged parts.
        offset: u64,
        /// The bytes of the last part.
        #[serde(borrow, with = "serde_bytes")]
        part: &'a [u8],
    },
    /// Ends the migration.
    Finish {
        /// The revision that the cluster must have.
        revision: u64,
    },
}

/// An element of a batch. A batch is a concatenation of encoded records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record<'a> {
    /// Advances to a later revision, to which the following puts and deletes belong.
    Revision(u64),
    /// Adds a version of a key.
    Put {
        /// The key.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
        /// The value.
        #[serde(borrow, with = "serde_bytes")]
        value: &'a [u8],
        /// The revision that created the key.
        create_revision: u64,
        /// The number of writes since the key was created.
        version: u64,
        /// The key's lease, which need not be known yet.
        lease: LeaseId,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
    },
    /// Compacts the history below a revision, or below the current one if that is earlier.
    Compact(u64),
    /// Creates a lease or changes its TTL.
    Lease {
        /// The lease ID.
        id: LeaseId,
        /// The TTL in seconds.
        ttl_s: u64,
    },
    /// Removes a lease as soon as it has no keys. Their deletion is a revision of the source.
    EndLease(LeaseId),
    /// Replaces the etcd users and roles. They are encoded as in a snapshot's `USER` section.
    Users(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Sets whether a snapshot of the source is being loaded, so that keys may be missing.
    Loading(bool),
}

impl<'a> Record<'a> {
    /// Decodes the records of a batch. The iterator ends after the first error.
    pub fn all(mut batch: &'a [u8]) -> impl Iterator<Item = Result<Record<'a>, Malformed>> {
        std::iter::from_fn(move || {
            let bytes = Some(std::mem::take(&mut batch)).filter(|bytes| !bytes.is_empty())?;
            let decoded = postcard::take_from_bytes(bytes).map(|(record, rest)| {
                batch = rest;
                record
            });
            Some(decoded.map_err(|_| Malformed("record")))
        })
    }
}

/// The progress of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// A snapshot of the source is being loaded.
    Loading,
    /// The cluster has the source's content as of its own revision.
    Following,
    /// The migration has ended.
    Finished {
        /// The last revision that was copied.
        revision: u64,
    },
}

/// The reply to [`AdminRequest::Migration`](super::inspect::AdminRequest::Migration).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    /// The etcd cluster ID of the source.
    pub source: u64,
    /// The [`Runner::id`] of the process that drives the migration.
    pub runner: u64,
    /// The progress of the migration.
    pub phase: Phase,
    /// The current revision.
    pub revision: u64,
    /// The oldest readable revision.
    pub oldest: u64,
    /// The source's auth revision when its users were copied; 0 if they have not been.
    pub auth_revision: u64,
    /// Whether etcd authentication is enabled.
    pub auth_is_enabled: bool,
}

/// Why a command was rejected because of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[repr(u8)]
pub enum MigrationRefusal {
    /// The command is an ordinary write.
    #[error("the cluster is read-only until its migration from etcd is cut over")]
    ReadOnly,
    /// The cluster has been written to.
    #[error("the cluster is not empty: migrate into a new cluster that has never been written to")]
    NotEmpty,
    /// The cluster is the target of another source.
    #[error("the cluster holds data of a different etcd cluster: check the etcd endpoints")]
    OtherSource,
    /// The sender is not the current runner.
    #[error("another command has taken over the migration")]
    Superseded,
    /// The migration has ended.
    #[error("the migration has already ended")]
    Finished,
    /// The revision, the phase or the staged parts are not the expected ones.
    #[error("the request does not match the progress of the migration")]
    OutOfOrder,
    /// The batch is malformed, or exceeds a limit of the store.
    #[error("etcd has data that cannot be stored: too many leases, users or roles")]
    Invalid,
}
