//! The replicated lease table: the TTL and the attached keys of each lease.
//!
//! Commands grant, revoke and expire leases, and each write moves its key from the old lease to the
//! new one, so a key is always attached to the lease of its newest version.
//!
//! This module reads no clock. The leader times the leases, and learns from
//! [`Leases::take_changed`] which ones were granted, renewed or removed. A lease's remaining time
//! is replicated only occasionally ([`Leases::checkpoint_ttl`]); without such a record, the lease
//! is assumed to have its full TTL left.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::expiries::DeletedLeases;
use super::lease_keys::Keys;
use super::slice::{Slice, Unfinished};
use crate::proto::command::{Level, Outcome, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::level::leases_max;
use crate::proto::limits::{LEASE_CHECKPOINT_MS, LEASE_TTL_S_MAX, LEASE_TTL_S_MIN};

#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    /// The leases by ID. Checkpoints clone the map and share the leases copy-on-write.
    all: BTreeMap<LeaseId, Arc<Lease>>,
    /// The number of keys attached to any lease; `key_bytes` is their total length.
    keys: u64,
    key_bytes: u64,
    changed: Vec<LeaseId>,
    /// Leases created by a put that lost their last key in the current command, pending removal.
    abandoned: Vec<LeaseId>,
    pub(crate) deleted: DeletedLeases,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The TTL in seconds. Each keep-alive resets the remaining time to this value.
    pub ttl_s: u64,
    /// The last replicated remaining time in milliseconds, or `None` if none was recorded since the
    /// lease was granted or renewed.
    pub left_ms: Option<u64>,
    pub keys: Keys,
    /// Whether the lease was created implicitly by a put and is removed with its last key.
    /// Snapshots list implicit leases in a separate section.
    #[serde(skip)]
    pub is_implicit: bool,
    /// The client that created the lease. Snapshots list the owners in a separate section.
    #[serde(skip)]
    owner: Option<NonZeroU64>,
    /// The log time at which an implicit lease expires unless it is renewed; 0 if unknown.
    /// Snapshots list the times in a separate section.
    #[serde(skip)]
    expires_ms: u64,
}

impl Lease {
    /// The client that created the lease; `None` if it was imported or predates feature level 10.
    pub fn owner(&self) -> Option<Principal> {
        self.owner.map(|owner| Principal(owner.get()))
    }

    /// An upper bound on the lease's remaining time, in milliseconds.
    pub fn left_ms(&self) -> u64 {
        self.left_ms.unwrap_or(self.ttl_s * 1000)
    }
}

impl Leases {
    /// Creates a lease, clamping its TTL to the allowed range.
    pub(crate) fn grant(
        &mut self,
        id: LeaseId,
        ttl_s: u64,
        owner: Option<Principal>,
        level: Level,
    ) -> Outcome {
        match self.check_new(id, level) {
            Ok(()) => Outcome::LeaseGranted { ttl_s: self.insert(id, ttl_s, false, owner).ttl_s },
            Err(refused) => refused,
        }
    }

    /// Checks that a lease with this ID can be created.
    pub(crate) fn check_new(&self, id: LeaseId, level: Level) -> Result<(), Outcome> {
        match id {
            LeaseId::NONE => Err(Outcome::LeaseUnknown),
            id if self.all.contains_key(&id) => Err(Outcome::LeaseExists),
            _ if self.all.len() >= leases_max(level) => Err(Outcome::LeasesFull),
            _ => Ok(()),
        }
    }

    /// Creates the lease for a put with a TTL, unless an earlier step of the transaction already
    /// did. The lease limit is checked before the first step, so one transaction may exceed it.
    /// `now_ms` is `None` below the feature level that records expiries.
    pub(crate) fn grant_implicit(
        &mut self,
        id: LeaseId,
        ttl_s: u64,
        owner: Option<Principal>,
        now_ms: Option<u64>,
    ) {
        if !self.all.contains_key(&id) {
            let lease = self.insert(id, ttl_s, true, owner);
            lease.expires_ms = now_ms.map_or(0, |now_ms| now_ms + lease.ttl_s * 1000);
        }
    }

    /// Keeps the expiry of an implicit lease whose last key has just been deleted at `revision`.
    pub(crate) fn on_key_deleted(&mut self, id: LeaseId, revision: Revision, now_ms: u64) {
        let Some(lease) = self.all.get(&id).filter(|_| self.abandoned.last() == Some(&id)) else {
            return;
        };
        // Most keep-alives are not logged, but the remaining time is, at regular intervals.
        let renewed_ms = (now_ms + lease.left_ms()).saturating_sub(LEASE_CHECKPOINT_MS);
        let expires_ms = lease.expires_ms.max(renewed_ms);
        if expires_ms > now_ms {
            self.deleted.insert(id, revision, expires_ms);
        }
    }

    fn insert(
        &mut self,
        id: LeaseId,
        ttl_s: u64,
        is_implicit: bool,
        owner: Option<Principal>,
    ) -> &mut Lease {
        let ttl_s = ttl_s.clamp(LEASE_TTL_S_MIN, LEASE_TTL_S_MAX);
        let owner = owner.and_then(|owner| NonZeroU64::new(owner.0));
        let keys = Keys::default();
        let lease = Lease { ttl_s, left_ms: None, keys, is_implicit, owner, expires_ms: 0 };
        self.changed.push(id);
        Arc::make_mut(self.all.entry(id).insert_entry(Arc::new(lease)).into_mut())
    }

    /// Creates a lease, or replaces the TTL of an existing one and makes it explicit.
    pub(crate) fn set(&mut self, id: LeaseId, ttl_s: u64) {
        let Some(lease) = self.all.get_mut(&id) else {
            self.insert(id, ttl_s, false, None);
            return;
        };
        let ttl_s = ttl_s.clamp(LEASE_TTL_S_MIN, LEASE_TTL_S_MAX);
        if lease.ttl_s != ttl_s || lease.is_implicit {
            let lease = Arc::make_mut(lease);
            (lease.ttl_s, lease.is_implicit) = (ttl_s, false);
            self.changed.push(id);
        }
    }

    /// Removes a lease if it has no keys, and otherwise makes it implicit.
    pub(crate) fn remove_with_last_key(&mut self, id: LeaseId) {
        match self.all.get_mut(&id) {
            Some(lease) if !lease.keys.is_empty() => Arc::make_mut(lease).is_implicit = true,
            Some(_) | None => drop(self.remove(id)),
        }
    }

    /// Removes a lease and returns its keys.
    pub(crate) fn remove(&mut self, id: LeaseId) -> Option<Keys> {
        let lease = self.all.remove(&id)?;
        self.changed.push(id);
        self.keys -= lease.keys.len() as u64;
        self.key_bytes -= bytes_of(&lease.keys);
        Some(Arc::unwrap_or_clone(lease).keys)
    }

    /// Detaches the smallest key of a lease, and returns it.
    pub(crate) fn pop_key(&mut self, id: LeaseId) -> Option<Box<[u8]>> {
        let key = Arc::make_mut(self.all.get_mut(&id)?).keys.pop_first()?;
        self.keys -= 1;
        self.key_bytes -= key.len() as u64;
        Some(key)
    }

    /// Records the lease's remaining time.
    pub(crate) fn checkpoint_ttl(&mut self, id: LeaseId, left_ms: u64) {
        if let Some(lease) = self.all.get_mut(&id) {
            Arc::make_mut(lease).left_ms = Some(left_ms);
        }
    }

    /// Resets the lease's remaining time to its full TTL.
    pub(crate) fn renew(&mut self, id: LeaseId) -> Outcome {
        let Some(lease) = self.all.get_mut(&id) else { return Outcome::LeaseUnknown };
        let lease = Arc::make_mut(lease);
        lease.left_ms = None;
        self.changed.push(id);
        Outcome::LeaseGranted { ttl_s: lease.ttl_s }
    }

    /// Detaches `key` from the lease `from` and attaches it to the lease `to`.
    #[inline]
    pub(crate) fn move_key(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        // The removal of a lease detaches each key before it deletes the key.
        if let Some(lease) = self.all.get_mut(&from)
            && Arc::make_mut(lease).keys.remove(key)
        {
            self.keys -= 1;
            self.key_bytes -= key.len() as u64;
            if lease.is_implicit && lease.keys.is_empty() {
                self.abandoned.push(from);
            }
        }
        if to.is_some() {
            let lease = self.all.get_mut(&to).expect("keys are attached only to existing leases");
            Arc::make_mut(lease).keys.insert(key);
            self.keys += 1;
            self.key_bytes += key.len() as u64;
        }
    }

    /// Removes the implicit leases that have no keys left. Called at the end of a revision.
    #[inline]
    pub(crate) fn remove_abandoned(&mut self, slice: &mut Slice) -> Result<(), Unfinished> {
        while let Some(&id) = self.abandoned.last() {
            slice.check()?;
            self.abandoned.pop();
            if self.all.get(&id).is_some_and(|lease| lease.keys.is_empty()) {
                self.remove(id);
            }
            slice.charge(0);
        }
        Ok(())
    }

    /// Like [`Leases::remove_abandoned`], after a write to a single key or outside the event loop.
    #[inline]
    pub(crate) fn remove_all_abandoned(&mut self) {
        self.remove_abandoned(&mut { Slice::UNLIMITED }).expect("the slice is unlimited");
    }

    pub(crate) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.all.get(&id).map(|lease| &**lease)
    }

    /// Iterates over the leases with IDs greater than `id`, in ID order.
    pub(crate) fn after(&self, id: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.all.range((Excluded(id), Unbounded)).map(|(id, lease)| (*id, &**lease))
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// An upper bound on the memory used by the lease table.
    pub(crate) fn bytes(&self) -> u64 {
        let keys = self.keys * KEY_BYTES + self.key_bytes;
        self.all.len() as u64 * LEASE_BYTES + keys + self.deleted.bytes()
    }

    /// Returns the leases that were granted, renewed or removed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<LeaseId> {
        std::mem::take(&mut self.changed)
    }

    /// Encodes the leases for a snapshot. All nodes produce the same bytes at the same index.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let all: Vec<(LeaseId, &Lease)> = self.after(LeaseId::NONE).collect();
        postcard::to_vec(&all).expect("serializing to memory cannot fail")
    }

    /// Encodes the IDs of the implicit leases for their snapshot section; `None` if there are none.
    pub(crate) fn encode_implicit(&self) -> Option<Vec<u8>> {
        let implicit = self.after(LeaseId::NONE).filter(|(_, lease)| lease.is_implicit);
        let implicit: Vec<LeaseId> = implicit.map(|(id, _)| id).collect();
        let encode = || postcard::to_vec(&implicit).expect("serializing to memory cannot fail");
        (!implicit.is_empty()).then(encode)
    }

    /// Encodes the owner of each lease, in ID order; `None` if no lease has an owner.
    pub(crate) fn encode_owners(&self) -> Option<Vec<u8>> {
        let owners: Vec<_> = self.all.values().map(|lease| lease.owner).collect();
        let encode = || postcard::to_vec(&owners).expect("serializing to memory cannot fail");
        owners.iter().any(Option::is_some).then(encode)
    }

    /// Loads the output of [`Leases::encode_owners`]. Returns `None` if it is invalid.
    pub(crate) fn decode_owners(&mut self, bytes: &[u8]) -> Option<()> {
        let owners: Vec<Option<NonZeroU64>> = crate::proto::decode(bytes, "lease owners").ok()?;
        for (lease, owner) in self.all.values_mut().zip(&owners) {
            Arc::make_mut(lease).owner = *owner;
        }
        (owners.len() == self.all.len()).then_some(())
    }

    /// Encodes the expiry of each lease, in ID order, and the deleted leases; `None` if no expiry
    /// is known.
    pub(crate) fn encode_expiries(&self) -> Option<Vec<u8>> {
        let expiries: Vec<u64> = self.all.values().map(|lease| lease.expires_ms).collect();
        let has_any = !self.deleted.is_empty() || expiries.iter().any(|time_ms| *time_ms > 0);
        let both = (expiries, &self.deleted);
        has_any.then(|| postcard::to_vec(&both).expect("serializing to memory cannot fail"))
    }

    /// Loads the output of [`Leases::encode_expiries`]. Returns `None` if it is invalid.
    pub(crate) fn decode_expiries(&mut self, bytes: &[u8]) -> Option<()> {
        let (expiries, deleted): (Vec<u64>, _) = crate::proto::decode(bytes, "expiries").ok()?;
        for (lease, expires_ms) in self.all.values_mut().zip(&expiries) {
            Arc::make_mut(lease).expires_ms = *expires_ms;
        }
        self.deleted = deleted;
        (expiries.len() == self.all.len()).then_some(())
    }

    /// Decodes the output of [`Leases::encode`] and [`Leases::encode_implicit`]. Returns `None` if
    /// the input is invalid.
    pub(crate) fn decode(bytes: &[u8], implicit: Option<&[u8]>) -> Option<Leases> {
        let mut leases = Leases::decode_all(bytes)?;
        if let Some(implicit) = implicit {
            let (implicit, rest) = postcard::take_from_bytes::<Vec<LeaseId>>(implicit).ok()?;
            for id in implicit {
                Arc::make_mut(leases.all.get_mut(&id)?).is_implicit = true;
            }
            rest.is_empty().then_some(())?;
        }
        Some(leases)
    }

    fn decode_all(bytes: &[u8]) -> Option<Leases> {
        let (all, rest) = postcard::take_from_bytes::<Vec<(LeaseId, Lease)>>(bytes).ok()?;
        let mut leases = Leases::default();
        let mut last = LeaseId::NONE;
        for (id, lease) in all {
            if id <= last {
                return None;
            }
            last = id;
            leases.keys += lease.keys.len() as u64;
            leases.key_bytes += bytes_of(&lease.keys);
            leases.all.insert(id, Arc::new(lease));
        }
        rest.is_empty().then_some(leases)
    }
}

fn bytes_of(keys: &Keys) -> u64 {
    keys.iter().map(|key| key.len() as u64).sum()
}

/// An upper bound on the memory per lease, excluding its keys: its entries in the store's tables
/// and in the leader's.
const LEASE_BYTES: u64 = 224;
/// An upper bound on the overhead of one key in a lease's key set.
const KEY_BYTES: u64 = 48;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_leases_is_limited_only_below_the_feature_level() {
        let mut leases = Leases::default();
        for id in 1..=leases_max(Level(12)) as u64 {
            leases.insert(LeaseId(id), 60, false, None);
        }
        let mut grant = |level| leases.grant(LeaseId(u64::MAX), 60, None, Level(level));
        assert_eq!(grant(12), Outcome::LeasesFull);
        assert_eq!(grant(13), Outcome::LeaseGranted { ttl_s: 60 });
    }
}
