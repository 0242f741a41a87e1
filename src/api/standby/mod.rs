//! The frontend of a standby, which forwards etcd clients to the members that still run etcd.
//!
//! `upstream` tracks which members serve requests, and `routes` forwards a request or responds to
//! it locally.
//!
//! # Invariants
//!
//! - A client passes the same TLS checks as at etcd, and its requests have only the permissions of
//!   its own auth token. etcd never takes the standby's certificate for a user.
//! - A request that arrived over TLS is forwarded only over TLS.
//! - A request is forwarded at most once, and only to etcd: both a standby and a running node
//!   reject a request with the header `quicraft-standby`.

mod routes;
mod status;
mod upstream;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::routes::{Client, Router};
pub(crate) use self::status::OwnMember;
pub(crate) use self::upstream::connect_to_member;
use self::upstream::{Dialer, Upstream};
use super::http::BusyBody;
use super::port::Port;
use super::tls::Acceptors;
use crate::pki::Credentials;
use crate::proto::standby::StandbyStatus;
use crate::quic::Descriptor;
use crate::server::{ClientMemory, EtcdUrl, Settings, TcpLimiter, TcpPermit};
use crate::task::Workers;
use crate::tls::ExternalKeyring;

/// The client and metrics listeners of a standby.
pub(crate) struct Proxy {
    router: Arc<Router>,
    dialer: Arc<Dialer>,
    ports: Vec<(Port, Workers)>,
    monitors: JoinSet<()>,
}

struct Listener {
    router: Arc<Router>,
    acceptors: Acceptors,
    credentials: Arc<Credentials>,
    has_certificate_users: bool,
    is_metrics: bool,
}

impl Proxy {
    /// Binds and serves the listeners, which report that the standby is alive but not ready.
    pub(crate) fn open(
        settings: &Settings,
        credentials: Arc<Credentials>,
        own: OwnMember,
    ) -> io::Result<Proxy> {
        let etcd = &settings.etcd;
        let external = ExternalKeyring::load(etcd.external.clone()).map_err(io::Error::other)?;
        let (external, router) =
            (Arc::new(external), Arc::new(Router { own, ..Router::default() }));
        // The takeover imports the store while clients are still connected.
        let memory = ClientMemory::new(settings.memory, settings.memory.store_bytes() / 2);
        let mut ports = Vec::new();
        for (urls, is_metrics) in [(&etcd.listen, false), (&etcd.metrics_listen, true)] {
            let Some(port) = Port::bind_urls(urls, etcd, "etcd clients")? else { continue };
            let listener = Arc::new(Listener {
                router: Arc::clone(&router),
                acceptors: Acceptors::for_etcd(PROTOCOLS, etcd, Arc::clone(&external)),
                credentials: Arc::clone(&credentials),
                has_certificate_users: etcd.has_certificate_users,
                is_metrics,
            });
            let limiter = if is_metrics {
                TcpLimiter::for_http()
            } else {
                TcpLimiter::for_etcd(Arc::clone(&memory))
            };
            let serve =
                move |stream, permit, is_tls| Arc::clone(&listener).serve(stream, permit, is_tls);
            let threads = if is_metrics { 1 } else { settings.threads.api };
            let guard = port.serve("standby", threads, &limiter, serve)?;
            ports.push((port, guard));
        }
        let dialer = Arc::new(Dialer::new(settings));
        Ok(Proxy { router, dialer, ports, monitors: JoinSet::new() })
    }

    /// Starts forwarding to the client URLs of the other members of an etcd cluster.
    pub(crate) fn forward_to(&mut self, cluster: u64, urls: impl Iterator<Item = EtcdUrl>) {
        for url in urls {
            let upstream = Arc::new(Upstream::new(url, cluster, Arc::clone(&self.dialer)));
            self.monitors.spawn(Arc::clone(&upstream).monitor());
            self.router.upstreams.lock().push(upstream);
        }
    }

    /// Reports a step during which the standby does not track the other members.
    pub(crate) fn set_step(&self, step: &str) {
        self.set_status(StandbyStatus { notes: vec![step.to_owned()], ..StandbyStatus::default() });
    }

    /// Sets what `quicraft status` prints.
    pub(crate) fn set_status(&self, status: StandbyStatus) {
        *self.router.status.lock() = status;
    }

    /// Sets whether the checks allow the next restart. Clients are forwarded in either case.
    pub(crate) fn set_checks_passed(&self, has_passed: bool) {
        self.router.has_passed_checks.store(has_passed, Ordering::Relaxed);
    }

    /// Closes all connections, and returns once the ports are free.
    pub(crate) async fn close(self) {
        for (_port, guard) in self.ports {
            guard.stop().await;
        }
    }
}

impl Listener {
    async fn serve(
        self: Arc<Self>,
        stream: tokio::net::TcpStream,
        permit: Arc<TcpPermit>,
        is_tls: bool,
    ) -> io::Result<()> {
        let is_for_probes = self.is_metrics;
        let client =
            Client { is_tls, is_for_probes, may_be_user: is_tls && self.has_certificate_users };
        if !is_tls {
            return self.serve_http(stream, &permit, client).await;
        }
        let stream = self.acceptors.accept(stream, Arc::clone(&self.credentials)).await?;
        self.serve_http(stream, &permit, client).await
    }

    async fn serve_http(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        permit: &TcpPermit,
        client: Client,
    ) -> io::Result<()> {
        let mut start = [0; 4];
        timeout(PREFACE_TIMEOUT, stream.read_exact(&mut start)).await??;
        let (reader, writer) = tokio::io::split(stream);
        let stream = TokioIo::new(tokio::io::join(io::Cursor::new(start).chain(reader), writer));
        let service = service_fn(|request| {
            let client =
                Client { is_for_probes: client.is_for_probes || !permit.admit(), ..client };
            let (router, busy) = (Arc::clone(&self.router), permit.start_request());
            async move {
                let response = router.respond(client, request).await;
                Ok::<_, Infallible>(response.map(|body| BusyBody { body, _busy: busy }))
            }
        });
        let served = if super::http2::PREFACE.starts_with(&start) {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.max_concurrent_streams(STREAMS_MAX).serve_connection(stream, service).await
        } else {
            // An HTTP/1 request is forwarded over a separate connection.
            let _upstream = Descriptor::track();
            http1::Builder::new().timer(TokioTimer::new()).serve_connection(stream, service).await
        };
        served.map_err(io::Error::other)
    }
}

const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of calls on one connection.
const STREAMS_MAX: u32 = 16 << 10;
