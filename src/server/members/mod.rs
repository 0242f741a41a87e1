//! Bootstrapping, joining and rejoining a cluster.
//!
//! `joining` creates the data directory, `dial_back` verifies a joining node's addresses, and
//! `path_probe` tests the network before the node has a certificate. `successor` plans a cluster
//! that starts from the state of another, and `forced` creates one from a surviving node.

pub(super) mod forced;
pub(super) mod joining;
pub(super) mod successor;
