//! Streams a backup to a client: a snapshot taken after the request arrived. It is sent on the
//! request's dedicated stream, at a limited rate.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::interval;

use super::streams::Stream;
use crate::auth::{Access, Verb};
use crate::metrics::Op;
use crate::migration::Snapshot;
use crate::proto::client::{Refusal, Reply, SnapshotKind};
use crate::server::{Action, Attempt, SnapshotReader, SourceError, WorkClass, invalid};

/// Sends a snapshot as soon as the node has a recent enough one, and then closes the stream.
pub(super) async fn run(request_id: u64, kind: SnapshotKind, stream: Arc<Stream>) {
    let mut attempt = stream.caller.attempt(Action::snapshot());
    let sent = match kind {
        SnapshotKind::Complete => send(request_id, false, &stream, &mut attempt).await,
        SnapshotKind::Partial => send(request_id, true, &stream, &mut attempt).await,
        SnapshotKind::InMemory => send_from_memory(request_id, &stream, &mut attempt).await,
    };
    match sent {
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
    let taken = with_keep_alives(request_id, stream, async {
        let index = if is_partial {
            service.snapshot(&stream.caller).await?
        } else {
            service.intact_snapshot(&stream.caller).await?
        };
        Ok::<_, Refusal>((index, SnapshotReader::open_backup(service, index, is_partial).await))
    });
    let Some((index, opened)) = taken.await.transpose()? else { return Ok(()) };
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

/// Sends the state of a node that has lost its files. The node's own format needs a disk, whereas
/// etcd's can be written from a reader.
async fn send_from_memory(
    request_id: u64,
    stream: &Stream,
    attempt: &mut Attempt,
) -> Result<(), Refusal> {
    let service = &stream.service;
    let view = service.read_now(&stream.caller, &[Access::all(Verb::Snapshot)])?;
    if !service.is_displaced() {
        return Err(invalid(SnapshotKind::HAS_FILES));
    }
    let pool = &service.limits.slow_work;
    let permit = pool.try_acquire(WorkClass::Transfer).ok_or(Refusal::BUSY)?;
    let (leases, label) = (service.local_leases().await?, Some(service.backup_label()));
    let read = move || {
        let snapshot = Snapshot::backup(view.reader, view.at, leases, view.metadata, label, None);
        snapshot.map(Snapshot::without_history)
    };
    let taken = with_keep_alives(request_id, stream, pool.run(WorkClass::FullScan, read));
    let Some(snapshot) = taken.await.flatten() else { return Ok(()) };
    let snapshot = snapshot.map_err(invalid)?;
    attempt.finish_with(None);

    let push = |reply: &Reply<'_>| stream.reply(request_id, reply).is_ok();
    let index = service.status().applied_index;
    let mut is_open = push(&Reply::SnapshotStart { index, bytes: snapshot.bytes() });
    let (sender, mut chunks) = mpsc::channel(1);
    let written = permit.spawn(move || {
        snapshot.chunks(|chunk| sender.blocking_send(chunk).map_err(io::Error::other))
    });
    while let Some(chunk) = chunks.recv().await {
        if !is_open || stream.wait_for_capacity(QUEUED_BYTES_MAX).await.is_err() {
            return Ok(());
        }
        is_open = push(&Reply::SnapshotChunk(serde_bytes::Bytes::new(&chunk)));
    }
    written.await.transpose().map(drop).map_err(invalid)
}

/// Runs `work` while the client waits. Returns `None` if the client disconnects.
async fn with_keep_alives<T>(
    request_id: u64,
    stream: &Stream,
    work: impl Future<Output = T>,
) -> Option<T> {
    let (mut work, mut keep_alives) = (pin!(work), interval(KEEP_ALIVE_INTERVAL));
    loop {
        tokio::select! {
            done = &mut work => return Some(done),
            _ = keep_alives.tick() => stream.reply(request_id, &Reply::SnapshotPending).ok()?,
        }
    }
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
