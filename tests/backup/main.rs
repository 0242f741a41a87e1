//! Tests backup targets, retention and point-in-time recovery, without nodes: a store stands in for
//! the cluster, and the targets are temporary directories and a fake S3 server.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

#[allow(dead_code, unreachable_pub, reason = "other test binaries use a different subset")]
#[path = "../harness/etcd_dir.rs"]
mod etcd_dir;
mod fixture;
mod formats;
mod merging;
mod metadata;
mod model;
mod recovery;
mod retention;
#[path = "../sim/rng.rs"]
mod rng;
#[allow(dead_code, unreachable_pub, reason = "other test binaries use a different subset")]
#[path = "../harness/s3.rs"]
mod s3;
mod targets;
