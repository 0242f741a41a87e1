//! Entries for nodes that repair their logs, and keys for those that repair a snapshot, both ends.
//! Each question has a stream of its own.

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
use crate::proto::peer::{FETCH_BYTES_MAX, Fetched, Want, WantKeys};
use crate::proto::{self, Malformed};
use crate::server::Service;
use crate::task;
use crate::wal::Batch;

/// Asks a node; `None` if it does not answer.
pub(crate) async fn ask(connection: &Connection, want: Want) -> Option<Option<Batch>> {
    let question = framed(FrameKind::Fetch, &want);
    let answer = timeout(PATIENCE, streams::ask(connection, &question, FRAME_BYTES_MAX));
    let decoded = decode(&answer.await.ok()?.ok()?, want);
    decoded.inspect_err(|error| tracing::warn!("a node answers with a {error}")).ok()
}

fn decode(answer: &Frame, want: Want) -> Result<Option<Batch>, Malformed> {
    if answer.kind != FrameKind::Fetched {
        return Err(Malformed("answer to a fetch"));
    }
    match proto::decode(&answer.body, "answer to a fetch")? {
        Fetched::Lack => Ok(None),
        Fetched::Have { entries } => {
            let entries: Bytes = answer.body.slice_ref(entries);
            let batch = Batch::decode(want.first, entries).map_err(|_| Malformed("log entries"))?;
            Ok(Some(batch))
        }
    }
}

/// Answers a node with the entries that the next turn finds in the log.
pub(crate) async fn receive(frame: &Frame, send: SendStream, from: &str, service: &Service) {
    let Some(want) = question(frame, from, service) else { return };
    let Some(answer) = service.fetch(want).await else { return };
    let bytes = answer.map(|batch| batch.bytes());
    let answer = match &bytes {
        Some(entries) => Fetched::Have { entries },
        None => Fetched::Lack,
    };
    streams::answer(send, &framed(FrameKind::Fetched, &answer)).await;
}

/// The messages of an answer about keys.
pub(crate) struct KeysAnswer(Frames);

/// Asks a node for keys; `None` if it cannot be asked.
pub(crate) async fn ask_keys(connection: &Connection, want: &WantKeys) -> Option<KeysAnswer> {
    let question = framed(FrameKind::FetchKeys, want);
    let frames = timeout(PATIENCE, streams::begin(connection, &question, FRAME_BYTES_MAX));
    Some(KeysAnswer(frames.await.ok()?.ok()?))
}

impl KeysAnswer {
    /// The body of the next one; `None` if it does not come.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let frame = timeout(KEYS_PATIENCE, self.0.next()).await.ok()?.ok()?;
        (frame.kind == FrameKind::FetchedKeys).then_some(frame.body)
    }
}

/// Answers a node with keys. They are read beside the node's turns, at the rate of snapshots.
pub(crate) async fn receive_keys(
    frame: &Frame,
    mut send: SendStream,
    from: &str,
    service: &Service,
) {
    let Some(want) = question::<WantKeys>(frame, from, service) else { return };
    let reader = service.published().ticket.as_ref().map(|ticket| ticket.reader.clone());
    let Some(reader) = reader else { return };
    let (pages, mut next) = mpsc::channel(1);
    task::spawn_blocking(move || {
        reader.export(&want, |page| {
            pages.blocking_send(framed(FrameKind::FetchedKeys, page)).is_ok()
        });
    });
    streams::give_way(&send);
    let mut throttle = service.snapshots.throttle();
    while let Some(page) = next.recv().await {
        // The reader keeps memory that compactions have freed.
        if !matches!(timeout(KEYS_PATIENCE, send.write_all(&page)).await, Ok(Ok(()))) {
            return;
        }
        throttle.spend(page.len()).await;
    }
    streams::answer(send, &[]).await;
}

fn question<T: DeserializeOwned>(frame: &Frame, from: &str, service: &Service) -> Option<T> {
    let refuse = |error: &Malformed| {
        let text = format!("{from} sends a {error}");
        service.gates.peer.refusals.warn(&text.clone(), text);
    };
    proto::decode(&frame.body, "fetch").inspect_err(refuse).ok()
}

/// How long a message with keys may take: at the least rate of a snapshot, a full one does.
const KEYS_PATIENCE: Duration = Duration::from_secs(FETCH_BYTES_MAX as u64 / RATE_MIN);
/// How long an answer with entries may take.
const PATIENCE: Duration = Duration::from_secs(5);
