//! Serves native watches, each on a dedicated stream.
//!
//! A reply contains all changes since the previous one, and is built only after QUIC has accepted
//! the previous one. A slow client therefore gets fewer, larger replies, and the node buffers at
//! most one for it. A waiting watch holds neither a store reader nor any changes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::read_ahead::read_ahead;
use super::streams::Stream;
use super::{gets, rows};
use crate::api::subscription::Subscription;
use crate::metrics::Op;
use crate::proto;
use crate::proto::client::{Change, Refusal, Reply, Row, Watch, WatchOption};
use crate::proto::command::Revision;
use crate::proto::frame::Frame;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::proto::usage::Load;
use crate::server::invalid;
use crate::store::{self, LoadedValues, ReadAhead, Reader, Unreadable};
use crate::watch::ChangeBatch;

/// Reports changes until the client or the node cancels the watch.
pub(super) async fn run(frame: Frame, stream: Arc<Stream>) {
    let number = frame.request_id;
    let watched = watch(frame, &stream).await;
    if matches!(watched, Err(Refusal::Compacted { .. })) {
        stream.service.metrics.watches_compacted.add_shared(1);
    }
    stream.finish(number, Op::Watch, watched.err().map(Reply::Refused));
    stream.end();
}

/// Runs the watch. Returns `Ok` if the client disconnects.
async fn watch(frame: Frame, stream: &Stream) -> Result<(), Refusal> {
    let number = frame.request_id;
    let service = &stream.service;
    let (mut subscription, previous, has_stamps) = {
        let (watch, has_stamps) = decode(&frame.body)?;
        // A client returns to a node that has accepted its watch, even if the watch ends at once.
        service.read_changes()?;
        (Subscription::start(service, &stream.caller, &watch).await?, watch.previous, has_stamps)
    };
    drop(frame);
    let _permit = stream.limits.take();
    let begins = Reply::WatchStart { from: subscription.watching.from.0 };
    let mut is_open = stream.reply(number, &begins).is_ok();
    let mut reported = Revision(0);
    let mut last = Instant::now();
    while is_open && stream.wait_for_capacity(QUEUED_BYTES_MAX).await.is_ok() {
        let mut permit = Some(service.watch_permit().await);
        if !stream.has_capacity(QUEUED_BYTES_MAX) {
            // Other watches have taken the memory while this one was waiting for its permit.
            continue;
        }
        let mut sent_bytes = 0;
        {
            let view = service.read_changes()?;
            let batch = subscription.next_batch(&stream.caller, &view)?;
            let reads = start_reads(&batch.changes, previous);
            let (loaded, _read_permit) = match permit.take_if(|_| !reads.is_complete()) {
                Some(permit) => {
                    // Other watches must not wait for the disk.
                    permit.end().await;
                    Box::pin(read_ahead(service, reads)).await
                }
                None => (reads.finish(), None),
            };
            let is_time = !batch.more && last.elapsed() >= PROGRESS_INTERVAL;
            let has_changes = !batch.changes.is_empty() || batch.ends_fragments;
            if is_time || has_changes {
                last = Instant::now();
            }
            if has_changes || is_time && batch.until > reported {
                reported = batch.until;
                let mut changes =
                    changes_reply(&batch, previous, &loaded, has_stamps.then_some(&view.reader))?;
                if let Reply::StampedChanges { stamps, .. } = &mut changes {
                    view.metadata.certificates.resolve_common_names(stamps);
                }
                let pushed = stream.push(|buffer| {
                    let before = buffer.len();
                    gets::reply(buffer, number, &changes);
                    sent_bytes = buffer.len() - before;
                });
                is_open = pushed.is_ok();
            }
        }
        if sent_bytes > 0 {
            let key = subscription.watching.watcher.first_key();
            service.monitoring.prefixes.record(key, Load::response(sent_bytes));
        }
        if let Some(permit) = permit {
            permit.end().await;
        }
        if subscription.has_more {
            continue;
        }
        tokio::select! {
            // Read again after a change, or when a progress notification is due.
            _ = timeout_at(last + PROGRESS_INTERVAL, subscription.changed()) => {}
            // Waiting for fewer than 0 queued bytes ends only when the stream is closed.
            () = stream.writer.wait_for_capacity(0) => break,
        }
    }
    Ok(())
}

/// Decodes a watch request, and whether it asks for stamps.
pub(super) fn decode(body: &[u8]) -> Result<(Watch<'_>, bool), Refusal> {
    let stamped = proto::decode(body, "watch").map(|(watch, WatchOption::Stamps)| (watch, true));
    let decoded = stamped.or_else(|_| proto::decode(body, "watch").map(|watch| (watch, false)));
    decoded.map_err(invalid)
}

/// The reply with these changes. It includes their stamps if there is a reader for them.
fn changes_reply<'a>(
    batch: &ChangeBatch<'a>,
    previous: bool,
    loaded: &'a LoadedValues,
    stamps: Option<&Reader>,
) -> Result<Reply<'a>, Unreadable> {
    let changes = changes(&batch.changes, previous, loaded)?;
    let (until, fragment) = (batch.until.0, batch.is_fragment);
    let Some(reader) = stamps else { return Ok(Reply::Changes { until, fragment, changes }) };
    let stamps = reader.stamps(batch.changes.iter().map(store::Change::revision));
    Ok(Reply::StampedChanges { until, fragment, changes, stamps })
}

/// Starts the reads that [`changes`] needs.
pub(super) fn start_reads(all: &[store::Change<'_>], previous: bool) -> ReadAhead {
    let versions =
        all.iter().flat_map(|it| [it.value(), previous.then(|| it.prev_value()).flatten()]);
    ReadAhead::start(versions.flatten().map(|version| version.value))
}

/// Converts changes to their wire type, with the previous values if `previous` is set.
pub(super) fn changes<'a>(
    all: &[store::Change<'a>],
    previous: bool,
    loaded: &'a LoadedValues,
) -> Result<Vec<Change<'a>>, Unreadable> {
    all.iter().map(|found| change(found, previous, loaded)).collect()
}

fn change<'a>(
    change: &store::Change<'a>,
    previous: bool,
    loaded: &'a LoadedValues,
) -> Result<Change<'a>, Unreadable> {
    let key = change.key();
    let row = |found: store::Versioned<'a>| {
        loaded.read(found.value).map(|value| Row {
            key,
            value: value.into_cow(),
            meta: rows::meta(&found),
        })
    };
    let now = change.value().map(row).transpose()?;
    let now_bytes = now.as_ref().map_or(0, |now| now.value.len());
    let before = if previous { change.prev_value().map(row).transpose()? } else { None };
    // Omit the previous value unless both values fit into one frame.
    let before = before.filter(|before| now_bytes + before.value.len() <= VALUE_BYTES_CEILING);
    Ok(Change { key, revision: change.revision().0, now, before })
}

/// The next reply is built only when the send queue is below this size, that is, empty.
const QUEUED_BYTES_MAX: usize = 1;
/// The interval at which an idle watch reports its revision, so that the client can resume there.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
