//! Checks that every source of health information reports the same findings for a real cluster.
//!
//! Each state is produced for real: processes are killed or paused, a relay partitions the network,
//! disks fill up and certificates expire. All sources must then report the same findings with the
//! same text, and keep reporting them. A real put verifies what they report about writes, and the
//! commands that findings suggest are run exactly as printed.
//!
//! `cargo test --test states -- --nocapture` prints, for each state, how long the sources took to
//! agree, and each repair that a test needed.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod certificates;
mod coverage;
mod deployment;
mod disks;
mod down;
mod errors;
mod expected;
mod members;
mod network;
mod repairs;
mod simulated;
mod single_node;
mod sources;
mod suggestions;
mod systemd;
