//! A minimal gRPC client over one HTTP/2 connection: one request message per call, and a stream of
//! response messages.

use std::error::Error;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::once;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use prost::Message;
use tokio::sync::oneshot;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::{Code, Status};

use super::Connection;
use crate::task;

/// The timeouts and limits of a [`Channel`].
#[derive(Clone, Copy)]
pub(crate) struct Options {
    /// How long to wait for the handshake, and for each response message.
    pub(crate) timeout: Duration,
    /// The interval of the pings that detect a vanished server. Each may take half as long.
    pub(crate) ping_interval: Option<Duration>,
    pub(crate) stream_window_bytes: u32,
    pub(crate) message_bytes_max: usize,
}

/// A connection to a gRPC server. It is closed when the last clone and its calls are dropped.
///
/// A [`Status`] has a source if it comes from the transport rather than from the server.
#[derive(Clone)]
pub(crate) struct Channel {
    sender: SendRequest<Body>,
    /// The scheme and authority of each request.
    origin: Arc<str>,
    options: Options,
    /// Headers that are set on each request, replacing any with the same name.
    pub(crate) headers: HeaderMap,
}

/// The response messages of a call. Dropping it cancels the call.
pub(crate) struct Responses {
    body: Incoming,
    buffer: BytesMut,
    options: Options,
    _cancel: oneshot::Sender<()>,
}

impl Channel {
    /// Connects to `HOST:PORT`.
    pub(crate) async fn connect(
        address: &str,
        tls: Option<&TlsConnector>,
        options: Options,
    ) -> Result<Channel, Status> {
        let stream = within(options.timeout, Connection::open(address, tls)).await?.stream;
        let mut builder = Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new());
        if let Some(interval) = options.ping_interval {
            builder.keep_alive_interval(interval).keep_alive_timeout(interval / 2);
        }
        builder.initial_stream_window_size(options.stream_window_bytes);
        builder.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) = within(options.timeout, builder.handshake(stream)).await?;
        // The task ends with the last call, and the calls report its error.
        task::spawn(connection);
        let scheme = if tls.is_some() { "https" } else { "http" };
        let origin = format!("{scheme}://{address}").into();
        Ok(Channel { sender, origin, options, headers: HeaderMap::new() })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends any request to this server, without a timeout.
    pub(crate) async fn send(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Status> {
        let uri = format!("{}{}", self.origin, request.uri().path());
        *request.uri_mut() = uri.parse::<http::Uri>().map_err(unavailable)?;
        request.headers_mut().extend(self.headers.clone());
        self.sender.clone().send_request(request).await.map_err(unavailable)
    }

    /// Calls a unary method of `etcdserverpb`, such as `KV/Range`.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let mut responses = self.open(method, frame(request), true).await?;
        let response = responses.next().await?;
        // Read the status too: dropping the stream earlier would reset it.
        responses.next::<R>().await?;
        response.ok_or_else(|| unavailable("the response is empty"))
    }

    /// Calls a streaming method. Unless `is_last`, the request stream stays open.
    pub(crate) async fn stream(
        &self,
        method: &str,
        request: &impl Message,
        is_last: bool,
    ) -> Result<Responses, Status> {
        self.open(method, frame(request), is_last).await
    }

    async fn open(&self, method: &str, frame: Bytes, is_last: bool) -> Result<Responses, Status> {
        let (cancel, cancelled) = oneshot::channel::<()>();
        let body = if is_last {
            Body::new(Full::new(frame))
        } else {
            let end = once(cancelled).map(|_| Err(Status::cancelled("the call was dropped")));
            Body::new(StreamBody::new(once(ready(Ok(Frame::data(frame)))).chain(end)))
        };
        let request = Request::post(format!("/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            // A member that has lost its leader must fail the call, so that another one is used.
            .header("hasleader", "true")
            .body(body)
            .map_err(unavailable)?;
        let options = self.options;
        let response = tokio::time::timeout(options.timeout, self.send(request)).await;
        let response = response.map_err(|_| timed_out(options.timeout))??;
        check_status(response.headers())?;
        if !response.status().is_success() {
            return Err(unavailable(format!("HTTP status {}", response.status())));
        }
        let body = response.into_body();
        Ok(Responses { body, buffer: BytesMut::new(), options, _cancel: cancel })
    }
}

impl Responses {
    /// Returns the next message, or `None` once the call has succeeded.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        loop {
            if let Some(message) = self.take_message() {
                return R::decode(message).map(Some).map_err(unavailable);
            }
            if self.buffer.len() > self.options.message_bytes_max {
                return Err(unavailable("the response is too large"));
            }
            let frame = async { self.body.frame().await.transpose() };
            let frame = within(self.options.timeout, frame).await?;
            let frame = frame.ok_or_else(|| unavailable("the response has no status"))?;
            if let Some(trailers) = frame.trailers_ref() {
                return check_status(trailers).map(|()| None);
            }
            self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }

    fn take_message(&mut self) -> Option<Bytes> {
        let [_, length @ ..] = *self.buffer.first_chunk::<PREFIX_BYTES>()?;
        let length = u32::from_be_bytes(length) as usize;
        if self.buffer.len() < PREFIX_BYTES + length {
            return None;
        }
        self.buffer.advance(PREFIX_BYTES);
        Some(self.buffer.split_to(length).freeze())
    }
}

pub(crate) fn frame(message: &impl Message) -> Bytes {
    let message = message.encode_to_vec();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(&message);
    frame.freeze()
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

async fn within<T, E: Error + Send + Sync + 'static>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Status> {
    tokio::time::timeout(limit, work).await.map_err(|_| timed_out(limit))?.map_err(unavailable)
}

fn timed_out(limit: Duration) -> Status {
    unavailable(format!("no response within {} s", limit.as_secs()))
}

fn unavailable(error: impl Into<Box<dyn Error + Send + Sync>>) -> Status {
    let error: Box<dyn Error + Send + Sync> = error.into();
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    let mut status = Status::unavailable(format!("{error}{cause}"));
    status.set_source(Arc::from(error));
    status
}

/// The compression flag and the length that precede each message.
const PREFIX_BYTES: usize = 5;
/// Large enough that calls whose responses are not read block no other call.
const CONNECTION_WINDOW_BYTES: u32 = 256 << 20;
