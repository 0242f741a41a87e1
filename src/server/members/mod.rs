//! Bootstrapping, joining and rejoining a cluster.
//!
//! `joining` creates the data directory, and `dial_back` verifies a joining node's addresses.

pub(super) mod dial_back;
pub(super) mod joining;
