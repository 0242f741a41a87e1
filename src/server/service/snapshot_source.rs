//! Reads snapshot files for sending to peers and clients, off the event loop and rate-limited.
//!
//! A reader pins the files of its snapshot. A separate task owns the pins, and releases them when
//! writes need their disk space, even if the transfer is blocked on its destination.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep, sleep_until};

use super::Service;
use crate::proto::peer::SNAPSHOT_CHUNK_BYTES;
use crate::raft::Index;
use crate::store::{self, Outgoing, Pace, snapshot};
use crate::task::{spawn, spawn_blocking};

/// The snapshot directory, and the rate limit for sending snapshots.
#[derive(Clone)]
pub struct SnapshotSource {
    pub(crate) dir: snapshot::Dir,
    /// Bytes per second; 0 for no limit.
    pub(crate) rate: u64,
    /// Has one receiver for each running transfer, including those in etcd's format.
    pub(crate) transfers: watch::Sender<()>,
}

impl SnapshotSource {
    pub(crate) fn new(dir: snapshot::Dir, rate: u64) -> SnapshotSource {
        SnapshotSource { dir, rate, transfers: watch::Sender::new(()) }
    }

    /// Creates the rate limiter for one transfer.
    pub fn throttle(&self) -> Throttle {
        Throttle { rate: self.rate, next: Instant::now() }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The snapshot was removed or never existed.
    #[error("there is no snapshot to send")]
    None,
    /// The snapshot file could not be read.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The reader has lost its files.
    #[error(
        "the transfer was interrupted, because writes need the disk space of its outdated files: \
         use a faster connection or a higher transfer rate, reduce the write rate, or enlarge the \
         sending node's disk"
    )]
    Evicted,
    /// The node is shutting down.
    #[error("the snapshot reader thread has stopped: {0}")]
    Stopped(JoinError),
}

impl Error {
    /// Whether the snapshot is corrupt and must be retaken. A removed snapshot is not corrupt.
    pub fn is_corruption(&self) -> bool {
        match self {
            Error::Store(store::Error::Disk(error)) if error.is_not_found() => false,
            Error::Store(error) => error.is_lost(),
            Error::None | Error::Evicted | Error::Stopped(_) => false,
        }
    }
}

/// Reads a snapshot file in chunks, starting at an offset.
pub struct SnapshotReader {
    file: Weak<Outgoing>,
    /// The task that owns `file`.
    owner: JoinHandle<()>,
    index: Index,
    bytes: u64,
    digest: [u8; 16],
    pub(crate) offset: u64,
    /// The read-ahead buffer, and its file offset.
    ahead: (Vec<u8>, u64),
}

impl SnapshotReader {
    /// Opens the snapshot at this index, positioned at its start.
    ///
    /// # Errors
    /// If the snapshot does not exist or cannot be read.
    pub async fn open(service: &Arc<Service>, index: Index) -> Result<SnapshotReader, Error> {
        let dir = service.snapshots.dir.clone();
        SnapshotReader::open_with(service, PEER_GRACE, move || {
            // Remove the files that an interrupted transfer has released, so they are not pinned.
            // Ignore the error, which the checkpointer reports.
            let _ = dir.remove_released();
            dir.verify_main_file(index)?;
            Outgoing::open(&dir, index)
        })
        .await
    }

    /// Like [`SnapshotReader::open`], but without the values of compacted revisions. This is slow.
    /// With `is_partial`, the snapshot may have lost values.
    ///
    /// # Errors
    /// If the snapshot does not exist or cannot be read.
    pub async fn open_backup(
        service: &Arc<Service>,
        index: Index,
        is_partial: bool,
    ) -> Result<SnapshotReader, Error> {
        let (dir, pace) = (service.snapshots.dir.clone(), Pace::default());
        let _cancel = CancelOnDrop(pace.clone());
        SnapshotReader::open_with(service, Duration::MAX, move || {
            let file = Outgoing::open(&dir, index)?;
            let file = if is_partial { file.map(Outgoing::with_lost_values) } else { file };
            file.map(|file| file.redacted(&dir, &pace)).transpose()
        })
        .await
    }

    async fn open_with(
        service: &Arc<Service>,
        grace: Duration,
        open: impl FnOnce() -> Result<Option<Outgoing>, store::Error> + Send + 'static,
    ) -> Result<SnapshotReader, Error> {
        let transfer = service.snapshots.transfers.subscribe();
        let opened = spawn_blocking(open).await.map_err(Error::Stopped)??.ok_or(Error::None)?;
        let (index, bytes, digest) = (opened.index(), opened.bytes(), opened.digest());
        let (opened, service) = (Arc::new(opened), Arc::clone(service));
        let file = Arc::downgrade(&opened);
        let owner = spawn(async move {
            until_space_is_needed(&service, &opened, grace).await;
            drop((opened, transfer));
        });
        Ok(SnapshotReader { file, owner, index, bytes, digest, offset: 0, ahead: (Vec::new(), 0) })
    }

    /// Index of the last log entry that the snapshot covers.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Size of the snapshot file.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn digest(&self) -> [u8; 16] {
        self.digest
    }

    /// Keeps a verification from being interrupted; see [`Outgoing::unpin`].
    pub(crate) fn unpin(&self) {
        if let Some(file) = self.file.upgrade() {
            file.unpin();
        }
    }

    /// Reads the next chunk, which is empty at the end of the file.
    ///
    /// # Errors
    /// If the file cannot be read, or writes have needed its space.
    pub async fn chunk(&mut self) -> Result<Vec<u8>, Error> {
        let offset = self.offset;
        if offset >= self.bytes {
            return Ok(Vec::new());
        }
        let (ahead, from) = &mut self.ahead;
        if !(*from..*from + ahead.len() as u64).contains(&offset) {
            let file = self.file.upgrade().ok_or(Error::Evicted)?;
            let read = spawn_blocking(move || file.read(offset, AHEAD_BYTES)).await;
            (*ahead, *from) = (read.map_err(Error::Stopped)??, offset);
        }
        let rest = &ahead[(offset - *from) as usize..];
        let chunk = rest[..rest.len().min(SNAPSHOT_CHUNK_BYTES)].to_vec();
        self.offset += chunk.len() as u64;
        Ok(chunk)
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.owner.abort();
    }
}

/// Completes when writes need the disk space of the outdated files that `file` pins.
///
/// A few such files are tolerated until the disk has lacked headroom for `grace`, because the node
/// can often free other space, and because a backup must be possible with a full disk.
async fn until_space_is_needed(service: &Service, file: &Outgoing, grace: Duration) {
    let few_bytes = (file.bytes() / 8).max(AHEAD_BYTES as u64);
    let mut had_headroom_at = Instant::now();
    loop {
        sleep(SPACE_CHECK_INTERVAL).await;
        let tolerated_bytes = if had_headroom_at.elapsed() < grace { few_bytes } else { 0 };
        if !service.stats().lacks_headroom {
            had_headroom_at = Instant::now();
        } else if file.obsolete_bytes() > tolerated_bytes {
            return;
        }
    }
}

struct CancelOnDrop(Pace);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel.store(true, Ordering::Relaxed);
    }
}

/// Rate-limits one transfer.
pub struct Throttle {
    rate: u64,
    next: Instant,
}

impl Throttle {
    /// Waits until `bytes` more may be sent.
    pub async fn spend(&mut self, bytes: usize) {
        if let Some(nanos) = (bytes as u64 * 1_000_000_000).checked_div(self.rate) {
            // Carry over at most `LATE_MAX` of idle time, to limit the burst after a pause.
            let now = Instant::now();
            let start = self.next.max(now.checked_sub(LATE_MAX).unwrap_or(now));
            self.next = start + Duration::from_nanos(nanos);
            if start > now {
                sleep_until(start).await;
            }
        }
    }
}

/// A peer can resume its transfer, whereas a disk that counts as full causes a leader change.
const PEER_GRACE: Duration = Duration::from_secs(1);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Bytes of the snapshot file read ahead in each call to a blocking thread.
const AHEAD_BYTES: usize = 16 * SNAPSHOT_CHUNK_BYTES;
/// Maximum delay (from timers or file reads) that a transfer may make up by sending faster.
const LATE_MAX: Duration = Duration::from_millis(20);
