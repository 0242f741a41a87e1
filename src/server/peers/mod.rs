//! The connections between nodes.
//!
//! `links` and its `dialler` keep one to each member, and `liveness` finds those that are dead.
//! `accept` takes the connections of others. On them travel the messages of Raft, `snapshots`
//! (received by `intake`), writes of clients that reach only a follower (`forward`, and `forwarded`
//! at the leader), what a repair needs (`fetch`), the members (`discovery`) and `reports`.
//! `streams` has what the questions and transfers share.

pub(super) mod accept;
pub(super) mod dialler;
pub(super) mod discovery;
pub(super) mod fetch;
pub(super) mod forward;
mod forwarded;
pub(super) mod intake;
pub(super) mod links;
mod liveness;
mod reports;
pub(super) mod snapshots;
mod streams;
