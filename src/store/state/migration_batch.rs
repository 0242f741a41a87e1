//! Applies a batch of records that a live migration has copied from etcd.
//!
//! A revision is never divided between batches, so a range delete at the source can produce a batch
//! with millions of records. Every pass over the batch is therefore divided into slices.
//!
//! # Invariants
//!
//! - A batch is validated completely before its first record is applied.
//! - The records that change the users, the history or the phase take effect with the last slice.
//! - A key's lease always exists: a put with an unknown lease creates an implicit one, which a
//!   later [`Record::Lease`] replaces.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde_bytes::ByteBuf;

use super::authors;
use super::metadata::ClusterMetadata;
use super::progress::{DeferredChange, MigrationBatch, Validation};
use super::slice::Unfinished;
use super::write::WriteContext;
use crate::proto::author::Author;
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::level::{key_bytes_max, leases_max};
use crate::proto::limits::{ROLES_MAX, USERS_MAX, VALUE_BYTES_CEILING};
use crate::proto::migration::{MigrationRefusal, Phase, Record};
use crate::raft::INDEX_MAX;
use crate::store::keys::stamps::RawStamp;
use crate::store::keys::versions::VersionHeader;

impl MigrationBatch {
    /// The batch of `records` records that consists of the staged parts and `last`.
    pub(super) fn new(staged: Vec<Arc<ByteBuf>>, last: &[u8], records: u32) -> MigrationBatch {
        let parts: VecDeque<_> =
            staged.into_iter().chain([Arc::new(ByteBuf::from(last))]).collect();
        MigrationBatch {
            joined: Vec::with_capacity(parts.iter().map(|part| part.len()).sum()),
            parts,
            validation: Validation { records_left: records, ..Validation::default() },
            ..MigrationBatch::default()
        }
    }
}

impl WriteContext<'_> {
    /// Applies a batch, or continues to apply it.
    pub(super) fn apply_batch(
        &mut self,
        mut batch: Box<MigrationBatch>,
    ) -> Result<Result<(), MigrationRefusal>, Unfinished> {
        let applied = self.run_passes(&mut batch);
        applied.inspect_err(|_| self.progress.batch = Some(batch))
    }

    fn run_passes(
        &mut self,
        batch: &mut MigrationBatch,
    ) -> Result<Result<(), MigrationRefusal>, Unfinished> {
        while let Some(part) = batch.parts.pop_front() {
            batch.joined.extend_from_slice(&part);
            if batch.parts.is_empty() {
                batch.unchecked = std::mem::take(&mut batch.joined).into();
                batch.unapplied = batch.unchecked.clone();
            }
            self.slice.charge(part.len());
            self.slice.check()?;
        }

        if !self.validate(&mut batch.unchecked, &mut batch.validation)? {
            return Ok(Err(MigrationRefusal::Invalid));
        }

        while !batch.unapplied.is_empty() {
            self.slice.check()?;
            let encoded = batch.unapplied.clone();
            let (record, bytes) = first_record(&encoded).expect("the batch has been validated");
            if !changes_key(&record) {
                self.leases.remove_abandoned(self.slice)?;
            }
            batch.deferred.extend(self.apply_record(&record, &encoded));
            batch.unapplied = encoded.slice(bytes..);
            self.slice.charge(bytes);
        }

        self.leases.remove_abandoned(self.slice)?;
        batch.deferred.drain(..).for_each(|change| self.apply_deferred(change));
        Ok(Ok(()))
    }

    /// Whether the batch has the stated number of records, and all of them can be applied.
    fn validate(
        &mut self,
        unchecked: &mut Bytes,
        state: &mut Validation,
    ) -> Result<bool, Unfinished> {
        loop {
            // Even freeing the keys of a large revision would take too long for one slice.
            while !state.is_in_revision && state.changed.pop_first().is_some() {
                self.slice.charge(0);
                self.slice.check()?;
            }
            if unchecked.is_empty() && !state.is_in_revision {
                return Ok(state.records_left == 0);
            }

            self.slice.check()?;
            let next = first_record(unchecked);
            if state.is_in_revision && !next.as_ref().is_some_and(|(it, _)| changes_key(it)) {
                state.is_in_revision = false;
                continue;
            }

            let Some((record, bytes)) = next else { return Ok(false) };
            if state.records_left == 0 || !self.accept(&record, unchecked, state) {
                return Ok(false);
            }
            state.records_left -= 1;
            *unchecked = unchecked.slice(bytes..);
            self.slice.charge(bytes);
        }
    }

    /// Adds a record, which borrows from `encoded`, to `state`. Returns whether it is valid there.
    fn accept(&self, record: &Record<'_>, encoded: &Bytes, state: &mut Validation) -> bool {
        let revision = state.revision.unwrap_or(self.progress.revision.0);
        let mut accept_key = |key: &[u8]| {
            let is_valid = (1..=key_bytes_max(self.level)).contains(&key.len());
            is_valid && state.is_in_revision && state.changed.insert(encoded.slice_ref(key))
        };
        match *record {
            Record::Put { key, value, create_revision, version, .. } => {
                let is_possible = |number| (1..=revision).contains(&number);
                accept_key(key)
                    && value.len() <= VALUE_BYTES_CEILING
                    && is_possible(create_revision)
                    && is_possible(version)
            }
            Record::Delete { key } => accept_key(key),
            Record::Revision(next) => {
                state.revision = Some(next);
                state.is_in_revision = true;
                revision < next && next < INDEX_MAX
            }
            Record::Lease { id, .. } => {
                state.new_leases += usize::from(self.leases.get(id).is_none());
                id.is_some() && self.leases.len() + state.new_leases <= leases_max(self.level)
            }
            Record::Users(encoded) => decode_users(encoded).is_some(),
            Record::Compact(_) | Record::EndLease(_) | Record::Loading(_) => true,
        }
    }

    /// Applies a record, which borrows from `encoded`, unless readers would see its effect.
    fn apply_record(&mut self, record: &Record<'_>, encoded: &Bytes) -> Option<DeferredChange> {
        let revision = self.progress.revision.0;
        match *record {
            Record::Put { key, value, create_revision, version, lease } => {
                if lease.is_some() {
                    self.leases.grant_implicit(lease, UNKNOWN_LEASE_TTL_S, None, None);
                }
                let header = VersionHeader {
                    revision,
                    create_revision,
                    version,
                    lease: lease.0,
                    tombstone: false,
                    compression: None,
                };
                self.add_version(key, header, value);
            }
            Record::Delete { key } => {
                self.add_version(key, VersionHeader::of_deletion(revision), &[])
            }
            Record::Revision(next) => self.start_revision(Revision(next)),
            Record::Lease { id, ttl_s } => self.leases.set(id, ttl_s),
            Record::EndLease(id) => self.leases.remove_with_last_key(id),
            Record::Compact(below) => {
                return Some(DeferredChange::Compact(Revision(below.min(revision))));
            }
            Record::Users(users) => return Some(DeferredChange::Users(encoded.slice_ref(users))),
            Record::Loading(true) => return Some(DeferredChange::Phase(Phase::Loading)),
            Record::Loading(false) => return Some(DeferredChange::Phase(Phase::Following)),
        }
        None
    }

    fn add_version(&mut self, key: &[u8], header: VersionHeader, value: &[u8]) {
        let old = self.space.lease_of(key).unwrap_or_default();
        self.space.add(key, header, value);
        self.leases.move_key(key, old, LeaseId(header.lease));
    }

    fn start_revision(&mut self, revision: Revision) {
        self.progress.revision = revision;
        // etcd has recorded neither the author nor the time.
        let author =
            if self.is_stamped() { authors::encoded(Author::Migration) } else { Vec::new() };
        self.space.stamps.record(revision, RawStamp { time_ms: 0, author: &author });
    }

    fn apply_deferred(&mut self, change: DeferredChange) {
        match change {
            DeferredChange::Compact(below) => {
                self.history.compact(self.progress.revision, below);
                self.space.set_oldest(self.history.oldest());
            }
            DeferredChange::Users(encoded) => {
                let source = decode_users(&encoded).expect("the batch has been validated");
                self.update_migration(|migration| migration.auth_revision = source.revision);
                Arc::make_mut(self.metadata).replace_accounts(source);
            }
            DeferredChange::Phase(phase) => self.update_migration(|it| it.phase = phase),
        }
    }
}

fn changes_key(record: &Record<'_>) -> bool {
    matches!(record, Record::Put { .. } | Record::Delete { .. })
}

/// The record at the start of `encoded`, and its length.
fn first_record(encoded: &[u8]) -> Option<(Record<'_>, usize)> {
    let (record, rest) = postcard::take_from_bytes(encoded).ok()?;
    Some((record, encoded.len() - rest.len()))
}

/// Decodes users and roles, and checks that they satisfy the invariants of [`ClusterMetadata`].
fn decode_users(encoded: &[u8]) -> Option<ClusterMetadata> {
    let metadata: ClusterMetadata = crate::proto::decode(encoded, "users").ok()?;
    let is_valid = metadata.users.len() <= USERS_MAX
        && metadata.roles.len() <= ROLES_MAX
        && metadata.revision < INDEX_MAX
        && metadata.roles.values().all(|all| all.is_sorted_by(|a, b| a.keys < b.keys))
        && (!metadata.has_auth || metadata.is_root(crate::proto::users::ROOT));
    is_valid.then_some(metadata)
}

/// The TTL of a lease that is known only from a put. It applies if the migration ends before the
/// source has reported the lease.
const UNKNOWN_LEASE_TTL_S: u64 = 60;
