//! Long tests of the etcd API: access control, migration, misbehaving clients and restarts.
//!
//! `cargo test --test etcd_long` runs them. Plain `cargo test` does not.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod audit;
mod client_memory;
mod confinement;
mod connections;
mod descriptors;
mod external;
mod faults;
mod large;
mod memory;
mod metrics;
mod migrate;
mod permissions;
mod restart;
mod stale;
mod takeover;
mod usage;
