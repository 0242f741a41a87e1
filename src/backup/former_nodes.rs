//! Keeps out the nodes that a cluster or its successor has removed or revoked after a recovery
//! point.
//!
//! A restored cluster blocks no names, and revokes only the node certificates that precede its
//! state. Later removals therefore become revocations, except for a voter of the recovery point
//! that the operator restores. Later revocations apply to such a voter too.

use super::metadata_replay::MetadataReplay;
use crate::proto::users::{ALL_NODES, CertificateOwner, Revocation, Revocations, revocation_of};
use crate::raft::Membership;
use crate::store::ClusterMetadata;

/// Decides which nodes a restore revokes.
#[derive(Default)]
pub(super) struct FormerNodes {
    /// The membership at the recovery point.
    recovered: Membership,
    /// The members of the new cluster. Empty if the restore revokes all old nodes in any case.
    pub(super) members: Vec<String>,
    /// The members at the recovery point and at the end of its timeline.
    names: Vec<String>,
}

impl FormerNodes {
    /// `members` has the names of the new cluster's members, unless they are the recovered voters.
    pub(super) fn new(
        recovered: Membership,
        last: &Membership,
        members: Option<Vec<String>>,
    ) -> FormerNodes {
        let members = members.unwrap_or_else(|| voters_of(&recovered).collect());
        let names = names_of(&recovered).chain(names_of(last)).collect();
        FormerNodes { recovered, members, names }
    }

    /// Whether this voter of the recovery point is a member of the new cluster.
    fn is_restored(&self, name: &String) -> bool {
        self.members.contains(name) && voters_of(&self.recovered).any(|voter| voter == *name)
    }

    /// The node revocations that `metadata` lacks, according to a later state.
    pub(super) fn missing_revocations(
        &self,
        metadata: &ClusterMetadata,
        MetadataReplay { metadata: later, members, .. }: &MetadataReplay,
    ) -> Revocations {
        let mut all = Revocations::clone(&later.enrollment.revocations);
        all.retain(|owner, _| owner.is_node && owner.name != ALL_NODES);
        // A restored or forced cluster revokes the omitted members without naming them.
        for owner in self.names.iter().map(|name| node(name)) {
            if let Some(revocation) = revocation_of(&later.enrollment.revocations, &owner) {
                all.insert(owner, revocation);
            }
        }
        // A name that was blocked at the recovery point may have been added and removed again.
        let has_grown = members.membership.last_id > self.recovered.last_id;
        for name in members.membership.fenced.iter().filter(|name| !self.is_restored(name)) {
            if has_grown || !self.recovered.fenced.contains(name) {
                let owner = node(name);
                let before_ms = all.get(&owner).map_or(0, |it| it.before_ms).max(members.time_ms);
                all.insert(owner, Revocation { before_ms, until_ms: u64::MAX });
            }
        }
        all.retain(|owner, new| {
            let known = revocation_of(&metadata.enrollment.revocations, owner);
            known.map_or(0, |it| it.before_ms) < new.before_ms
        });
        all
    }
}

fn voters_of(membership: &Membership) -> impl Iterator<Item = String> {
    membership.voters.iter().filter_map(|id| membership.name_of(*id)).map(str::to_owned)
}

fn names_of(membership: &Membership) -> impl Iterator<Item = String> {
    membership.members().into_iter().filter_map(|id| membership.name_of(id)).map(str::to_owned)
}

fn node(name: &str) -> CertificateOwner {
    CertificateOwner { is_node: true, name: name.to_owned() }
}
