//! Reads, writes and watches, with one module per kind of request.

#[cfg(feature = "server")]
pub(super) mod history;
pub(super) mod leases;
pub(super) mod list;
#[cfg(feature = "server")]
mod page;
pub(super) mod pending_read;
pub(super) mod scan;
pub(super) mod session;
pub(super) mod snapshot;
pub(super) mod txn;
pub(super) mod watch;
pub(super) mod write;
