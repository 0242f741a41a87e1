//! Builds a store from the history of another database.
//!
//! An [`Import`] receives the leases first and then the changes in their original order.
//! [`Import::finish`] returns the [`Store`], which has no sessions or timestamps.
//!
//! Revisions, versions and leases are preserved exactly. The input need not be trusted: a change
//! that no store could have produced is rejected with an [`ImportError`].

use std::sync::Arc;

use super::authors::LastStamp;
use super::history::History;
use super::lease_keys::Keys;
use super::leases::Leases;
use super::once::DedupTable;
use super::session::Sessions;
use crate::proto::command::{Level, Outcome, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::level;
use crate::proto::limits::{VALUE_BYTES_CEILING, key_is_valid};
use crate::raft::{INDEX_MAX, Index};
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::keyspace::Keyspace;
use crate::store::keys::reader::{Range, Reader, Row};
use crate::store::keys::versions::VersionHeader;
use crate::store::{ClusterMetadata, Error, Options, Scratch, Store};

/// A builder for a store with imported data.
pub struct Import {
    space: Keyspace,
    leases: Leases,
    metadata: ClusterMetadata,
    /// The revision of the last imported change.
    newest: Revision,
    level: Level,
    /// The size of the values that [`Import::reserve`] has announced.
    value_bytes: u64,
    options: Options,
}

impl Import {
    /// Starts an empty import. The hash seed is part of [`Store::digest`].
    ///
    /// # Errors
    /// [`Error::Reserve`].
    pub fn new(options: Options) -> Result<Import, Error> {
        let leases = Leases::default();
        let newest = Revision::default();
        let space = Keyspace::new(options.arena_bytes, options.hash_seed, newest)?;
        let metadata = ClusterMetadata::default();
        Ok(Import { space, leases, metadata, newest, level: Level::FIRST, value_bytes: 0, options })
    }

    /// Continues the import that has produced `store`, with its keys and leases.
    pub fn resume(store: Store, options: Options) -> Import {
        let value_bytes = store.live_bytes();
        let Store { space, leases, revision: newest, level, .. } = store;
        Import {
            space,
            leases,
            metadata: ClusterMetadata::default(),
            newest,
            level,
            value_bytes,
            options,
        }
    }

    /// Replaces the leases with those that `add` imports, and attaches the existing keys to them.
    ///
    /// # Errors
    /// The error of `add`.
    pub fn replace_leases<T, E>(
        &mut self,
        add: impl FnOnce(&mut Import) -> Result<T, E>,
    ) -> Result<(), E> {
        self.leases = Leases::default();
        add(self)?;
        if self.leases.len() > 0 {
            for row in self.space.reader().scan(Range::ALL, self.newest) {
                if self.leases.get(LeaseId(row.lease)).is_some() {
                    self.leases.move_key(row.key, LeaseId::NONE, LeaseId(row.lease));
                }
            }
        }
        Ok(())
    }

    /// Sets the users and roles.
    pub fn set_metadata(&mut self, metadata: ClusterMetadata) {
        self.metadata = metadata;
    }

    /// Adds a lease, clamping its TTL and remaining time to the allowed range.
    ///
    /// # Errors
    /// If the ID is zero or already in use.
    pub fn lease(
        &mut self,
        id: LeaseId,
        ttl_s: u64,
        left_ms: Option<u64>,
    ) -> Result<(), ImportError> {
        if self.leases.len() >= level::leases_max(self.level) {
            self.raise_level_to(level::ETCD_LIMITS);
        }
        match self.leases.grant(id, ttl_s, None, self.level) {
            Outcome::LeaseGranted { ttl_s } => {
                let left_ms = left_ms.map(|left_ms| left_ms.min(ttl_s * 1000));
                left_ms.into_iter().for_each(|left_ms| self.leases.checkpoint_ttl(id, left_ms));
                Ok(())
            }
            _ => Err(ImportError("a lease ID is zero or duplicated")),
        }
    }

    /// The keys of a lease, if it exists.
    pub fn lease_keys(&self, id: LeaseId) -> Option<&Keys> {
        self.leases.get(id).map(|lease| &lease.keys)
    }

    /// Removes a lease, and returns its keys for the caller to delete.
    pub fn remove_lease(&mut self, id: LeaseId) -> Keys {
        self.leases.remove(id).unwrap_or_default()
    }

    /// Sets the remaining time of each lease to its TTL plus `grace_ms`.
    pub fn renew_leases(&mut self, grace_ms: u64) {
        let all = self.leases.after(LeaseId::NONE).map(|(id, lease)| (id, lease.ttl_s));
        for (id, ttl_s) in Vec::from_iter(all) {
            self.leases.checkpoint_ttl(id, ttl_s * 1000 + grace_ms);
        }
    }

    pub fn revision(&self) -> Revision {
        self.newest
    }

    /// The memory that a node with the same value cache needs for the keys and their history.
    pub fn memory_bytes(&self) -> u64 {
        self.space.bytes() - self.space.extent_bytes.saturating_sub(self.options.cache_bytes)
    }

    /// Starts the store at [`level::PARITY`], which supports values in files and all metadata.
    pub fn raise_level(&mut self) {
        self.raise_level_to(level::PARITY);
    }

    /// Returns to [`level::PARITY`], unless the current leases or the history since `oldest` need a
    /// higher level. Members that import separately differ in what they have seen before.
    pub fn settle_level(&mut self, oldest: Revision) {
        if self.level <= level::PARITY || self.leases.len() > level::leases_max(level::PARITY) {
            return;
        }
        let is_long = |key: &[u8]| key.len() > level::key_bytes_max(level::PARITY);
        let keys = self.reader();
        let mut changes = keys.changes_within(oldest..=self.newest);
        let has_long_key = keys.scan(Range::ALL, oldest).any(|row| is_long(row.key))
            || changes.any(|change| change.revision() > oldest && is_long(change.key()));
        if !has_long_key {
            self.level = level::PARITY;
        }
    }

    fn raise_level_to(&mut self, level: Level) {
        self.level = self.level.max(level);
        self.space.use_extents(true);
    }

    /// Prepares for a value of this size, moving earlier long values to `scratch`.
    ///
    /// An import with more than 1 MiB of values starts at [`level::PARITY`], so that a node can
    /// leave them in files. The level depends only on the data, because the nodes that import
    /// it separately must agree on it.
    ///
    /// # Errors
    /// [`Error::Scratch`].
    pub fn reserve(&mut self, value_bytes: usize, scratch: &Scratch) -> Result<(), Error> {
        self.value_bytes += value_bytes as u64;
        if self.value_bytes > FIRST_LEVEL_BYTES_MAX {
            self.raise_level();
        }
        let cached_bytes = self.space.extent_bytes - self.space.evicted_bytes;
        let fits = cached_bytes + value_bytes as u64 <= EXTENT_BYTES as u64;
        if fits { Ok(()) } else { scratch.evict_all(&mut self.space) }
    }

    /// Reads the changes so far. The last revision must be complete.
    pub fn reader(&mut self) -> Reader {
        self.space.publish(self.newest);
        self.space.reader()
    }

    /// Adds a put. The lease ID is kept even if that lease has expired, so that code that copies an
    /// old version can see that the key had a lease.
    ///
    /// # Errors
    /// If the change is invalid, is inconsistent with earlier changes, or does not fit in memory.
    pub fn put(&mut self, row: &Row<'_>) -> Result<(), ImportError> {
        let Row { key, value, revision, create_revision, version, lease } = *row;
        if value.len() > VALUE_BYTES_CEILING {
            return Err(ImportError("a value is longer than 64 MiB"));
        }
        if create_revision > revision || create_revision.0 == 0 || version == 0 {
            return Err(ImportError("a key has an invalid create revision or version"));
        }
        // Bounding the version keeps the next write, which increments it, from overflowing.
        if version > revision.0 {
            return Err(ImportError("a key has more versions than there are revisions"));
        }
        let revision = revision.0;
        let create_revision = create_revision.0;
        let header =
            VersionHeader { revision, create_revision, version, lease, ..Default::default() };
        self.add(key, header, &value.read().map_err(|_| ImportError("a value is unreadable"))?)
    }

    /// Adds a deletion.
    ///
    /// # Errors
    /// As [`Import::put`].
    pub fn delete(&mut self, key: &[u8], revision: Revision) -> Result<(), ImportError> {
        self.add(key, VersionHeader::of_deletion(revision.0), &[])
    }

    /// Advances to `revision` without changing any key.
    ///
    /// # Errors
    /// If the import has already passed `revision`, or `revision` is out of range.
    pub fn skip_to(&mut self, revision: Revision) -> Result<(), ImportError> {
        if revision < self.newest || revision.0 >= INDEX_MAX {
            return Err(ImportError("the revisions are not in order"));
        }
        self.newest = revision;
        Ok(())
    }

    fn add(&mut self, key: &[u8], header: VersionHeader, value: &[u8]) -> Result<(), ImportError> {
        if !key_is_valid(key) {
            return Err(ImportError("a key is empty or longer than 2 MiB"));
        }
        if key.len() > level::key_bytes_max(self.level) {
            self.raise_level_to(level::ETCD_LIMITS);
        }
        let revision = Revision(header.revision);
        if revision < self.newest || revision.0 >= INDEX_MAX {
            return Err(ImportError("the revisions are not in order"));
        }
        let reader = self.space.reader();
        let newest = reader.node(key).and_then(|node| node.newest());
        if newest.is_some_and(|newest| newest.revision() == revision.0) {
            return Err(ImportError("a revision changes a key twice"));
        }
        let needed = (key.len() + value.len()) as u64 + CHANGE_BYTES_MAX;
        if needed > self.space.free_bytes() {
            return Err(ImportError("the data exceeds the store's memory limit"));
        }
        self.newest = revision;
        let old = LeaseId(newest.map_or(0, |newest| newest.header().lease));
        let new = Some(LeaseId(header.lease)).filter(|id| self.leases.get(*id).is_some());
        self.leases.move_key(key, old, new.unwrap_or(LeaseId::NONE));
        self.space.add(key, header, value);
        Ok(())
    }

    /// Returns the store at the last imported revision, or at `oldest` if that is later. Revisions
    /// before `oldest` are marked as compacted.
    ///
    /// # Panics
    /// If `oldest` is not below `INDEX_MAX`.
    pub fn finish(self, oldest: Revision) -> Store {
        self.finish_after(oldest, Index(0))
    }

    /// Like [`Import::finish`], with an applied index of at least `index`.
    pub fn finish_after(self, oldest: Revision, index: Index) -> Store {
        let Import { mut space, leases, metadata, newest, level, options, .. } = self;
        let revision = newest.max(oldest);
        assert!(revision.0 < INDEX_MAX, "revision {revision} is out of range");
        let mut history = History::default();
        history.compact(revision, oldest);
        space.retain_from(history.oldest());
        space.set_oldest(history.oldest());
        space.publish(revision);
        Store {
            metadata: Arc::new(metadata),
            space,
            sessions: Sessions::default(),
            once: DedupTable::default(),
            leases,
            history,
            last_stamp: LastStamp::default(),
            level,
            // Treat each imported revision as one log entry.
            applied: Index(revision.0).max(index),
            revision,
            state_hash: 0,
            options,
            compactions: 0,
            retired: Vec::new(),
            retired_bytes: 0,
            retired_file_bytes: 0,
            operations: Default::default(),
            unfinished: None,
        }
    }
}

/// The reason why a lease or change cannot be imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ImportError(pub &'static str);

/// The most bytes of values that an import keeps in the arena, as the first feature level does.
const FIRST_LEVEL_BYTES_MAX: u64 = EXTENT_BYTES as u64 / 8;
/// The worst-case memory for one change, excluding its key and value: a skiplist node, a version, a
/// change-log chunk and a hash-index segment.
const CHANGE_BYTES_MAX: u64 = 5 << 20;
