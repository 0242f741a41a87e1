//! The native frontend: serves Quicraft's own clients with pipelined frames over QUIC.
//!
//! A [`Frontend`] serves the native port, and the upgraded connections of the etcd port.
//!
//! The first stream of a connection carries all small requests and replies. Longer values are sent
//! on a *bulk stream*, which the node opens. Large requests, scans, watches and snapshots each use
//! a dedicated stream. No stream has strict priority, because a client can keep any of them busy.
//! Keep-alives use no stream at all (`keep_alives`).
//!
//! Each stream has two tasks: `requests` reads frames and calls the service, and `streams` sends
//! the responses. While a client does not read its replies, its requests are not read either, and
//! after a timeout its stream is reset (`streams`).
//!
//! Authorization and leadership are handled by [`crate::server::Service`].

mod clients;
mod gets;
mod history;
mod keep_alives;
mod lease_keys;
mod load;
mod page;
mod read_ahead;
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

use quinn::{Connection, Endpoint};
use tokio::runtime::Handle;

use self::streams::Streams;
use super::http::Site;
use super::metrics;
use crate::quic::Keyring;
use crate::server::{Caller, Service};
use crate::task;

/// What all native connections share.
#[derive(Clone)]
pub struct Frontend {
    streams: Arc<Streams>,
    site: Arc<Site>,
    /// The runtime on which all streams are served.
    runtime: Handle,
}

impl Frontend {
    /// Creates a frontend that serves its streams on the current runtime.
    pub fn new(service: Arc<Service>, site: Arc<Site>) -> Frontend {
        service.render_metrics.get_or_init(|| {
            |service| metrics::native(&service.activity, Some(service)).render(None).text
        });
        let streams = Arc::new(Streams::new(service));
        task::spawn(streams::reset_stalled_loop(Arc::downgrade(&streams)));
        Frontend { streams, site, runtime: Handle::current() }
    }

    /// Serves clients until the endpoint is closed.
    pub fn listen(self, endpoint: Endpoint, keyring: Keyring) {
        task::spawn(clients::accept(self, endpoint, keyring));
    }

    /// Serves an authenticated connection until it is closed.
    pub fn serve(&self, connection: Connection, caller: Arc<Caller>) {
        let frontend = self.clone();
        let served = async move { clients::serve_streams(&frontend, &connection, &caller).await };
        task::spawn_on(&self.runtime, served);
    }
}
