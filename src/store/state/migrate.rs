//! Applies the commands of a live migration ([`MigrationOp`]).
//!
//! # Invariants
//!
//! - While a migration is in progress, only its batches change keys, leases and etcd users.
//! - A batch is validated completely before its first record is applied.
//! - A key's lease always exists: a put with an unknown lease creates an implicit one, which a
//!   later [`Record::Lease`] replaces.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_bytes::ByteBuf;

use super::authors;
use super::metadata::ClusterMetadata;
use super::migration::Migration;
use super::write::WriteContext;
use crate::proto::author::Author;
use crate::proto::command::{Outcome, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::level::{key_bytes_max, leases_max};
use crate::proto::limits::{MIGRATION_BATCH_BYTES_MAX, VALUE_BYTES_CEILING};
use crate::proto::limits::{ROLES_MAX, USERS_MAX};
use crate::proto::migration::{MigrationOp, MigrationRefusal, Phase, Record, Runner};
use crate::raft::INDEX_MAX;
use crate::store::keys::stamps::RawStamp;
use crate::store::keys::versions::VersionHeader;

type Result<T = ()> = std::result::Result<T, MigrationRefusal>;

impl WriteContext<'_> {
    /// Applies a step of a migration.
    pub(super) fn migrate(&mut self, runner: Runner, op: &MigrationOp<'_>) -> Outcome {
        let applied = match *op {
            MigrationOp::Begin { source } => self.begin(runner, source),
            MigrationOp::Stage { offset, part } => self.stage(runner, offset, part),
            MigrationOp::Apply { after, records, offset, part } => self
                .check_position(runner, after)
                .and_then(|()| self.apply_parts(offset, part, records)),
            MigrationOp::Finish { revision } => self.end(runner, revision),
        };
        applied.map_or_else(Outcome::MigrationRefused, |()| Outcome::Done)
    }

    fn begin(&mut self, runner: Runner, source: u64) -> Result {
        let Some(current) = &self.metadata.migration else {
            let is_empty = *self.revision == Revision::default()
                && self.leases.len() == 0
                && self.metadata.users.is_empty()
                && self.metadata.roles.is_empty();
            require(is_empty, MigrationRefusal::NotEmpty)?;
            let (phase, staged) = (Phase::Loading, Vec::new());
            let migration = Migration { source, phase, auth_revision: 0, runner, staged };
            Arc::make_mut(self.metadata).migration = Some(migration);
            return Ok(());
        };
        require(current.source == source, MigrationRefusal::OtherSource)?;
        require(current.is_in_progress(), MigrationRefusal::Finished)?;
        let is_own = runner.id == current.runner.id;
        let attempt_is_valid =
            if is_own { runner.attempt >= current.runner.attempt } else { runner.attempt == 0 };
        require(attempt_is_valid, MigrationRefusal::Superseded)?;
        self.update(|migration| (migration.runner, migration.staged) = (runner, Vec::new()));
        Ok(())
    }

    fn stage(&mut self, runner: Runner, offset: u64, part: &[u8]) -> Result {
        let staged_bytes = self.migration_of(runner)?.staged_bytes();
        require(staged_bytes == offset, MigrationRefusal::OutOfOrder)?;
        let fits = offset + part.len() as u64 <= MIGRATION_BATCH_BYTES_MAX;
        require(fits && !part.is_empty(), MigrationRefusal::Invalid)?;
        self.update(|migration| migration.staged.push(Arc::new(ByteBuf::from(part))));
        Ok(())
    }

    fn end(&mut self, runner: Runner, revision: u64) -> Result {
        self.check_position(runner, revision)?;
        let is_loaded = self.migration_of(runner)?.phase == Phase::Following;
        require(is_loaded, MigrationRefusal::OutOfOrder)?;
        let phase = Phase::Finished { revision };
        self.update(|migration| (migration.phase, migration.staged) = (phase, Vec::new()));
        Ok(())
    }

    /// The migration, if it is in progress and driven by `runner`.
    fn migration_of(&self, runner: Runner) -> Result<&Migration> {
        let migration = self.metadata.migration.as_ref().ok_or(MigrationRefusal::OutOfOrder)?;
        require(migration.is_in_progress(), MigrationRefusal::Finished)?;
        require(migration.runner == runner, MigrationRefusal::Superseded)?;
        Ok(migration)
    }

    fn check_position(&self, runner: Runner, revision: u64) -> Result {
        self.migration_of(runner)?;
        require(self.revision.0 == revision, MigrationRefusal::OutOfOrder)
    }

    fn update(&mut self, change: impl FnOnce(&mut Migration)) {
        change(Arc::make_mut(self.metadata).migration.as_mut().expect("a migration has begun"));
    }

    /// Applies the batch that consists of `offset` staged bytes and `last`.
    fn apply_parts(&mut self, offset: u64, last: &[u8], records: u32) -> Result {
        let staged_bytes = self.metadata.migration.as_ref().map_or(0, Migration::staged_bytes);
        require(staged_bytes == offset, MigrationRefusal::OutOfOrder)?;
        if offset == 0 {
            return self.apply_batch(last, records);
        }
        let mut batch = Vec::with_capacity(offset as usize + last.len());
        self.update(|migration| {
            std::mem::take(&mut migration.staged).iter().for_each(|it| batch.extend_from_slice(it));
        });
        batch.extend_from_slice(last);
        self.apply_batch(&batch, records)
    }

    fn apply_batch(&mut self, batch: &[u8], records: u32) -> Result {
        self.validate(batch, records).ok_or(MigrationRefusal::Invalid)?;
        let mut previous = self.space.reader();
        for record in Record::all(batch).flatten() {
            let revision = self.revision.0;
            let (key, value, header) = match record {
                Record::Put { key, value, create_revision, version, lease } => {
                    if lease.is_some() {
                        self.leases.grant_implicit(lease, UNKNOWN_LEASE_TTL_S, None);
                    }
                    let (lease, tombstone) = (lease.0, false);
                    let header = VersionHeader {
                        revision,
                        create_revision,
                        version,
                        lease,
                        tombstone,
                        compression: None,
                    };
                    (key, value, header)
                }
                Record::Delete { key } => (key, &[][..], VersionHeader::of_deletion(revision)),
                other => {
                    self.publish_revision();
                    previous = self.space.reader();
                    self.apply_other(&other);
                    continue;
                }
            };
            let old = previous.get(key, previous.revision()).map_or(0, |found| found.lease);
            self.space.add(key, header, value);
            self.leases.move_key(key, LeaseId(old), LeaseId(header.lease));
        }
        self.publish_revision();
        Ok(())
    }

    fn publish_revision(&mut self) {
        self.leases.remove_abandoned();
        self.space.publish(*self.revision);
    }

    /// Applies a record that changes no key.
    fn apply_other(&mut self, record: &Record<'_>) {
        match *record {
            Record::Revision(revision) => {
                *self.revision = Revision(revision);
                // etcd has recorded neither the author nor the time.
                let author = if self.is_stamped() {
                    authors::encoded(Author::Migration)
                } else {
                    Vec::new()
                };
                self.space.stamps.record(*self.revision, RawStamp { time_ms: 0, author: &author });
            }
            Record::Compact(below) => {
                self.history.compact(*self.revision, Revision(below));
                self.space.set_oldest(self.history.oldest());
            }
            Record::Lease { id, ttl_s } => self.leases.set(id, ttl_s),
            Record::EndLease(id) => self.leases.remove_with_last_key(id),
            Record::Users(encoded) => {
                let source = decode_users(encoded).expect("the batch has been validated");
                self.update(|migration| migration.auth_revision = source.revision);
                Arc::make_mut(self.metadata).replace_accounts(source);
            }
            Record::Loading(is_loading) => {
                let phase = if is_loading { Phase::Loading } else { Phase::Following };
                self.update(|migration| migration.phase = phase);
            }
            Record::Put { .. } | Record::Delete { .. } => unreachable!("the record changes a key"),
        }
    }

    /// Returns `None` unless the batch has this many records, and all of them can be applied.
    fn validate(&self, batch: &[u8], mut records: u32) -> Option<()> {
        let mut revision = self.revision.0;
        // The keys that the current revision has changed; `None` once it has been published.
        let mut changed: Option<BTreeSet<&[u8]>> = None;
        let mut leases = self.leases.len();
        let key_is_valid = |key: &[u8]| (1..=key_bytes_max(self.level)).contains(&key.len());
        for record in Record::all(batch) {
            records = records.checked_sub(1)?;
            let record = record.ok()?;
            if !matches!(record, Record::Put { .. } | Record::Delete { .. }) {
                changed = None;
            }
            let is_valid = match record {
                Record::Revision(next) => {
                    changed = Some(BTreeSet::new());
                    std::mem::replace(&mut revision, next) < next && next < INDEX_MAX
                }
                Record::Put { key, value, create_revision, version, .. } => {
                    let is_possible = |number| (1..=revision).contains(&number);
                    changed.as_mut()?.insert(key)
                        && key_is_valid(key)
                        && value.len() <= VALUE_BYTES_CEILING
                        && is_possible(create_revision)
                        && is_possible(version)
                }
                Record::Delete { key } => changed.as_mut()?.insert(key) && key_is_valid(key),
                Record::Lease { id, .. } => {
                    leases += usize::from(self.leases.get(id).is_none());
                    id.is_some() && leases <= leases_max(self.level)
                }
                Record::Users(encoded) => decode_users(encoded).is_some(),
                Record::Compact(_) | Record::EndLease(_) | Record::Loading(_) => true,
            };
            is_valid.then_some(())?;
        }
        (records == 0).then_some(())
    }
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

fn require(condition: bool, otherwise: MigrationRefusal) -> Result {
    if condition { Ok(()) } else { Err(otherwise) }
}

/// The TTL of a lease that is known only from a put. It applies if the migration ends before the
/// source has reported the lease.
const UNKNOWN_LEASE_TTL_S: u64 = 60;
