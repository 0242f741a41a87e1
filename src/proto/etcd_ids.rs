//! The IDs that etcd has assigned to a cluster and its initial members, or would assign to them.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};

/// The IDs that a cluster reports to etcd clients. They never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdIds {
    /// The cluster ID.
    pub cluster: u64,
    /// The member IDs by node ID. Any other node has a derived ID.
    pub members: BTreeMap<u64, u64>,
}

impl EtcdIds {
    /// Computes etcd's IDs from the cluster token and the peer URLs of the nodes 1, 2 and so on.
    pub fn of_bootstrap(token: &str, peer_urls: impl Iterator<Item = Vec<String>>) -> EtcdIds {
        let hash = |bytes: &[u8]| {
            let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
            u64::from_be_bytes(*hash.as_ref().first_chunk().expect("a digest has 20 bytes"))
        };
        let ids = peer_urls.map(|mut urls| {
            urls.sort();
            hash((urls.concat() + token).as_bytes())
        });
        let members: BTreeMap<u64, u64> = (1..).zip(ids).collect();
        let mut sorted: Vec<_> = members.values().map(|id| id.to_be_bytes()).collect();
        sorted.sort_unstable();
        EtcdIds { cluster: hash(sorted.as_flattened()), members }
    }

    /// The IDs of any other cluster, from its own ID. Derived IDs have 63 bits, because some
    /// clients print IDs as signed integers.
    pub fn derived(cluster: [u8; 16]) -> EtcdIds {
        EtcdIds { cluster: (u128::from_be_bytes(cluster) >> 65) as u64 | 1, ..EtcdIds::default() }
    }

    /// A node's member ID. Node IDs count up from 1, but clients expect IDs that are unique across
    /// clusters, so they are mixed with the cluster ID by SplitMix64, a bijection.
    pub fn member(&self, node: u64) -> u64 {
        self.members.get(&node).copied().unwrap_or_else(|| {
            let mut id = self.cluster.wrapping_add(node.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            (id ^ (id >> 31)) >> 1 | 1
        })
    }
}
