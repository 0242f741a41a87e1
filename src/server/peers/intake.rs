//! Receives snapshots from the leader: checks the sender, writes the chunks, and verifies the file.
//!
//! A snapshot must come from the current term's leader, fit in memory and on disk, and arrive at a
//! minimum rate. If it does not fit in memory alongside the current store, the node restarts to
//! load it. An interrupted transfer is kept for one minute so that it can be resumed, and its
//! complete shared files also survive a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::SendStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::snapshots::{Error, RATE_MIN};
use super::streams::{self, Frames, framed};
use crate::disk;
use crate::node::{DiscardPolicy, ReceivedSnapshot, Transfer};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::peer::{
    NO_SPACE, SKIP_RANGES_MAX, SnapshotDone, SnapshotHeader, SnapshotSkip, SnapshotWanted,
    split_chunk,
};
use crate::proto::{self, Malformed};
use crate::quic;
use crate::raft::Index;
use crate::server::admission::RemotePeer;
use crate::server::error::Restart;
use crate::server::{Direction, Service};
use crate::store::{self, snapshot};
use crate::task::{self, spawn_blocking};

/// Receives snapshots, one at a time.
pub(crate) struct Receiver {
    dir: snapshot::Dir,
    cluster_id: [u8; 16],
    store: store::Options,
    /// Maximum accepted snapshot size.
    bytes_max: u64,
    /// The state of an interrupted transfer. Locked while a transfer is in progress.
    unfinished: Arc<tokio::sync::Mutex<Option<Unfinished>>>,
    discard: DiscardPolicy,
}

enum Received {
    /// The snapshot is loaded, and the node can switch to its store.
    Loaded(Box<ReceivedSnapshot>),
    /// The snapshot at this index is saved on disk, to be loaded after a restart.
    Saved(Index),
}

/// An interrupted transfer, and when it was interrupted.
type Unfinished = (Transfer, Instant);

impl Receiver {
    pub(crate) fn new(
        dir: snapshot::Dir,
        cluster_id: [u8; 16],
        store: store::Options,
        bytes_max: u64,
    ) -> Receiver {
        let receiver = Receiver {
            dir,
            cluster_id,
            store,
            bytes_max,
            unfinished: Arc::default(),
            discard: DiscardPolicy::default(),
        };
        receiver.schedule_cleanup();
        receiver
    }

    /// Receives the snapshot that `first` announces, and responds with whether it arrived intact.
    pub(crate) async fn receive(
        &self,
        first: Frame,
        mut frames: Frames,
        mut send: SendStream,
        peer: &RemotePeer,
        service: &Service,
    ) {
        let from = &peer.name;
        let id = peer.hello.from;
        let result = match self.unfinished.try_lock() {
            Ok(mut unfinished) => {
                self.transfer(&first, &mut frames, &mut send, peer, service, &mut unfinished).await
            }
            Err(_) => Err(Error::Busy),
        };
        self.schedule_cleanup();
        let mut restart = None;
        let done = match result {
            Ok(received) => {
                let index = match &received {
                    Received::Loaded(snapshot) => snapshot.at.index,
                    Received::Saved(index) => *index,
                };
                tracing::info!("received the snapshot at index {index} from {from}");
                service.monitoring.undelivered.on_success(id, Direction::From);
                service.metrics.turns.events.snapshots_received.add(1);
                match received {
                    Received::Loaded(snapshot) => {
                        service.inbox.update(|input| input.snapshots_received.push(*snapshot));
                    }
                    Received::Saved(index) => restart = Some(Restart::LoadSnapshot { index }),
                }
                SnapshotDone { installed: true, corrupt: false }
            }
            Err(error) => {
                if let Error::NoSpace { .. } = error {
                    frames.stop(NO_SPACE);
                    remove_unused(self.dir.clone()).await;
                    service.metrics.turns.events.snapshots_no_space.add(1);
                    self.discard.on_no_space(&service.published().status);
                    if let Some(former) = &service.former_data {
                        former.blocks_snapshot.store(true, Ordering::Relaxed);
                    }
                }
                if let Error::NeedsOwnSpace { index } = error {
                    restart = Some(Restart::DiscardSnapshot { index });
                }
                service.monitoring.undelivered.on_failure(id, Direction::From, from, &error);
                let damaged = matches!(&error, Error::NotInstalled(why) if why.is_corruption());
                SnapshotDone { installed: false, corrupt: damaged }
            }
        };
        streams::respond(send, &framed(FrameKind::SnapshotDone, &done)).await;
        restart.into_iter().for_each(|reason| service.membership.shut_down(reason));
    }

    async fn transfer(
        &self,
        first: &Frame,
        frames: &mut Frames,
        send: &mut SendStream,
        peer: &RemotePeer,
        service: &Service,
        unfinished: &mut Option<Unfinished>,
    ) -> Result<Received, Error> {
        if first.kind != FrameKind::Snapshot {
            return Err(Malformed("snapshot").into());
        }
        let header: SnapshotHeader = proto::decode(&first.body, "snapshot header")?;
        self.check(&header, peer, service)?;
        let dir = self.dir.clone();
        let interrupted = unfinished.take().map(|(transfer, _)| transfer);
        let bytes = header.bytes;
        let _long = (bytes > LONG_TRANSFER_BYTES).then(|| service.activity.start_long_transfer());
        // The size comes from the peer, and no store is larger than its limit.
        let memory_bytes = bytes.min(service.limits.store_bytes_max) as usize;
        let _incoming = service.limits.incoming_snapshots.track(memory_bytes);
        let (discard, offer, target) = (self.discard.clone(), header.clone(), dir.clone());
        let status = service.published().status.clone();
        if spawn_blocking(move || discard.is_due(&offer, &status, &target)).await? {
            send.write_all(&framed(FrameKind::SnapshotWanted, &SnapshotWanted { offset: 0 }))
                .await?;
            // Another leader may bring this node up to date, or wait to send its own snapshot.
            let mut confirmed = std::pin::pin!(confirm_readable(frames, send, bytes));
            let mut is_confirmed = false;
            while !is_confirmed {
                is_confirmed =
                    timeout(RECHECK_INTERVAL, &mut confirmed).await.ok().transpose()?.is_some();
                self.check(&header, peer, service)?;
                if !DiscardPolicy::is_safe(&header, &service.published().status) {
                    return Err(Error::NoSpace { bytes });
                }
            }
            return Err(Error::NeedsOwnSpace { index: header.index });
        }
        let started = spawn_blocking(move || Transfer::start(header, interrupted, &dir)).await?;
        let mut transfer = started.map_err(|error| disk_error(error, bytes))?;
        let offset = transfer.offset();
        if offset > 0 {
            tracing::info!("resuming the snapshot transfer from {} at byte {offset}", peer.name);
        }
        send.write_all(&framed(FrameKind::SnapshotWanted, &SnapshotWanted { offset })).await?;
        let start = Instant::now();
        let mut received_bytes = 0;
        let mut sent_ranges = false;
        while !transfer.is_complete() {
            sent_ranges = sent_ranges || send_present_ranges(&transfer, send, &peer.name).await;
            let deadline =
                start + STALL_TIMEOUT + Duration::from_millis(received_bytes * 1000 / RATE_MIN);
            let next = next_chunks(frames, deadline).await;
            // Check the sender again, because the leader may have changed.
            let added;
            (added, transfer) = match self.check(transfer.header(), peer, service).and(next) {
                Ok(chunks) => {
                    received_bytes +=
                        chunks.iter().map(|chunk| chunk.body.len() as u64).sum::<u64>();
                    spawn_blocking(move || (add(&mut transfer, &chunks), transfer)).await?
                }
                Err(error) => (Err(error), transfer),
            };
            match added {
                Ok(()) => {}
                Err(Error::Store(error)) => return Err(disk_error(error, bytes)),
                Err(error) => {
                    *unfinished = Some((transfer, Instant::now()));
                    return Err(error);
                }
            }
        }
        self.install(transfer, peer, service).await.map_err(|error| match error {
            Error::NotInstalled(why) if why.is_no_space() => Error::NoSpace { bytes },
            other => other,
        })
    }

    /// Loads a complete transfer, or saves it if the node must restart to load it.
    async fn install(
        &self,
        transfer: Transfer,
        peer: &RemotePeer,
        service: &Service,
    ) -> Result<Received, Error> {
        if let Some(former) = &service.former_data {
            former.release().await;
        }
        let dir = self.dir.clone();
        let cluster = self.cluster_id;
        let options = self.store;
        if !has_memory(transfer.header().bytes, service) {
            tracing::info!("the snapshot does not fit in memory alongside the current store");
            let index = spawn_blocking(move || transfer.keep(&cluster, &dir)).await??;
            return Ok(Received::Saved(index));
        }
        let from = peer.hello.from;
        let data = peer.hello.data;
        let install = move || transfer.install(from, data, &cluster, options);
        Ok(Received::Loaded(Box::new(spawn_blocking(install).await??)))
    }

    /// Checks that the snapshot comes from the current term's leader and is within the size limit.
    fn check(
        &self,
        header: &SnapshotHeader,
        by: &RemotePeer,
        service: &Service,
    ) -> Result<(), Error> {
        if service.membership.leader() != Some((by.hello.from, header.term)) {
            return Err(Error::NotFromLeader);
        }
        let bytes = header.bytes;
        let max = self.bytes_max;
        if bytes > max { Err(Error::TooLarge { bytes, max }) } else { Ok(()) }
    }

    /// Schedules the cleanup of an interrupted transfer, unless it is resumed in time.
    fn schedule_cleanup(&self) {
        let unfinished = Arc::downgrade(&self.unfinished);
        let dir = self.dir.clone();
        task::spawn(async move {
            tokio::time::sleep(UNFINISHED_TTL).await;
            // After an in-process restart, a new receiver owns the files, so do not remove them.
            let Some(unfinished) = unfinished.upgrade() else { return };
            let Ok(mut unfinished) = unfinished.try_lock() else { return };
            if unfinished.as_ref().is_none_or(|(_, since)| since.elapsed() >= UNFINISHED_TTL) {
                *unfinished = None;
                remove_unused(dir).await;
            }
        });
    }
}

/// Reports the byte ranges that the sender can skip. Returns false if they are not yet known.
pub(super) async fn send_present_ranges(
    transfer: &Transfer,
    send: &mut SendStream,
    from: &str,
) -> bool {
    let Some(skippable) = transfer.skippable() else { return false };
    let skippable = skippable.iter().take(SKIP_RANGES_MAX);
    let ranges: Vec<(u64, u64)> = skippable.map(|range| (range.start, range.end)).collect();
    if !ranges.is_empty() {
        let here: u64 = ranges.iter().map(|(from, end)| end - from).sum();
        let all = transfer.header().bytes;
        tracing::info!(
            "resuming the snapshot transfer from {from}: already have {here} of {all} bytes"
        );
        // Ignore errors: a broken stream is detected when the next chunk does not arrive.
        let _ = send.write_all(&framed(FrameKind::SnapshotSkip, &SnapshotSkip { ranges })).await;
    }
    true
}

/// Removes the files of interrupted transfers.
async fn remove_unused(dir: snapshot::Dir) {
    if let Ok(Err(error)) = spawn_blocking(move || dir.remove_unused()).await {
        tracing::debug!(%error, "cannot remove an old snapshot file");
    }
}

/// Whether a snapshot of this size fits in memory alongside the current store. If not, the node
/// restarts, which costs little because it is behind and has no current data to serve.
fn has_memory(bytes: u64, service: &Service) -> bool {
    let lent = service.limits.accounts.etcd.borrowed_bytes() as u64;
    let own = service.published().status.store_bytes + lent;
    let max = service.limits.store_bytes_max;
    // A store of at most 1/8 of the limit is too small to be worth a restart to free its memory.
    own <= max / 8 || own.saturating_add(bytes) <= max
}

/// Converts a store error that occurred while writing a snapshot of this size.
fn disk_error(error: store::Error, bytes: u64) -> Error {
    match error {
        store::Error::Disk(disk::Error::NoSpace { .. }) => Error::NoSpace { bytes },
        other => other.into(),
    }
}

/// The largest snapshot file accepted for a store limit. The sender's limit may differ slightly,
/// and the file contains sessions, history and patches in addition to the store image.
pub(crate) fn file_bytes_max(store_bytes_max: u64) -> u64 {
    store_bytes_max.saturating_add(store_bytes_max / 4).saturating_add(256 << 20)
}

/// Waits until the deadline for snapshot chunks, which are batched into one blocking write call.
pub(super) async fn next_chunks(
    frames: &mut Frames,
    deadline: Instant,
) -> Result<Vec<Frame>, Error> {
    let mut chunks = Vec::new();
    while chunks.is_empty() {
        let read = timeout_at(deadline, frames.next_batch(&mut chunks)).await;
        if !read.map_err(|_| Error::Stalled)?? && chunks.is_empty() {
            return Err(quic::Error::Truncated.into());
        }
    }
    Ok(chunks)
}

/// Has the sender verify its snapshot instead of sending it. This proves that the files which this
/// node is about to discard hold no last copy of a value.
pub(super) async fn confirm_readable(
    frames: &mut Frames,
    send: &mut SendStream,
    bytes: u64,
) -> Result<(), Error> {
    // Ignore errors: the sender may have sent everything already.
    let _ = send.write_all(&framed(FrameKind::SnapshotSkip, &SnapshotSkip::VERIFY)).await;
    let mut expected = 0;
    while expected < bytes {
        for frame in next_chunks(frames, Instant::now() + CHUNK_TIMEOUT).await? {
            let (got, chunk) = parse_chunk(&frame)?;
            if !(expected..bytes).contains(&got) {
                return Err(Error::WrongOffset { got, expected, bytes });
            }
            expected = got.saturating_add(chunk.len() as u64);
        }
    }
    Ok(())
}

/// The offset and the data of a chunk.
fn parse_chunk(frame: &Frame) -> Result<(u64, &[u8]), Malformed> {
    if frame.kind != FrameKind::SnapshotChunk {
        return Err(Malformed("snapshot chunk"));
    }
    split_chunk(&frame.body)
}

/// Writes chunks to the transfer, and fails at the first one that is out of order.
pub(super) fn add(transfer: &mut Transfer, chunks: &[Frame]) -> Result<(), Error> {
    for frame in chunks {
        let (got, chunk) = parse_chunk(frame)?;
        if !transfer.is_next(got, chunk.len()) {
            let expected = transfer.offset();
            let bytes = transfer.header().bytes;
            return Err(Error::WrongOffset { got, expected, bytes });
        }
        transfer.add(got, chunk)?;
    }
    Ok(())
}

/// A transfer that stalls for this long is aborted, so that another sender can proceed.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a chunk that is not stored.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the sender of such chunks is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long an interrupted transfer is kept for resuming.
const UNFINISHED_TTL: Duration = Duration::from_secs(60);
/// The snapshot size above which a starting node sends its etcd clients to other members.
const LONG_TRANSFER_BYTES: u64 = 16 << 20;
