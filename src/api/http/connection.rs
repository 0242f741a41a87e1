//! Serves a connection on the HTTP port as HTTP/1.
//!
//! A connection is closed if its client sends headers too slowly, stays idle for too long, or stops
//! reading a response.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutStream;

use super::access::Visitor;
use super::answer::Leaving;
use super::routes;
use super::site::Site;
use crate::api::tls::refuse_plain;
use crate::server::TcpPermit;

/// Serves a connection until it is closed.
pub(super) async fn serve(
    mut stream: TcpStream,
    site: Arc<Site>,
    place: Arc<TcpPermit>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if site.acceptors.is_some() && refuse_plain(&mut stream).await? {
        return Ok(());
    }
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(TAKE_PATIENCE));
    let stream = Box::pin(stream);
    let Some(acceptors) = &site.acceptors else {
        return talk(stream, &site, &place, Visitor::Somebody(Vec::new())).await;
    };
    let credentials = site.credentials().ok_or(io::ErrorKind::NotFound)?;
    let stream = acceptors.accept(stream, credentials).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let visitor = Visitor::Somebody(chain.iter().map(|it| it.clone().into_owned()).collect());
    talk(stream, &site, &place, visitor).await
}

async fn talk<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    site: &Site,
    place: &TcpPermit,
    visitor: Visitor,
) -> io::Result<()> {
    let visitor = &visitor;
    let service = service_fn(|request| async move {
        let busy = place.start_request();
        let response = routes::answer(site, visitor, &request).await;
        Ok::<_, Infallible>(response.map(|body| Leaving { body, _busy: busy }))
    });
    let mut http = Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_PATIENCE);
    http.max_buf_size(BUFFER_BYTES);
    http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}

/// How long a client may take to send request headers, including idle time between requests.
const HEADER_PATIENCE: Duration = Duration::from_secs(5);
/// How long a write may be blocked because the client is not reading.
const TAKE_PATIENCE: Duration = Duration::from_secs(30);
/// The size of a connection's buffers, which limits request headers and unsent response data.
const BUFFER_BYTES: usize = 16 << 10;
