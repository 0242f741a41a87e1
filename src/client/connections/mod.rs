//! The connection layer, which delivers requests to nodes and returns their responses.
//!
//! `retry` tries one node after another until it gets a response. `routes` tracks the members and
//! the leader, and detects dead nodes. `connection` multiplexes requests to one node. `transport`
//! dials over QUIC. `timeline` keeps a request from a cluster to which it does not apply.

pub(super) mod connection;
pub(super) mod dial_error;
pub(super) mod etcd_port;
pub(super) mod files;
pub(super) mod relay;
pub(super) mod renewal;
pub(super) mod response;
pub(super) mod retry;
pub(super) mod routes;
pub(super) mod send_once;
pub(super) mod timeline;
pub(super) mod transport;
