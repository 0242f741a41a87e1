//! Long tests of the built binary: clusters of real processes that are killed, corrupt files,
//! membership changes, floods, and every subcommand with valid and invalid input.
//!
//! `cargo test --test processes members::` runs one file. Plain `cargo test` does not run these.
//! Each test runs in both modes, or has a `Modes:` comment; see `docs/testing.md`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod address_reuse;
mod addresses;
mod backups;
mod bench;
mod ca_rotation;
mod certificate_repair;
mod certificates;
mod cli_fuzz;
mod client_certificates;
mod compression;
mod corruption;
mod deployment;
mod diagnostics;
mod disaster_recovery;
mod disk_images;
mod divergence;
mod etcd_cluster;
mod etcd_port;
mod examples;
mod exit_codes;
mod export_import;
mod failover;
mod feature_levels;
mod file_io;
mod floods;
mod forwarding;
mod health;
mod high_latency;
mod history;
mod http_auth;
mod implicit_leases;
mod init_or_join;
mod join_tokens;
mod joining;
mod launchers;
mod lease_reads;
mod leases;
mod local_cluster;
mod lock_commands;
mod lock_queues;
mod malformed_frames;
mod member_identity;
mod members;
mod minority;
mod namespaces;
mod operations;
mod point_in_time;
mod protocol_versions;
mod quick_start;
mod quorum_loss;
mod relayed_modes;
mod restore;
mod revocation;
mod sessions;
mod slow_disks;
mod slow_requests;
mod small_members;
mod snapshot;
mod snapshot_transfer;
mod startup;
mod status;
mod status_page;
mod systemd;
mod tcp_fallback;
mod terminal;
mod text_inputs;
mod token_checks;
mod value_files;
mod watch;
mod watch_streams;
