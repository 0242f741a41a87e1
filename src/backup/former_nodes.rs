//! Keeps out the nodes that a cluster or its successor has removed or revoked after a recovery
//! point.
//!
//! A restored cluster blocks no names, and revokes only the node certificates that precede its
//! state. Later removals therefore become revocations. A voter of the recovery point is exempt if
//! the operator restores it.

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

/// Decides which nodes a restore revokes.
pub(super) struct FormerNodes {
    /// The membership at the recovery point.
    recovered: Membership,
    exempt: Vec<String>,
}

impl FormerNodes {
    /// `restored` has the names of the new cluster's members, unless they are the recovered voters.
    pub(super) fn new(recovered: Membership, restored: Option<&[String]>) -> FormerNodes {
        let voters = recovered.voters.iter().filter_map(|id| recovered.name_of(*id));
        let mut exempt: Vec<String> = voters.map(str::to_owned).collect();
        if let Some(restored) = restored {
            exempt.retain(|name| restored.contains(name));
        }
        FormerNodes { recovered, exempt }
    }

    /// Adds the removals and node revocations of a later state to the recovered `metadata`.
    pub(super) fn revoke(
        &self,
        metadata: &mut ClusterMetadata,
        latest: &DatedMembership,
        latest_metadata: &ClusterMetadata,
    ) {
        let mut later = Revocations::clone(&latest_metadata.enrollment.revocations);
        // A name that was blocked at the recovery point may have been added and removed again.
        let has_grown = latest.membership.last_id > self.recovered.last_id;
        for name in &latest.membership.fenced {
            if has_grown || !self.recovered.fenced.contains(name) {
                let owner = CertificateOwner { is_node: true, name: name.clone() };
                let before_ms = later.get(&owner).map_or(0, |it| it.before_ms).max(latest.time_ms);
                later.insert(owner, Revocation { before_ms, until_ms: u64::MAX });
            }
        }
        later.retain(|owner, _| {
            owner.is_node && owner.name != ALL_NODES && !self.exempt.contains(&owner.name)
        });
        let known = Arc::make_mut(&mut metadata.enrollment.revocations);
        for (owner, new) in later {
            if revocation_of(known, &owner).map_or(0, |old| old.before_ms) < new.before_ms {
                known.insert(owner, new);
            }
        }
    }
}
