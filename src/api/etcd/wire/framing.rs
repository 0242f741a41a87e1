//! Decodes the length-prefixed gRPC messages of an HTTP request body.
//!
//! [`Messages`] yields raw messages, and [`Requests`] decoded ones.
//!
//! Clients may use gzip, as with etcd. The size limit applies before and after decompression.

use std::io::Read;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use futures_util::FutureExt;
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use hyper::body::Body as HttpBody;
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType};
use tonic::Status;
use tonic::body::Body;

use super::HEADER_BYTES;
use super::open_requests::ConnectionBudget;
use crate::api::etcd::errors::{self, Result};
use crate::batch_size::STREAM_BATCH_BYTES;
use crate::metrics::Counter;
use crate::quic::{Meter, MeterGuard};

/// Splits a request body into raw gRPC messages.
pub(crate) struct Messages<B = Body> {
    body: B,
    has_gzip: bool,
    /// The decompressed size of the last message; 0 if it was not compressed.
    pub(crate) inflated: usize,
    /// The bytes of the next message that have been received so far.
    unread: BytesMut,
    /// The bytes added to `unread` since it was allocated.
    allocated: usize,
    /// The memory budget that `unread` counts against; `None` for unary calls, whose connection
    /// accounts for the entire body.
    budget: Option<Arc<ConnectionBudget>>,
    memory_charge: Option<MeterGuard>,
    bytes_max: usize,
}

/// The decoded request messages of a stream.
pub(crate) struct Requests<Q> {
    messages: Messages,
    received: Arc<Counter>,
    /// The end of the stream or the error, if one follows the last batch.
    end: Option<Result<()>>,
    /// The memory of the long messages in the last batch.
    long_messages: Vec<MeterGuard>,
    message_type: PhantomData<fn() -> Q>,
}

/// Consecutive requests of a stream. All of them have arrived, so one confirmation by a quorum is
/// valid for all.
pub(crate) struct Batch<Q> {
    pub(crate) requests: Vec<Q>,
    _memory_charge: Option<MeterGuard>,
}

impl<Q: Message + Default> Requests<Q> {
    /// Reads messages of at most `bytes_max` each. A partially received message has no timeout, but
    /// its bytes count against the connection's memory budget.
    pub(crate) fn of(
        request: Request<Body>,
        bytes_max: usize,
        budget: &Arc<ConnectionBudget>,
        received: Arc<Counter>,
    ) -> Requests<Q> {
        let messages = Messages::of(request, bytes_max);
        let messages = Messages { budget: Some(Arc::clone(budget)), ..messages };
        Requests {
            messages,
            received,
            end: None,
            long_messages: Vec::new(),
            message_type: PhantomData,
        }
    }

    /// Waits for a request, and returns it together with those that have arrived after it; `None`
    /// at the end of the stream. The batch is short if `meter` is full. Cancel-safe.
    pub(crate) async fn batch(&mut self, meter: &Arc<Meter>) -> Result<Option<Batch<Q>>> {
        self.long_messages = Vec::new();
        if let Some(end) = self.end.take() {
            return end.map(|()| None);
        }
        let Some((first, _)) = self.message().await? else { return Ok(None) };
        let bytes_max =
            (meter.available_bytes() / 2).max(SHORT_BATCH_BYTES).min(STREAM_BATCH_BYTES.get());
        let mut requests = vec![first];
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(next) = self.message().now_or_never()
        {
            let Ok(Some((request, len))) = next else {
                self.end = Some(next.map(drop));
                break;
            };
            // A request retains its whole message, and a list of numbers grows fourfold.
            bytes += 5 * len + BATCHED_REQUEST_BYTES;
            requests.push(request);
        }
        Ok(Some(Batch { requests, _memory_charge: (bytes > 0).then(|| meter.track(bytes)) }))
    }

    /// Returns the next message and its length, or `None` at the end of the stream. Cancel-safe.
    async fn message(&mut self) -> Result<Option<(Q, usize)>> {
        let Some(encoded) = self.messages.next().await? else { return Ok(None) };
        let len = encoded.len();
        Ok(Some((self.accept(encoded)?, len)))
    }

    /// Returns the first message and discards the rest of the body.
    pub(crate) async fn only(&mut self) -> Result<Q> {
        let encoded = self.messages.only().await?;
        self.accept(encoded)
    }

    /// Counts and decodes a message. A long message may have arrived in a few compressed bytes.
    fn accept(&mut self, encoded: Bytes) -> Result<Q> {
        self.received.add_shared(1);
        if let Some(budget) = &self.messages.budget
            && encoded.len() > UNCHECKED_BYTES
        {
            self.long_messages.push(budget.charge_buffered(5 * encoded.len())?);
        }
        decode(encoded)
    }
}

/// Rejects a large request with more than `items_max` list items, including the items in nested
/// transactions. An item of two bytes takes over 100 bytes once it is decoded.
///
/// # Errors
/// If there are too many items. A malformed message is left to [`decode`].
pub(crate) fn check_items(message: &[u8], is_txn: bool, items_max: usize) -> Result<()> {
    if message.len() <= UNCHECKED_BYTES {
        return Ok(());
    }
    let mut items = 0;
    let mut messages = vec![message];
    while let Some(message) = messages.pop() {
        for (tag, item) in length_delimited(message) {
            items += 1;
            if is_txn && TXN_BRANCHES.contains(&tag) {
                let nested = length_delimited(item).filter(|(tag, _)| *tag == NESTED_TXN);
                messages.extend(nested.map(|(_, txn)| txn).take(items_max + 1));
            }
            if items + messages.len() > items_max {
                return Err(errors::TOO_MANY_OPERATIONS.into());
            }
        }
    }
    Ok(())
}

/// Iterates over the numbers and contents of a message's length-delimited fields.
fn length_delimited(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (tag, kind) = encoding::decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(encoding::decode_varint(&mut message).ok()?).ok()?;
                let (content, rest) = message.split_at_checked(length)?;
                message = rest;
                return Some((tag, content));
            }
            encoding::skip_field(kind, tag, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

/// A request up to this size is decoded without counting its items.
const UNCHECKED_BYTES: usize = 16 << 10;
/// Protobuf field numbers: the branches of `TxnRequest`, and `RequestOp.request_txn`.
const TXN_BRANCHES: [u32; 2] = [2, 3];
const NESTED_TXN: u32 = 4;

pub(crate) fn decode<Q: Message + Default>(message: Bytes) -> Result<Q> {
    Q::decode(message).map_err(|error| Status::internal(error.to_string()))
}

impl<B: HttpBody<Data = Bytes, Error = Status> + Unpin> Messages<B> {
    /// Reads the messages of a request, each of at most `bytes_max`.
    pub(crate) fn of(request: Request<B>, bytes_max: usize) -> Messages<B> {
        let has_gzip = request.headers().get(ENCODING).is_some_and(|name| name == GZIP);
        let body = request.into_body();
        let unread = BytesMut::new();
        let budget = None;
        let memory_charge = None;
        Messages {
            body,
            has_gzip,
            inflated: 0,
            unread,
            allocated: 0,
            budget,
            memory_charge,
            bytes_max,
        }
    }

    /// Returns the next message, or `None` at the end of the body. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(end) = self.end(&self.unread)? {
                let framed = self.unread.split_to(end).freeze();
                return self.unpack(framed).map(Some);
            }
            match self.body.frame().await {
                Some(frame) => {
                    // Request trailers are ignored.
                    let mut data = frame?.into_data().unwrap_or_default();
                    // Most messages arrive in one frame and need no copy.
                    let end = if self.unread.is_empty() { self.end(&data)? } else { None };
                    let framed = end.map(|end| data.split_to(end));
                    self.allocated += data.len();
                    self.unread.put(data);
                    if let Some(framed) = framed {
                        return self.unpack(framed).map(Some);
                    }
                    self.count()?;
                }
                None if self.unread.is_empty() => return Ok(None),
                None => {
                    return Err(Status::internal("truncated request message"));
                }
            }
        }
    }

    /// Strips the frame header from a message and decompresses it if necessary.
    fn unpack(&mut self, framed: Bytes) -> Result<Bytes> {
        // Update the memory accounting: part of the next message may already be buffered.
        self.count()?;
        self.inflated = 0;
        let message = framed.slice(HEADER_BYTES..);
        if framed[0] == 0 {
            return Ok(message);
        }
        let message = decompress(&message, self.bytes_max)?;
        self.inflated = message.len();
        Ok(message)
    }

    /// Counts the buffered part of the next message against the connection's memory budget.
    fn count(&mut self) -> Result<()> {
        let Some(budget) = &self.budget else { return Ok(()) };
        // A short remainder must not keep a large buffer alive.
        if self.unread.len() < self.allocated / 2 {
            self.unread = BytesMut::from(&self.unread[..]);
            self.allocated = self.unread.len();
        }
        // Release the bytes counted earlier first, so that none count twice against the budget.
        self.memory_charge = None;
        if self.allocated > SHORT_BYTES {
            self.memory_charge = Some(budget.charge_buffered(self.allocated)?);
        }
        Ok(())
    }

    /// Returns the first message and discards the rest of the body.
    pub(crate) async fn only(&mut self) -> Result<Bytes> {
        let message = self.next().await?;
        let mut discarded = 0;
        while !self.body.is_end_stream()
            && let Some(frame) = self.body.frame().await
        {
            discarded += frame?.data_ref().map_or(0, Bytes::len);
            check_length(discarded, self.bytes_max)?;
        }
        message.ok_or_else(|| Status::internal("the request has no message"))
    }

    /// Returns the length of the first message, including its header, if it is complete.
    fn end(&self, bytes: &[u8]) -> Result<Option<usize>> {
        let Some(&[flag, ref length @ ..]) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        if flag > u8::from(self.has_gzip) {
            return Err(Status::internal(format!("invalid message compression flag {flag}")));
        }
        let length = u32::from_be_bytes(*length) as usize;
        check_length(length, self.bytes_max)?;
        Ok(Some(HEADER_BYTES + length).filter(|end| *end <= bytes.len()))
    }
}

fn check_length(length: usize, bytes_max: usize) -> Result<()> {
    if length > bytes_max {
        let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

fn decompress(message: &[u8], bytes_max: usize) -> Result<Bytes> {
    let mut bytes = Vec::new();
    let limit = bytes_max as u64 + 1;
    let read = MultiGzDecoder::new(message).take(limit).read_to_end(&mut bytes);
    read.map_err(|error| Status::internal(format!("cannot decompress a message: {error}")))?;
    check_length(bytes.len(), bytes_max)?;
    Ok(bytes.into())
}

/// Rejects a request whose `grpc-encoding` is not supported.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<()> {
    let encoding = headers.get(ENCODING).filter(|name| *name != GZIP && *name != "identity");
    encoding.map_or(Ok(()), |name| {
        let name = errors::excerpt(&String::from_utf8_lossy(name.as_bytes()));
        let text = format!("grpc: Decompressor is not installed for grpc-encoding \"{name}\"");
        Err(Status::unimplemented(text))
    })
}

/// Buffers up to this size bypass the memory budget: the limit on open streams bounds their total.
const SHORT_BYTES: usize = 1024;
/// The memory of a request in a batch while it is handled, in addition to its encoded size.
const BATCHED_REQUEST_BYTES: usize = 384;
const SHORT_BATCH_BYTES: usize = 4 << 10;
/// The HTTP header that specifies the message compression.
const ENCODING: &str = "grpc-encoding";
const GZIP: &str = "gzip";

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::Write;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::Frame;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn items_are_counted_in_nested_transactions_before_decoding() {
        let field = |tag: u32, content: Vec<u8>| {
            let mut message = Vec::new();
            encoding::bytes::encode(tag, &content, &mut message);
            message
        };
        let compares = [0x0a, 0].repeat(10_000);
        let nested = field(2, field(NESTED_TXN, compares.clone()));
        for message in [&compares, &nested] {
            assert!(check_items(message, true, 2048).is_err());
            assert!(check_items(message, true, 20_000).is_ok());
        }
        assert!(check_items(&nested, false, 2048).is_ok(), "a value is not a list");
    }
    use crate::api::etcd::messages::etcdserverpb::LeaseGrantRequest as Sent;
    use crate::api::etcd::wire::responses::frame;

    /// A request body that arrives in the given chunks.
    struct Chunks(VecDeque<Bytes>);

    impl HttpBody for Chunks {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>>>> {
            Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
        }
    }

    fn sent(ttl: i64) -> Sent {
        Sent { ttl, id: 7 }
    }

    /// Decodes `bytes`, delivered in chunks of a given size. Returns the TTLs and the final error.
    fn read(bytes: &[u8], chunk: usize, bytes_max: usize) -> (Vec<i64>, Option<Status>) {
        let parts = bytes.chunks(chunk).map(Bytes::copy_from_slice).collect();
        let request = Request::new(Chunks(parts));
        let mut messages = Messages::of(request, bytes_max);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut read = Vec::new();
            loop {
                match messages.next().await {
                    Ok(Some(message)) => read.push(decode::<Sent>(message).unwrap().ttl),
                    Ok(None) => return (read, None),
                    Err(status) => return (read, Some(status)),
                }
            }
        })
    }

    proptest! {
        #[test]
        fn messages_are_read_regardless_of_chunk_boundaries(
            ttls in proptest::collection::vec(any::<i64>(), 0..5),
            chunk in 1..40_usize,
            missing in 0..30_usize,
        ) {
            let frames: Vec<Bytes> = ttls.iter().map(|ttl| frame(&sent(*ttl)).unwrap()).collect();
            let bytes = frames.concat();
            let (read_all, ended) = read(&bytes, chunk, 100);
            prop_assert!(ended.is_none() && read_all == ttls);
            let truncated = &bytes[..bytes.len().saturating_sub(missing)];
            let (read_some, ended) = read(truncated, chunk, 100);
            prop_assert!(ttls.starts_with(&read_some));
            let ends: usize = frames[..read_some.len()].iter().map(Bytes::len).sum();
            prop_assert_eq!(ended.is_some(), ends < truncated.len());
        }
    }

    #[test]
    fn compression_does_not_bypass_the_size_limit() {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(&[0; 1000]).unwrap();
        let message = encoder.finish().unwrap();
        assert!(message.len() < 100);
        assert_eq!(decompress(&message, 1000).unwrap(), [0; 1000][..]);
        let refused = decompress(&message, 999).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert_eq!(decompress(&message[1..], 1000).unwrap_err().code(), tonic::Code::Internal);
    }

    #[test]
    fn all_gzip_members_are_read() {
        let member = |text: &[u8]| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            encoder.write_all(text).unwrap();
            encoder.finish().unwrap()
        };
        let message = [member(b"key"), member(b"value")].concat();
        assert_eq!(decompress(&message, 8).unwrap(), "keyvalue");
        assert!(decompress(&message, 7).is_err());
        assert!(decompress(&message[..message.len() - 1], 8).is_err());
        assert!(decompress(&[&message[..], b"not gzip"].concat(), 8).is_err());
    }

    #[test]
    fn an_error_repeats_little_of_an_unknown_encoding() {
        let mut headers = HeaderMap::new();
        headers.insert(ENCODING, http::HeaderValue::from_bytes(&[0xff; 3700]).unwrap());
        assert!(check_encoding(&headers).unwrap_err().message().len() < 400);
    }

    #[test]
    fn an_oversized_or_compressed_message_is_rejected_by_its_header() {
        let long = [0, 0, 0, 0, 101];
        let refused = read(&long, 5, 100).1.unwrap();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        let compressed = [1, 0, 0, 0, 0];
        assert_eq!(read(&compressed, 5, 100).1.unwrap().code(), tonic::Code::Internal);
    }
}
