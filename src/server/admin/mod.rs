//! The administrative operations on the [`Service`](super::Service).
//!
//! `members` changes the membership and transfers leadership.
//! `certificates` and `join_tokens` issue credentials, and `node_joins` checks a node before its
//! token is used up. `grants` changes a client's key ranges, `client_list` reports the clients with
//! the verdicts of `acceptance`, and `du` measures the data. `root_user` applies
//! `root_password_file`, and `signer_keys` tracks the copies of the intermediate CA's key.

mod acceptance;
pub(super) mod certificates;
pub(super) mod client_list;
pub(super) mod du;
pub(super) mod grants;
pub(super) mod join_tokens;
pub(super) mod members;
pub(super) mod node_joins;
pub(super) mod root_user;
pub(super) mod signer_keys;
