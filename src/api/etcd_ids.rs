//! The cluster ID, member IDs and version numbers that are reported to etcd clients.

use crate::pki;

/// Derives the etcd cluster ID from the cluster name. The ID has 63 bits, because some clients
/// print IDs as signed integers.
pub(crate) fn cluster_id(name: &str) -> u64 {
    let cluster = pki::cluster_id(name);
    let first = *cluster.first_chunk().expect("the cluster ID must have at least 8 bytes");
    u64::from_be_bytes(first) >> 1 | 1
}

/// Derives an etcd member ID. Node IDs count up from 1, but clients expect IDs that are unique
/// across clusters, so they are mixed with the cluster ID by SplitMix64, a bijection.
pub(crate) fn member_id(cluster_id: u64, node: u64) -> u64 {
    let mut id = cluster_id.wrapping_add(node.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (id ^ (id >> 31)) >> 1 | 1
}

/// The etcd version that this API implements. Clients use it for feature detection.
pub(crate) const VERSION: &str = "3.7.4";
/// The etcd cluster version and storage version that are reported.
pub(super) const CLUSTER_VERSION: &str = "3.7.0";
