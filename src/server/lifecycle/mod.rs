//! The lifecycle of a node, from startup to shutdown.
//!
//! `run` is the entry point. `new_service` builds the service once the data is loaded, and `driver`
//! runs the event loop. `repair` runs a node whose WAL or snapshot is corrupt, and `replacement`
//! makes it a new member. `displaced` decides when a node that has lost its files may stop.
//! `notices` logs status messages for the operator.

mod batching;
pub(super) mod check;
mod displaced;
pub(super) mod driver;
mod former_cluster;
pub(super) mod new_service;
pub(super) mod notices;
mod read_cache;
pub(super) mod repair;
pub(super) mod replacement;
pub(super) mod run;
mod ticker;

/// Why a node's run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOutcome {
    /// Shutdown was requested.
    Stopped,
    /// Restart immediately: the data directory was repaired or recreated, or corruption was found.
    Restart,
    /// Restart immediately to load a received or rewritten snapshot.
    WithSnapshot,
    /// Restart immediately to repeat a repair that ran out of disk space.
    RetryRepair,
}
