//! Tests backup targets, retention and point-in-time recovery, without nodes: a store stands in for
//! the cluster, and the targets are temporary directories and a fake S3 server.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod families;
mod fixture;
mod formats;
mod listings;
mod merging;
mod metadata;
mod model;
mod recovery;
mod retention;
mod salvage;
mod successors;
mod targets;
