//! Fetches a whole snapshot from any peer for a repair, and serves such requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::{Connection, SendStream};
use tokio::time::{Instant, sleep, timeout};

use super::fetch::{KEYS_TIMEOUT, decode_request};
use super::intake;
use super::snapshots::{self, Error, Skips};
use super::streams::{Frames, framed};
use crate::node::{RequestBody, Response, Transfer};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::limits::FRAME_BYTES_MAX;
use crate::proto::peer::{FetchSnapshot, SnapshotHeader};
use crate::raft::{Index, Term};
use crate::server::error::Restart;
use crate::server::service::snapshot_source;
use crate::server::{Service, SnapshotReader};
use crate::store::snapshot::Dir;
use crate::task::spawn_blocking;
use crate::{proto, quic};

/// Requests a snapshot from a peer, and stores it once it has been verified. Returns its index, or
/// `None` if the peer has none.
///
/// # Errors
/// If the transfer fails.
pub(crate) async fn request(
    connection: &Connection,
    want: FetchSnapshot,
    service: &Service,
    cluster: [u8; 16],
) -> Result<Option<Index>, Error> {
    let Some(offer) = Offer::request(connection, want).await else { return Ok(None) };
    let dir = service.snapshots.dir.clone();
    let (target, index, bytes) = (dir.clone(), offer.header.index, offer.header.bytes);
    if spawn_blocking(move || target.fits_only_after_discarding(bytes)).await? {
        offer.confirm_readable().await?;
        // The offered snapshot and this node's WAL have everything that the corrupt one had.
        service.membership.shut_down(Restart::DiscardSnapshot { index });
        return Ok(None);
    }
    let target = dir.clone();
    if spawn_blocking(move || target.available_bytes()).await? < bytes {
        // Starting the transfer would remove unreferenced files, which may be last copies.
        return Err(Error::NoSpace { bytes });
    }
    let transfer = complete(offer.download(None, &dir).await?, connection, want, &dir).await?;
    Ok(Some(spawn_blocking(move || transfer.keep(&cluster, &dir)).await??))
}

/// Resumes a transfer with the same peer while it makes progress, because another peer has other
/// files. The peer interrupts a transfer whenever writes need its disk space.
async fn complete(
    mut transfer: Transfer,
    connection: &Connection,
    want: FetchSnapshot,
    dir: &Dir,
) -> Result<Transfer, Error> {
    let (mut least_missing, mut failures) = (u64::MAX, 0);
    while !transfer.is_complete() {
        match transfer.missing_bytes() {
            Some(bytes) if bytes < least_missing => (least_missing, failures) = (bytes, 0),
            _ if failures == FAILURES_MAX => return Err(quic::Error::Truncated.into()),
            _ => {
                failures += 1;
                sleep(RETRY_PAUSE).await;
            }
        }
        let offer = timeout(RETRY_TIMEOUT, Offer::request(connection, want)).await;
        if let Some(offer) = offer.map_err(|_| Error::Stalled)? {
            transfer = offer.download(Some(transfer), dir).await?;
        }
    }
    Ok(transfer)
}

/// Returns `None` unless the peer could send a whole snapshot.
pub(super) async fn verify(connection: &Connection, want: FetchSnapshot) -> Option<()> {
    Offer::request(connection, want).await?.confirm_readable().await.ok()
}

/// A snapshot that a peer has started to send.
struct Offer {
    header: SnapshotHeader,
    /// The peer's address.
    from: String,
    frames: Frames,
    send: SendStream,
}

impl Offer {
    async fn request(connection: &Connection, want: FetchSnapshot) -> Option<Offer> {
        // The peer may have to take a snapshot first. It continues after this timeout.
        let offer = timeout(KEYS_TIMEOUT, async {
            let (mut send, receive) = connection.open_bi().await.ok()?;
            send.write_all(&framed(FrameKind::FetchSnapshot, &want)).await.ok()?;
            let mut frames = Frames::of(receive, FRAME_BYTES_MAX);
            let first = frames.next().await.ok().filter(|it| it.kind == FrameKind::Snapshot)?;
            let header = proto::decode(&first.body, "snapshot header").ok()?;
            Some(Offer { header, from: connection.remote_address().to_string(), frames, send })
        });
        offer.await.ok()?
    }

    async fn confirm_readable(mut self) -> Result<(), Error> {
        intake::confirm_readable(&mut self.frames, &mut self.send, self.header.bytes).await
    }

    /// Stores chunks until the snapshot is complete, or the peer ends the stream.
    async fn download(self, interrupted: Option<Transfer>, dir: &Dir) -> Result<Transfer, Error> {
        let Offer { header, from, mut frames, mut send } = self;
        let dir = dir.clone();
        let start = move || Transfer::start(header, interrupted, &dir);
        let (mut transfer, mut sent_ranges) = (spawn_blocking(start).await??, false);
        while !transfer.is_complete() {
            sent_ranges =
                sent_ranges || intake::send_present_ranges(&transfer, &mut send, &from).await;
            let chunks = match intake::next_chunks(&mut frames, Instant::now() + KEYS_TIMEOUT).await
            {
                Err(Error::Transport(quic::Error::Truncated)) => break,
                chunks => chunks?,
            };
            let add = move || intake::add(&mut transfer, &chunks).map(|()| transfer);
            transfer = spawn_blocking(add).await??;
        }
        Ok(transfer)
    }
}

/// Serves a request for a whole snapshot. A node sends nothing unless it has one that is new
/// enough, and has all its values.
pub(super) async fn receive(
    first: &Frame,
    mut frames: Frames,
    send: SendStream,
    from: &str,
    service: &Arc<Service>,
) {
    let Some(want) = decode_request(first, from, service) else { return };
    if service.monitoring.unreadable_values.load(Ordering::Relaxed) > 0 {
        return;
    }
    let response = service.request_internal(RequestBody::FetchSnapshot(want), 0).await;
    let Response::Snapshot(index) = response else { return };
    let skips = Skips::default();
    let read_skips = async { frames.next().await.map_or(Ok(()), |frame| skips.set(&frame)) };
    let sent = tokio::select! {
        Err(malformed) = read_skips => Err(malformed.into()),
        sent = send_snapshot(index, send, &skips, service) => sent,
    };
    if let Err(error) = sent {
        let text = format!("cannot send a snapshot to {from}: {error}");
        if let Error::File(snapshot_source::Error::Evicted) = error {
            service.limits.gates.peer.refusals.warn(&text.clone(), text);
        } else {
            tracing::debug!("{text}");
        }
        if error.is_corruption() {
            service.inbox.update(|input| input.snapshot_is_corrupt = true);
        }
    }
}

async fn send_snapshot(
    index: Index,
    mut send: SendStream,
    skips: &Skips,
    service: &Arc<Service>,
) -> Result<(), Error> {
    let mut file = SnapshotReader::open(service, index).await?;
    let header =
        SnapshotHeader { term: Term(0), index, bytes: file.bytes(), digest: file.digest() };
    send.write_all(&framed(FrameKind::Snapshot, &header)).await?;
    snapshots::send_chunks(&mut file, &mut send, skips, service.snapshots.throttle()).await
}

/// The number of consecutive attempts without progress after which a transfer is abandoned.
const FAILURES_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The timeout for an offer from a peer that is known to have a snapshot.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
