//! The etcd frontend: the etcd v3 API (gRPC over HTTP/2) on one or more TCP listeners.
//!
//! [`Port::bind`] binds the port, and `Port::open` serves it on dedicated threads. `endpoint`
//! routes each request to its handler in `methods`. A handler validates the request, calls
//! [`crate::server::Service`], which hides leadership, and converts the result. `wire` handles the
//! framing and the memory accounting of connections.
//!
//! # Invariants
//!
//! - The response to a write carries the revision that the write created. The local store has
//!   applied that revision before the response is sent.
//! - A node's revision never decreases, even across a restart. Until it has caught up with a leader
//!   after startup, a node serves only the `Health` and `Cluster` services, and snapshots.
//! - During an [outage](crate::server::Outage), a call that needs current data is rejected before
//!   it has any effect, with the only error after which etcd's client retries a write.
//! - Errors have etcd's status codes and messages, because clients match on both (`errors`).
//! - A write whose outcome is unknown fails with `Unavailable`.
//! - Connections, streams and watches are limited by their memory, not by their number.

mod call;
mod certificates;
mod endpoint;
mod errors;
mod jwt;
mod keys;
mod large_responses;
mod login;
mod long_reads;
mod methods;
mod passwords;
mod shared;
mod space_alarm;
mod stream_outage;
mod tokens;
mod waiters;
mod wire;

use std::io;
use std::sync::Arc;

use super::http::Site;
use super::port;
pub use crate::proto::etcd as messages;
use crate::quic::Keyring;
use crate::server::{ClientMemory, Service, Settings, TcpLimiter};
use crate::task::Workers;
use crate::tls::ExternalKeyring;
pub use endpoint::fuzz;
use endpoint::routes;
use jwt::Jwt;
use shared::Shared;

/// Marks the requests that a standby forwards. Their certificate is not the client's.
pub(super) static FORWARDED: http::HeaderName = http::HeaderName::from_static("quicraft-standby");

/// The error after which etcd's client resumes a watch and retries even a write, at its next
/// endpoint.
pub(super) const NOT_SENT: &str = "there is no connection available";

/// The etcd port, bound but not yet served.
pub struct Port {
    port: port::Port,
    settings: Settings,
    external: Arc<ExternalKeyring>,
    jwt: Option<Arc<Jwt>>,
}

fn load_jwt(settings: &Settings) -> io::Result<Option<Jwt>> {
    let jwt = settings.etcd.jwt.as_ref().map(Jwt::load).transpose();
    jwt.map_err(|why| io::Error::other(format!("--auth-token: {why}")))
}

/// Loads every key and certificate that the etcd port needs.
pub(crate) fn check_files(settings: &Settings) -> io::Result<()> {
    ExternalKeyring::load(settings.etcd.external.clone()).map_err(io::Error::other)?;
    load_jwt(settings).map(drop)
}

/// The memory limit at which clients can have this many connections, watch streams and watches.
pub(crate) fn client_bytes(connections: usize, streams: usize, watches: usize) -> usize {
    ClientMemory::limit_for(connections, watches, streams * super::http2::STREAM_BYTES)
}

impl Port {
    /// Binds the etcd port, if one is configured.
    ///
    /// # Errors
    /// If the address cannot be bound, or the keys for auth tokens are unusable.
    pub fn bind(settings: &Settings, external: Arc<ExternalKeyring>) -> io::Result<Option<Port>> {
        let jwt = load_jwt(settings)?.map(Arc::new);
        let port = port::Port::bind_urls(&settings.etcd.listen, &settings.etcd, "etcd clients")?;
        Ok(port.map(|port| Port { port, settings: settings.clone(), external, jwt }))
    }

    /// Serves the port.
    ///
    /// # Errors
    /// If the worker threads cannot be started.
    pub(super) fn open(
        &self,
        service: Arc<Service>,
        site: Arc<Site>,
        native: super::quic::Frontend,
        keyring: Keyring,
    ) -> io::Result<Workers> {
        let external = Arc::clone(&self.external);
        let shared =
            Shared::new(service, site, native, &self.settings, keyring, external, routes::calls);
        let shared = Arc::new(shared.with_jwt(self.jwt.clone()));
        let limiter = TcpLimiter::for_etcd(Arc::clone(&shared.service.limits.accounts.etcd));
        // Several API threads are the current runtime. A single one serves only this port.
        let own_threads = usize::from(self.settings.threads.clients() == 0);
        self.port.serve("api", own_threads, &limiter, move |stream, permit, is_tls| {
            endpoint::connection::serve(stream, is_tls, Arc::clone(&shared), permit)
        })
    }
}
