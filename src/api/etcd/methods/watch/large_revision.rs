//! Builds the response for a revision that one read of a watch does not complete.
//!
//! Unless the client allows fragments, all events of a revision are in one message. That message is
//! built from the store alone, so it does not depend on where the watch's reads have ended. Like
//! other responses, it is streamed if it is large. If it is then interrupted, the stream is closed,
//! and the client resumes its watches.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::api::etcd::methods::{Call, Responses, Result, errors, large_responses, pb};
use crate::api::etcd::wire::open_requests::CHUNK_BYTES;
use crate::api::etcd::wire::responses::{UnaryResponse, frame_of};
use crate::api::etcd::wire::rows::RowEvent;
use crate::batch_size::WHOLE_RESPONSE_BYTES;
use crate::proto::command::Revision;
use crate::proto::usage::Load;
use crate::server::{Reservation, ResponseKind};
use crate::store::Reader;
use crate::watch::ChangeFilter;

/// The events that a watch reports for some revisions, which the reader has.
pub(super) struct Events {
    pub(super) reader: Reader,
    pub(super) revisions: RangeInclusive<Revision>,
    /// The revision to pass to [`Reader::retained_changes`].
    pub(super) oldest: Revision,
    pub(super) filter: ChangeFilter,
    pub(super) has_previous: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) struct EventsSize {
    pub(super) count: usize,
    /// The encoded length of all events.
    pub(super) bytes: usize,
    /// The memory for the largest value that must be decompressed or read from a file.
    read_bytes: usize,
}

impl Events {
    pub(super) fn measure(&self) -> EventsSize {
        self.iter().fold(EventsSize::default(), |size, event| EventsSize {
            count: size.count + 1,
            bytes: size.bytes + event.bytes(),
            read_bytes: size.read_bytes.max(event.read_bytes()),
        })
    }

    /// Sends the events as one message, whose other fields are in `head`.
    ///
    /// # Errors
    /// If a value is unreadable, or the node needs the memory of the reader.
    pub(super) async fn send(
        self,
        call: &Call,
        responses: &Responses<pb::WatchResponse>,
        head: pb::WatchResponse,
        size: EventsSize,
    ) -> Result<()> {
        let head = head.encode_to_vec();
        let length = head.len() + size.bytes;
        let mut reservation = Reservation::default();
        if length > WHOLE_RESPONSE_BYTES.get() {
            // Some JSON clients parse each HTTP chunk, so they need the line in one piece.
            let line_bytes = length + large_responses::json_bytes(call, length, 2 * size.count);
            if !call.is_json || line_bytes > call.service().limits.working.bytes_max() {
                responses.send_framed(self.stream(call, head, size).await?).await;
                return Ok(());
            }
            reservation = reserve(call, responses, line_bytes).await?;
        }

        let frame = frame_of(length, |frame| {
            frame.extend(head);
            self.iter().try_for_each(|event| event.encode(frame))
        })?;
        drop(self);
        responses.send_encoded(Ok(large_responses::holding(frame, reservation))).await;
        Ok(())
    }

    /// Starts a task that encodes the message in chunks, at the client's pace.
    async fn stream(self, call: &Call, head: Vec<u8>, size: EventsSize) -> Result<UnaryResponse> {
        let length = head.len() + size.bytes;
        call.caller.load.add(Load::response(length));
        let held_bytes = 2 * CHUNK_BYTES + size.read_bytes;
        let memory_charge = call.budget.unread.track(ResponseKind::Stream, held_bytes);
        let service = Arc::clone(&call.shared.service);
        let message = large_responses::run(0, move |output| async move {
            let _memory_charge = memory_charge;
            let mut chunks = output.start(length, service, false).await?;
            chunks.write(&head).await?;
            for event in self.iter() {
                event.stream(size.read_bytes, &mut chunks).await?;
            }
            chunks.flush().await.map(|()| Bytes::new())
        });
        // Do not yield with the reader: this handler is not polled while the client is not reading.
        unconstrained(message).await
    }

    fn iter(&self) -> impl Iterator<Item = RowEvent<'_>> + Send {
        let (first, last) = self.revisions.clone().into_inner();
        let changes = self.reader.retained_changes(first, last, self.oldest);
        let changes = changes.expect("the watch has read these revisions from the same reader");
        self.filter.matches(changes).map(|change| RowEvent::of(&change, self.has_previous))
    }
}

/// Waits until a message can be built in this much working memory, and sent.
///
/// # Errors
/// If the node needs the memory of the caller's reader in the meantime.
async fn reserve(
    call: &Call,
    responses: &Responses<pb::WatchResponse>,
    bytes: usize,
) -> Result<Reservation> {
    let mut reserved = pin!(async {
        loop {
            // Wait for the client first, so that no working memory is held while it is not reading.
            responses.wait_for_capacity().await;
            let mut reservation = Reservation::default();
            let working = &call.service().limits.working;
            working.reserve(&mut reservation, bytes).await.map_err(errors::of_exceeded_pool)?;
            if responses.has_capacity() {
                return Ok(reservation);
            }
        }
    });
    while !call.service().must_release_reader(false) {
        if let Ok(reservation) = timeout(Duration::from_secs(1), &mut reserved).await {
            return reservation;
        }
    }
    Err(errors::RESPONSE_INTERRUPTED.into())
}
