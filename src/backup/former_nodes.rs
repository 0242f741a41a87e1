//! Keeps out the nodes that a cluster has removed or revoked after a recovery point.
//!
//! A restored cluster blocks no names, and revokes only the node certificates that precede its
//! state. Later removals therefore become revocations. The voters of the recovery point are exempt,
//! because the operator restores them.

use std::sync::Arc;

use crate::proto::users::{ALL_NODES, CertificateOwner, Revocation, Revocations, revocation_of};
use crate::raft::Membership;
use crate::store::ClusterMetadata;

/// A membership, and a time by which it was committed.
#[derive(Default)]
pub(super) struct DatedMembership {
    pub(super) membership: Membership,
    pub(super) time_ms: u64,
}

/// Adds revocations to the `metadata` of a recovery point, whose members are `recovered`.
pub(super) fn revoke(
    metadata: &mut ClusterMetadata,
    recovered: &Membership,
    latest: &DatedMembership,
    latest_revocations: &Revocations,
) {
    let mut later = latest_revocations.clone();
    // A name that was blocked at the recovery point may have been added and removed again.
    let has_grown = latest.membership.last_id > recovered.last_id;
    for name in &latest.membership.fenced {
        if has_grown || !recovered.fenced.contains(name) {
            let owner = CertificateOwner { is_node: true, name: name.clone() };
            let before_ms = later.get(&owner).map_or(0, |it| it.before_ms).max(latest.time_ms);
            later.insert(owner, Revocation { before_ms, until_ms: u64::MAX });
        }
    }
    let is_voter =
        |name: &str| recovered.voters.iter().any(|id| recovered.name_of(*id) == Some(name));
    later.retain(|owner, _| owner.is_node && owner.name != ALL_NODES && !is_voter(&owner.name));
    let known = Arc::make_mut(&mut metadata.enrollment.revocations);
    for (owner, new) in later {
        if revocation_of(known, &owner).is_none_or(|old| old.before_ms < new.before_ms) {
            known.insert(owner, new);
        }
    }
}
