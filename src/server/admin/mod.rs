//! The administrative operations of the [`Service`](super::Service).
//!
//! `dispatch` is the entry point for requests to one node, and `members` for membership changes.
//! `certificates` and `join_tokens` issue credentials, and `node_joins` checks a node before its
//! token is used up. `grants` changes a client's key ranges, `client_list` reports the clients with
//! the verdicts of `acceptance`, and `du` measures the data.

mod acceptance;
pub(super) mod certificates;
mod client_list;
pub(super) mod dispatch;
mod du;
mod grants;
mod join_tokens;
mod members;
pub(super) mod node_joins;
