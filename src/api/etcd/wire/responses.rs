//! Encodes gRPC responses as an HTTP body, with the status in the trailers. [`unary`] builds a
//! response with one message, and [`stream`] a response whose handler sends to [`Responses`].
//!
//! A large message counts against the connection's memory budget until its last byte has been sent.
//! A client that is not reading can hold one such message per request.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use tokio::task::coop::consume_budget;
use tonic::body::Body;
use tonic::{Code, Status};

use super::HEADER_BYTES;
use crate::api::etcd::errors::{self, Result};
use crate::lock::Mutex;
use crate::metrics::Counter;
use crate::proto::usage::Load;
use crate::quic::MeterGuard;
use crate::server::{ClientLoad, ResponseKind, UnreadResponses};

/// The framed message of a unary response.
pub(crate) enum UnaryResponse {
    Whole(Bytes),
    /// A message that is encoded while it is sent.
    Chunked(Body),
}

/// Builds the HTTP response of a unary call.
pub(crate) fn unary(message: UnaryResponse) -> Response<Body> {
    match message {
        UnaryResponse::Whole(it) => response(UnaryBody { message: Some(it), is_finished: false }),
        UnaryResponse::Chunked(body) => response(body),
    }
}

/// Builds a streaming response from the messages that `work` sends; its result is the status. While
/// the client is not reading, `work` is not polled, so its timeouts do not fire.
pub(crate) fn stream(
    responses: Outlet,
    work: impl Future<Output = Result<()>> + Send + 'static,
) -> Response<Body> {
    let work = Box::pin(work);
    response(StreamBody { work, responses, chunks: None, ended: None, is_finished: false })
}

fn response<B>(body: B) -> Response<Body>
where
    B: HttpBody<Data = Bytes, Error = Status> + Send + 'static,
{
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Encodes a response message with its gRPC frame header.
pub(crate) fn frame<A: Message>(response: &A) -> Result<Bytes> {
    frame_of(response.encoded_len(), |frame| {
        response.encode(frame).map_err(|error| Status::internal(error.to_string()))
    })
}

/// Frames a message of `length` bytes, which `encode` appends to the buffer.
pub(crate) fn frame_of(
    length: usize,
    encode: impl FnOnce(&mut Vec<u8>) -> Result<()>,
) -> Result<Bytes> {
    let counted = frame_length(length)?;
    let mut frame = Vec::with_capacity(HEADER_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(counted);
    encode(&mut frame)?;
    Ok(frame.into())
}

/// The length field of a frame header.
///
/// # Errors
/// If `length` exceeds the maximum size of a gRPC message.
pub(crate) fn frame_length(length: usize) -> Result<u32> {
    u32::try_from(length).map_err(|_| errors::RESPONSE_TOO_LARGE.into())
}

struct UnaryBody {
    message: Option<Bytes>,
    is_finished: bool,
}

struct StreamBody {
    work: Pin<Box<dyn Future<Output = Result<()>> + Send>>,
    responses: Outlet,
    /// The rest of a message that is sent in chunks, followed by its status.
    chunks: Option<Body>,
    /// The result of the streaming handler, once it has completed.
    ended: Option<Result<()>>,
    is_finished: bool,
}

impl HttpBody for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        let was_finished = std::mem::replace(&mut self.is_finished, true);
        Poll::Ready((!was_finished).then(|| trailers(Ok(()))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        hint.set_lower(self.message.as_ref().map_or(0, Bytes::len) as u64);
        hint
    }
}

impl HttpBody for StreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        if self.is_finished {
            return Poll::Ready(None);
        }
        if let Some(chunks) = &mut self.chunks
            && let Some(frame) = ready!(Pin::new(chunks).poll_frame(context)).transpose()?
        {
            let status = frame.trailers_ref().and_then(Status::from_header_map);
            // No message can follow an incomplete one.
            self.is_finished = status.is_some_and(|status| status.code() != Code::Ok);
            if frame.is_data() || self.is_finished {
                return Poll::Ready(Some(Ok(frame)));
            }
        }
        self.chunks = None;
        let mut next = self.responses.lock().take();
        if next.is_none() && self.ended.is_none() {
            if let Poll::Ready(ended) = self.work.as_mut().poll(context) {
                self.ended = Some(ended);
            }
            next = self.responses.lock().take();
        }
        let ended = match next.map(|it| it.message) {
            Some(Ok(UnaryResponse::Whole(it))) => return Poll::Ready(Some(Ok(Frame::data(it)))),
            Some(Ok(UnaryResponse::Chunked(chunks))) => {
                self.chunks = Some(chunks);
                return self.poll_frame(context);
            }
            Some(Err(status)) => Err(status),
            None => match self.ended.take() {
                Some(ended) => ended,
                None => return Poll::Pending,
            },
        };
        self.is_finished = true;
        Poll::Ready(Some(trailers(ended)))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

pub(super) type Polled = Poll<Option<Result<Frame<Bytes>>>>;

pub(super) fn trailers(ended: Result<()>) -> Result<Frame<Bytes>> {
    let mut trailers = HeaderMap::with_capacity(2);
    match ended {
        Ok(()) => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
        Err(status) => status.add_header(&mut trailers)?,
    }
    Ok(Frame::trailers(trailers))
}

/// An encoded response message, which counts against the memory budget until it is dropped.
struct Encoded {
    message: Bytes,
    _memory_charge: MeterGuard,
}

/// Counts a large message with `track` until it has been sent. Keeping it
/// counted until the next message would let an idle stream block the other streams indefinitely.
pub(crate) fn counted(message: Bytes, track: impl FnOnce(usize) -> MeterGuard) -> Bytes {
    if message.len() <= SHORT_BYTES {
        return message;
    }
    let memory_charge = track(message.len());
    Bytes::from_owner(Encoded { message, _memory_charge: memory_charge })
}

impl AsRef<[u8]> for Encoded {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// The sending half of a streaming response, with capacity for one message.
///
/// The handler runs in the task that sends its messages. A handler that waits for capacity
/// therefore needs no waker: that task polls it whenever it needs the next message.
pub(crate) struct Responses<A> {
    next: Outlet,
    unread: Arc<UnreadResponses>,
    counters: Option<(Arc<ClientLoad>, Arc<Counter>)>,
    message_type: PhantomData<fn(A)>,
}

/// The slot from which the HTTP body takes the next streamed message.
pub(crate) type Outlet = Arc<Mutex<Option<Outgoing>>>;

pub(crate) struct Outgoing {
    message: Result<UnaryResponse>,
    _memory_charge: Option<MeterGuard>,
}

/// Creates the sender and receiver of a streaming response. `unread` is its memory budget.
pub(crate) fn channel<A>(unread: Arc<UnreadResponses>) -> (Responses<A>, Outlet) {
    let next = Outlet::default();
    (Responses { next: Arc::clone(&next), unread, counters: None, message_type: PhantomData }, next)
}

impl<A: Message> Responses<A> {
    /// Adds the size of each message to a client's counters, and counts it in `sent`.
    pub(crate) fn counted_in(self, load: Arc<ClientLoad>, sent: Arc<Counter>) -> Responses<A> {
        Responses { counters: Some((load, sent)), ..self }
    }

    /// Sends a message, after the connection has picked up the previous one.
    pub(crate) fn send(&self, message: A) -> impl Future<Output = ()> {
        self.send_encoded(frame(&message))
    }

    /// Like [`Responses::send`], for a framed message. An error ends the stream.
    pub(crate) async fn send_encoded(&self, frame: Result<Bytes>) {
        let bytes = frame.as_ref().map_or(0, |frame| frame.len() - HEADER_BYTES);
        if let Some((load, sent)) = &self.counters {
            sent.add_shared(1);
            load.add(Load::response(bytes));
        }
        let memory_charge =
            (bytes > SHORT_BYTES).then(|| self.unread.track(ResponseKind::Stream, bytes));
        // Yield periodically: a fast client would otherwise let the handler monopolize the thread.
        consume_budget().await;
        self.wait_until_consumed().await;
        let message = frame.map(UnaryResponse::Whole);
        *self.next.lock() = Some(Outgoing { message, _memory_charge: memory_charge });
    }

    /// Like [`Responses::send`], for a message whose size and memory the caller accounts for.
    pub(crate) async fn send_framed(&self, message: UnaryResponse) {
        if let Some((_, sent)) = &self.counters {
            sent.add_shared(1);
        }
        self.wait_until_consumed().await;
        *self.next.lock() = Some(Outgoing { message: Ok(message), _memory_charge: None });
    }

    /// Whether there is memory for a large message.
    pub(crate) fn has_capacity(&self) -> bool {
        self.unread.has_capacity(ResponseKind::Stream)
    }

    /// Waits until a large message can be sent.
    pub(crate) async fn wait_for_capacity(&self) {
        self.wait_until_consumed().await;
        self.unread.wait_for_capacity(ResponseKind::Stream).await;
    }

    /// Waits until the connection has picked up the previous message.
    pub(crate) async fn wait_until_consumed(&self) {
        poll_fn(|_| if self.next.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

/// Messages up to this size bypass the memory budget: their stream's charge covers them.
const SHORT_BYTES: usize = 1024;

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::api::etcd::messages::etcdserverpb::LeaseGrantRequest as Sent;
    use crate::api::etcd::wire::responses;
    use crate::server::Accounts;

    fn unread() -> Arc<UnreadResponses> {
        UnreadResponses::new(&Accounts::new().etcd)
    }

    fn sent(ttl: i64) -> Sent {
        Sent { ttl, id: 7 }
    }

    #[tokio::test]
    async fn a_stream_ends_with_its_handlers_status_even_if_the_sender_is_dropped() {
        let (sending, responses) = responses::channel::<Sent>(unread());
        let work = async move {
            drop(sending);
            tokio::task::yield_now().await;
            Err::<(), _>(Status::aborted("timed out"))
        };
        let body = stream(responses, work).into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "10");
    }

    #[tokio::test]
    async fn an_interrupted_message_is_the_last_one_of_its_stream() {
        let (sending, responses) = responses::channel::<Sent>(unread());
        let work = async move {
            for ended in [Ok(()), Err(errors::RESPONSE_INTERRUPTED.into()), Ok(())] {
                let frames = [Ok(Frame::data(Bytes::from_static(b"x"))), trailers(ended)];
                let chunks = http_body_util::StreamBody::new(futures_util::stream::iter(frames));
                sending.send_framed(UnaryResponse::Chunked(Body::new(chunks))).await;
            }
            Ok(())
        };
        let body = stream(responses, work).into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "14");
        assert_eq!(body.to_bytes(), "xx");
    }

    #[tokio::test]
    async fn a_long_stream_yields_to_other_tasks() {
        let (sending, responses) = responses::channel::<Sent>(unread());
        let work = async move {
            for ttl in 0..1000 {
                sending.send(sent(ttl)).await;
            }
            Ok(())
        };
        let other = tokio::spawn(async {});
        stream(responses, work).into_body().collect().await.unwrap();
        assert!(other.is_finished());
    }
}
