//! Sends a response message in chunks, so that it is never in memory as a whole.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::HEADER_BYTES;
use super::open_requests::CHUNK_BYTES;
use super::responses::{Polled, UnaryResponse, frame_length, trailers};
use crate::api::etcd::errors::{self, Result};
use crate::batch_size::RESPONSE_CHUNK_BYTES;
use crate::server::{Service, WorkClass};

/// Starts a message of `length` bytes, which are then written to the returned sender.
///
/// # Errors
/// If the message exceeds the maximum size of a gRPC message.
pub(crate) fn start(
    length: usize,
    service: Arc<Service>,
    is_reserved: bool,
) -> Result<(ChunkSender, UnaryResponse)> {
    let mut buffer = ChunkSender::new_buffer();
    buffer.put_u8(0);
    buffer.put_u32(frame_length(length)?);
    let (sender, chunks) = mpsc::channel(1);
    let body = ChunkedBody { chunks, left: HEADER_BYTES + length, is_finished: false };
    Ok((
        ChunkSender {
            buffer,
            full_bytes: RESPONSE_CHUNK_BYTES.get(),
            sender,
            service,
            is_reserved,
        },
        UnaryResponse::Chunked(Body::new(body)),
    ))
}

/// Writes a message in chunks, at the client's pace.
pub(crate) struct ChunkSender {
    buffer: Vec<u8>,
    /// The length at which `buffer` is sent. It is less than the capacity.
    full_bytes: usize,
    sender: mpsc::Sender<Bytes>,
    service: Arc<Service>,
    is_reserved: bool,
}

impl ChunkSender {
    fn new_buffer() -> Vec<u8> {
        Vec::with_capacity(CHUNK_BYTES)
    }

    /// The current chunk, which has space for a few integers between writes.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Whether appending this many bytes fills a chunk, which the client must then accept.
    pub(crate) fn would_wait(&self, bytes: usize) -> bool {
        self.buffer.len() + bytes >= self.full_bytes
    }

    /// The number of bytes that fill the current chunk.
    pub(crate) fn available_bytes(&self) -> usize {
        self.full_bytes.saturating_sub(self.buffer.len())
    }

    /// Appends bytes, and sends each chunk that they fill.
    ///
    /// # Errors
    /// As [`send_while_reading`].
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        while self.would_wait(bytes.len()) {
            let (first, rest) = bytes.split_at(self.available_bytes());
            self.buffer.put_slice(first);
            self.flush().await?;
            bytes = rest;
        }
        self.buffer.put_slice(bytes);
        Ok(())
    }

    /// Sends the current chunk, unless it is empty.
    ///
    /// # Errors
    /// As [`send_while_reading`].
    pub(crate) async fn flush(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.buffer);
        send_while_reading(&self.service, &self.sender, chunk.into(), self.is_reserved).await?;
        // Allocate only after the wait, because the response is charged for two chunks.
        self.buffer = ChunkSender::new_buffer();
        Ok(())
    }
}

/// Queues the next part of a response that holds a store reader. `is_reserved` means that it also
/// holds working memory or a thread.
///
/// # Errors
/// If the client has disconnected, or the node needs what the response holds.
pub(crate) async fn send_while_reading<T>(
    service: &Service,
    sender: &mpsc::Sender<T>,
    part: T,
    is_reserved: bool,
) -> Result<()> {
    let is_contended = || {
        service.limits.working.has_waiters()
            || service.limits.slow_work.try_acquire(WorkClass::Transfer).is_none()
    };
    for stalled_s in 0..u64::MAX {
        if service.must_release_reader(stalled_s > 0)
            || is_reserved && stalled_s >= CONTENDED_STALL_S_MAX && is_contended()
        {
            break;
        }
        if let Ok(permit) = timeout(Duration::from_secs(1), sender.reserve()).await {
            permit.map_err(|_| errors::RESPONSE_INTERRUPTED)?.send(part);
            return Ok(());
        }
    }
    Err(errors::RESPONSE_INTERRUPTED.into())
}

/// The receiving half of a [`ChunkSender`].
struct ChunkedBody {
    chunks: mpsc::Receiver<Bytes>,
    /// The bytes of the framed message that have yet to arrive.
    left: usize,
    is_finished: bool,
}

impl HttpBody for ChunkedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        if self.is_finished {
            return Poll::Ready(None);
        }
        if let Some(chunk) = ready!(self.chunks.poll_recv(context)) {
            self.left -= chunk.len();
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        self.is_finished = true;
        let ended = if self.left == 0 { Ok(()) } else { Err(errors::RESPONSE_INTERRUPTED.into()) };
        Poll::Ready(Some(trailers(ended)))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

/// How long a client may read nothing while other requests wait for what its response has reserved.
const CONTENDED_STALL_S_MAX: u64 = 30;
