//! Reads an etcd database file in revision order, without building a store from it.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message;

use super::batch::Batch;
use super::error::Error;
use super::records::{KEYS, RevisionKey};
use super::{load, users};
use crate::bolt::{Database, Row};
use crate::disk::{Disk, File};
use crate::proto::etcd::mvccpb::KeyValue;
use crate::proto::lease::LeaseId;
use crate::proto::migration::Record;

/// An etcd database file, with or without the checksum of a snapshot.
#[derive(Clone)]
pub struct EtcdDatabase {
    pub(super) file: Arc<dyn File>,
    /// Whether etcd is writing to the file.
    pub(super) is_live: bool,
    /// Makes all further reads fail.
    pub(super) is_cancelled: Arc<AtomicBool>,
}

/// Identifies the keys of a store that an etcd database has no further record of.
pub struct KnownVersions {
    hasher: RandomState,
    /// The sorted hashes of each key with a revision up to `next`.
    hashes: Vec<u64>,
    /// The revision after the store's.
    next: u64,
}

impl KnownVersions {
    /// Whether the store must delete a key that it last wrote at `revision`, because etcd has since
    /// overwritten or deleted the key, and has compacted that version away.
    pub fn is_outdated(&self, key: &[u8], revision: u64) -> bool {
        let has = |at: u64| self.hashes.binary_search(&self.hasher.hash_one((key, at))).is_ok();
        !has(revision) && !has(self.next)
    }
}

impl EtcdDatabase {
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<EtcdDatabase, Error> {
        Ok(EtcdDatabase { file: disk.open(path)?, is_live: false, is_cancelled: Arc::default() })
    }

    pub(super) fn bolt(&self) -> Result<Database<'_>, Error> {
        let read = |offset, buffer: &mut [u8]| -> io::Result<()> {
            if self.is_cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            self.file.read_at(offset, buffer).map_err(io::Error::other)
        };
        if self.is_live {
            return Ok(Database::open_live(read)?);
        }
        Ok(Database::open(self.file.bytes()?, read)?)
    }

    /// The revision to which etcd has compacted its history.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn oldest(&self) -> Result<u64, Error> {
        Ok(load::compacted(&self.bolt()?)?.unwrap_or_default().0.max(1))
    }

    /// Indexes the key versions for comparison with a store at `revision`.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn versions(&self, revision: u64) -> Result<KnownVersions, Error> {
        let mut known =
            KnownVersions { hasher: RandomState::new(), hashes: Vec::new(), next: revision + 1 };
        self.bolt()?.rows(KEYS.as_bytes(), |row| {
            let revision = RevisionKey::of(row)?.revision.0;
            if revision <= known.next {
                known.hashes.push(known.hasher.hash_one((&version(row)?.key[..], revision)));
            }
            Ok::<_, Error>(())
        })?;
        known.hashes.sort_unstable();
        Ok(known)
    }

    /// Passes everything that follows `batch.after` to `send`: the revisions, the compaction, and
    /// the users. `batch` may already hold changes of the next revision. The last batch ends the
    /// target's loading phase.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt, a change is too large, or `send` fails.
    pub fn replay(
        &self,
        mut batch: Batch,
        mut send: impl FnMut(Batch) -> io::Result<()>,
    ) -> Result<(), Error> {
        let database = self.bolt()?;
        let oldest = self.oldest()?;
        let after = batch.after;
        database.rows(KEYS.as_bytes(), |row| {
            let RevisionKey { revision, is_tombstone, .. } = RevisionKey::of(row)?;
            if revision.0 <= after {
                return Ok::<_, Error>(());
            }
            if revision.0 > batch.revision && batch.is_full() {
                // The revisions before `oldest` are incomplete, so clients must not read them.
                batch.push(&Record::Compact(oldest));
                send(batch.take())?;
            }
            batch.advance(revision.0);
            let KeyValue { key, value, create_revision, version, lease, .. } = &version(row)?;
            if is_tombstone {
                batch.change(&Record::Delete { key })?;
            } else if !row.value.is_empty() {
                let create_revision = create_revision.cast_unsigned();
                let (version, lease) = (version.cast_unsigned(), LeaseId(lease.cast_unsigned()));
                batch.change(&Record::Put { key, value, create_revision, version, lease })?;
            }
            Ok(())
        })?;
        batch.advance(oldest);
        batch.push(&Record::Compact(oldest));
        batch.replace_users(&users::Accounts::read(&database)?.into_metadata());
        batch.push(&Record::Loading(false));
        Ok(send(batch)?)
    }
}

fn version(row: Row<'_>) -> Result<KeyValue, Error> {
    KeyValue::decode(row.value).map_err(|_| Error::corrupt(row, "a value cannot be decoded"))
}
