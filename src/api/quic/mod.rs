//! The native frontend: serves Quicraft's own clients with pipelined frames over QUIC.
//!
//! [`open`] serves the native port. The first stream of a connection carries all small requests.
//! Large requests, scans, watches and snapshots each use a dedicated stream, at a lower priority.
//!
//! Each stream has two tasks: `requests` reads frames and calls the service, and `streams` sends
//! the responses. While a client does not read its replies, its requests are not read either, and
//! after a timeout its stream is reset (`streams`).
//!
//! Authorization and leadership are handled by [`crate::server::Service`].

mod clients;
mod gets;
mod history;
mod inspect;
mod load;
mod requests;
mod rows;
mod scan;
mod snapshot;
mod streams;
#[cfg(test)]
mod tests;
mod txn;
mod watch;

use std::sync::Arc;

use quinn::Endpoint;

use crate::quic::Keyring;
use crate::server::Service;
use crate::task;

/// Serves clients until the endpoint is closed.
pub fn open(service: Arc<Service>, endpoint: Endpoint, keyring: Keyring) {
    let streams = Arc::new(streams::Streams::new(service));
    task::spawn(streams::reset_stalled_loop(Arc::downgrade(&streams)));
    task::spawn(clients::accept(streams, endpoint, keyring));
}
