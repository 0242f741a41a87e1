//! The version numbers that are reported to etcd clients.

/// The etcd version that this API implements. Clients use it for feature detection.
pub(crate) const VERSION: &str = "3.7.4";
/// The etcd cluster version and storage version that are reported.
pub(super) const CLUSTER_VERSION: &str = "3.7.0";
