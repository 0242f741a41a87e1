//! Serves a connection on the HTTP port as HTTP/1.
//!
//! A connection is closed if its client sends headers too slowly, stays idle for too long, or stops
//! reading a response.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutStream;

use super::access::Requester;
use super::response::BusyBody;
use super::routes;
use super::site::Site;
use crate::api::port::client_address;
use crate::api::tls::{Acceptors, reject_plaintext};
use crate::proto::audit::AuditPort;
use crate::server::{Remote, TcpPermit};
use crate::tls;

/// What the connections of a port share.
pub(super) struct Listener {
    pub(super) site: Arc<Site>,
    pub(super) acceptors: Acceptors,
    /// Whether the port serves only etcd's metrics and probes.
    pub(super) is_etcd_metrics: bool,
}

/// Serves a connection until it is closed.
pub(super) async fn serve(
    mut stream: TcpStream,
    is_tls: bool,
    listener: Arc<Listener>,
    permit: Arc<TcpPermit>,
) -> io::Result<()> {
    let Listener { site, acceptors, is_etcd_metrics } = &*listener;
    let requester = |chain| {
        if *is_etcd_metrics { Requester::MetricsListener } else { Requester::HttpPort(chain) }
    };
    let remote = Remote { port: AuditPort::Http, address: client_address(&stream) };
    if is_tls && reject_plaintext(&mut stream).await? {
        return Ok(());
    }
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_TIMEOUT));
    let stream = Box::pin(stream);
    if !is_tls {
        return serve_http(stream, site, &permit, requester(Vec::new()), remote).await;
    }
    let credentials = site.credentials().ok_or(io::ErrorKind::NotFound)?;
    let accepted = acceptors.accept(stream, credentials).await;
    let stream = accepted.inspect_err(|error| acceptors.log_failure(remote.address, error))?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let from = remote.address.map(|address| address.ip());
    let _in_use = (tls::certificate(chain).ok().zip(site.overview.service())).map(
        |(certificate, service)| {
            service.enrollment.seen.connect(&certificate, chain, &service.credentials(), from)
        },
    );
    let chain = chain.iter().map(|it| it.clone().into_owned()).collect();
    serve_http(stream, site, &permit, requester(chain), remote).await
}

async fn serve_http<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    site: &Site,
    permit: &TcpPermit,
    requester: Requester,
    remote: Remote,
) -> io::Result<()> {
    let requester = &requester;
    let service = service_fn(|mut request: Request<Incoming>| async move {
        request.extensions_mut().insert(remote);
        let busy = permit.start_request();
        let response = routes::respond(site, requester, &request).await;
        Ok::<_, Infallible>(response.map(|body| BusyBody { body, _busy: busy }))
    });
    let mut http = Builder::new();
    // As in etcd, a metrics listener keeps a connection open between scrapes.
    let has_timeout = !matches!(requester, Requester::MetricsListener);
    http.timer(TokioTimer::new()).header_read_timeout(has_timeout.then_some(HEADER_TIMEOUT));
    http.max_buf_size(BUFFER_BYTES);
    http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}

/// How long a client may take to send request headers, including idle time between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a write may be blocked because the client is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of a connection's buffers, which limits request headers and unsent response data.
const BUFFER_BYTES: usize = 16 << 10;
