//! A test cluster of real node processes, on free ports in a temporary directory.
//!
//! | Fixture | Runs |
//! |---|---|
//! | [`Cluster::builder`] | A cluster in any mode, optionally with a relay between its nodes |
//! | [`drop_in::DropIn`] | One member with etcd's flags: any release, or etcd itself |
//! | [`supervisor::Supervisor`] | `quicraft cluster` |
//! | [`Process`] | Any server process, including those of the other fixtures |
//!
//! Tests wait for a condition with a deadline, never for a fixed time. A failing test prints the
//! last log lines of each node.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses a different subset")]

pub mod audit;
pub mod backups;
pub mod bootstrap;
mod builder;
mod clients;
mod cluster;
pub mod dialer;
pub mod documents;
pub mod drop_in;
mod environment;
pub mod etcd_dir;
pub mod etcd_flags;
pub mod floods;
pub mod isolated_init;
pub mod joiner;
pub mod mapped_wal;
pub mod partition;
pub mod peer_hello;
mod poll;
pub mod ports;
mod process;
pub mod programs;
pub mod relay;
#[path = "../sim/rng.rs"]
pub mod rng;
pub mod s3;
pub mod short_lived;
pub mod storage;
pub mod supervisor;
pub mod suspend;
pub mod tcp_proxy;
pub mod values;
pub mod web;
pub mod workload;

use std::time::Duration;

#[allow(unused_imports, reason = "each test binary uses a different subset")]
pub(crate) use self::{
    bootstrap::{Bootstrap, test_each_bootstrap, test_each_mode, test_native_and_etcd},
    builder::{ClusterBuilder, create_certs},
    cluster::Cluster,
    environment::clear_env,
    poll::until,
    ports::free_ports,
    process::{Process, open_log},
};

/// The binary under test. `TEST_BINARY`, an absolute path, lets unoptimized tests run the release
/// binary; its file name must be `quicraft`.
pub const QUICRAFT: &str = match option_env!("TEST_BINARY") {
    Some(path) => path,
    None => env!("CARGO_BIN_EXE_quicraft"),
};
/// Whether the binary under test is optimized, and so can take the full load of a test.
pub const IS_OPTIMIZED: bool = option_env!("TEST_BINARY").is_some() || !cfg!(debug_assertions);
/// The timeout for any expected event, long enough for a slow and busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);
