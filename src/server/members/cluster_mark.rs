//! Fingerprints that let clients and joining nodes distinguish clusters that share a CA.
//!
//! A [`ClusterFingerprint`] is derived from the committed membership. It contains only digests, because
//! data directory IDs are disclosed only to other nodes.

use aws_lc_rs::digest::{SHA256, digest};
use serde::Serialize;

use crate::node::Admission;
use crate::proto;
use crate::proto::client::ClusterFingerprint;
use crate::raft::{DataId, NodeId};
use crate::server::Membership;

impl Membership {
    /// The fingerprint of this node's cluster; empty until the node's member ID is bound to it.
    pub fn mark(&self) -> ClusterFingerprint {
        let admission = self.admission.borrow().clone();
        if admission.is_bound() { mark_of(&admission) } else { ClusterFingerprint::default() }
    }
}

/// The fingerprint for this membership. It has no bindings until the cluster is bootstrapped.
pub(crate) fn mark_of(admission: &Admission) -> ClusterFingerprint {
    let members = &admission.committed().membership;
    let bootstrap = admission.bootstrap().map_or(0, |bootstrap| short_digest(bootstrap).max(1));
    let bindings = members.data.iter().map(|(id, data)| binding(id, data)).collect();
    ClusterFingerprint { bootstrap, bindings }
}

/// A member's ID, and the digest of its binding to a data directory.
pub(crate) fn binding(id: &NodeId, data: &DataId) -> (u64, u64) {
    (id.0, short_digest(&(id, data)))
}

/// Hashes the encoding used in the Raft log, which is stable across versions.
fn short_digest(value: &impl Serialize) -> u64 {
    let mut bytes = Vec::new();
    proto::encode(value, &mut bytes);
    let digest = digest(&SHA256, &bytes);
    u64::from_le_bytes(*digest.as_ref().first_chunk().expect("the digest has at least 8 bytes"))
}
