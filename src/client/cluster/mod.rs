//! Cluster-level requests: membership, node status and certificates.

pub(super) mod admin;
#[cfg(feature = "server")]
pub(super) mod certificates;
#[cfg(feature = "server")]
pub(super) mod join;
pub(super) mod status;
