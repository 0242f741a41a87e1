//! Long tests of the built binary: clusters of real processes that are killed, corrupt files,
//! membership changes, floods, and every subcommand with valid and invalid input.
//!
//! `cargo test --test processes members::` runs one file. Plain `cargo test` does not run these.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../harness/mod.rs"]
mod harness;

mod asked;
mod authorities;
mod bench;
mod browser;
mod certificates;
mod cluster;
mod copies;
mod damage;
mod detour;
mod diagnose;
mod distance;
mod divergence;
mod ends;
mod examples;
mod floods;
mod heal;
mod health;
mod jobs;
mod joining;
mod lease_reads;
mod leases;
mod levels;
mod lost_majority;
mod machines;
mod members;
mod minority;
mod networks;
mod notify;
mod odd_lines;
mod operator;
mod orchestrated;
mod own_leases;
mod page;
mod queues;
mod restore;
mod seats;
mod sessions;
mod slow;
mod snapshot;
mod status;
mod targets;
mod terminal;
mod tokens;
mod transfer;
mod versions;
mod watch;
mod watch_streams;
mod wire;
