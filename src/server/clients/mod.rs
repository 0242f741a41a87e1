//! The interface for frontends: [`service::Service`], and the path of a request into the event
//! loop.
//!
//! `caller` identifies the sender and authorizes its requests, and `inbox` queues them for the next
//! turn. `session_pool` serves clients whose protocol has no sessions, and `watches` has the state
//! that watches share. `certificates` and `invitations` issue credentials, `seen` records their
//! use, `seen_writer` replicates the records, and `client_list` evaluates them. `node_joins` checks
//! a node before its token is used up. `retry` retries a request while the cluster has no leader.
//! `grants` changes a client's key ranges, and `confinement` caches them for each connection. `du`
//! measures the data.

pub(super) mod audit;
pub(super) mod caller;
pub(super) mod certificates;
mod client_list;
pub(super) mod confinement;
mod du;
mod grants;
pub(super) mod inbox;
mod invitations;
pub(super) mod node_joins;
pub(super) mod pulse;
pub(super) mod retry;
pub(super) mod seen;
pub(super) mod seen_writer;
pub(super) mod service;
pub(super) mod session_pool;
pub(super) mod snapshot_source;
pub(super) mod urls;
pub(super) mod watches;
