//! A gRPC client on plain HTTP/2 that takes and returns messages in protobuf text format.

use std::error::Error;
use std::io::Write;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use prost_reflect::text_format::FormatOptions;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, ReflectMessage, Value};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::{Code, Status};

pub static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let bytes = include_bytes!("../../src/proto/etcd/descriptors.bin");
    DescriptorPool::decode(&bytes[..]).unwrap()
});

pub struct Connection {
    sender: SendRequest<Body>,
    /// The `:authority` header of each request.
    pub authority: String,
    /// The etcd auth token of the authenticated user, if any.
    pub token: Option<String>,
    /// The `grpc-timeout` header of each call, such as `50m` for 50 milliseconds.
    pub timeout: Option<String>,
    /// Whether calls fail while the member has no leader (`hasleader`).
    pub requires_leader: bool,
    /// Whether requests are compressed with gzip.
    pub is_compressed: bool,
    /// Remaining lease TTLs in responses are rounded up to a multiple of this many seconds.
    pub ttl_step_s: i64,
}

impl Connection {
    pub async fn open(address: SocketAddr) -> Connection {
        let stream = TcpStream::connect(address).await.unwrap();
        // Disable Nagle's algorithm: the headers and the body of a request are separate packets.
        stream.set_nodelay(true).unwrap();
        Connection::from_stream(stream).await
    }

    pub async fn from_stream(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Connection {
        Connection::with_settings(&Builder::new(TokioExecutor::new()), stream).await
    }

    /// Creates a client on `stream` with custom HTTP/2 settings.
    pub async fn with_settings(
        http: &Builder<TokioExecutor>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Connection {
        let (sender, connection) = http.handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Connection {
            sender,
            authority: "localhost".to_owned(),
            token: None,
            timeout: None,
            requires_leader: false,
            is_compressed: false,
            ttl_step_s: 10,
        }
    }

    /// Returns another client that shares this client's connection.
    pub fn share(&self) -> Connection {
        let sender = self.sender.clone();
        let authority = self.authority.clone();
        let token = self.token.clone();
        let timeout = self.timeout.clone();
        Connection { sender, authority, token, timeout, ..*self }
    }

    /// Calls a method such as `KV/Put`, and returns the response messages or the error as text. For
    /// an endless stream, `request` starts with the number of messages to wait for. `; ` separates
    /// the messages to send. The pseudo-method `logout` discards the auth token.
    pub async fn call(&mut self, method: &str, request: &str) -> Result<String, Box<dyn Error>> {
        if method == "logout" {
            self.token = None;
            return Ok(String::new());
        }
        let first = request.split(' ').next().unwrap_or_default();
        let (messages_max, request) = match first.parse() {
            Ok(messages_max) => (messages_max, &request[first.len()..]),
            Err(_) => (usize::MAX, request),
        };
        let descriptor = find_method(method)?;
        let response = self.send(method, request).await?;
        self.read_as_text(&descriptor, response, messages_max).await
    }

    /// Starts a call whose response messages are read one at a time.
    pub async fn open_stream(
        &mut self,
        method: &str,
        request: &str,
    ) -> Result<ResponseStream, Box<dyn Error>> {
        Ok(ResponseStream::new(&find_method(method)?, self.send(method, request).await?))
    }

    /// Like [`Connection::open_stream`], but the client's side stays open for further messages.
    pub async fn open_duplex(
        &mut self,
        method: &str,
        request: &str,
    ) -> Result<(RequestSender, ResponseStream), Box<dyn Error>> {
        let method = find_method(method)?;
        let (frames, body) = mpsc::unbounded_channel();
        let sender = RequestSender { method: method.clone(), frames };
        sender.send(request);
        if !method.is_client_streaming() {
            sender.frames.send(None)?;
        }
        let response = self.send_body(&method, Body::new(RequestBody(body))).await?;
        Ok((sender, ResponseStream::new(&method, response)))
    }

    /// Sends a request (without a message count), and returns the response with its body unread.
    pub async fn send(
        &mut self,
        method: &str,
        request: &str,
    ) -> Result<Response<Incoming>, Box<dyn Error>> {
        let method = find_method(method)?;
        let framed = encode(&method, request, self.is_compressed)?;
        self.send_body(&method, Body::new(Full::<Bytes>::from(framed))).await
    }

    async fn send_body(
        &mut self,
        method: &MethodDescriptor,
        body: Body,
    ) -> Result<Response<Incoming>, Box<dyn Error>> {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let mut request = Request::post(format!("http://{}{path}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in [("token", &self.token), ("grpc-timeout", &self.timeout)] {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        if self.requires_leader {
            request = request.header("hasleader", "true");
        }
        if self.is_compressed {
            request = request.header("grpc-encoding", "gzip");
        }
        self.sender.ready().await?;
        Ok(self.sender.send_request(request.body(body)?).await?)
    }

    async fn read_as_text(
        &mut self,
        method: &MethodDescriptor,
        response: Response<Incoming>,
        messages_max: usize,
    ) -> Result<String, Box<dyn Error>> {
        let mut stream = ResponseStream::new(method, response);
        let mut text = String::new();
        for _ in 0..messages_max {
            let Some(mut message) = stream.next().await? else { break };
            if let Some(Value::String(token)) = message.get_field_by_name_mut("token") {
                self.token = Some(std::mem::replace(token, "some".to_owned()));
            }
            text.push_str(&format_message(message, self.ttl_step_s));
            text.push('\n');
        }
        text.push_str(&stream.error());
        Ok(text)
    }
}

/// Frames the messages of a request, which `; ` separates.
fn encode(
    method: &MethodDescriptor,
    request: &str,
    is_compressed: bool,
) -> Result<Vec<u8>, Box<dyn Error>> {
    let mut framed = Vec::new();
    for request in request.split("; ") {
        let message = DynamicMessage::parse_text_format(method.input(), request)?;
        let mut message = message.encode_to_vec();
        if is_compressed {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(&message)?;
            message = encoder.finish()?;
        }
        framed.push(u8::from(is_compressed));
        framed.extend(u32::try_from(message.len())?.to_be_bytes());
        framed.extend(message);
    }
    Ok(framed)
}

/// Sends further messages on an open call. Dropping it closes the client's side.
pub struct RequestSender {
    method: MethodDescriptor,
    /// `None` ends the request.
    frames: mpsc::UnboundedSender<Option<Bytes>>,
}

impl RequestSender {
    /// Queues a message. If the call has ended, its response stream reports why.
    pub fn send(&self, request: &str) {
        let _ = self.frames.send(Some(encode(&self.method, request, false).unwrap().into()));
    }
}

struct RequestBody(mpsc::UnboundedReceiver<Option<Bytes>>);

impl hyper::body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(context).map(|data| data.flatten().map(|data| Ok(Frame::data(data))))
    }
}

/// The stream of response messages of one call.
pub struct ResponseStream {
    method: MethodDescriptor,
    body: Incoming,
    /// Received bytes that have not been decoded into a message yet.
    buffer: Vec<u8>,
    /// The response headers, and the trailers once they have arrived.
    status: HeaderMap,
}

impl ResponseStream {
    /// The gRPC error that closed the stream, or an empty string if there was none.
    pub fn error(&self) -> String {
        error(&self.status).unwrap_or_default()
    }

    fn new(method: &MethodDescriptor, response: Response<Incoming>) -> ResponseStream {
        let (head, body) = response.into_parts();
        ResponseStream { method: method.clone(), body, buffer: Vec::new(), status: head.headers }
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<DynamicMessage>, Box<dyn Error>> {
        let Some(message) = self.next_encoded().await? else { return Ok(None) };
        Ok(Some(DynamicMessage::decode(self.method.output(), &message[..])?))
    }

    pub async fn next_encoded(&mut self) -> Result<Option<Vec<u8>>, Box<dyn Error>> {
        loop {
            if let [0, a, b, c, d, rest @ ..] = &self.buffer[..]
                && let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize
                && rest.len() >= length
            {
                let message = rest[..length].to_vec();
                self.buffer.drain(..5 + length);
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            match frame?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => self.status.extend(frame.into_trailers().unwrap_or_default()),
            }
        }
    }
}

pub fn find_method(name: &str) -> Result<MethodDescriptor, Box<dyn Error>> {
    let (service, method) = name.split_once('/').ok_or("expected SERVICE/METHOD")?;
    let found = DESCRIPTORS.services().find(|found| found.name() == service);
    let found = found.and_then(|found| found.methods().find(|one| one.name() == method));
    found.ok_or_else(|| format!("no method {name}").into())
}

/// Formats a message as text, without the cluster ID, member ID and Raft term.
pub fn format_message(mut message: DynamicMessage, ttl_step_s: i64) -> String {
    if let Some(Value::Message(header)) = message.get_field_by_name_mut("header") {
        for name in ["cluster_id", "member_id", "raft_term"] {
            header.clear_field_by_name(name);
        }
    }
    // Round the remaining TTL, which differs from run to run.
    if let Some(Value::I64(ttl @ 1..)) = message.get_field_by_name_mut("TTL") {
        *ttl = (*ttl + ttl_step_s - 1) / ttl_step_s * ttl_step_s;
    }
    // etcd lists the keys of a lease in arbitrary order.
    if let Some(Value::List(keys)) = message.get_field_by_name_mut("keys") {
        keys.sort_by(|a, b| a.as_bytes().cmp(&b.as_bytes()));
    }
    format!("{} {{{}}}", message.descriptor().name(), text(&message))
}

/// Formats the fields of a message on one line.
pub fn text(message: &DynamicMessage) -> String {
    message.to_text_format_with_options(&FormatOptions::new().pretty(false))
}

/// Formats the gRPC status code and message, unless the status is OK.
fn error(headers: &HeaderMap) -> Option<String> {
    let status = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)?;
    Some(format!("error {}: {}\n", status.code() as i32, status.message()))
}

/// Calls a method on a new connection until the server is available, and returns the response.
/// The request may be applied more than once.
pub async fn call_when_available(address: SocketAddr, method: &str, request: &str) -> String {
    crate::until(method, async || {
        let mut connection = Connection::from_stream(TcpStream::connect(address).await.ok()?).await;
        let response = connection.call(method, request).await.ok()?;
        (!response.contains("error 14: ")).then_some(response)
    })
    .await
}
