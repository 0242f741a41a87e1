//! The HTTP frontend: health probes, metrics and the status page, over HTTP/1 on a separate port.
//!
//! | path | reports | access |
//! |---|---|---|
//! | `/livez` | whether the process is making progress; if not, only a restart helps | public |
//! | `/readyz`, `/readyz/CHECK` | whether the node is ready to serve clients | public |
//! | `/startupz` | whether recovery has finished, and its progress | public |
//! | `/health` | the same as etcd's `/health` | public |
//! | `/version` | the Quicraft version | public |
//! | `/metrics`, `/metrics/etcd` | Prometheus metrics, under Quicraft's and etcd's names | public, unless `metrics_token` is set |
//! | `/` | the status page | public, because it contains no data |
//! | `/api/v1/…` | the data for the status page (`page`) | UI token or certificate (`access`) |
//! | `/api/v1/whoami` | the authenticated identity, and how long it remains valid | UI token or certificate (`access`) |
//!
//! The etcd port serves these paths too, but accepts only a UI token for `/api/v1/`.
//!
//! A [`Site`] is created before the node starts, and `open` serves it on a dedicated thread.
//! `routes` maps each path to its handler. No path modifies the cluster.
//!
//! # Invariants
//!
//! - The port responds during recovery and repair, and while the node's event loop is stuck.
//! - Other web sites cannot read responses, even through DNS rebinding (`hosts`).
//! - The number of connections, the header size and the time for each step are bounded. Idle
//!   connections are evicted, so they cannot lock other clients out ([`TcpLimiter`]).

mod access;
mod connection;
mod hosts;
mod metrics;
mod page;
mod probe;
mod query;
mod response;
mod routes;
mod site;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

#[cfg(feature = "etcd")]
pub(super) use access::{Requester, may_scrape};
#[cfg(feature = "etcd")]
pub(super) use response::{BusyBody, full};
#[cfg(feature = "etcd")]
pub(super) use routes::{is_probe, respond};
pub use site::Site;

use super::port::{self, Port};
use crate::server::{Settings, TcpLimiter};

/// Binds and serves the HTTP port, if one is configured.
///
/// # Errors
/// If the address cannot be bound, or the thread cannot be started.
pub(super) fn open(settings: &Settings, site: &Arc<Site>) -> io::Result<Option<port::PortGuard>> {
    let Some(address) = settings.http.listen else { return Ok(None) };
    let limiter = TcpLimiter::for_http();
    let site = Arc::clone(site);
    // One dedicated thread is enough, and it responds however busy the other frontends are.
    let handler = move |stream, permit| connection::serve(stream, Arc::clone(&site), permit);
    Port::bind(address, "HTTP")?.serve("http", 1, move || limiter.acquire(), handler).map(Some)
}
