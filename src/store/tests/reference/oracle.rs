//! A reference model of the store, following `docs/model.md`. It shares no code with the store.

use std::collections::{BTreeMap, VecDeque};

use crate::proto::command::{Command, Op, Outcome};
use crate::proto::limits::{LEASE_TTL_S_MAX, LEASE_TTL_S_MIN};
use crate::proto::range::{End, KeyRange};

pub(super) type Key = Vec<u8>;
pub(super) type State = BTreeMap<Key, Value>;

/// A value and its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) bytes: Vec<u8>,
    pub(super) revision: u64,
    pub(super) created: u64,
    pub(super) version: u64,
    pub(super) lease: u64,
}

/// A lease. Its keys are found through the lease ID in each value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) ttl_s: u64,
    pub(super) left_ms: Option<u64>,
    /// Whether the lease is implicit, and so is removed with its last key.
    pub(super) is_implicit: bool,
}

/// A put or deletion of one key.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) revision: u64,
    pub(super) key: Key,
    pub(super) prev_value: Option<Value>,
    pub(super) value: Option<Value>,
}

pub(super) struct Oracle {
    pub(super) keys: State,
    pub(super) leases: BTreeMap<u64, Lease>,
    pub(super) revision: u64,
    pub(super) oldest: u64,
    /// The changes of all readable revisions.
    pub(super) changes: VecDeque<Change>,
}

impl Oracle {
    pub(super) fn new() -> Oracle {
        let (keys, leases, changes) = Default::default();
        Oracle { keys, leases, revision: 1, oldest: 1, changes }
    }

    /// Applies a command to the model. Transactions are handled in `transact`.
    pub(super) fn apply(&mut self, command: &Command<'_>) -> Outcome {
        match command {
            Command::Write { op, .. } => return self.write(op),
            Command::Compact { below } => self.compact((*below).min(self.revision)),
            Command::ExpireLeases { ids } => ids.iter().for_each(|id| _ = self.end_lease(id.0)),
            Command::CheckpointLeases { left_ms } => {
                for (id, left_ms) in left_ms {
                    self.leases.entry(id.0).and_modify(|lease| lease.left_ms = Some(*left_ms));
                }
            }
            Command::RenewLease { id } => {
                let Some(lease) = self.leases.get_mut(&id.0) else { return Outcome::LeaseUnknown };
                lease.left_ms = None;
                return Outcome::LeaseGranted { ttl_s: lease.ttl_s };
            }
            other => panic!("the generator does not produce this command: {other:?}"),
        }
        Outcome::Done
    }

    fn write(&mut self, op: &Op<'_>) -> Outcome {
        match *op {
            Op::Put { key: [], .. } | Op::Append { key: [], .. } | Op::Delete { key: [] } => {
                Outcome::KeyInvalid
            }
            Op::Put { key, value } => self.written(|oracle| oracle.set(key, value.to_vec(), 0)),
            Op::Append { key, value } => self.written(|oracle| {
                let Value { mut bytes, lease, .. } =
                    oracle.keys.get(key).cloned().unwrap_or_default();
                bytes.extend(value);
                oracle.set(key, bytes, lease)
            }),
            Op::Delete { key } => self.written(|oracle| oracle.remove(key)),
            Op::GrantLease { id, .. } if id.0 == 0 => Outcome::LeaseUnknown,
            Op::GrantLease { id, .. } if self.leases.contains_key(&id.0) => Outcome::LeaseExists,
            Op::GrantLease { id, ttl_s } => {
                let ttl_s = ttl_s.clamp(LEASE_TTL_S_MIN, LEASE_TTL_S_MAX);
                self.leases.insert(id.0, Lease { ttl_s, left_ms: None, is_implicit: false });
                Outcome::LeaseGranted { ttl_s }
            }
            Op::RevokeLease { id } => {
                if self.end_lease(id.0) {
                    Outcome::Written { revision: self.revision, existed: true }
                } else {
                    Outcome::LeaseUnknown
                }
            }
            Op::RevokeUnused { id } if !self.leases.contains_key(&id.0) => Outcome::LeaseUnknown,
            Op::RevokeUnused { id } => {
                let existed = self.keys_of(id.0).is_empty() && self.end_lease(id.0);
                Outcome::Written { revision: self.revision, existed }
            }
            Op::Compact { revision } if revision > self.revision => {
                Outcome::FutureRevision { newest: self.revision }
            }
            Op::Compact { revision } if self.oldest > 1 && revision <= self.oldest => {
                Outcome::Compacted { oldest: self.oldest }
            }
            Op::Compact { revision } => {
                self.compact(revision);
                Outcome::Done
            }
            Op::Transact(_) => panic!("transactions are applied from their trees"),
            Op::PutCompressed { .. } | Op::AddDictionary { .. } => unreachable!("see `compressed`"),
            Op::Migrate { .. } => panic!("migrations are tested separately"),
            Op::Users(_) => panic!("users are tested separately"),
        }
    }

    fn written(&mut self, write: impl FnOnce(&mut Oracle) -> bool) -> Outcome {
        let existed = write(self);
        self.end_of_write();
        Outcome::Written { revision: self.revision, existed }
    }

    /// Finishes a write: advances the revision if a key changed, and drops empty implicit leases.
    pub(super) fn end_of_write(&mut self) -> bool {
        let has_changed = self.changes.back().is_some_and(|last| last.revision > self.revision);
        self.revision += u64::from(has_changed);
        let own = self.leases.iter().filter(|(_, lease)| lease.is_implicit).map(|(&id, _)| id);
        let over: Vec<u64> = own.filter(|&id| self.keys_of(id).is_empty()).collect();
        over.iter().for_each(|id| _ = self.leases.remove(id));
        has_changed
    }

    /// Sets a key and returns whether it existed.
    pub(super) fn set(&mut self, key: &[u8], bytes: Vec<u8>, lease: u64) -> bool {
        let revision = self.revision + 1;
        let before = self.keys.get(key).cloned();
        let (created, version) =
            before.as_ref().map_or((revision, 1), |old| (old.created, old.version + 1));
        let now = Value { bytes, revision, created, version, lease };
        self.keys.insert(key.to_vec(), now.clone());
        let existed = before.is_some();
        self.changes.push_back(Change {
            revision,
            key: key.to_vec(),
            prev_value: before,
            value: Some(now),
        });
        existed
    }

    /// Deletes a key and returns whether it existed.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let before = self.keys.remove(key);
        let existed = before.is_some();
        if existed {
            let revision = self.revision + 1;
            let key = key.to_vec();
            self.changes.push_back(Change { revision, key, prev_value: before, value: None });
        }
        existed
    }

    fn end_lease(&mut self, id: u64) -> bool {
        let existed = self.leases.remove(&id).is_some();
        if existed {
            self.keys_of(id).iter().for_each(|key| _ = self.remove(key));
            self.end_of_write();
        }
        existed
    }

    pub(super) fn keys_of(&self, lease: u64) -> Vec<Key> {
        let own = self.keys.iter().filter(|(_, value)| value.lease == lease);
        own.map(|(key, _)| key.clone()).collect()
    }

    fn compact(&mut self, below: u64) {
        self.oldest = self.oldest.max(below);
        while self.changes.front().is_some_and(|change| change.revision < self.oldest) {
            self.changes.pop_front();
        }
    }

    /// The state of all keys at a readable revision.
    pub(super) fn keys_at(&self, revision: u64) -> State {
        let mut keys = self.keys.clone();
        for change in self.changes.iter().rev().take_while(|change| change.revision > revision) {
            match &change.prev_value {
                Some(before) => drop(keys.insert(change.key.clone(), before.clone())),
                None => drop(keys.remove(&change.key)),
            }
        }
        keys
    }
}

pub(super) fn has(range: &KeyRange<'_>, key: &[u8]) -> bool {
    key >= range.from
        && match range.to {
            End::One => key == range.from,
            End::Before(end) => key < end,
            End::Open => true,
        }
}
