//! Sends responses whose size depends on the store, within the memory budget.
//!
//! | response | memory |
//! |---|---|
//! | up to 256 KiB | encoded whole |
//! | larger | streamed from the store in chunks |
//! | sorted by anything but the key | an index of the rows, in reserved working memory |
//!
//! A response that needs more working memory than the node has is rejected.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::call::Call;
use super::errors::{self, Result};
use super::wire::chunked::{self, ChunkSender};
use super::wire::open_requests::CHUNK_BYTES;
use super::wire::responses::{self, UnaryResponse};
use super::wire::rows::RowMessage;
use crate::batch_size::WHOLE_RESPONSE_BYTES;
use crate::proto::usage::Load;
use crate::server::{Reservation, ResponseKind, Service, UnreadResponses};
use crate::task;

/// The destination of one response.
pub(super) struct Output {
    /// Receives the response as soon as it starts to be streamed.
    started: oneshot::Sender<UnaryResponse>,
    /// The memory of the request, which is held until the response is complete.
    request_bytes: usize,
}

/// Runs a handler that ends with [`Output::send`]. If its response is streamed, the rest of the
/// handler runs as a separate task, so that its timeouts fire even while the client is not reading.
pub(super) async fn run<F>(
    request_bytes: usize,
    handler: impl FnOnce(Output) -> F,
) -> Result<UnaryResponse>
where
    F: Future<Output = Result<Bytes>> + Send + 'static,
{
    let (started, streamed) = oneshot::channel();
    let mut work = Box::pin(handler(Output { started, request_bytes }));
    tokio::select! {
        biased;
        whole = &mut work => whole.map(UnaryResponse::Whole),
        Ok(response) = streamed => {
            task::spawn(work);
            Ok(response)
        }
    }
}

impl Output {
    /// Returns the framed message, or streams it and then returns nothing. The reservation holds
    /// the memory that the message already uses.
    ///
    /// # Errors
    /// If the message does not fit in memory, or memory does not become available in time.
    pub(super) async fn send(
        self,
        call: &Call,
        message: &RowMessage<'_>,
        reservation: Reservation,
        sort_bytes: usize,
    ) -> Result<Bytes> {
        let holds_memory = reservation.is_held() || self.request_bytes > CHUNK_BYTES;
        wait_for_space(call, message.bytes(), holds_memory).await?;
        if message.bytes() <= WHOLE_RESPONSE_BYTES.get() {
            return message.frame();
        }
        let service = Arc::clone(&call.shared.service);
        let is_reserved = sort_bytes > WHOLE_RESPONSE_BYTES.get();
        call.caller.load.add(Load::response(message.bytes()));
        // One chunk is being filled and one is queued. The connection counts the one that it sends.
        let held_bytes = 2 * CHUNK_BYTES + message.read_bytes() + self.request_bytes;
        let _memory_charge = call.budget.unread.track(ResponseKind::Unary, held_bytes);
        let mut chunks = self.start(message.bytes(), service, is_reserved).await?;
        message.stream(&mut chunks).await.map(|()| Bytes::new())
    }

    /// Starts to stream a message of `length` bytes, which are then written to the returned sender.
    ///
    /// # Errors
    /// If the message exceeds the maximum size of a gRPC message.
    pub(super) async fn start(
        self,
        length: usize,
        service: Arc<Service>,
        is_reserved: bool,
    ) -> Result<ChunkSender> {
        let (chunks, response) = chunked::start(length, service, is_reserved)?;
        self.started.send(response).map_err(|_| errors::STOPPED)?;
        // Let `run` pick up the response before this future can complete.
        tokio::task::yield_now().await;
        Ok(chunks)
    }
}

/// Whether a response of this size can be built without waiting.
pub(super) fn has_space(call: &Call, bytes: usize) -> bool {
    bytes <= UnreadResponses::SMALL_BYTES || call.budget.unread.has_capacity(ResponseKind::Unary)
}

/// Waits until there is memory for a response of this size, or the client cancels the call.
///
/// # Errors
/// If the response exceeds the maximum size, the node needs the memory of the call's reader, or the
/// call's deadline passes while it `holds_memory` for which other requests may be waiting.
pub(super) async fn wait_for_space(call: &Call, bytes: usize, holds_memory: bool) -> Result<()> {
    responses::frame_length(bytes)?;
    if has_space(call, bytes) {
        return Ok(());
    }
    let mut capacity = Box::pin(call.budget.unread.wait_in_queue(bytes));
    loop {
        if holds_memory && Instant::now() >= call.deadline {
            return Err(errors::TOO_MANY_REQUESTS.into());
        }
        if call.service().must_release_reader(false) {
            return Err(errors::RESPONSE_INTERRUPTED.into());
        }
        if Box::pin(timeout(Duration::from_secs(1), &mut capacity)).await.is_ok() {
            return Ok(());
        }
    }
}

/// Waits until `reservation` covers `bytes` of working memory. A request that already holds some
/// does not wait, because two such requests would block each other.
///
/// # Errors
/// If the node has less working memory, or it does not become available in time.
pub(super) async fn reserve(
    call: &Call,
    reservation: &mut Reservation,
    bytes: usize,
) -> Result<()> {
    if bytes <= reservation.bytes() {
        return Ok(());
    }
    let working = &call.service().limits.working;
    // Leave a margin for keys that are written before the response is built.
    let bytes = (bytes + bytes / 8).min(working.bytes_max()).max(bytes);
    let deadline = if reservation.is_held() { Instant::now() } else { call.deadline };
    let reserved = timeout_at(deadline, working.reserve(reservation, bytes)).await;
    reserved.map_err(|_| errors::TOO_MANY_REQUESTS)?.map_err(errors::of_exceeded_pool)
}

/// The memory that the JSON gateway needs for an unchunked message with this many rows; 0 for gRPC.
pub(super) fn json_bytes(call: &Call, message_bytes: usize, rows: usize) -> usize {
    if call.is_json { 3 * message_bytes + JSON_ROW_BYTES * rows } else { 0 }
}

/// Keeps a reservation until the frame is dropped.
pub(super) fn holding(frame: Bytes, reservation: Reservation) -> Bytes {
    Bytes::from_owner(ReservedFrame { frame, _reservation: reservation })
}

struct ReservedFrame {
    frame: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

/// The memory of a row's field names and numbers in JSON, in a buffer that grows by doubling.
const JSON_ROW_BYTES: usize = 256;
