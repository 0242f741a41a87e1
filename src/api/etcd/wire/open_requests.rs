//! Accounts for open requests: their number per principal, and the memory of their bodies.
//!
//! A request is counted until its response has been sent or its client has disconnected. Otherwise
//! a client that opens streams and never reads the responses could exhaust memory.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::Response;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::responses;
use crate::api::etcd::errors::{self, Result};
use crate::pki::Identity;
use crate::quic::{Meter, MeterGuard};
use crate::server::{Account, Awaited, Caller, Service};

/// The memory budget of a connection, also charged to its principal. A connection that uses little
/// memory can proceed while others of the same principal have exhausted the principal's limit.
pub(crate) struct Held {
    service: Arc<Service>,
    client: Identity,
    account: Arc<Account>,
    /// Bytes of unary responses that the client has not read.
    pub(crate) replies: Arc<Meter>,
    /// Bytes of unread stream messages. Separate, so that a large response does not block them.
    pub(crate) events: Arc<Meter>,
    /// Bytes of partially received requests.
    pub(crate) halves: Arc<Meter>,
    /// The number of times that response bytes were sent, used to detect a stalled client.
    taken: AtomicUsize,
}

impl Held {
    pub(crate) fn new(service: &Arc<Service>, caller: &Caller) -> Arc<Held> {
        let (service, client) = (Arc::clone(service), caller.identity.clone());
        let account = Arc::clone(&caller.account);
        let replies = Meter::child_of(&account.replies, CONNECTION_BYTES_MAX);
        let events = Meter::child_of(&account.replies, CONNECTION_BYTES_MAX);
        let halves = Meter::child_of(&account.partial_frames, CONNECTION_BYTES_MAX);
        let taken = AtomicUsize::new(0);
        Arc::new(Held { service, client, account, replies, events, halves, taken })
    }

    /// Completes when the connection should be closed to free memory: unread responses have reached
    /// the node-wide limit, and this client is not reading.
    pub(crate) async fn stalled(&self) {
        loop {
            self.replies.overloaded().await;
            let taken = self.taken.load(Ordering::Relaxed);
            sleep(CROWD_PATIENCE).await;
            let is_stalled = self.taken.load(Ordering::Relaxed) == taken;
            let bytes = self.replies.bytes() + self.events.bytes();
            if is_stalled && bytes >= PART_BYTES && self.replies.is_overloaded() {
                return;
            }
        }
    }

    /// Charges request bytes that no `PartialBody` accounts for.
    ///
    /// # Errors
    /// If the client's partial requests exceed its limit.
    pub(crate) fn weigh(&self, bytes: usize) -> Result<MeterGuard> {
        let weight = self.halves.track(bytes);
        if self.has_too_much() { Err(errors::TOO_MANY_REQUESTS.into()) } else { Ok(weight) }
    }

    /// Whether the principal's partial requests exceed its limit. Connections that use little get
    /// twice the limit, but no more, so that many of them cannot exhaust the node's memory.
    fn has_too_much(&self) -> bool {
        let bytes = self.account.partial_frames.bytes();
        bytes > HALF_BYTES_MAX && (bytes > 2 * HALF_BYTES_MAX || self.halves.is_full())
    }

    /// Records how long the node waited for this client, for the slow-client log.
    fn waited(&self, awaited: Awaited, took: Duration) {
        self.service.slow_clients.waited(&self.client, awaited, took);
    }
}

/// Counts a request as open for its principal until dropped.
pub(crate) struct Load {
    held: Arc<Held>,
    is_stream: bool,
    /// The memory charge for the response, if its size was known in advance.
    weight: Option<MeterGuard>,
}

/// A response extension that marks a streaming response.
#[derive(Clone, Copy)]
pub(crate) struct IsStream {
    /// Whether the frames are JSON lines. Each must be sent as a single HTTP chunk, because clients
    /// such as `etcd3gw` parse every chunk as a document.
    pub(crate) of_lines: bool,
}

impl Load {
    /// Counts a new request, or rejects it if its principal has too many open.
    pub(crate) fn begin(held: &Arc<Held>) -> Result<Load> {
        if held.account.request_capacity() == 0 {
            return Err(errors::TOO_MANY_REQUESTS.into());
        }
        held.account.charge_requests(1);
        Ok(Load { held: Arc::clone(held), is_stream: false, weight: None })
    }

    fn meter(&self) -> &Arc<Meter> {
        if self.is_stream { &self.held.events } else { &self.held.replies }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.held.account.release_requests(1);
    }
}

/// A response body that is sent in chunks, each when flow control allows it.
pub(crate) struct Answer {
    body: Body,
    rest: Bytes,
    part_bytes_max: usize,
    load: Option<Arc<Load>>,
}

/// A chunk of a response body. It keeps its request counted as open until it has been sent, however
/// long the client stalls.
pub(crate) struct Part {
    bytes: Bytes,
    /// The creation time of the chunk; `None` for the last chunk of a message.
    made: Option<Instant>,
    load: Option<Arc<Load>>,
}

impl Answer {
    /// Wraps a response body, so that its request stays counted until the body has been sent.
    pub(crate) fn of(response: Response<Body>, mut load: Load) -> Response<Answer> {
        let stream = response.extensions().get::<IsStream>();
        load.is_stream = stream.is_some();
        let has_lines = stream.is_some_and(|stream| stream.of_lines);
        let part_bytes_max = if has_lines { usize::MAX } else { PART_BYTES };
        // A unary response is already encoded, so its size is known.
        let bytes = usize::try_from(response.body().size_hint().lower()).unwrap_or(0);
        load.weight = (bytes > 0).then(|| load.meter().track(bytes));
        response.map(|body| Answer { part_bytes_max, ..Answer::new(body, Some(Arc::new(load))) })
    }

    pub(crate) fn new(body: Body, load: Option<Arc<Load>>) -> Answer {
        Answer { body, rest: Bytes::new(), part_bytes_max: PART_BYTES, load }
    }

    /// Charges a stream message until it has been sent. A unary response is already charged.
    fn counted(&self, message: Bytes) -> Bytes {
        match &self.load {
            Some(load) if load.weight.is_none() => responses::counted(message, load.meter()),
            Some(_) | None => message,
        }
    }
}

impl HttpBody for Answer {
    type Data = Part;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Part>>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
                return Poll::Ready(None);
            };
            match frame?.into_data() {
                Ok(data) => self.rest = self.counted(data),
                Err(trailers) => {
                    let trailers =
                        trailers.map_data(|bytes| Part { bytes, made: None, load: None });
                    return Poll::Ready(Some(Ok(trailers)));
                }
            }
        }
        let length = self.rest.len().min(self.part_bytes_max);
        let (bytes, load) = (self.rest.split_to(length), self.load.clone());
        let made = (!self.rest.is_empty()).then(Instant::now);
        Poll::Ready(Some(Ok(Frame::data(Part { bytes, made, load }))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl Buf for Part {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        let Some(load) = &self.load else { return };
        load.held.taken.fetch_add(1, Ordering::Relaxed);
        if let Some(made) = self.made.filter(|_| self.bytes.is_empty()) {
            load.held.waited(Awaited::Response, made.elapsed());
        }
    }
}

/// A request body that is still being received. Its bytes are charged to the principal, and it
/// fails if the client takes too long to send it.
pub(crate) struct Half {
    body: Body,
    held: Arc<Held>,
    bytes: usize,
    /// The upload deadline, set when the body first has to wait for the client.
    end: Option<Pin<Box<Sleep>>>,
    /// The time from the first wait for the client until the latest frame arrived.
    waited: Duration,
}

impl Half {
    pub(crate) fn new(body: Body, held: &Arc<Held>) -> Half {
        Half { body, held: Arc::clone(held), bytes: 0, end: None, waited: Duration::ZERO }
    }
}

impl HttpBody for Half {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>>>> {
        let Poll::Ready(polled) = Pin::new(&mut self.body).poll_frame(context) else {
            let end = self.end.get_or_insert_with(|| Box::pin(sleep(HALF_PATIENCE)));
            if end.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            self.waited = HALF_PATIENCE;
            let late = Status::deadline_exceeded("timed out receiving the request");
            return Poll::Ready(Some(Err(late)));
        };
        let Some(Ok(frame)) = polled else {
            return Poll::Ready(polled.map(|lost| {
                lost.map_err(|error| Status::cancelled(format!("request interrupted: {error}")))
            }));
        };
        if let Some(end) = &self.end {
            self.waited =
                (Instant::now() + HALF_PATIENCE).saturating_duration_since(end.deadline());
        }
        if let Some(data) = frame.data_ref() {
            if self.held.has_too_much() {
                return Poll::Ready(Some(Err(errors::TOO_MANY_REQUESTS.into())));
            }
            self.held.halves.add(data.len());
            self.bytes += data.len();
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

impl Drop for Half {
    fn drop(&mut self) {
        self.held.halves.remove(self.bytes);
        self.held.waited(Awaited::Request, self.waited);
    }
}

/// The size of a response chunk, which bounds what a response keeps in the connection's buffers.
pub(crate) const PART_BYTES: usize = 64 << 10;
/// The limit on one principal's partial requests. New requests start only below the account's lower
/// limit, so only many concurrent large requests reach this one.
const HALF_BYTES_MAX: usize = 64 << 20;
/// How long a client may read nothing while other clients are waiting for response memory.
const CROWD_PATIENCE: Duration = Duration::from_secs(2);
/// How long a client may take to send a request body.
const HALF_PATIENCE: Duration = Duration::from_secs(30);
/// The per-connection limit for unread responses and for partial requests. One may exceed it.
const CONNECTION_BYTES_MAX: usize = 16 << 20;
