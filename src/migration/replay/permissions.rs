//! Authorizes a request as etcd does when it applies the entry.

use super::{CHECKS_TRANSACTION_PUTS, Replay, Version};
use crate::migration::records::{READ, WRITE, allows};
use crate::migration::requests::{Header, Operation, operations};
use crate::proto::lease::LeaseId;

/// A bound of a half-open key range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Bound {
    Key(Vec<u8>),
    Infinite,
}

impl Replay {
    pub(super) fn is_admin(&self, header: &Header) -> bool {
        !self.accounts.has_auth || self.accounts.is_root(&header.user)
    }

    /// A transaction needs the permissions for both of its branches.
    pub(super) fn permits(
        &self,
        header: &Header,
        operation: &Operation,
        is_in_txn: bool,
        version: Version,
    ) -> bool {
        let reads = |key: &[u8], end: &[u8]| self.permits_range(header, READ, key, end);
        let writes = |key: &[u8], end: &[u8]| self.permits_range(header, WRITE, key, end);
        match operation {
            Operation::RequestRange(range) => reads(&range.key, &range.range_end),
            Operation::RequestPut(put) if is_in_txn && version < CHECKS_TRANSACTION_PUTS => {
                writes(&put.key, &[])
            }
            Operation::RequestPut(put) => {
                writes(&put.key, &[])
                    && (!put.prev_kv || reads(&put.key, &[]))
                    && self.permits_lease(header, LeaseId(put.lease.cast_unsigned()))
            }
            Operation::RequestDeleteRange(it) => {
                writes(&it.key, &it.range_end) && (!it.prev_kv || reads(&it.key, &it.range_end))
            }
            Operation::RequestTxn(txn) => {
                txn.compare.iter().all(|it| reads(&it.key, &it.range_end))
                    && operations(txn).all(|it| self.permits(header, it, true, version))
            }
        }
    }

    /// Using a lease needs write permission for all of its keys.
    pub(super) fn permits_lease(&self, header: &Header, id: LeaseId) -> bool {
        let mut keys = self.builder.import.lease_keys(id).into_iter().flat_map(|keys| keys.iter());
        self.is_admin(header) || keys.all(|key| self.permits_range(header, WRITE, key, &[]))
    }

    fn permits_range(&self, header: &Header, kind: i32, key: &[u8], end: &[u8]) -> bool {
        let accounts = &self.accounts;
        if accounts.has_auth && header.auth_revision < accounts.revision {
            return false;
        }
        if self.is_admin(header) {
            return true;
        }
        let (start, end) = bounds(key, end);
        let roles = accounts.users.get(&header.user).into_iter().flat_map(|user| &user.roles);
        let all = roles.filter_map(|role| accounts.roles.get(role)).flatten();
        let granted = all.filter(|it| allows(it, kind)).map(|it| bounds(&it.key, &it.range_end));
        let mut overlapping: Vec<_> = granted.filter(|it| it.0 < end && start < it.1).collect();
        overlapping.sort();
        let mut covered = start;
        !overlapping.is_empty()
            && overlapping.into_iter().all(|(from, to)| {
                let is_adjacent = from <= covered;
                covered = to.max(covered.clone());
                is_adjacent
            })
            && covered >= end
    }
}

fn bounds(key: &[u8], end: &[u8]) -> (Bound, Bound) {
    let end = match end {
        [] => Bound::Key([key, &[0]].concat()),
        [0] => Bound::Infinite,
        end => Bound::Key(end.to_vec()),
    };
    (Bound::Key(key.to_vec()), end)
}
