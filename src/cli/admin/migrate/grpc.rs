//! A minimal gRPC client over one HTTP/2 connection: one request message per call, and a stream of
//! response messages.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Request};
use prost::Message;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tonic::{Code, Status};

use crate::proto::address::host_of;
use crate::tls::describe_io;

/// A connection to a gRPC server. It is closed when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Channel {
    sender: SendRequest<Bytes>,
    /// The scheme and authority of each request.
    origin: Arc<str>,
    /// How long to wait for each response message.
    timeout: Duration,
    /// The etcd auth token.
    pub(super) token: Option<HeaderValue>,
    _driver: Arc<JoinSet<()>>,
}

/// The response messages of a call. Dropping it cancels the call.
pub(super) struct Responses {
    body: RecvStream,
    buffer: BytesMut,
    timeout: Duration,
    _requests: SendStream<Bytes>,
}

impl Channel {
    /// Connects to `HOST:PORT`.
    pub(super) async fn connect(
        address: &str,
        tls: Option<&TlsConnector>,
        timeout: Duration,
    ) -> Result<Channel, Status> {
        let tcp = within(CONNECT_TIMEOUT, TcpStream::connect(address)).await?;
        tcp.set_nodelay(true).map_err(unavailable)?;
        let Some(tls) = tls else {
            return Channel::handshake(tcp, format!("http://{address}"), timeout).await;
        };
        let name = ServerName::try_from(host_of(address).to_owned()).map_err(unavailable)?;
        let connect = async { tls.connect(name, tcp).await.map_err(|error| describe_io(&error)) };
        let stream = within(timeout, connect).await?;
        Channel::handshake(stream, format!("https://{address}"), timeout).await
    }

    async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        origin: String,
        timeout: Duration,
    ) -> Result<Channel, Status> {
        let mut builder = h2::client::Builder::new();
        // The connection's window is larger, so that an unread watch does not block other calls.
        builder.initial_window_size(STREAM_WINDOW_BYTES);
        builder.initial_connection_window_size(8 * STREAM_WINDOW_BYTES);
        let (sender, connection) = within(timeout, builder.handshake::<_, Bytes>(stream)).await?;
        let mut driver = JoinSet::new();
        // The calls report the connection's error.
        driver.spawn(async move { drop(connection.await) });
        let origin = origin.into();
        Ok(Channel { sender, origin, timeout, token: None, _driver: Arc::new(driver) })
    }

    /// Calls a unary method of `etcdserverpb`, such as `KV/Range`.
    pub(super) async fn call<R: Message + Default>(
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
    pub(super) async fn stream(
        &self,
        method: &str,
        request: &impl Message,
        is_last: bool,
    ) -> Result<Responses, Status> {
        self.open(method, frame(request), is_last).await
    }

    async fn open(&self, method: &str, frame: Bytes, is_last: bool) -> Result<Responses, Status> {
        let mut request = Request::post(format!("{}/etcdserverpb.{method}", self.origin))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            // A member that has lost its leader must fail the call, so that another one is used.
            .header("hasleader", "true");
        if let Some(token) = &self.token {
            request = request.header("token", token.clone());
        }
        let request = request.body(()).map_err(unavailable)?;
        let timeout = self.timeout;
        let mut sender = within(timeout, self.sender.clone().ready()).await?;
        let (response, mut requests) = sender.send_request(request, false).map_err(unavailable)?;
        requests.send_data(frame, is_last).map_err(unavailable)?;
        let response = within(timeout, response).await?;
        check_status(response.headers())?;
        if !response.status().is_success() {
            return Err(unavailable(format!("HTTP status {}", response.status())));
        }
        let body = response.into_body();
        Ok(Responses { body, buffer: BytesMut::new(), timeout, _requests: requests })
    }
}

impl Responses {
    /// Returns the next message, or `None` once the call has succeeded.
    pub(super) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        let timeout = self.timeout;
        loop {
            if let Some(message) = self.take_message() {
                return R::decode(message).map(Some).map_err(unavailable);
            }
            let data = async { self.body.data().await.transpose() };
            let Some(data) = within(timeout, data).await? else { break };
            self.body.flow_control().release_capacity(data.len()).map_err(unavailable)?;
            self.buffer.extend_from_slice(&data);
        }
        let trailers = within(timeout, self.body.trailers()).await?;
        check_status(&trailers.ok_or_else(|| unavailable("the response has no status"))?)?;
        Ok(None)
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

fn frame(message: &impl Message) -> Bytes {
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

async fn within<T, E: Display>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result.map_err(unavailable),
        Err(_) => Err(unavailable(format!("no response within {} s", limit.as_secs()))),
    }
}

fn unavailable(cause: impl Display) -> Status {
    Status::unavailable(cause.to_string())
}

/// The compression flag and the length that precede each message.
const PREFIX_BYTES: usize = 5;
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
