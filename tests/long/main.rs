//! The long tier: clusters of real processes that are killed, corrupt files, membership changes,
//! floods, and every subcommand with valid and invalid input. See `internals/testing.md`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backups;
mod cli;
mod clients;
mod etcd_api;
mod etcd_cluster;
mod launchers;
mod membership;
mod migration;
mod network;
mod operations;
mod released_programs;
mod security;
mod startup;
mod states;
mod storage;
