//! Accounts for the memory of open requests and their responses.
//!
//! A response is counted until it has been sent or its client has disconnected. Otherwise
//! a client that opens streams and never reads the responses could exhaust memory.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::Response;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::sync::SetOnce;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::responses;
use crate::api::etcd::errors::{self, Result};
use crate::api::http2;
use crate::pki::Identity;
use crate::quic::{Meter, MeterGuard};
use crate::server::{
    Account, Awaited, Caller, ClientLoad, ResponseKind, Service, TcpPermit, UnreadResponses,
};

/// The memory accounting that the requests of a connection share.
pub(crate) struct ConnectionBudget {
    service: Arc<Service>,
    client: Identity,
    account: Arc<Account>,
    pub(crate) unread: Arc<UnreadResponses>,
    /// Set when the connection starts to close gracefully.
    pub(crate) closing: SetOnce<()>,
    /// The counters of the client, for requests without an etcd user.
    load: Arc<ClientLoad>,
    /// The connection's first etcd user and its counters. Few connections have a second user.
    first_user: OnceLock<(String, Arc<ClientLoad>)>,
}

impl ConnectionBudget {
    pub(crate) fn new(
        service: &Arc<Service>,
        caller: &Caller,
        permit: &TcpPermit,
    ) -> Arc<ConnectionBudget> {
        let service = Arc::clone(service);
        let client = caller.identity.clone();
        let account = Arc::clone(&caller.account);
        let unread = Arc::clone(permit.responses());
        let (load, first_user) = (Arc::clone(&caller.load), OnceLock::new());
        Arc::new(ConnectionBudget {
            service,
            client,
            account,
            unread,
            closing: SetOnce::new(),
            load,
            first_user,
        })
    }

    /// The counters for the requests that the connection's client makes as this etcd user.
    pub(crate) fn load_of_user(&self, user: &str) -> Arc<ClientLoad> {
        let find = || self.service.limits.accounts.loads.of(&self.load.name().client, Some(user));
        let (first, load) = self.first_user.get_or_init(|| (user.to_owned(), find()));
        if first == user { Arc::clone(load) } else { find() }
    }

    /// Counts a decompressed message against the limit on partial requests. Its size is not known
    /// in advance, so it cannot wait as an upload does, and may exceed that limit instead.
    ///
    /// # Errors
    /// If the limit is exceeded too far.
    pub(crate) fn charge_inflated(&self, bytes: usize) -> Result<MeterGuard> {
        charge(&self.account.partial_frames, bytes, INFLATED_PERCENT_MAX)
    }

    /// Counts the request messages that a stream has buffered against the limit on streams.
    ///
    /// # Errors
    /// If the limit is reached.
    pub(crate) fn charge_buffered(&self, bytes: usize) -> Result<MeterGuard> {
        charge(&self.account.streams, bytes, 100)
    }

    /// Records how long the node waited for this client, for the slow-client log.
    fn waited(&self, awaited: Awaited, took: Duration) {
        self.service.monitoring.slow_clients.waited(&self.client, awaited, took);
    }
}

fn charge(meter: &Arc<Meter>, bytes: usize, percent_max: usize) -> Result<MeterGuard> {
    if meter.has_reached(percent_max) {
        return Err(errors::TOO_MANY_REQUESTS.into());
    }
    Ok(meter.track(bytes))
}

/// The memory accounting of one request's response.
pub(crate) struct OpenRequest {
    budget: Arc<ConnectionBudget>,
    is_stream: bool,
    /// Counts the response against the memory budget, if its size was known in advance.
    memory_charge: Option<MeterGuard>,
}

/// A response extension that marks a streaming response.
#[derive(Clone, Copy)]
pub(crate) struct IsStream {
    /// Whether the frames are JSON lines. Each must be sent as a single HTTP chunk, because clients
    /// such as `etcd3gw` parse every chunk as a document.
    pub(crate) of_lines: bool,
}

impl OpenRequest {
    pub(crate) fn start(budget: &Arc<ConnectionBudget>) -> OpenRequest {
        OpenRequest { budget: Arc::clone(budget), is_stream: false, memory_charge: None }
    }

    fn track(&self, bytes: usize) -> MeterGuard {
        let kind = if self.is_stream { ResponseKind::Stream } else { ResponseKind::Unary };
        self.budget.unread.track(kind, bytes)
    }
}

/// A response body that is sent in chunks, each when flow control allows it.
pub(crate) struct ResponseBody {
    body: Body,
    rest: Bytes,
    chunk_bytes_max: usize,
    open: Option<Arc<OpenRequest>>,
}

/// A chunk of a response body. Until the chunk has been sent, its response stays counted.
pub(crate) struct Chunk {
    bytes: Bytes,
    /// The creation time of the chunk; `None` for the last chunk of a message.
    created: Option<Instant>,
    open: Option<Arc<OpenRequest>>,
}

impl ResponseBody {
    /// Wraps a response body, so that its request stays counted until the body has been sent.
    pub(crate) fn of(response: Response<Body>, mut open: OpenRequest) -> Response<ResponseBody> {
        let stream = response.extensions().get::<IsStream>();
        open.is_stream = stream.is_some();
        let has_lines = stream.is_some_and(|stream| stream.of_lines);
        let chunk_bytes_max = if has_lines { usize::MAX } else { CHUNK_BYTES };
        // A unary response is already encoded, so its size is known.
        let bytes = usize::try_from(response.body().size_hint().lower()).unwrap_or(0);
        open.memory_charge = (bytes > 0).then(|| open.track(bytes));
        response.map(|body| ResponseBody {
            chunk_bytes_max,
            ..ResponseBody::new(body, Some(Arc::new(open)))
        })
    }

    pub(crate) fn new(body: Body, open: Option<Arc<OpenRequest>>) -> ResponseBody {
        ResponseBody { body, rest: Bytes::new(), chunk_bytes_max: CHUNK_BYTES, open }
    }

    /// Counts a streamed message against the memory budget until sent. Skips unary responses.
    fn counted(&self, message: Bytes) -> Bytes {
        match &self.open {
            Some(open) if open.memory_charge.is_none() => {
                responses::counted(message, |bytes| open.track(bytes))
            }
            Some(_) | None => message,
        }
    }
}

impl HttpBody for ResponseBody {
    type Data = Chunk;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
                return Poll::Ready(None);
            };
            match frame?.into_data() {
                Ok(data) => self.rest = self.counted(data),
                Err(trailers) => {
                    let trailers =
                        trailers.map_data(|bytes| Chunk { bytes, created: None, open: None });
                    return Poll::Ready(Some(Ok(trailers)));
                }
            }
        }
        let length = self.rest.len().min(self.chunk_bytes_max);
        let bytes = self.rest.split_to(length);
        let open = self.open.clone();
        let created = (!self.rest.is_empty()).then(Instant::now);
        Poll::Ready(Some(Ok(Frame::data(Chunk { bytes, created, open }))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        let Some(open) = &self.open else { return };
        open.budget.unread.on_sent(count);
        if let Some(created) = self.created.filter(|_| self.bytes.is_empty()) {
            open.budget.waited(Awaited::Response, created.elapsed());
        }
    }
}

/// The request body of an HTTP/1 or HTTP/2 connection.
pub(crate) trait RequestBody: HttpBody<Data = Bytes, Error: Display> + Unpin {
    /// Whether a pending body is the client's fault. It is not while the body waits for memory, or
    /// if it belongs to a streaming call.
    fn is_awaited(&self) -> bool;
}

impl RequestBody for http2::Incoming {
    fn is_awaited(&self) -> bool {
        http2::Incoming::is_awaited(self)
    }
}

/// A request body that is still being received. Reading it fails if the client takes too long to
/// send it while other uploads wait for memory.
pub(crate) struct PartialBody<B> {
    body: B,
    budget: Arc<ConnectionBudget>,
    /// When the body first had to wait for the client, and the upload deadline.
    deadline: Option<(Instant, Pin<Box<Sleep>>)>,
    /// The time from the first wait for the client until the latest frame arrived.
    waited: Duration,
}

impl<B> PartialBody<B> {
    pub(crate) fn new(body: B, budget: &Arc<ConnectionBudget>) -> PartialBody<B> {
        PartialBody { body, budget: Arc::clone(budget), deadline: None, waited: Duration::ZERO }
    }
}

impl<B: RequestBody> HttpBody for PartialBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>>>> {
        let Poll::Ready(polled) = Pin::new(&mut self.body).poll_frame(context) else {
            if !self.body.is_awaited() {
                self.deadline = None;
                return Poll::Pending;
            }
            let PartialBody { budget, deadline, waited, .. } = &mut *self;
            let (start, end) =
                deadline.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(UPLOAD_TIMEOUT))));
            loop {
                ready!(end.as_mut().poll(context));
                *waited = start.elapsed();
                if budget.account.partial_frames.has_reached(100) {
                    break;
                }
                end.as_mut().reset(Instant::now() + Duration::from_secs(1));
            }
            let late = Status::deadline_exceeded("timed out receiving the request");
            return Poll::Ready(Some(Err(late)));
        };
        let Some(Ok(frame)) = polled else {
            return Poll::Ready(polled.map(|lost| {
                lost.map_err(|error| Status::cancelled(format!("request interrupted: {error}")))
            }));
        };
        if let Some((start, _)) = self.deadline {
            self.waited = start.elapsed();
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for PartialBody<B> {
    fn drop(&mut self) {
        self.budget.waited(Awaited::Request, self.waited);
    }
}

/// The size of a response chunk, which bounds what a response keeps in the connection's buffers.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// How far decompressed messages may fill the meter of partial requests.
const INFLATED_PERCENT_MAX: usize = 400;
/// How long an upload may keep other uploads waiting, from its start or its last wait for memory.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
