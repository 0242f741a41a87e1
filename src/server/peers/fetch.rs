//! Fetches log entries for a WAL repair and keys for a snapshot repair, and serves such requests.
//! Each request uses a separate stream.

use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, SendStream};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::snapshots::RATE_MIN;
use super::streams::{self, Frames, framed};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::limits::FRAME_BYTES_MAX;
use crate::proto::peer::{FETCH_BYTES_MAX, FetchEntries, FetchKeys, Fetched};
use crate::proto::{self, Malformed};
use crate::server::Service;
use crate::task;
use crate::wal::Batch;

/// Requests log entries from a peer. Returns `None` if there is no valid response.
pub(crate) async fn request_entries(
    connection: &Connection,
    want: FetchEntries,
) -> Option<Option<Batch>> {
    let request = framed(FrameKind::Fetch, &want);
    let response = timeout(TIMEOUT, streams::request(connection, &request, FRAME_BYTES_MAX));
    let decoded = decode(&response.await.ok()?.ok()?, want);
    decoded.inspect_err(|error| tracing::warn!("invalid response from a peer: {error}")).ok()
}

fn decode(response: &Frame, want: FetchEntries) -> Result<Option<Batch>, Malformed> {
    if response.kind != FrameKind::Fetched {
        return Err(Malformed("fetch response"));
    }
    match proto::decode(&response.body, "fetch response")? {
        Fetched::Unavailable => Ok(None),
        Fetched::Entries { entries } => {
            let entries: Bytes = response.body.slice_ref(entries);
            let batch = Batch::decode(want.first, entries).map_err(|_| Malformed("log entries"))?;
            Ok(Some(batch))
        }
    }
}

/// Serves a peer's request for log entries, which the event loop reads from the Raft log.
pub(crate) async fn receive(frame: &Frame, send: SendStream, from: &str, service: &Service) {
    let Some(want) = decode_request(frame, from, service) else { return };
    let Some(response) = service.fetch(want).await else { return };
    let bytes = response.map(|batch| batch.bytes());
    let response = match &bytes {
        Some(entries) => Fetched::Entries { entries },
        None => Fetched::Unavailable,
    };
    streams::respond(send, &framed(FrameKind::Fetched, &response)).await;
}

/// The stream of messages in response to a request for keys.
pub(crate) struct KeysResponse(Frames);

/// Requests keys from a peer. Returns `None` if the request cannot be sent.
pub(crate) async fn request_keys(
    connection: &Connection,
    want: &FetchKeys,
) -> Option<KeysResponse> {
    let request = framed(FrameKind::FetchKeys, want);
    let frames = timeout(TIMEOUT, streams::request_stream(connection, &request, FRAME_BYTES_MAX));
    Some(KeysResponse(frames.await.ok()?.ok()?))
}

impl KeysResponse {
    /// The body of the next message, or `None` if none arrives in time.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let frame = timeout(KEYS_TIMEOUT, self.0.next()).await.ok()?.ok()?;
        (frame.kind == FrameKind::FetchedKeys).then_some(frame.body)
    }
}

/// Serves a request for keys. They are read off the event loop, at the snapshot transfer rate.
pub(crate) async fn receive_keys(
    frame: &Frame,
    mut send: SendStream,
    from: &str,
    service: &Service,
) {
    let Some(want) = decode_request::<FetchKeys>(frame, from, service) else { return };
    let reader = {
        let published = service.published();
        let running = published.view.as_ref().map(|view| view.reader.clone());
        running.or_else(|| published.intact_shards.reader(&want))
    };
    let Some(reader) = reader else { return };
    let (pages, mut next) = mpsc::channel(1);
    task::spawn_blocking(move || {
        reader.export(&want, |page| {
            pages.blocking_send(framed(FrameKind::FetchedKeys, page)).is_ok()
        });
    });
    streams::deprioritize(&send);
    let mut throttle = service.snapshots.throttle();
    while let Some(page) = next.recv().await {
        // Time out a stalled peer: the store reader pins memory that compaction would free.
        if !matches!(timeout(KEYS_TIMEOUT, send.write_all(&page)).await, Ok(Ok(()))) {
            return;
        }
        throttle.spend(page.len()).await;
    }
    streams::respond(send, &[]).await;
}

fn decode_request<T: DeserializeOwned>(frame: &Frame, from: &str, service: &Service) -> Option<T> {
    let refuse = |error: &Malformed| {
        let text = format!("invalid request from {from}: {error}");
        service.limits.gates.peer.refusals.warn(&text.clone(), text);
    };
    proto::decode(&frame.body, "fetch request").inspect_err(refuse).ok()
}

/// Timeout for one chunk of fetched keys: the time a full chunk takes at the minimum transfer rate.
const KEYS_TIMEOUT: Duration = Duration::from_secs(FETCH_BYTES_MAX as u64 / RATE_MIN);
/// Timeout for a response with log entries.
const TIMEOUT: Duration = Duration::from_secs(5);
