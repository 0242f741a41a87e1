//! Plans a cluster that succeeds another one, after a restore or a forced recovery.
//!
//! # Invariants
//!
//! - Each successor has a random origin, so no other cluster's node can vote in it or replicate to
//!   it, even with a certificate from the same CA.
//! - The first revision comes from the clock ([`first_revision`]), so none is reused.

use std::collections::BTreeMap;
use std::time::SystemTime;

use crate::node::NewCluster;
use crate::pki;
use crate::proto::revision_clock::first_revision;
use crate::proto::users::{
    ALL_NODES, CertificateOwner, Revocation, Revocations, all_nodes_before_ms,
};
use crate::raft::NodeId;
use crate::random;
use crate::server::{Error, Settings, load_credentials, own_member};
use crate::store::Rebase;
use crate::store::snapshot::Preview;
use crate::unix_time::unix_us;

/// What a successor does with the node certificates that its CA has already issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldNodes {
    /// Revokes them, except the initial members' certificates, so that no old node can join.
    Revoke,
    /// Accepts them, because the CA is new or is managed elsewhere.
    KeepCertificates,
}

/// Plans a cluster of `nodes` that starts from the state `old`.
///
/// # Errors
/// If a node's certificate is unusable.
pub(super) fn plan_successor(
    nodes: &[Settings],
    old: &Preview,
    old_nodes: OldNodes,
) -> Result<NewCluster, Error> {
    let now_us = unix_us(SystemTime::now());
    let now_ms = now_us / 1000;
    let origin = u128::from_le_bytes(random::bytes());
    let mut new = NewCluster {
        members: BTreeMap::new(),
        origin: origin.to_le_bytes(),
        last_member_id: old.membership.last_id,
        rebase: Rebase { now_ms: Some(now_ms), ..Rebase::to(first_revision(old.revision, now_us)) },
    };
    let all_ms = all_nodes_before_ms(&old.metadata.enrollment.revocations, now_ms);
    let mut revocations = Revocations::new();
    for settings in nodes {
        let credentials = load_credentials(settings)?;
        new.members.insert(NodeId(own_member(settings)?.id), settings.name.clone());
        new.rebase.keeps_ca = old.cluster == pki::cluster_id(&credentials.identity().cluster);
        let until_ms = credentials.revocation_end_ms();
        let own_ms = credentials.certificate().earliest_issue_ms();
        for (name, before_ms) in [(ALL_NODES, all_ms), (&*settings.name, own_ms)] {
            let owner = CertificateOwner { is_node: true, name: name.to_owned() };
            revocations.insert(owner, Revocation { before_ms, until_ms });
        }
    }
    if old_nodes == OldNodes::Revoke {
        new.rebase.revocations = revocations;
    }
    Ok(new)
}
