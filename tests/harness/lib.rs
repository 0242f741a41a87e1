//! Fixtures for the tests and benchmarks: real server processes on free ports in temporary
//! directories, clients for them, faults, and test data.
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

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod chains;
mod environment;
pub mod etcd_dir;
pub mod files;
mod output;
mod poll;
pub mod ports;
mod process;
pub mod programs;
pub mod relay;
pub mod rng;
pub mod rpc;
pub mod s3;
#[cfg(not(feature = "storage-only"))]
mod servers;
pub mod slow_link;
pub mod suspend;
pub mod tcp_proxy;
pub mod values;
pub mod web;

use std::time::Duration;

pub use environment::{binary, clear_env, etcd_binary, test_size};
pub use output::{Printed, until_output};
pub use poll::until;
pub use ports::free_ports;
pub use process::{Process, open_log};
#[cfg(not(feature = "storage-only"))]
pub use servers::*;

/// The timeout for any expected event, long enough for a slow and busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);
