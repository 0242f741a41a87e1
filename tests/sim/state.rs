//! A reference model of keys and leases, written from `docs/model.md` without shared code.
//!
//! It keeps every version of every key, so that a response can be compared with any revision.
//! Transactions are in `steps`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::limits::{
    JOIN_TOKEN_TTL_MS, JOIN_TOKENS_MAX, LEASE_TTL_S_MAX, LEASE_TTL_S_MIN,
};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{NewLease, NewValue, Step};
use quicraft::proto::users::{Joiner, MetadataOp, UsersRefusal};
use quicraft::store;
use quicraft::store::Dictionaries;

use crate::steps::StepOutput;

/// A key at some revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) revision: u64,
    pub(crate) create_revision: u64,
    pub(crate) version: u64,
    pub(crate) lease: LeaseId,
}

impl Row {
    /// Converts a row returned by a node.
    pub(crate) fn of(row: &store::Row<'_>) -> Row {
        Row::with(row.key, &row.versioned())
    }

    /// Converts a key and its versioned value returned by a node.
    pub(crate) fn with(key: &[u8], found: &store::Versioned<'_>) -> Row {
        Row {
            key: key.to_vec(),
            value: found.value.to_vec(),
            revision: found.revision.0,
            create_revision: found.create_revision.0,
            version: found.version,
            lease: LeaseId(found.lease),
        }
    }
}

/// A revision, and the key's state as of that revision (`None` if it was deleted).
pub(crate) type Version = (u64, Option<Row>);

/// A revision: the entry that created it, and the keys that it changed.
struct RevisionInfo {
    by: Committed,
    /// The changed keys, in the order of the changes.
    keys: Vec<Vec<u8>>,
}

/// The log index and logical time at which an entry was committed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Committed {
    pub(crate) index: u64,
    pub(crate) moment: u64,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) dictionaries: Dictionaries,
    /// The revisions that were created by compressed puts.
    pub(crate) compressed: BTreeSet<u64>,
    keys: BTreeMap<Vec<u8>, Vec<Version>>,
    /// All revisions, starting with revision 2.
    revisions: Vec<RevisionInfo>,
    /// The TTL of each lease, in seconds.
    leases: BTreeMap<LeaseId, u64>,
    /// The leases that are revoked when their last key is deleted.
    own_leases: BTreeSet<LeaseId>,
    /// The log index and new oldest readable revision of each history compaction.
    compacted: Vec<(u64, u64)>,
    /// The expiry time of each join token, and the machine that redeemed it, if any.
    tokens: BTreeMap<[u8; 32], (u64, Option<Joiner>)>,
    /// The keys changed by the revision in progress.
    changes: Vec<Vec<u8>>,
}

impl State {
    /// Applies an operation. Returns its outcome, and the results of a transaction.
    pub(crate) fn apply(&mut self, by: Committed, op: &Op<'_>) -> (Outcome, Vec<StepOutput>) {
        let outcome = match *op {
            Op::Put { key, value } => {
                let value = NewValue::Set(value);
                let lease = NewLease::None;
                self.one(by, key, &Step::Put { key, value, lease, previous: false })
            }
            Op::PutCompressed { key, value } => {
                let value = &self.dictionaries.decompress(value).expect("the dictionary exists");
                self.compressed.insert(self.newest() + 1);
                return self.apply(by, &Op::Put { key, value });
            }
            Op::AddDictionary { number, content } => {
                if self.dictionaries.add(number, content) {
                    Outcome::Done
                } else {
                    Outcome::TxnInvalid
                }
            }
            Op::Append { key, value } => {
                let value = NewValue::Append(value);
                let lease = NewLease::Keep;
                self.one(by, key, &Step::Put { key, value, lease, previous: false })
            }
            Op::Delete { key } => {
                let keys = KeyRange::key(key);
                self.one(by, key, &Step::Delete { keys, previous: false })
            }
            Op::Transact(ref txn) => return self.transact(by, &txn.steps),
            Op::GrantLease { id, .. } if self.leases.contains_key(&id) => Outcome::LeaseExists,
            Op::GrantLease { id, ttl_s } => {
                let ttl_s = ttl_s.clamp(LEASE_TTL_S_MIN, LEASE_TTL_S_MAX);
                self.leases.insert(id, ttl_s);
                Outcome::LeaseGranted { ttl_s }
            }
            Op::RevokeLease { id } => match self.end_lease(by, id) {
                true => Outcome::Written { revision: self.newest(), existed: true },
                false => Outcome::LeaseUnknown,
            },
            Op::RevokeUnused { id } if !self.leases.contains_key(&id) => Outcome::LeaseUnknown,
            Op::RevokeUnused { id } => {
                let existed = self.keys_of(id).is_empty() && self.end_lease(by, id);
                Outcome::Written { revision: self.newest(), existed }
            }
            Op::Migrate { .. } => unreachable!("no simulated client migrates"),
            Op::Users(ref op) => self.enrol(op),
            Op::Compact { revision } => {
                let oldest = self.oldest_at(u64::MAX);
                let newest = self.newest();
                if revision > newest {
                    Outcome::FutureRevision { newest }
                } else if revision <= oldest && oldest > 1 {
                    Outcome::Compacted { oldest }
                } else {
                    self.compact(by, revision);
                    Outcome::Done
                }
            }
        };
        (outcome, Vec::new())
    }

    /// Applies the creation or redemption of a join token.
    fn enrol(&mut self, op: &MetadataOp) -> Outcome {
        let refusal = match op {
            MetadataOp::CreateJoinToken { digest, join_token } => {
                let until_ms = join_token.until_ms;
                self.tokens.retain(|_, (end_ms, _)| *end_ms + JOIN_TOKEN_TTL_MS > until_ms);
                if self.tokens.len() >= JOIN_TOKENS_MAX {
                    return Outcome::UsersRefused(UsersRefusal::Full);
                }
                self.tokens.entry(*digest).or_insert((until_ms, None));
                return Outcome::Done;
            }
            MetadataOp::Admit { digest, joiner, now_ms } => {
                let mut others = self.tokens.iter().filter(|(other, _)| *other != digest);
                let has_name = |user: &Joiner| user.name == joiner.name;
                let is_taken = others.any(|(_, (_, user))| user.as_ref().is_some_and(has_name));
                match self.tokens.get_mut(digest) {
                    Some((end_ms, user)) if now_ms < end_ms => match user {
                        Some(user) if *user == **joiner => return Outcome::Done,
                        Some(_) => UsersRefusal::JoinTokenTaken,
                        None if is_taken => UsersRefusal::NameTaken,
                        None => {
                            *user = Some((**joiner).clone());
                            return Outcome::Done;
                        }
                    },
                    _ => UsersRefusal::JoinTokenUnknown,
                }
            }
            // The oracle tracks revocations, and they concern no token.
            MetadataOp::RevokeCertificates { .. } => return Outcome::Done,
            other => panic!("no simulated client sends this: {other:?}"),
        };
        Outcome::UsersRefused(refusal)
    }

    /// Applies a single-step transaction, whose outcome is reported as `Written`.
    fn one(&mut self, by: Committed, key: &[u8], step: &Step<'_>) -> Outcome {
        let existed = self.now(key).is_some();
        match self.transact(by, std::slice::from_ref(step)).0 {
            Outcome::Transacted { revision, .. } => Outcome::Written { revision, existed },
            refused => refused,
        }
    }

    /// Revokes a lease and deletes its keys. Returns false if the lease does not exist.
    pub(crate) fn end_lease(&mut self, by: Committed, id: LeaseId) -> bool {
        if self.leases.remove(&id).is_none() {
            return false;
        }
        for key in self.keys_of(id) {
            self.change(&key, None);
        }
        self.finish(by);
        true
    }

    pub(crate) fn compact(&mut self, by: Committed, below: u64) {
        let oldest = below.min(self.newest());
        if oldest > self.oldest_at(u64::MAX) {
            self.compacted.push((by.index, oldest));
        }
    }

    /// Grants the lease that a put creates for its key, unless an earlier step already did.
    pub(crate) fn grant_own(&mut self, id: LeaseId, ttl_s: u64) {
        self.leases.entry(id).or_insert(ttl_s.clamp(LEASE_TTL_S_MIN, LEASE_TTL_S_MAX));
        self.own_leases.insert(id);
    }

    /// The number of leases that are revoked when their last key is deleted.
    pub(crate) fn own_leases(&self) -> usize {
        self.own_leases.len()
    }

    /// Changes a key in the revision in progress.
    pub(crate) fn change(&mut self, key: &[u8], row: Option<Row>) {
        let revision = self.newest() + 1;
        let versions = self.keys.entry(key.to_vec()).or_default();
        let last = versions.last().map_or(0, |(revision, _)| *revision);
        assert!(last < revision, "{key:?} is changed twice in revision {revision}");
        versions.push((revision, row));
        self.changes.push(key.to_vec());
    }

    /// Completes an entry. Returns whether it changed any key, and so created a revision.
    pub(crate) fn finish(&mut self, by: Committed) -> bool {
        let keys = std::mem::take(&mut self.changes);
        let has_changed = !keys.is_empty();
        if has_changed {
            self.revisions.push(RevisionInfo { by, keys });
        }
        for id in std::mem::take(&mut self.own_leases) {
            match self.keys_of(id).is_empty() {
                true => drop(self.leases.remove(&id)),
                false => drop(self.own_leases.insert(id)),
            }
        }
        has_changed
    }

    /// The newest revision.
    pub(crate) fn newest(&self) -> u64 {
        self.revisions.len() as u64 + 1
    }

    /// The newest revision after the entry at `index`.
    pub(crate) fn revision_at(&self, index: u64) -> u64 {
        1 + self.revisions.partition_point(|created| created.by.index <= index) as u64
    }

    /// The oldest readable revision after the entry at `index`.
    pub(crate) fn oldest_at(&self, index: u64) -> u64 {
        let risen = self.compacted.partition_point(|(at, _)| *at <= index);
        risen.checked_sub(1).map_or(1, |position| self.compacted[position].1)
    }

    /// The entry that created a revision. Index 0 for revision 1, which no entry created.
    pub(crate) fn created_by(&self, revision: u64) -> Committed {
        let position = revision.checked_sub(2);
        position.map_or(Committed::default(), |position| self.revisions[position as usize].by)
    }

    /// The TTL of a lease in seconds, if the lease exists.
    pub(crate) fn lease(&self, id: LeaseId) -> Option<u64> {
        self.leases.get(&id).copied()
    }

    /// The keys of a lease, in order.
    pub(crate) fn keys_of(&self, id: LeaseId) -> Vec<Vec<u8>> {
        let has_it = |key: &&Vec<u8>| self.now(key).is_some_and(|row| row.lease == id);
        self.keys.keys().filter(has_it).cloned().collect()
    }

    /// The current state of a key, including changes of the revision in progress.
    pub(crate) fn now(&self, key: &[u8]) -> Option<&Row> {
        self.row_at(key, u64::MAX)
    }

    /// A key at a revision.
    pub(crate) fn row_at(&self, key: &[u8], revision: u64) -> Option<&Row> {
        let versions = self.keys.get(key)?;
        let count = versions.partition_point(|(created, _)| *created <= revision);
        versions[..count].last()?.1.as_ref()
    }

    /// All keys of a range at a revision, in order.
    pub(crate) fn rows_at(&self, range: &KeyRange<'_>, revision: u64) -> Vec<Row> {
        let keys = self.keys.keys().filter(|key| range.contains(key));
        keys.filter_map(|key| self.row_at(key, revision).cloned()).collect()
    }

    /// All versions of a key.
    pub(crate) fn versions(&self, key: &[u8]) -> &[Version] {
        self.keys.get(key).map(Vec::as_slice).unwrap_or_default()
    }

    /// The changes to `range` in `revisions`, in order, as (revision, new row, previous row). The
    /// previous row is omitted if it predates the `oldest` readable revision.
    pub(crate) fn changes(
        &self,
        range: &KeyRange<'_>,
        revisions: RangeInclusive<u64>,
        oldest: u64,
    ) -> Vec<(u64, Option<Row>, Option<Row>)> {
        let mut changes = Vec::new();
        for revision in revisions {
            let created =
                revision.checked_sub(2).and_then(|position| self.revisions.get(position as usize));
            for key in created.into_iter().flat_map(|created| &created.keys) {
                if range.contains(key) {
                    let before = self.row_at(key, revision - 1).filter(|_| revision > oldest);
                    changes.push((revision, self.row_at(key, revision).cloned(), before.cloned()));
                }
            }
        }
        changes
    }

    /// Whether any lease has a TTL of at most `ttl_s`.
    pub(crate) fn has_lease_within(&self, ttl_s: u64) -> bool {
        self.leases.values().any(|own| *own <= ttl_s)
    }
}
