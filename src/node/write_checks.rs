//! Rejects writes that are invalid, or that might not fit into the store, before they are logged.
//!
//! Applying a committed entry cannot fail, so the store must have capacity for the worst case of
//! all pending proposals together.

use super::Node;
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Op};
use crate::proto::lease::LeaseId;
use crate::proto::limits::{KEY_BYTES_MAX, LEASE_TTL_S_MAX, key_is_valid};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::raft::RoleKind;
use crate::store::Range;
use crate::wal::DiskSpace;

/// An upper bound on what writes may add to the store. Even a short append copies the whole value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    value_bytes: u64,
    /// Bytes of store memory, including keys and overhead.
    pub(super) store_bytes: u64,
}

impl Growth {
    pub(super) fn add(&mut self, other: Growth) {
        self.value_bytes += other.value_bytes;
        self.store_bytes += other.store_bytes;
    }

    /// Whether no capacity is reserved.
    pub(super) fn is_none(&self) -> bool {
        *self == Growth::default()
    }

    pub(super) fn remove(&mut self, other: Growth) {
        self.value_bytes -= other.value_bytes;
        self.store_bytes -= other.store_bytes;
    }
}

/// The store capacity that a write needs.
#[derive(Clone, Copy, Debug, Default)]
struct Need {
    growth: Growth,
    /// Whether the write adds data, and is therefore rejected when the store is full.
    adds: bool,
}

impl Need {
    fn and(mut self, other: Need) -> Need {
        self.growth.add(other.growth);
        Need { adds: self.adds || other.adds, ..self }
    }

    /// The capacity needed to delete this many keys.
    fn of_removing(keys: u64) -> Need {
        let store_bytes = WRITE_OVERHEAD_BYTES + keys * TOMBSTONE_BYTES;
        Need { growth: Growth { value_bytes: 0, store_bytes }, adds: false }
    }
}

impl Node {
    /// Validates a command. Returns the store capacity that it may need, and the leases that it may
    /// grant.
    pub(super) fn check_command(
        &mut self,
        bytes: &[u8],
    ) -> Result<(Growth, Vec<LeaseId>), Refusal> {
        let command: Command<'_> =
            proto::decode(bytes, "command").map_err(|error| invalid(&error.to_string()))?;
        if command.is_internal() {
            return Err(invalid("this command is internal to the cluster"));
        }
        self.check_level(&command)?;
        let (Command::Write { op, .. } | Command::WriteOnce { op, .. }) = &command else {
            return Ok(Default::default());
        };
        let grants = match op {
            Op::GrantLease { id, .. } => vec![*id],
            Op::Transact(txn) => txn.own_leases().collect(),
            _ => Vec::new(),
        };
        let need = self.need_of(op)?;
        Ok((self.check_capacity(need)?, grants))
    }

    fn need_of(&self, op: &Op<'_>) -> Result<Need, Refusal> {
        match *op {
            Op::Put { key, value } => self.need_of_put(key, NewValue::Set(value)),
            Op::Append { key, value } => self.need_of_put(key, NewValue::Append(value)),
            Op::Delete { key } => check_key(key).map(|()| Need::of_removing(1)),
            Op::Transact(ref txn) => self.need_of_txn(txn),
            Op::GrantLease { id, ttl_s } => {
                check_lease(id, ttl_s)?;
                Ok(Need { adds: true, ..Need::of_removing(0) })
            }
            Op::RevokeUnused { .. } => Ok(Need::of_removing(0)),
            Op::RevokeLease { id } => Ok(Need::of_removing(self.keys_of(id))),
            Op::Compact { .. } | Op::Users(_) => Ok(Need::default()),
        }
    }

    fn need_of_txn(&self, txn: &Txn<'_>) -> Result<Need, Refusal> {
        let checked = txn.check(self.settings.txn_operations_max);
        checked.map_err(|error| invalid(&error.to_string()))?;
        let rows = self.store.reader();
        let left = self.store.nodes().saturating_mul(VISITS_MAX).saturating_add(VISITS_MIN);
        let mut left = usize::try_from(left).unwrap_or(usize::MAX);
        let mut visit = |keys: &KeyRange<'_>| {
            if keys.to == End::One {
                return Ok(1);
            }
            let mut scan = rows.scan(Range::of(keys), self.store.revision());
            let mut found = 0;
            // Tombstones count as visits too.
            while left > 0 && matches!(scan.next_within(&mut left), Ok(Some(_))) {
                found += 1;
            }
            if left == 0 {
                Err(invalid("the transaction's ranges visit the same keys too often"))
            } else {
                Ok(found)
            }
        };
        // Sum over both branches of each step, as if both ran.
        txn.steps.iter().try_fold(Need::of_removing(0), |need, step| {
            Ok(need.and(match step {
                Step::Put { key, value, lease, .. } => {
                    if let NewLease::Own { id, ttl_s } = *lease {
                        check_lease(id, ttl_s)?;
                    }
                    self.need_of_put(key, *value)?
                }
                Step::Delete { keys, .. } => {
                    Need::of_removing((visit(keys)? + self.proposals.len()) as u64)
                }
                Step::If { compares, .. } => {
                    compares.iter().try_for_each(|compare| visit(&compare.keys).map(drop))?;
                    Need::default()
                }
                Step::Select(_) => Need::default(),
            }))
        })
    }

    fn need_of_put(&self, key: &[u8], value: NewValue<'_>) -> Result<Need, Refusal> {
        check_key(key)?;
        let (kept, added) = match value {
            NewValue::Set(value) => (false, value.len()),
            NewValue::Append(value) => (true, value.len()),
            NewValue::Keep => (true, 0),
        };
        let before = if kept { self.store.value_bytes(key) } else { 0 };
        if before + added > self.settings.value_bytes_max {
            return Err(Refusal::TooLarge { limit: self.settings.value_bytes_max as u64 });
        }
        // Worst case: all pending proposals append to the same key.
        let before = if kept { before as u64 + self.growth.value_bytes } else { 0 };
        let value_bytes = added as u64;
        let store_bytes = before + value_bytes + key.len() as u64 + WRITE_OVERHEAD_BYTES;
        Ok(Need { growth: Growth { value_bytes, store_bytes }, adds: true })
    }

    /// An upper bound on a lease's number of keys after all pending proposals are applied.
    fn keys_of(&self, id: LeaseId) -> u64 {
        let known = self.store.lease(id).map_or(0, |lease| lease.keys.len());
        (known + self.proposals.len()) as u64
    }

    /// Whether the store has no capacity for more data.
    pub(super) fn is_store_full(&self) -> bool {
        let bytes = self.store.bytes();
        bytes > self.arena_bytes_max() || bytes + WRITE_OVERHEAD_BYTES > self.store.capacity()
    }

    /// Checks that there is capacity for the write in addition to all pending proposals.
    fn check_capacity(&mut self, Need { growth, adds }: Need) -> Result<Growth, Refusal> {
        // During a leadership transfer, clients are redirected instead of getting `NoSpace`.
        let stays_leader = self.raft.role() == RoleKind::Leader && self.raft.transferee().is_none();
        let is_full = self.disk_space != DiskSpace::Available && stays_leader;
        if is_full
            && self.leader_transfer.is_due
            && (adds || self.disk_space == DiskSpace::Exhausted)
        {
            return Err(Refusal::BUSY);
        }
        if is_full && self.disk_space == DiskSpace::Exhausted {
            return Err(Refusal::NoSpace);
        }
        if !adds {
            return Ok(growth);
        }
        if !is_full && self.is_store_full() && self.will_free_space() {
            return Err(Refusal::BUSY);
        }
        if is_full || self.is_store_full() {
            return Err(Refusal::NoSpace);
        }
        let capacity = self.store.capacity();
        if self.store.bytes() + growth.store_bytes > capacity {
            return Err(Refusal::NoSpace);
        }
        let store_bytes = self.store.bytes() + self.growth.store_bytes + growth.store_bytes;
        if store_bytes > capacity || self.should_throttle(growth.store_bytes) {
            return Err(Refusal::BUSY);
        }
        Ok(growth)
    }
}

fn check_key(key: &[u8]) -> Result<(), Refusal> {
    match key {
        [] => Err(invalid("the key is empty")),
        key if key_is_valid(key) => Ok(()),
        _ => Err(Refusal::TooLarge { limit: KEY_BYTES_MAX as u64 }),
    }
}

fn check_lease(id: LeaseId, ttl_s: u64) -> Result<(), Refusal> {
    match id {
        LeaseId::NONE => Err(invalid("0 is not a valid lease ID")),
        _ if ttl_s > LEASE_TTL_S_MAX => {
            Err(invalid(&format!("a lease's TTL is limited to {LEASE_TTL_S_MAX} seconds")))
        }
        _ => Ok(()),
    }
}

fn invalid(reason: &str) -> Refusal {
    Refusal::Invalid { reason: reason.to_owned() }
}

/// How often, on average, a transaction's comparisons and deletes may visit each key in the store.
/// Hundreds of visits per key would stall every node.
const VISITS_MAX: u64 = 4;
/// The number of key visits that a transaction is allowed regardless of the store's size.
const VISITS_MIN: u64 = 1 << 20;
/// The memory that a write needs in addition to its key and value: skip list node, tower, version
/// and index entry.
const WRITE_OVERHEAD_BYTES: u64 = 256;
/// The memory that a deletion needs: a version without a value, and its change log entry.
const TOMBSTONE_BYTES: u64 = 48;
