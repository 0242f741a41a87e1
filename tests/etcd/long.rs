//! Long tests of the etcd API: misbehaving clients, large responses and restarts.
//!
//! `cargo test --test etcd_long` runs them. Plain `cargo test` does not.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod faults;
#[path = "../harness/mod.rs"]
mod harness;
mod large;
mod restart;
#[allow(dead_code, reason = "shared with main.rs")]
mod rpc;
#[allow(dead_code, reason = "shared with main.rs")]
mod server;
mod stale;
