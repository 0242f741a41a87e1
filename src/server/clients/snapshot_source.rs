//! Reads snapshot files that are sent to other nodes and to clients, beside the node's turns and at
//! a limited rate.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::proto::peer::SNAPSHOT_CHUNK_BYTES;
use crate::raft::Index;
use crate::store::{self, Outgoing, snapshot};
use crate::task;

/// The place of the snapshots, and the rate at which they are sent.
#[derive(Clone)]
pub struct Source {
    pub(crate) dir: snapshot::Dir,
    /// Bytes a second; 0 for no limit.
    pub(crate) rate: u64,
}

impl Source {
    /// Limits one transfer to the rate.
    pub fn throttle(&self) -> Throttle {
        Throttle { rate: self.rate, next: Instant::now() }
    }
}

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It was removed, or never existed.
    #[error("there is no snapshot to send")]
    None,
    /// The file.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The node stops.
    #[error("the thread that reads it is gone: {0}")]
    Stopped(io::Error),
}

impl Error {
    /// Whether the snapshot must be made anew. One that was removed meanwhile is not damaged.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Store(store::Error::Disk(error)) if error.is_not_found() => false,
            Error::Store(error) => error.is_lost(),
            Error::None | Error::Stopped(_) => false,
        }
    }
}

/// A snapshot file that is read from an offset on.
pub struct Sending {
    file: Arc<Outgoing>,
    pub(crate) offset: u64,
    /// Bytes that were read ahead, and their offset.
    ahead: (Vec<u8>, u64),
}

impl Sending {
    /// The snapshot at this index, from its beginning.
    ///
    /// # Errors
    /// If it does not exist, or cannot be read.
    pub async fn open(source: &Source, index: Index) -> Result<Sending, Error> {
        let dir = source.dir.clone();
        let opened = blocking(move || Outgoing::open(&dir, index)).await;
        let file = opened.map_err(Error::Stopped)??.ok_or(Error::None)?;
        Ok(Sending { file: Arc::new(file), offset: 0, ahead: (Vec::new(), 0) })
    }

    /// The last entry that it covers.
    pub fn index(&self) -> Index {
        self.file.index()
    }

    /// The length of the file.
    pub fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    pub(crate) fn digest(&self) -> [u8; 16] {
        self.file.digest()
    }

    /// The next bytes; none at the end.
    ///
    /// # Errors
    /// If they cannot be read.
    pub async fn chunk(&mut self) -> Result<Vec<u8>, Error> {
        let (offset, (ahead, from)) = (self.offset, &mut self.ahead);
        if !(*from..*from + ahead.len() as u64).contains(&offset) {
            let file = Arc::clone(&self.file);
            let read = blocking(move || file.read(offset, AHEAD_BYTES)).await;
            (*ahead, *from) = (read.map_err(Error::Stopped)??, offset);
        }
        let rest = &ahead[(offset - *from) as usize..];
        let chunk = rest[..rest.len().min(SNAPSHOT_CHUNK_BYTES)].to_vec();
        self.offset += chunk.len() as u64;
        Ok(chunk)
    }
}

/// Limits a transfer to a rate.
pub struct Throttle {
    rate: u64,
    next: Instant,
}

impl Throttle {
    /// Waits until `bytes` more may be sent.
    pub async fn spend(&mut self, bytes: usize) {
        if let Some(nanos) = (bytes as u64 * 1_000_000_000).checked_div(self.rate) {
            // The rate is a limit, not a target. So little of the unused time is made up for.
            let now = Instant::now();
            let begin = self.next.max(now.checked_sub(LATE_MAX).unwrap_or(now));
            self.next = begin + Duration::from_nanos(nanos);
            if begin > now {
                sleep_until(begin).await;
            }
        }
    }
}

/// Read with one trip to another thread.
const AHEAD_BYTES: usize = 16 * SNAPSHOT_CHUNK_BYTES;
/// Timers are late by a millisecond, and the next shared file takes some to be read.
const LATE_MAX: Duration = Duration::from_millis(20);

/// Runs file work beside the node's turns.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, io::Error> {
    task::spawn_blocking(work).await.map_err(io::Error::other)
}
