//! Sends snapshots to peers, and defines the transfer errors of both sides.
//!
//! A snapshot uses a dedicated, rate-limited stream, so other traffic does not queue behind it. The
//! sender identifies the file by its digest. The receiver keeps what arrived before a connection
//! broke, and requests only the remainder. It also lists the shared files that it already has, and
//! the sender skips them. If writes need the space of its files, a transfer continues with the
//! newest snapshot. It completes if it outpaces the changes to the files.
//!
//! The receiver checks for space once it has the file list, and verifies the whole snapshot before
//! it acknowledges the transfer.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, SendStream};
use tokio::task::JoinError;
use tokio::time::{sleep, timeout};

use super::streams::{Frames, framed};
use crate::lock::Mutex;
use crate::node::{self, SendResult};
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::proto::limits::FRAME_OVERHEAD_BYTES_MAX;
use crate::proto::peer::{NO_SPACE, SnapshotDone, SnapshotHeader, SnapshotSkip, SnapshotWanted};
use crate::proto::{self, Malformed};
use crate::quic;
use crate::raft::{Index, NodeId, Term};
use crate::server::service::snapshot_source;
use crate::server::{Direction, Service, SnapshotReader, Throttle, TransferState};
use crate::store;
use crate::task;

/// The reason a snapshot transfer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("not connected")]
    NotConnected,
    #[error(transparent)]
    File(#[from] snapshot_source::Error),
    #[error(transparent)]
    Transport(#[from] quic::Error),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error(transparent)]
    NotInstalled(#[from] node::InstallError),
    #[error("{0}")]
    Task(#[from] JoinError),
    #[error("stream failed: {0}")]
    Write(#[from] quinn::WriteError),
    #[error("another transfer is in progress")]
    Busy,
    #[error("received offset {got}, expected {expected} (of {bytes} bytes)")]
    WrongOffset { got: u64, expected: u64, bytes: u64 },
    #[error("the receiver rejected it")]
    Refused,
    #[error("the received snapshot is corrupt; taking a new one")]
    Corrupt,
    #[error("transfer too slow: the minimum is {RATE_MIN} bytes per second")]
    Stalled,
    #[error("the sender is not the leader of the current term")]
    NotFromLeader,
    #[error("{bytes} bytes exceed the receiver's limit of {max}")]
    TooLarge { bytes: u64, max: u64 },
    #[error(
        "the snapshot's {bytes} bytes do not fit on the receiver's disk: see \
         `quicraft manual recover.md#the-disk-is-full`"
    )]
    NoSpace { bytes: u64 },
    #[error("the snapshot at index {index} fits on the disk only without the receiver's own")]
    NeedsOwnSpace { index: Index },
}

impl Error {
    /// Whether the snapshot is corrupt and must be retaken.
    pub(super) fn is_corruption(&self) -> bool {
        match self {
            Error::Corrupt => true,
            Error::File(error) => error.is_corruption(),
            _ => false,
        }
    }
}

pub(crate) struct SendRequest {
    pub(crate) to: NodeId,
    /// The receiver's name.
    pub(crate) name: String,
    /// The sender's term.
    pub(crate) term: Term,
    /// Index of the snapshot to send. The node chooses it, because a newer file may exist that is
    /// known to be corrupt.
    pub(crate) newest: Option<Index>,
}

/// Spawns a task that sends the latest snapshot to a peer and reports the result to the node.
pub(crate) fn send(service: Arc<Service>, connection: Option<Connection>, request: SendRequest) {
    task::spawn(async move {
        let to = request.to;
        let name = request.name.clone();
        service.monitoring.traffic.set_transfer(to, TransferState::Running);
        let sent = match (connection, request.newest) {
            (Some(connection), Some(index)) => tokio::select! {
                () = end_of_term(&service, request.term) => Err(Error::NotFromLeader),
                sent = send_newest(&connection, index, &request, &service) => sent,
            },
            (None, _) => Err(Error::NotConnected),
            (_, None) => Err(snapshot_source::Error::None.into()),
        };
        let end = sent.as_ref().err().map(ToString::to_string);
        service
            .monitoring
            .traffic
            .set_transfer(to, end.map_or(TransferState::Done, TransferState::Failed));
        let events = &service.metrics.turns.events;
        let sent = match sent {
            Ok(index) => {
                tracing::info!("sent the snapshot at index {index} to {name}");
                service.monitoring.undelivered.on_success(to, Direction::To);
                events.snapshots_sent.add(1);
                SendResult::Arrived(index)
            }
            Err(error) => {
                if !matches!(error, Error::NotConnected) {
                    service.monitoring.undelivered.on_failure(to, Direction::To, &name, &error);
                }
                events.snapshots_failed.add(1);
                events.snapshots_no_space.add(matches!(error, Error::NoSpace { .. }).into());
                match error {
                    Error::NoSpace { .. } => SendResult::NoSpace,
                    _ if error.is_corruption() => SendResult::Corrupt,
                    _ => SendResult::Lost,
                }
            }
        };
        service.inbox.update(|input| input.snapshots_sent.push((to, sent)));
    });
}

/// Completes when `term` has ended. The receiver notices that only when a chunk arrives, and
/// accepts no snapshot from the new leader in the meantime.
async fn end_of_term(service: &Service, term: Term) {
    while service.position().term <= term.0 {
        sleep(TERM_CHECK_INTERVAL).await;
    }
}

/// Sends the snapshot at `index`, or its successors if writes need the space of its files.
async fn send_newest(
    connection: &Connection,
    mut index: Index,
    request: &SendRequest,
    service: &Arc<Service>,
) -> Result<Index, Error> {
    loop {
        match send_to(connection, index, request.term, service).await {
            Err(Error::File(error @ snapshot_source::Error::Evicted)) => {
                let failures = &service.monitoring.undelivered;
                failures.on_failure(request.to, Direction::To, &request.name, &error);
                service.metrics.turns.events.snapshots_failed.add(1);
                index = Index(service.published().status.snapshot_index);
            }
            sent => return sent,
        }
    }
}

async fn send_to(
    connection: &Connection,
    index: Index,
    term: Term,
    service: &Arc<Service>,
) -> Result<Index, Error> {
    let mut source = service.snapshots.clone();
    if service.activity.is_taking_over() {
        // All clients are waiting for this snapshot.
        source.rate = 0;
    }
    let mut file = SnapshotReader::open(service, index).await?;
    let bytes = file.bytes();
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    let (mut stream, response) = connection.open_bi().await.map_err(lost)?;
    let responses = Frames::of(response, FRAME_OVERHEAD_BYTES_MAX);
    let sent = send_file(&mut file, &mut stream, responses, term, source.throttle()).await;
    match sent {
        Err(Error::Refused | Error::Write(_)) if is_out_of_space(&stream).await => {
            Err(Error::NoSpace { bytes })
        }
        sent => sent,
    }
}

/// Whether the receiver stopped the stream for lack of disk space.
async fn is_out_of_space(stream: &SendStream) -> bool {
    let stopped = timeout(REASON_TIMEOUT, stream.stopped()).await;
    matches!(stopped, Ok(Ok(Some(code))) if code == NO_SPACE.into())
}

async fn send_file(
    file: &mut SnapshotReader,
    stream: &mut SendStream,
    mut responses: Frames,
    term: Term,
    throttle: Throttle,
) -> Result<Index, Error> {
    let index = file.index();
    let header = SnapshotHeader { term, index, bytes: file.bytes(), digest: file.digest() };
    stream.write_all(&framed(FrameKind::Snapshot, &header)).await?;
    let first = responses.next().await?;
    if first.kind == FrameKind::SnapshotDone {
        return done(&first, index);
    }
    let SnapshotWanted { offset } = proto::decode(&first.body, "snapshot response")?;
    if offset > file.bytes() {
        return Err(Malformed("snapshot response").into());
    }
    file.offset = offset;
    let skips = Skips::default();
    let response = async {
        let mut frame = responses.next().await?;
        if frame.kind == FrameKind::SnapshotSkip {
            skips.set(&frame)?;
            frame = responses.next().await?;
        }
        done(&frame, index)
    };
    let mut response = std::pin::pin!(response);
    tokio::select! {
        response = &mut response => response,
        sent = send_chunks(file, stream, &skips, throttle) => match sent {
            Ok(()) => response.await,
            // The receiver has stopped the stream, and its response gives the reason.
            Err(Error::Write(quinn::WriteError::Stopped(_))) => response.await,
            Err(error @ Error::File(snapshot_source::Error::Evicted)) => {
                // The receiver accepts no other snapshot until it has stored the chunks in flight.
                let _ = stream.finish();
                match response.await {
                    Err(Error::Refused) if !is_out_of_space(stream).await => Err(error),
                    other => other,
                }
            }
            Err(error) => Err(error),
        },
    }
}

/// The receiver's [`SnapshotSkip`], which arrives while chunks are being sent.
#[derive(Default)]
pub(super) struct Skips(Mutex<Option<SnapshotSkip>>);

impl Skips {
    pub(super) fn set(&self, frame: &Frame) -> Result<(), Malformed> {
        *self.0.lock() = Some(proto::decode(&frame.body, "snapshot response")?);
        Ok(())
    }

    /// The end of the skipped range that contains `offset`.
    fn end_of(&self, offset: u64) -> Option<u64> {
        let skip = self.0.lock();
        let mut ranges = skip.as_ref()?.ranges.iter();
        ranges.find_map(|&(from, end)| (from..end).contains(&offset).then_some(end))
    }

    fn is_verification(&self) -> bool {
        *self.0.lock() == Some(SnapshotSkip::VERIFY)
    }
}

/// Sends the file from its current offset, skipping ranges that the receiver already has.
pub(super) async fn send_chunks(
    file: &mut SnapshotReader,
    stream: &mut SendStream,
    skips: &Skips,
    mut throttle: Throttle,
) -> Result<(), Error> {
    let mut buffer = Vec::new();
    loop {
        file.offset = skips.end_of(file.offset).map_or(file.offset, |end| end.min(file.bytes()));
        let is_verification = skips.is_verification();
        if is_verification {
            file.unpin();
        }
        let chunk = file.chunk().await?;
        if chunk.is_empty() {
            break;
        }
        let chunk = if is_verification { &chunk[chunk.len() - 1..] } else { &chunk };
        let at = file.offset - chunk.len() as u64;
        throttle.spend(chunk.len()).await;
        buffer.clear();
        encode_frame(&mut buffer, FrameKind::SnapshotChunk, 0, |body| {
            body.extend_from_slice(&at.to_le_bytes());
            body.extend_from_slice(chunk);
        });
        stream.write_all(&buffer).await?;
    }
    // Ignore the error: it means that the receiver aborted, which awaiting its response detects.
    let _ = stream.finish();
    Ok(())
}

/// Decodes the receiver's final response.
fn done(frame: &Frame, index: Index) -> Result<Index, Error> {
    let done: SnapshotDone = proto::decode(&frame.body, "snapshot response")?;
    match done {
        SnapshotDone { installed: true, .. } => Ok(index),
        SnapshotDone { corrupt: true, .. } => Err(Error::Corrupt),
        SnapshotDone { .. } => Err(Error::Refused),
    }
}

/// Minimum average transfer rate in bytes per second. Slower transfers are aborted.
pub(crate) const RATE_MIN: u64 = 16 << 10;
const TERM_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the receiver's stop code, which is sent together with its rejection.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
