//! Reads snapshot files for sending to peers and clients, off the event loop and rate-limited.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinError;
use tokio::time::{Instant, sleep, sleep_until};

use super::Service;
use crate::proto::peer::SNAPSHOT_CHUNK_BYTES;
use crate::raft::Index;
use crate::store::{self, Outgoing, Pace, snapshot};
use crate::task::spawn_blocking;

/// The snapshot directory, and the rate limit for sending snapshots.
#[derive(Clone)]
pub struct SnapshotSource {
    pub(crate) dir: snapshot::Dir,
    /// Bytes per second; 0 for no limit.
    pub(crate) rate: u64,
}

impl SnapshotSource {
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
            Error::None | Error::Stopped(_) => false,
        }
    }
}

/// Reads a snapshot file in chunks, starting at an offset.
pub struct SnapshotReader {
    file: Arc<Outgoing>,
    pub(crate) offset: u64,
    /// The read-ahead buffer, and its file offset.
    ahead: (Vec<u8>, u64),
}

impl SnapshotReader {
    /// Opens the snapshot at this index, positioned at its start.
    ///
    /// # Errors
    /// If the snapshot does not exist or cannot be read.
    pub async fn open(source: &SnapshotSource, index: Index) -> Result<SnapshotReader, Error> {
        let dir = source.dir.clone();
        SnapshotReader::open_with(move || {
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
        source: &SnapshotSource,
        index: Index,
        is_partial: bool,
    ) -> Result<SnapshotReader, Error> {
        let (dir, pace) = (source.dir.clone(), Pace::default());
        let _cancel = CancelOnDrop(pace.clone());
        SnapshotReader::open_with(move || {
            let file = Outgoing::open(&dir, index)?;
            let file = if is_partial { file.map(Outgoing::with_lost_values) } else { file };
            file.map(|file| file.redacted(&dir, &pace)).transpose()
        })
        .await
    }

    async fn open_with(
        open: impl FnOnce() -> Result<Option<Outgoing>, store::Error> + Send + 'static,
    ) -> Result<SnapshotReader, Error> {
        let file = spawn_blocking(open).await.map_err(Error::Stopped)??.ok_or(Error::None)?;
        Ok(SnapshotReader { file: Arc::new(file), offset: 0, ahead: (Vec::new(), 0) })
    }

    /// Index of the last log entry that the snapshot covers.
    pub fn index(&self) -> Index {
        self.file.index()
    }

    /// Size of the snapshot file.
    pub fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    /// Completes when the disk needs the space of files that only this reader uses. A few such
    /// files are tolerated, so that a node with a full disk can still be backed up.
    pub(crate) fn blocks_writes<'a>(
        &self,
        service: &'a Service,
    ) -> impl Future<Output = ()> + use<'a> {
        let file = Arc::clone(&self.file);
        async move {
            let tolerated_bytes = (file.bytes() / 8).max(AHEAD_BYTES as u64);
            while !service.stats().lacks_headroom || file.obsolete_bytes() <= tolerated_bytes {
                sleep(SPACE_CHECK_INTERVAL).await;
            }
        }
    }

    pub(crate) fn digest(&self) -> [u8; 16] {
        self.file.digest()
    }

    /// Reads the next chunk, which is empty at the end of the file.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub async fn chunk(&mut self) -> Result<Vec<u8>, Error> {
        let offset = self.offset;
        let (ahead, from) = &mut self.ahead;
        if !(*from..*from + ahead.len() as u64).contains(&offset) {
            let file = Arc::clone(&self.file);
            let read = spawn_blocking(move || file.read(offset, AHEAD_BYTES)).await;
            (*ahead, *from) = (read.map_err(Error::Stopped)??, offset);
        }
        let rest = &ahead[(offset - *from) as usize..];
        let chunk = rest[..rest.len().min(SNAPSHOT_CHUNK_BYTES)].to_vec();
        self.offset += chunk.len() as u64;
        Ok(chunk)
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

const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Bytes of the snapshot file read ahead in each call to a blocking thread.
const AHEAD_BYTES: usize = 16 * SNAPSHOT_CHUNK_BYTES;
/// Maximum delay (from timers or file reads) that a transfer may make up by sending faster.
const LATE_MAX: Duration = Duration::from_millis(20);
