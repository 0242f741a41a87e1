//! Authorizes access to keys through their leases, against the leader's current state.
//!
//! Revoking a lease deletes its keys, and a keep-alive extends their lifetime, so both require
//! write permission for all of them. So does attaching a key, which would otherwise prevent the
//! lease's owner from renewing it.
//!
//! A confined client is also limited to the leases that it has created. An etcd user is not, as in
//! etcd.

use super::ClientIdentity;
use crate::auth::{self, Access, Verb};
use crate::node::Node;
use crate::proto::client::{Denial, Refusal};
use crate::proto::command::{Op, Principal};
use crate::proto::lease::LeaseId;
use crate::proto::txn::{NewLease, Step};
use crate::store::Lease;

/// The leases that a client with key ranges may access.
pub(in crate::node) struct LeaseAccess {
    pub(super) client: Principal,
    pub(super) ranges: auth::Privileges,
}

impl LeaseAccess {
    /// Checks that the client has this access to a lease and all of its keys.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if it does not.
    pub(in crate::node) fn authorize(&self, verb: Verb, lease: &Lease) -> Result<(), Refusal> {
        if self.is_foreign(lease) {
            return Err(Denial::Confined.into());
        }
        authorize_keys(&self.ranges, verb, lease)
    }

    /// Checks that the client may see the TTL of a lease. A confined client may see the TTL of
    /// another client's lease only if it may read one of its keys.
    pub(in crate::node) fn authorize_ttl(&self, lease: &Lease) -> Result<(), Refusal> {
        let reads = |key| auth::authorize(&self.ranges, &[Access::key(Verb::Read, key)]).is_ok();
        if self.is_foreign(lease) && !deciding_keys(&self.ranges, Verb::Read, lease).any(reads) {
            return Err(Denial::Confined.into());
        }
        Ok(())
    }

    fn is_foreign(&self, lease: &Lease) -> bool {
        self.is_confined() && lease.owner().is_some_and(|owner| owner != self.client)
    }

    /// Whether the client may learn the ID of a lease.
    pub(in crate::node) fn lists(&self, lease: &Lease) -> bool {
        let may_be_foreign = lease.owner().is_none() && lease.keys.is_empty();
        !(may_be_foreign && self.is_confined()) && self.authorize(Verb::Read, lease).is_ok()
    }

    fn is_confined(&self) -> bool {
        self.ranges.confinement.is_some()
    }
}

impl Node {
    /// Checks that the client may use the existing leases that `op` revokes or attaches keys to.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if the client may not write to a lease, and `Busy` if an entry that is
    /// not applied yet may have that effect.
    pub(in crate::node) fn authorize_leases(
        &mut self,
        client: &ClientIdentity,
        op: &Op<'_>,
    ) -> Result<(), Refusal> {
        if !self.store.metadata().has_restrictions() {
            return Ok(());
        }
        let revoked = match op {
            Op::RevokeLease { id } | Op::RevokeUnused { id } => Some(*id),
            _ => None,
        };
        let mut ids: Vec<LeaseId> = attachments(op).map(|(id, _)| id).chain(revoked).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let Some(access) = self.lease_access(client) else { return Ok(()) };
        ids.sort_unstable();
        ids.dedup();
        for lease in ids.iter().filter_map(|id| self.store.lease(*id)) {
            access.authorize(Verb::Write, lease)?;
        }
        let is_foreign = |key: &[u8]| match key {
            [] => access.is_confined(),
            key => auth::authorize(&access.ranges, &[Access::key(Verb::Write, key)]).is_err(),
        };
        let mut pending = self.restrictions.attachments();
        if pending.any(|(id, key)| ids.contains(&id) && is_foreign(key)) {
            return Err(Refusal::BUSY);
        }
        Ok(())
    }
}

/// The keys that an operation may attach to leases.
pub(super) fn attachments<'a>(op: &'a Op<'_>) -> impl Iterator<Item = (LeaseId, &'a [u8])> {
    let steps: &'a [Step<'a>] = if let Op::Transact(txn) = op { &txn.steps } else { &[] };
    steps.iter().filter_map(|step| match *step {
        Step::Put { key, lease: NewLease::Attach(id) | NewLease::Own { id, .. }, .. } => {
            Some((id, key))
        }
        _ => None,
    })
}

/// Checks that the principal has this access to all keys of a lease.
fn authorize_keys(privileges: &auth::Privileges, verb: Verb, lease: &Lease) -> Result<(), Refusal> {
    let authorize = |key| auth::authorize(privileges, &[Access::key(verb, key)]);
    deciding_keys(privileges, verb, lease).try_for_each(authorize).map_err(Refusal::from)
}

/// The first key of a lease in each granted range, and in each gap between them. The other keys get
/// the same decisions, and visiting millions of them would hold the event loop.
fn deciding_keys<'a>(
    privileges: &'a auth::Privileges,
    verb: Verb,
    lease: &'a Lease,
) -> impl Iterator<Item = &'a [u8]> {
    let next = move |key: &&[u8]| lease.keys.seek(privileges.next_boundary(verb, key)?);
    std::iter::successors(lease.keys.seek(&[]), next)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::auth::{Permissions, Privileges};
    use crate::proto::range::KeyRange;
    use crate::proto::users::Permission;

    fn lease_of(keys: impl IntoIterator<Item = u8>) -> Lease {
        let keys: Vec<_> = keys.into_iter().map(|key| vec![key]).collect();
        postcard::from_bytes(&postcard::to_vec(&(5_u64, None::<u64>, keys)).unwrap()).unwrap()
    }

    /// Permissions to read these ranges, and to write every second one.
    fn granted(ranges: &[(u8, Option<u8>)]) -> Arc<Permissions> {
        let permissions = ranges.iter().enumerate().map(|(position, (from, to))| {
            let (from, to) = (std::slice::from_ref(from), to.as_ref().map(std::slice::from_ref));
            let keys = KeyRange::between(from, to).into();
            Permission { reads: true, writes: position % 2 == 0, keys }
        });
        Arc::new(Permissions::of(permissions.collect::<Vec<_>>().iter()))
    }

    #[test]
    fn one_key_is_checked_per_granted_range() {
        let user = Some(granted(&[(0, Some(100)), (150, None)]));
        let privileges = Privileges { user, ..Privileges::READ_WRITE };
        let lease = lease_of((10..100).chain(160..250));
        assert!(deciding_keys(&privileges, Verb::Read, &lease).eq([[10], [160]]));
    }

    proptest! {
        #[test]
        fn the_deciding_keys_get_the_same_decisions_as_all_keys(
            keys in prop::collection::vec(0..20_u8, 0..20),
            user in prop::collection::vec((0..20_u8, prop::option::of(0..20_u8)), 0..4),
            confined in prop::collection::vec((0..20_u8, prop::option::of(0..20_u8)), 0..4),
        ) {
            let (user, confinement) = (Some(granted(&user)), Some(granted(&confined)));
            let privileges = Privileges { user, confinement, ..Privileges::READ_WRITE };
            let lease = lease_of(keys);
            for verb in [Verb::Read, Verb::Write] {
                let decide = |key| auth::authorize(&privileges, &[Access::key(verb, key)]);
                let mut all: Vec<_> = lease.keys.iter().map(decide).collect();
                let mut few: Vec<_> =
                    deciding_keys(&privileges, verb, &lease).map(decide).collect();
                all.dedup();
                few.dedup();
                prop_assert_eq!(all, few);
            }
        }
    }
}
