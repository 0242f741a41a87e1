//! Stores the cluster's metadata in an etcd database, in a bucket that etcd preserves and ignores.
//!
//! The metadata is embedded as a Quicraft snapshot without keys, so that both backup formats share
//! one encoding and its rules for compatibility.
//!
//! etcd may have run on the database since the backup. Its own buckets therefore determine the
//! users and roles. The embedded confinements, revocations and dropped CAs still apply, because
//! etcd cannot lift them, and ignoring them would widen access.

use std::path::Path;
use std::sync::Arc;

use super::error::Error;
use super::records::{LABEL, METADATA, QUICRAFT, REVOCATIONS};
use super::users::Accounts;
use crate::bolt::Database;
use crate::disk::{Disk, MemDisk};
use crate::proto;
use crate::raft::{Index, Term};
use crate::store::snapshot::{Dir, Label, SnapshotMeta};
use crate::store::{ClusterMetadata, Import, Options, Pace, Store};

/// What a Quicraft cluster has added to an etcd database.
#[derive(Clone, Default)]
pub(super) struct EmbeddedMetadata {
    pub(super) label: Option<Label>,
    metadata: ClusterMetadata,
    /// Earlier releases saved only the revocations.
    is_complete: bool,
}

impl EmbeddedMetadata {
    /// Reads the bucket, and prepares an empty import for its content.
    pub(super) fn read(database: &Database<'_>, import: &mut Import) -> Result<Self, Error> {
        let mut found = EmbeddedMetadata::default();
        database.rows(QUICRAFT.as_bytes(), |row| {
            if row.key == LABEL {
                found.label = Label::decode(row.value);
            } else if row.key == METADATA {
                (found.metadata, found.is_complete) = (decode(row.value)?, true);
                import.raise_level();
            } else if row.key == REVOCATIONS && !found.is_complete {
                found.metadata.enrollment.revocations = proto::decode(row.value, "revocations")
                    .map_err(|_| Error::corrupt(row, "the revocations cannot be decoded"))?;
            }
            Ok::<_, Error>(())
        })?;
        Ok(found)
    }

    /// Describes what a backup from an earlier release lacks.
    pub(super) fn warning(&self) -> Option<&'static str> {
        (self.label.is_some() && !self.is_complete).then_some(
            "the data comes from a backup of an earlier Quicraft release, which lacks the \
             confinements, the dropped CAs, the backup schedule and the audit log. A client that \
             was confined may have access to all keys: see `quicraft manual \
             CHANGELOG.md#incomplete-etcd-snapshots`",
        )
    }

    /// Combines the metadata with etcd's current users and roles.
    pub(super) fn with_accounts(mut self, accounts: Accounts) -> ClusterMetadata {
        self.metadata.adopt_accounts(accounts.into_metadata());
        self.metadata
    }
}

/// Encodes the metadata, except for the state that is valid only in the running cluster.
///
/// # Errors
/// If no memory can be reserved.
pub fn encode(metadata: &ClusterMetadata) -> Result<Vec<u8>, Error> {
    let mut metadata = metadata.clone();
    metadata.revoke_all_tokens();
    metadata.alarms.clear();
    metadata.urls.clear();
    metadata.migration = None;
    metadata.last_restore = None;
    let mut store = Store::new(Options::new(ARENA_BYTES, 0))?;
    store.replace_metadata(metadata);
    store.advance(Index(1));
    let meta =
        SnapshotMeta { cluster: [0; 16], index: Index(1), term: Term(1), membership: Vec::new() };
    let (disk, dir) = memory_dir()?;
    let written = store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ())?;
    let file = disk.open(&written.path)?;
    let mut bytes = vec![0; file.bytes()? as usize];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// # Errors
/// If the bytes are corrupt, or need a later version.
pub fn decode(bytes: &[u8]) -> Result<ClusterMetadata, Error> {
    let (disk, dir) = memory_dir()?;
    let path = Path::new(QUICRAFT).join("metadata");
    disk.create(&path)?.write_at(0, bytes)?;
    Ok(Arc::unwrap_or_clone(dir.preview(&path)?.metadata))
}

/// A directory with the name of the bucket, so that an error refers to the row.
fn memory_dir() -> Result<(MemDisk, Dir), Error> {
    let disk = MemDisk::new();
    let dir = Dir::new(Arc::new(disk.clone()), QUICRAFT.into());
    dir.create()?;
    Ok((disk, dir))
}

/// The address space of a store without keys.
const ARENA_BYTES: u64 = 16 << 20;
