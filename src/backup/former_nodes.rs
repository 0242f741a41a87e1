//! Keeps out the nodes that a cluster or its successor has removed or revoked after a recovery
//! point.
//!
//! A restored cluster blocks no names, and revokes only the node certificates that precede its
//! state. Later removals therefore become revocations, except for a voter of the recovery point
//! that the operator restores. Later revocations apply to such a voter too.

use crate::proto::users::{ALL_NODES, CertificateOwner, Revocation, Revocations, revocation_of};
use crate::raft::Membership;
use crate::store::ClusterMetadata;

/// A membership, and a time by which it was committed.
#[derive(Clone, Default)]
pub(super) struct DatedMembership {
    pub(super) membership: Membership,
    pub(super) time_ms: u64,
}

/// Decides which nodes a restore revokes.
pub(super) struct FormerNodes {
    /// The membership at the recovery point.
    recovered: Membership,
    /// The voters of that membership that are members of the new cluster.
    restored: Vec<String>,
    /// The members at the recovery point and at the end of its timeline.
    names: Vec<String>,
}

impl FormerNodes {
    /// `members` has the names of the new cluster's members, unless they are the recovered voters.
    pub(super) fn new(
        recovered: Membership,
        last: &Membership,
        members: Option<&[String]>,
    ) -> FormerNodes {
        let voters = recovered.voters.iter().filter_map(|id| recovered.name_of(*id));
        let mut restored: Vec<String> = voters.map(str::to_owned).collect();
        if let Some(members) = members {
            restored.retain(|name| members.contains(name));
        }
        let names = names_of(&recovered).chain(names_of(last)).collect();
        FormerNodes { recovered, restored, names }
    }

    /// Whether this voter of the recovery point is a member of the new cluster.
    pub(super) fn is_restored(&self, name: &String) -> bool {
        self.restored.contains(name)
    }

    /// The node revocations that `metadata` lacks, according to a later state and its `members`.
    pub(super) fn missing_revocations(
        &self,
        metadata: &ClusterMetadata,
        later: &ClusterMetadata,
        members: &DatedMembership,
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

fn names_of(membership: &Membership) -> impl Iterator<Item = String> {
    membership.members().into_iter().filter_map(|id| membership.name_of(id)).map(str::to_owned)
}

fn node(name: &str) -> CertificateOwner {
    CertificateOwner { is_node: true, name: name.to_owned() }
}
