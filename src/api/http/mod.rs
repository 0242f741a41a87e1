//! The HTTP frontend: health probes, metrics and the status page, over HTTP/1 on a separate port.
//!
//! | path | reports | access |
//! |---|---|---|
//! | `/livez`, `/livez/CHECK` | whether the process is making progress; if not, only a restart helps | public |
//! | `/readyz`, `/readyz/CHECK` | whether the node is ready to serve clients | public |
//! | `/startupz` | whether recovery has finished, and its progress | public |
//! | `/health` | the same as etcd's `/health` | public |
//! | `/version` | the Quicraft version | public |
//! | `/metrics`, `/metrics/etcd` | Prometheus metrics, under Quicraft's and etcd's names | public, unless `metrics_token` is set |
//! | `/` | the status page | public, because it contains no data |
//! | `/api/v1/…` | the data for the status page (`page`) | UI token or certificate (`access`) |
//! | `/api/v1/whoami` | the authenticated identity, and how long it remains valid | UI token or certificate (`access`) |
//!
//! The etcd port serves these paths too, but accepts only a UI token for `/api/v1/`. The listeners
//! of `etcd_metrics_listen` serve only the probes and the metrics. On both, `/metrics` has etcd's
//! names, and `/metrics/quicraft` has Quicraft's.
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

pub(super) use access::{Requester, may_scrape};
pub(super) use response::{BusyBody, full};
pub(super) use routes::{is_probe, respond};
pub use site::Site;

use self::connection::Listener;
use super::port::Port;
use super::tls::Acceptors;
use crate::server::{EtcdPort, Settings, TcpLimiter};
use crate::task::Workers;
use crate::tls::{ClientAuth, ExternalKeyring};

/// Binds and serves the HTTP port, if one is configured.
///
/// # Errors
/// If the address cannot be bound, or the thread cannot be started.
pub(super) fn open(settings: &Settings, site: &Arc<Site>) -> io::Result<Option<Workers>> {
    let Some(address) = settings.http.listen else { return Ok(None) };
    let port = Port::bind(address, settings.http.is_tls, "HTTP")?;
    let acceptors = Acceptors::new(PROTOCOLS, ClientAuth::Optional);
    serve(port, Listener { site: Arc::clone(site), acceptors, is_etcd_metrics: false }).map(Some)
}

/// Binds and serves the listeners for etcd's metrics and probes, if any are configured.
///
/// # Errors
/// As [`open`].
pub(super) fn open_etcd_metrics(
    etcd: &EtcdPort,
    site: &Arc<Site>,
    external: Arc<ExternalKeyring>,
) -> io::Result<Option<Workers>> {
    let Some(port) = Port::bind_urls(&etcd.metrics_listen, etcd, "etcd metrics")? else {
        return Ok(None);
    };
    let acceptors = Acceptors::for_etcd(PROTOCOLS, etcd, external);
    serve(port, Listener { site: Arc::clone(site), acceptors, is_etcd_metrics: true }).map(Some)
}

fn serve(port: Port, listener: Listener) -> io::Result<Workers> {
    let limiter = TcpLimiter::for_http();
    let listener = Arc::new(listener);
    // One dedicated thread is enough, and it responds however busy the other frontends are.
    let guard = port.serve("http", 1, &limiter, move |stream, permit, is_tls| {
        connection::serve(stream, is_tls, Arc::clone(&listener), permit)
    })?;
    port.keep_on(&guard);
    Ok(guard)
}

const PROTOCOLS: &[&[u8]] = &[b"http/1.1"];
