//! Connections between nodes.
//!
//! `links` and `dialler` maintain an outgoing connection to each member, and detect
//! dead ones. `accept` handles incoming connections. Besides Raft messages, connections carry
//! snapshots (`snapshots`, `intake`), client writes forwarded to the leader (`forward`,
//! `forwarded`), repair data (`fetch`, `fetch_snapshot`), membership queries (`discovery`) and
//! health reports (`reports`). `addresses` verifies advertised addresses, and `streams` has the
//! stream helpers. Under `quicraft etcd`, `etcd_members` admits connections, and `start` sends the
//! requests of a node that is not running as a member yet. `top` measures the members' load.
//! `first_member` keeps a removed first member from serving a second cluster. `schemes` decides
//! which peer URLs require a certificate. `lost_values` replaces values in corrupt files.
//! `restored` lets members that were restored independently agree on their first revision.
//! `predecessors` frees the space that a rejoined node's former data takes.

pub(super) mod accept;
pub(super) mod addresses;
pub(super) mod dialler;
pub(super) mod discovery;
mod etcd_members;
pub(super) mod fetch;
pub(super) mod fetch_snapshot;
pub(super) mod first_member;
pub(super) mod forward;
mod forwarded;
pub(super) mod intake;
pub(super) mod links;
pub(super) mod lost_values;
pub(super) mod predecessors;
mod remaining_etcd;
pub(super) mod reports;
pub(super) mod restored;
mod schemes;
pub(super) mod snapshots;
pub(super) mod standby;
pub(super) mod start;
pub(super) mod streams;
mod successor;
#[cfg(test)]
mod tests;
pub(super) mod top;
