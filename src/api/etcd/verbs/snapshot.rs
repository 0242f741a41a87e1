//! `Maintenance/Snapshot`: streams the entire store as a file that etcd can restore.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::{Answers, Call, Requests, Result, errors, lease, long_reads, pb};
use crate::api::blocking::beside;
use crate::api::etcd_ids::CLUSTER_VERSION;
use crate::migration::Snapshot;

static PLACES: Semaphore = Semaphore::const_new(PLACES_MAX);

/// Sends the file in chunks. The transfer is aborted if the client stalls, because it occupies a
/// thread and pins a view of the store.
pub(crate) async fn snapshot(
    call: Call,
    mut requests: Requests<pb::SnapshotRequest>,
    answers: Answers<pb::SnapshotResponse>,
) -> Result<()> {
    requests.only().await?;
    call.may_copy()?;
    let place = PLACES.try_acquire().map_err(|_| errors::TOO_MANY_REQUESTS)?;
    let ticket = call.ticket(&[], false).await?;
    let (leases, users) = (lease::all(&call).await?, call.users().await?);
    let read = move || Snapshot::new(ticket.reader, ticket.at, leases, users);
    let (snapshot, runtime) = (long_reads::whole(read).await?, Handle::current());
    let (sending, mut pieces) = mpsc::channel(1);
    let sent = beside(place, move || {
        let mut left = snapshot.bytes();
        snapshot.chunks(|piece| {
            left -= piece.len() as u64;
            let version = CLUSTER_VERSION.to_owned();
            let blob = Bytes::from(piece);
            let answer =
                pb::SnapshotResponse { header: None, remaining_bytes: left, blob, version };
            let taken = runtime.block_on(sending.send_timeout(answer, PIECE_PATIENCE));
            taken.map_err(|_| io::ErrorKind::TimedOut.into())
        })
    });
    // Send from this task, not the thread: the call's deadline is checked only while it runs.
    while let Some(piece) = pieces.recv().await {
        answers.send(piece).await;
    }
    let gone = |_| Status::cancelled("the client disconnected or stopped reading");
    sent.await.map_err(|_| errors::STOPPED)?.map_err(gone)
}

/// How long a snapshot transfer waits for the client to accept a chunk.
const PIECE_PATIENCE: Duration = Duration::from_secs(30);
/// The maximum number of concurrent snapshot transfers. Each occupies a shared blocking thread.
const PLACES_MAX: usize = 64;
