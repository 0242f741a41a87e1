//! Stops the members that still run etcd after a takeover.
//!
//! Such a member can never have a quorum again, but would keep its watches open without events, and
//! serve outdated backups. It keeps requesting Raft streams from its peers, and exits when one
//! responds with status 410. Its data directory does not record that response.
//!
//! Only a node that has a leader responds in this way. A node that was left running when the
//! majority returned to etcd has none.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quinn::Endpoint;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::successor::is_successor;
use crate::quic::{Descriptor, EtcdPeers, fallback};
use crate::server::Service;

/// Responds to etcd on the peer port, if this cluster has taken over from etcd. Runs until dropped.
pub(super) async fn serve(endpoint: &Endpoint, peers: Option<&EtcdPeers>, service: &Arc<Service>) {
    if let Some(peers) = peers {
        accept(endpoint, peers, service).await;
    }
    pending::<()>().await;
}

async fn accept(endpoint: &Endpoint, peers: &EtcdPeers, service: &Arc<Service>) -> Option<()> {
    let mut admission = service.membership.admission.subscribe();
    while !is_successor(service) {
        admission.changed().await.ok()?;
    }
    let port = fallback::listen_tcp(endpoint)?;
    let (mut plain, mut secure) = (port.http_connections(), port.tls_connections());
    let acceptor = TlsAcceptor::from(Arc::new(peers.tls.https_server()));
    let mut connections = JoinSet::new();
    let mut open = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, tls) = tokio::select! {
            stream = plain.recv() => (stream?, None),
            stream = secure.recv() => (stream?, Some(acceptor.clone())),
        };
        while connections.try_join_next().is_some() {}
        open.retain(|it| !it.is_finished());
        // Idle connections must not keep etcd out. etcd repeats a request that is dropped.
        if open.len() == CONNECTIONS_MAX {
            open.pop_front()?.abort();
        }
        let service = Arc::clone(service);
        open.push_back(connections.spawn(timeout(TIMEOUT, async move {
            let (stream, _descriptor) = (TcpStream::from_std(stream).ok()?, Descriptor::track());
            match tls {
                Some(tls) => serve_http(tls.accept(stream).await.ok()?, service).await,
                None => serve_http(stream, service).await,
            }
        })));
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    service: Arc<Service>,
) -> Option<()> {
    let handler = service_fn(move |request: Request<Incoming>| {
        ready(Ok::<_, Infallible>(respond(request.headers(), &service)))
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).max_buf_size(HEADER_BYTES_MAX);
    builder.serve_connection(TokioIo::new(stream), handler).await.ok()
}

fn respond(headers: &HeaderMap, service: &Service) -> Response<String> {
    let id = |name: &str| u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok();
    let mut response = Response::new(String::new());
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    if let Some(member) = id("x-server-from")
        && let Some(version) = headers.get(VERSION)
        && id("x-etcd-cluster-id") == Some(service.etcd_ids().cluster)
        && service.cluster_view().leader.is_some()
    {
        let text = format!(
            "stopping etcd on member {member:x}, which has had no quorum since the takeover: start \
             that member with Quicraft"
        );
        service.limits.gates.peer.refusals.warn("remaining etcd", text);
        *response.status_mut() = StatusCode::GONE;
        // etcd ignores the status of a peer with an unsupported version.
        response.headers_mut().insert(VERSION, version.clone());
    }
    response
}

const VERSION: &str = "x-server-version";
const CONNECTIONS_MAX: usize = 8;
const HEADER_BYTES_MAX: usize = 16 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);
