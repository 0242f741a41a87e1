//! `Maintenance/Snapshot`: streams the entire store as a file that etcd can restore.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::{Call, Requests, Responses, Result, errors, lease, long_reads, pb};
use crate::api::blocking::spawn_blocking_with;
use crate::api::etcd_ids::CLUSTER_VERSION;
use crate::migration::Snapshot;

static TRANSFERS: Semaphore = Semaphore::const_new(TRANSFERS_MAX);

/// Sends the file in chunks. The transfer is aborted if the client stalls, because it occupies a
/// thread and pins a view of the store.
pub(crate) async fn snapshot(
    call: Call,
    mut requests: Requests<pb::SnapshotRequest>,
    responses: Responses<pb::SnapshotResponse>,
) -> Result<()> {
    requests.only().await?;
    call.authorize_copy()?;
    let permit = TRANSFERS.try_acquire().map_err(|_| errors::TOO_MANY_REQUESTS)?;
    let view = call.read_view(&[], false).await?;
    let leases = lease::all(&call).await?;
    let users = call.users().await?;
    let read = move || Snapshot::new(view.reader, view.at, leases, users);
    let snapshot = long_reads::full_scan(read).await?;
    let runtime = Handle::current();
    let (sending, mut chunks) = mpsc::channel(1);
    let sent = spawn_blocking_with(permit, move || {
        let mut left = snapshot.bytes();
        snapshot.chunks(|chunk| {
            left -= chunk.len() as u64;
            let version = CLUSTER_VERSION.to_owned();
            let blob = Bytes::from(chunk);
            let response =
                pb::SnapshotResponse { header: None, remaining_bytes: left, blob, version };
            let queued = runtime.block_on(sending.send_timeout(response, CHUNK_TIMEOUT));
            queued.map_err(|_| io::ErrorKind::TimedOut.into())
        })
    });
    // Send from this task, not the thread: the call's deadline is checked only while it runs.
    while let Some(chunk) = chunks.recv().await {
        responses.send(chunk).await;
    }
    let gone = |_| Status::cancelled("the client disconnected or stopped reading");
    sent.await.map_err(|_| errors::STOPPED)?.map_err(gone)
}

/// How long a snapshot transfer waits for the client to accept a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of concurrent snapshot transfers. Each occupies a shared blocking thread.
const TRANSFERS_MAX: usize = 64;
