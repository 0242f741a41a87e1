//! Quick tests of the built binary: start a cluster, put, get and scan, kill the leader, restart
//! from the WAL and from a snapshot, and follow the README.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bad_input;
mod batch_sizes;
mod commands;
mod counts;
mod durability;
mod readme;
