//! Fetches log entries for a WAL repair, and keys or values for a snapshot repair, and serves such
//! requests. Each request uses a separate stream.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, SendStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::snapshots::RATE_MIN;
use super::streams::{self, Frames, framed};
use crate::datadir;
use crate::node::{RequestBody, Response};
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::proto::limits::FRAME_BYTES_MAX;
use crate::proto::peer::{
    FETCH_BYTES_MAX, FetchEntries, FetchKeys, FetchRange, FetchValue, Fetched, FetchedKeys,
};
use crate::proto::{self, Malformed};
use crate::raft::{Index, Term};
use crate::server::{Phase, Service};
use crate::store::Export;
use crate::store::snapshot::Dir;
use crate::task::spawn_blocking;
use crate::wal::Batch;

/// Serves a peer's request for entries, keys or a value.
pub(crate) async fn receive(frame: &Frame, send: SendStream, from: &str, service: &Service) {
    match frame.kind {
        FrameKind::FetchKeys => receive_keys(frame, send, from, service).await,
        FrameKind::FetchRange => receive_range(frame, send, from, service).await,
        FrameKind::FetchValue => receive_value(frame, send, from, service).await,
        _ => receive_entries(frame, send, from, service).await,
    }
}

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
async fn receive_entries(frame: &Frame, send: SendStream, from: &str, service: &Service) {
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

/// Sends a [`FetchKeys`] or [`FetchRange`] to a peer. Returns `None` if it cannot be sent.
pub(crate) async fn request_keys(
    connection: &Connection,
    kind: FrameKind,
    want: &(impl Serialize + Sync),
) -> Option<KeysResponse> {
    let request = framed(kind, want);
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

/// Serves a request for keys that replace lost values. The peer takes `Unavailable` for final, so
/// only a running node that has passed the requested revision sends that response.
async fn receive_keys(frame: &Frame, send: SendStream, from: &str, service: &Service) {
    let Some(keys) = decode_request::<FetchKeys>(frame, from, service) else { return };
    let latest = service.published_view().map(|view| view.at.0);
    let has_passed = latest.is_some_and(|latest| latest >= keys.newest);
    let want = FetchRange { keys, index: Index(0), term: Term(0) };
    if let Some(export) = former_value(&want, service) {
        return send_keys(export, send, from, service).await;
    }
    match service.request_internal(RequestBody::FetchRange(want), 0).await {
        Response::Exported(Some(export)) if !export.is_prefix() => {
            send_keys(*export, send, from, service).await;
        }
        Response::Exported(None) if has_passed => send_unavailable(send).await,
        _ => {}
    }
}

/// The response to a request for a value, at a node that has rejoined and has no store yet.
fn former_value(want: &FetchRange, service: &Service) -> Option<Export> {
    let is_empty = service.published().status.applied_index == 0
        && service.activity.phase() != Phase::Repairing;
    let former = service.former_data.as_ref().filter(|_| is_empty && want.keys.is_for_value())?;
    let cluster = service.membership.admission.borrow().clone();
    former.export(want, cluster)
}

async fn receive_range(frame: &Frame, send: SendStream, from: &str, service: &Service) {
    let Some(want) = decode_request(frame, from, service) else { return };
    match service.request_internal(RequestBody::FetchRange(want), 0).await {
        Response::Exported(Some(export)) => send_keys(*export, send, from, service).await,
        Response::Exported(None) => send_unavailable(send).await,
        _ => {}
    }
}

async fn send_unavailable(send: SendStream) {
    streams::respond(send, &framed(FrameKind::FetchedKeys, &FetchedKeys::Unavailable)).await;
}

/// Sends keys, which are read off the event loop, at the snapshot transfer rate. The store reader
/// pins memory that a compaction would free, so the transfer is aborted if the peer stalls or the
/// node needs that memory. The peer then repeats its request.
async fn send_keys(export: Export, mut send: SendStream, to: &str, service: &Service) {
    if !export.is_one_key() {
        tracing::info!("sending a shard to {to}");
    }
    let (pages, mut next) = mpsc::channel(1);
    spawn_blocking(move || {
        export.send(|page| pages.blocking_send(framed(FrameKind::FetchedKeys, page)).is_ok());
    });
    let transfer = async move {
        let mut throttle = service.snapshots.throttle();
        while let Some(page) = next.recv().await {
            if !matches!(timeout(KEYS_TIMEOUT, send.write_all(&page)).await, Ok(Ok(()))) {
                return;
            }
            throttle.spend(page.len()).await;
        }
        streams::respond(send, &[]).await;
    };
    let memory_needed = async {
        while !service.must_release_reader(false) {
            sleep(RELEASE_POLL).await;
        }
    };
    tokio::select! {
        () = transfer => {}
        () = memory_needed => {
            tracing::info!("aborted sending a shard to {to}, because writes need its memory");
        }
    }
}

/// Requests a value from a peer's file. Returns `None` if the peer does not send it.
pub(crate) async fn request_value(connection: &Connection, want: FetchValue) -> Option<Bytes> {
    let request = framed(FrameKind::FetchValue, &want);
    let response = streams::request(connection, &request, FRAME_BYTES_MAX).await.ok()?;
    (response.kind == FrameKind::FetchedValue).then_some(response.body)
}

/// Serves a value from a file whose keys are not loaded: one of a snapshot under repair, or one
/// that was moved aside when this node rejoined. A running node serves its own values by key.
async fn receive_value(frame: &Frame, send: SendStream, from: &str, service: &Service) {
    let Some(want) = decode_request(frame, from, service) else { return };
    let dir = service.snapshots.dir.clone();
    let current = (service.activity.phase() == Phase::Repairing).then(|| dir.clone());
    let read = move || {
        let former = datadir::lost_dirs(&*dir.disk, dir.path().parent()?);
        let former =
            former.iter().map(|it| Dir::new(Arc::clone(&dir.disk), datadir::snapshots_dir(it)));
        current.into_iter().chain(former).find_map(|dir| dir.read_value(want))
    };
    if let Ok(Some(value)) = spawn_blocking(read).await {
        let mut response = Vec::new();
        encode_frame(&mut response, FrameKind::FetchedValue, 0, |body| body.extend(value));
        streams::respond(send, &response).await;
    }
}

pub(super) fn decode_request<T: DeserializeOwned>(
    frame: &Frame,
    from: &str,
    service: &Service,
) -> Option<T> {
    let refuse = |error: &Malformed| {
        let text = format!("invalid request from {from}: {error}");
        service.limits.gates.peer.refusals.warn(&text.clone(), text);
    };
    proto::decode(&frame.body, "fetch request").inspect_err(refuse).ok()
}

/// Timeout for one chunk of fetched keys: the time a full chunk takes at the minimum transfer rate.
pub(super) const KEYS_TIMEOUT: Duration = Duration::from_secs(FETCH_BYTES_MAX as u64 / RATE_MIN);
/// How often a transfer of keys checks whether it must release its store reader.
const RELEASE_POLL: Duration = Duration::from_millis(100);
/// Timeout for a response with log entries.
const TIMEOUT: Duration = Duration::from_secs(5);
