//! Streams a backup to a client: a snapshot taken after the request arrived. It is sent on the
//! request's dedicated stream, at a limited rate.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::interval;

use super::streams::Stream;
use crate::metrics::Op;
use crate::proto::client::{Refusal, Reply};
use crate::server::{Action, Attempt, SnapshotReader, SourceError, invalid};

/// Sends a snapshot as soon as the node has a recent enough one, and then closes the stream.
/// With `is_partial`, the snapshot may have lost values.
pub(super) async fn run(request_id: u64, is_partial: bool, stream: Arc<Stream>) {
    let mut attempt = stream.caller.attempt(Action::snapshot());
    match send(request_id, is_partial, &stream, &mut attempt).await {
        Ok(()) => {
            // The client has disconnected before the transfer, unless the attempt is recorded.
            attempt.discard();
            stream.finish(request_id, Op::Snapshot, None);
        }
        Err(refusal) => {
            attempt.finish_unless_retried(Some(&refusal));
            stream.finish(request_id, Op::Snapshot, Some(Reply::Refused(refusal)));
        }
    }
    stream.end();
}

/// Sends the snapshot file. Stops early if the client disconnects or the file becomes unreadable;
/// in the latter case, the client detects that its copy is truncated.
async fn send(
    request_id: u64,
    is_partial: bool,
    stream: &Stream,
    attempt: &mut Attempt,
) -> Result<(), Refusal> {
    let service = &stream.service;
    // Returns whether the client is still connected.
    let push = |reply: &Reply<'_>| stream.reply(request_id, reply).is_ok();
    let mut keep_alives = interval(KEEP_ALIVE_INTERVAL);
    let mut taken = pin!(async {
        let index = if is_partial {
            service.snapshot(&stream.caller).await?
        } else {
            service.intact_snapshot(&stream.caller).await?
        };
        Ok::<_, Refusal>((index, SnapshotReader::open_backup(service, index, is_partial).await))
    });
    let (index, opened) = loop {
        tokio::select! {
            taken = &mut taken => break taken?,
            _ = keep_alives.tick() => if !push(&Reply::SnapshotPending) { return Ok(()) },
        }
    };
    let mut file = opened.map_err(|error| {
        tracing::warn!("cannot read the snapshot at index {index} for a client: {error}");
        report_corruption(stream, &error);
        // Reply `Busy`, so that the client retries and gets a different snapshot.
        Refusal::Busy { retry_after_ms: RETRY_MS }
    })?;
    attempt.finish_with(None);
    let mut throttle = service.snapshots.throttle();
    let mut is_open = push(&Reply::SnapshotStart { index: file.index().0, bytes: file.bytes() });
    while is_open && stream.wait_for_capacity(QUEUED_BYTES_MAX).await.is_ok() {
        let chunk = match file.chunk().await {
            Ok(chunk) if chunk.is_empty() => break,
            Ok(chunk) => chunk,
            Err(error) => {
                tracing::warn!("a snapshot transfer to a client failed: {error}");
                if matches!(error, SourceError::Evicted) {
                    return Err(invalid(error.to_string()));
                }
                report_corruption(stream, &error);
                break;
            }
        };
        throttle.spend(chunk.len()).await;
        is_open = push(&Reply::SnapshotChunk(serde_bytes::Bytes::new(&chunk)));
    }
    Ok(())
}

fn report_corruption(stream: &Stream, error: &SourceError) {
    if error.is_corruption() {
        stream.service.inbox.update(|input| input.snapshot_is_corrupt = true);
    }
}

/// The limit on bytes queued for a slow client. At the limit, reading the file pauses.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// The interval between keep-alives to a client that is waiting for the snapshot.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_MS: u32 = 100;
