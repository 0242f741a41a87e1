//! Commands that administer a running cluster: status, membership, certificates and backups.

pub(super) mod audit;
pub(super) mod backup;
pub(super) mod bench;
pub(super) mod ca;
pub(super) mod cert;
pub(super) mod client;
pub(super) mod context;
pub(super) mod debug;
pub(super) mod du;
mod grouping;
pub(super) mod health;
pub(super) mod log_level;
pub(super) mod login;
pub(super) mod member;
pub(super) mod migrate;
pub(super) mod probe;
mod role;
pub(super) mod snapshot;
pub(super) mod standby;
pub(super) mod status;
pub(super) mod token;
pub(super) mod top;
pub(super) mod ui;
