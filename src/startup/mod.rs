//! Starts a node: decides what to do with its data directory, does it, and runs the server.
//!
//! A command states its [`Intent`], and [`plan()`] combines that with the state of the directory.
//! `bootstrap`, `join`, `restore`, `force` and `takeover` perform the actions, which `native` and
//! `etcd` dispatch for the two kinds of credentials. `first_start` and `enroll` create certificates
//! and `node.toml`. Nothing here parses flags, prints, or chooses an exit code.
//!
//! # Invariants
//!
//! - A directory with any trace of an earlier member never bootstraps.
//! - An interrupted operation is completed or refused, whatever the next command is. One that had
//!   not changed the existing data yet is discarded.

mod bootstrap;
mod directory;
mod enroll;
mod error;
mod etcd;
mod etcd_peer_port;
mod etcd_peers;
mod existing_cluster;
mod file_check;
mod first_start;
mod force;
mod join;
mod listeners;
mod local_member;
mod native;
mod native_peers;
mod notify;
mod ownership;
mod plan;
mod restore;
mod retry;
mod run;
mod successor;
pub mod takeover;
mod token_source;
mod upgrade_check;

pub use self::bootstrap::{bootstrap, check_local_cluster, init};
pub use self::directory::{check_unconfigured_restore, check_working_directory, preview};
pub use self::enroll::{TokenJoin, cluster_of_token, enroll, request_certificate};
pub use self::error::{Error, Result};
pub use self::etcd::EtcdStart;
pub use self::first_start::{
    CLUSTER_NAME, certificate_hosts, create_first_node, host_conflict, is_bootstrap_interrupted,
    with_port,
};
pub use self::force::{Forced, force_new_cluster};
pub use self::listeners::listen_ip;
pub(crate) use self::listeners::source_ip;
pub use self::native::{check, prepare};
pub use self::notify::SystemdNotifier;
pub(crate) use self::ownership::ownership_advice;
pub use self::plan::{Action, Completion, Intent, Obstacle, plan};
pub use self::restore::etcd_member::init_etcd_from_backup;
pub use self::restore::reservation::Reservation;
pub use self::restore::{
    Backup, NodeRestore, RestoreCommand, Restored, RevisionGap, init_from_backup,
    restore_local_cluster,
};
pub use self::run::{Launch, Prepare, RunStandby, run};
pub use self::token_source::{TokenSource, check_token_kind};
pub use self::upgrade_check::upgrade_warnings;
