//! Applies one write to the keys and leases: a single-key write, a transaction or a lease removal.
//!
//! A write that changes keys creates exactly one revision, shared by all its changes. A write that
//! changes nothing or is rejected creates none. A transaction is atomic: it is either rejected
//! before its first change or applied completely, in as many slices as it needs.

use std::ops::Bound;
use std::sync::Arc;

use super::authors;
use super::history::History;
use super::leases::Leases;
use super::metadata::ClusterMetadata;
use super::prepare::{PreparedValue, PreparedWrite};
use super::progress::Progress;
use super::slice::{Slice, Unfinished};
use super::txn::TxnPath;
use crate::proto::author::Author;
use crate::proto::command::{Level, Op, Outcome, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::level;
use crate::proto::limits::{TXN_OPERATIONS_CEILING, VALUE_BYTES_CEILING, key_is_valid};
use crate::proto::migration::MigrationRefusal;
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::keys::keyspace::Keyspace;
use crate::store::keys::reader::{Range, Reader};
use crate::store::keys::stamps::RawStamp;

/// What a store has applied since it was loaded. The counts are not part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    pub puts: u64,
    /// The total size of the keys and values of `puts`.
    pub put_bytes: u64,
    /// Deleted keys.
    pub deletes: u64,
    /// Transactions with more than one step.
    pub transactions: u64,
    pub granted_leases: u64,
    /// Leases that were revoked or have expired.
    pub removed_leases: u64,
    pub expired_leases: u64,
}

/// Mutable references to the state that a write can change.
pub(crate) struct WriteContext<'s> {
    pub(crate) space: &'s mut Keyspace,
    pub(crate) leases: &'s mut Leases,
    pub(crate) metadata: &'s mut Arc<ClusterMetadata>,
    pub(crate) history: &'s mut History,
    pub(crate) counts: &'s mut OperationCounts,
    /// The author and time of the entry.
    pub(crate) stamp: RawStamp<'s>,
    pub(crate) level: Level,
    /// The log time of the last clock entry.
    pub(crate) time_ms: u64,
    /// The sender of the command.
    pub(crate) owner: Principal,
    pub(crate) prepared: Option<&'s mut PreparedWrite>,
    pub(crate) progress: &'s mut Progress,
    pub(crate) slice: &'s mut Slice,
}

impl WriteContext<'_> {
    /// Applies `op`, or continues to apply it.
    pub(crate) fn apply(&mut self, op: &Op<'_>) -> Result<Outcome, Unfinished> {
        if self.metadata.is_migrating() && op.conflicts_with_migration() {
            return Ok(Outcome::MigrationRefused(MigrationRefusal::ReadOnly));
        }

        Ok(match *op {
            Op::Put { key, value } => self.put(key, NewValue::Set(value), NewLease::None),
            Op::PutCompressed { key, value } => {
                self.put(key, NewValue::Compressed(value), NewLease::None)
            }
            Op::AddDictionary { number, content } => {
                let is_added = self.space.add_dictionary(number, content);
                if is_added { Outcome::Done } else { Outcome::TxnInvalid }
            }
            Op::Append { key, value } => self.put(key, NewValue::Append(value), NewLease::Keep),
            Op::Delete { key } if !key_is_valid(key) => Outcome::KeyInvalid,
            Op::Delete { key } => {
                let existed = self.delete(key);
                self.finish();
                self.written(existed)
            }
            Op::Transact(ref txn) => self.transact(txn)?,
            Op::GrantLease { id, ttl_s } => {
                let outcome = self.leases.grant(id, ttl_s, self.lease_owner(), self.level);
                if matches!(outcome, Outcome::LeaseGranted { .. }) {
                    self.counts.granted_leases += 1;
                }
                outcome
            }
            Op::RevokeLease { id } | Op::RevokeUnused { id } if self.leases.get(id).is_none() => {
                Outcome::LeaseUnknown
            }
            Op::RevokeUnused { id }
                if self.leases.get(id).is_some_and(|it| !it.keys.is_empty()) =>
            {
                self.written(false)
            }
            Op::RevokeLease { id } | Op::RevokeUnused { id } => {
                self.remove_lease(id)?;
                self.finish();
                self.written(true)
            }
            Op::Compact { revision } => self.compact(Revision(revision))?,
            Op::Migrate { runner, ref op } => self.migrate(runner, op)?,
            Op::Users(ref op) => Arc::make_mut(self.metadata).apply_at(self.level, op),
        })
    }

    fn written(&self, existed: bool) -> Outcome {
        Outcome::Written { revision: self.progress.revision.0, existed }
    }

    /// Whether the write must be retried, because another node may have dropped its dictionary.
    pub(crate) fn has_replaced_dictionary(&self, op: &Op<'_>) -> bool {
        let dictionaries = self.space.dictionaries();
        self.level >= level::DICTIONARY_REMOVAL
            && dictionaries.is_replaced(0)
            && op.puts().any(|(_, value)| match value {
                NewValue::Compressed(it) => dictionaries.is_replaced(it.compression.dictionary),
                NewValue::Set(_) | NewValue::Append(_) | NewValue::Keep => false,
            })
    }

    fn lease_owner(&self) -> Option<Principal> {
        (self.level >= level::LEASE_OWNERS).then_some(self.owner)
    }

    fn expiry_clock_ms(&self) -> Option<u64> {
        (self.level >= level::KEY_EXPIRIES).then_some(self.time_ms)
    }

    /// Removes expired leases. Each is the author of the revision that deletes its keys.
    pub(crate) fn expire_leases(&mut self, ids: &[LeaseId]) -> Result<(), Unfinished> {
        while let Some(&id) = ids.get(self.progress.position) {
            self.slice.check()?;
            if self.leases.get(id).is_some() {
                self.remove_lease(id)?;
                let author = Author::LeaseExpiry(id);
                let author = if self.is_stamped() { authors::encoded(author) } else { Vec::new() };
                self.finish_as(RawStamp { time_ms: self.stamp.time_ms, author: &author });
                self.counts.expired_leases += 1;
            }
            self.slice.charge(0);
            self.progress.position += 1;
        }
        Ok(())
    }

    /// Whether the entry has a stamp, which implies that the feature level allows recording one.
    pub(super) fn is_stamped(&self) -> bool {
        self.stamp != RawStamp::default()
    }

    /// Deletes the keys of an existing lease, and then removes the lease.
    fn remove_lease(&mut self, id: LeaseId) -> Result<(), Unfinished> {
        while let Some(key) = self.leases.pop_key(id) {
            self.delete(&key);
            self.slice.check()?;
        }
        self.leases.remove(id);
        self.counts.removed_leases += 1;
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: NewValue<'_>, lease: NewLease) -> Outcome {
        if let Err(refused) = self.check_put(key, value, lease) {
            return refused;
        }
        let existed = self.set(key, value, lease);
        self.finish();
        self.written(existed)
    }

    /// Checks that a put can be applied, and returns the rejection otherwise.
    fn check_put(&self, key: &[u8], value: NewValue<'_>, lease: NewLease) -> Result<(), Outcome> {
        if !key_is_valid(key) {
            return Err(Outcome::KeyInvalid);
        }
        let bytes = match value {
            NewValue::Compressed(value) if !self.space.dictionaries().accepts(value) => {
                return Err(Outcome::TxnInvalid);
            }
            NewValue::Set(_) | NewValue::Compressed(_) => value.plain_bytes(),
            NewValue::Append(value) => self.space.value_bytes(key).saturating_add(value.len()),
            NewValue::Keep if !self.space.exists(key) => return Err(Outcome::KeyMissing),
            NewValue::Keep => 0,
        };
        if bytes > VALUE_BYTES_CEILING {
            return Err(Outcome::TooLarge { limit: VALUE_BYTES_CEILING as u64 });
        }
        match lease {
            NewLease::Attach(id) if self.leases.get(id).is_none() => Err(Outcome::LeaseUnknown),
            // Setting a value while keeping the lease requires an existing key.
            NewLease::Keep if value.replaces() && !self.space.exists(key) => {
                Err(Outcome::KeyMissing)
            }
            NewLease::Own { id, .. } => self.leases.check_new(id, self.level),
            NewLease::Attach(_) | NewLease::None | NewLease::Keep => Ok(()),
        }
    }

    /// Sets a key at the next revision and returns whether the key existed.
    fn set(&mut self, key: &[u8], value: NewValue<'_>, lease: NewLease) -> bool {
        self.counts.puts += 1;
        if value != NewValue::Keep {
            self.counts.put_bytes += (key.len() + value.plain_bytes()) as u64;
        }
        if let NewLease::Own { id, ttl_s } = lease {
            self.leases.grant_implicit(id, ttl_s, self.lease_owner(), self.expiry_clock_ms());
        }
        let prepared = self.prepared.as_mut().and_then(|it| it.values.remove(key));
        let value = prepared.as_ref().map_or(value, PreparedValue::as_new);
        let (old, new) = self.space.put(self.progress.revision.next().0, key, value, lease);
        self.slice.charge(key.len() + value.stored_bytes());
        self.progress.has_changed = true;
        self.leases.move_key(key, old.unwrap_or_default(), new);
        old.is_some()
    }

    /// Deletes a key at the next revision and returns whether the key existed.
    fn delete(&mut self, key: &[u8]) -> bool {
        let old = self.space.delete(self.progress.revision.next().0, key);
        self.on_deleted(key, old);
        old.is_some()
    }

    /// Accounts for a delete. `old` is the key's lease, or `None` if the key did not exist.
    fn on_deleted(&mut self, key: &[u8], old: Option<LeaseId>) {
        self.slice.charge(key.len());
        self.progress.has_changed |= old.is_some();
        if let Some(lease) = old.filter(|lease| lease.is_some()) {
            self.leases.move_key(key, lease, LeaseId::NONE);
            if let Some(now_ms) = self.expiry_clock_ms() {
                self.leases.on_key_deleted(lease, self.progress.revision.next(), now_ms);
            }
        }
        self.counts.deletes += u64::from(old.is_some());
    }

    fn finish(&mut self) {
        self.finish_as(self.stamp);
    }

    /// Completes the next revision if anything changed. Implicit leases without keys are removed
    /// only here, because a later transaction step may attach another key to them.
    fn finish_as(&mut self, stamp: RawStamp<'_>) {
        self.leases.remove_all_abandoned();
        if std::mem::take(&mut self.progress.has_changed) {
            self.progress.revision = self.progress.revision.next();
            self.space.stamps.record(self.progress.revision, stamp);
        }
    }

    fn transact(&mut self, txn: &Txn<'_>) -> Result<Outcome, Unfinished> {
        let reader = self.space.reader();
        let path = self.progress.path.take().map_or_else(|| self.select_steps(txn, &reader), Ok);
        let path = match path {
            Ok(path) => path,
            Err(refused) => return Ok(refused),
        };

        if let Err(unfinished) = self.apply_steps(txn, &path.steps, &reader) {
            self.progress.path = Some(path);
            return Err(unfinished);
        }

        self.counts.transactions += u64::from(txn.steps.len() > 1);
        let has_changed = self.progress.has_changed;
        self.finish();
        let revision = self.progress.revision.0;
        Ok(Outcome::Transacted { revision, succeeded: path.succeeded, has_changed })
    }

    /// Evaluates the comparisons, and checks that all selected steps can be applied.
    fn select_steps(&mut self, txn: &Txn<'_>, reader: &Reader) -> Result<TxnPath, Outcome> {
        txn.check(TXN_OPERATIONS_CEILING).map_err(|_| Outcome::TxnInvalid)?;

        let prepared = self.prepared.as_mut().and_then(|it| it.path.take());
        let path = match prepared {
            Some(path) => path,
            None => TxnPath::find(txn, reader, self.progress.revision)
                .expect("the values were readable just before the write: check the disk"),
        };

        // As in etcd, an invalid put is reported before errors in other steps.
        let steps = || path.steps.iter().map(|&at| &txn.steps[at]);
        let is_put = |step: &&Step<'_>| matches!(step, Step::Put { .. });
        for step in steps().filter(is_put).chain(steps().filter(|step| !is_put(step))) {
            self.check_step(step)?;
        }
        Ok(path)
    }

    /// Applies the selected steps that earlier slices have not completed.
    fn apply_steps(
        &mut self,
        txn: &Txn<'_>,
        selected: &[usize],
        reader: &Reader,
    ) -> Result<(), Unfinished> {
        for group in selected[self.progress.position..].chunks(WARM_UP_STEPS_MAX) {
            let steps = group.iter().map(|&at| &txn.steps[at]);
            if group.len() >= WARM_UP_STEPS_MIN {
                self.space.warm_up(steps.clone().filter_map(|step| match *step {
                    Step::Put { key, .. } => Some(key),
                    Step::Delete { .. } | Step::If { .. } | Step::Select(_) => None,
                }));
            }

            for step in steps {
                self.slice.check()?;
                match *step {
                    Step::Put { key, value, lease, .. } => _ = self.set(key, value, lease),
                    Step::Delete { keys, .. } => self.delete_range(reader, &keys)?,
                    Step::If { .. } | Step::Select(_) => {}
                }
                self.progress.position += 1;
            }
        }
        self.leases.remove_abandoned(self.slice)
    }

    /// Deletes the keys in a range that predate the transaction. An earlier step may already have
    /// deleted some of them.
    fn delete_range(&mut self, reader: &Reader, keys: &KeyRange<'_>) -> Result<(), Unfinished> {
        let after = self.progress.after.take();
        let from = after.as_deref().map_or(Bound::Included(keys.from), Bound::Excluded);
        let mut scan = reader.scan(Range { from, ..Range::of(keys) }, self.progress.revision);
        loop {
            let visited = match scan.next_live_within(&mut self.slice.keys_left) {
                Ok(Some((node, _))) => {
                    let old = self.space.delete_node(self.progress.revision.next().0, node);
                    self.on_deleted(node.key(), old);
                    node.key()
                }
                Ok(None) => return Ok(()),
                Err(deleted_key) => deleted_key,
            };
            self.slice.check().inspect_err(|_| self.progress.after = Some(visited.into()))?;
        }
    }

    /// Checks that a transaction step can be applied, and returns the rejection otherwise.
    fn check_step(&self, step: &Step<'_>) -> Result<(), Outcome> {
        match *step {
            Step::Put { key, value, lease, .. } => self.check_put(key, value, lease),
            Step::Select(select) => {
                let oldest = self.history.oldest();
                let newest = self.progress.revision;
                match select.revision.map(Revision) {
                    Some(at) if at > newest => Err(Outcome::FutureRevision { newest: newest.0 }),
                    Some(at) if at < oldest => Err(Outcome::Compacted { oldest: oldest.0 }),
                    Some(_) | None => Ok(()),
                }
            }
            Step::If { .. } | Step::Delete { .. } => Ok(()),
        }
    }

    /// Makes the revisions before `at` unreadable. Fails if the history is already compacted up to
    /// `at`, except in a store that has never been compacted.
    fn compact(&mut self, at: Revision) -> Result<Outcome, Unfinished> {
        let oldest = self.history.oldest();
        let newest = self.progress.revision;
        if at > newest {
            return Ok(Outcome::FutureRevision { newest: newest.0 });
        }
        if at <= oldest && oldest > Revision::default() {
            return Ok(Outcome::Compacted { oldest: oldest.0 });
        }
        self.discard_history(at)?;
        Ok(Outcome::Done)
    }

    /// Makes the revisions before `below` unreadable.
    pub(crate) fn discard_history(&mut self, below: Revision) -> Result<(), Unfinished> {
        self.leases.deleted.compact(below, self.slice)?;
        self.history.compact(self.progress.revision, below);
        self.space.set_oldest(self.history.oldest());
        Ok(())
    }
}

/// Fewer transaction steps than this have too few cache misses to gain from overlapping them.
const WARM_UP_STEPS_MIN: usize = 8;
/// The most steps whose keys are prefetched together. An insert walks past the adjacent keys that
/// were added since the prefetch, so the cost of a group of ascending keys is quadratic.
const WARM_UP_STEPS_MAX: usize = 32;
