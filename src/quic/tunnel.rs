//! Carries QUIC datagrams over a byte stream.
//!
//! | Bytes | Content                                    |
//! |-------|--------------------------------------------|
//! | 2     | The length of the datagram, big-endian     |
//! | n     | The datagram, of 1 to 6500 bytes           |
//!
//! A pump writes all queued datagrams with one call, and passes on all datagrams of one read
//! together. Connections wait while there is a backlog (`backpressure`), and a send queue that
//! fills nevertheless drops datagrams. A full receive queue pauses reading.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use quinn::udp::{RecvMeta, Transmit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};

use super::transport::MTU_BYTES_MAX;
use crate::lock::Mutex;

/// One end of a stream that carries datagrams.
#[derive(Debug)]
pub(super) struct Tunnel {
    /// The source and destination that are reported for received datagrams.
    remote: SocketAddr,
    local_ip: Option<IpAddr>,
    state: Mutex<State>,
    changed: Notify,
    written: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The send queue.
    frames: Vec<u8>,
    /// The bytes that the pump has taken from the queue, and is writing.
    writing_bytes: usize,
    is_closed: bool,
    /// An untrusted tunnel has small buffers, and is read slowly.
    is_trusted: bool,
    was_used: bool,
    activity: Activity,
}

/// Whether there were datagrams in each direction.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) has_sent: bool,
    pub(super) has_received: bool,
}

impl Tunnel {
    pub(super) fn untrusted(remote: SocketAddr, local_ip: Option<IpAddr>) -> Arc<Tunnel> {
        let (changed, written) = (Notify::new(), Notify::new());
        Arc::new(Tunnel { remote, local_ip, state: Mutex::default(), changed, written })
    }

    pub(super) fn trusted(remote: SocketAddr) -> Arc<Tunnel> {
        let tunnel = Tunnel::untrusted(remote, None);
        tunnel.set_trusted(true);
        tunnel
    }

    pub(super) fn set_trusted(&self, is_trusted: bool) {
        self.state.lock().is_trusted = is_trusted;
    }

    /// Whether any datagram was sent.
    pub(super) fn was_used(&self) -> bool {
        self.state.lock().was_used
    }

    /// The activity since the previous call.
    pub(super) fn take_activity(&self) -> Activity {
        std::mem::take(&mut self.state.lock().activity)
    }

    pub(super) fn has_backlog(&self) -> bool {
        let state = self.state.lock();
        let limit = if state.is_trusted { BACKLOG_BYTES } else { UNTRUSTED_BACKLOG_BYTES };
        state.frames.len() + state.writing_bytes >= limit
    }

    pub(super) async fn wait_for_space(&self) {
        loop {
            let written = self.written.notified();
            if !self.has_backlog() {
                return;
            }
            written.await;
        }
    }

    /// Queues the datagrams, or drops them if the queue is full.
    pub(super) fn send(&self, transmit: &Transmit<'_>) {
        let mut state = self.state.lock();
        (state.was_used, state.activity.has_sent) = (true, true);
        let bytes_max = if state.is_trusted { QUEUE_BYTES_MAX } else { UNTRUSTED_BYTES_MAX };
        let was_empty = state.frames.is_empty();
        let stride = transmit.segment_size.unwrap_or(transmit.contents.len());
        for datagram in transmit.contents.chunks(stride.max(1)) {
            let has_space = state.frames.len() + size_of::<u16>() + datagram.len() <= bytes_max;
            if has_space && datagram.len() <= MTU_BYTES_MAX.into() {
                state.frames.extend_from_slice(&(datagram.len() as u16).to_be_bytes());
                state.frames.extend_from_slice(datagram);
            }
        }
        drop(state);
        if was_empty {
            self.changed.notify_one();
        }
    }

    /// Makes the pump complete once it has written the queued datagrams.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Moves datagrams in both directions, until the stream ends or the tunnel is closed.
    pub(super) async fn pump(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite,
        received: mpsc::Sender<Batch>,
    ) -> io::Result<()> {
        let (reader, writer) = tokio::io::split(stream);
        tokio::select! {
            biased;
            result = self.write_frames(writer) => result,
            result = self.read_frames(reader, received) => result,
        }
    }

    async fn write_frames(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut frames = Vec::new();
        loop {
            self.changed.notified().await;
            let is_closed = {
                let mut state = self.state.lock();
                std::mem::swap(&mut state.frames, &mut frames);
                state.writing_bytes = frames.len();
                state.is_closed
            };
            writer.write_all(&frames).await?;
            writer.flush().await?;
            self.state.lock().writing_bytes = 0;
            self.written.notify_waiters();
            if is_closed {
                return writer.shutdown().await;
            }
            frames.shrink_to(BUFFER_BYTES_MIN.max(4 * frames.len()));
            frames.clear();
        }
    }

    async fn read_frames(
        &self,
        mut reader: impl AsyncRead + Unpin,
        received: mpsc::Sender<Batch>,
    ) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES_MIN);
        while reader.read_buf(&mut buffer).await? > 0 {
            let is_trusted = {
                let mut state = self.state.lock();
                state.activity.has_received = true;
                state.is_trusted
            };
            let is_full = buffer.len() == buffer.capacity();
            let complete = complete_bytes(&buffer)?;
            // If the socket was dropped, the pump still has to write its last datagrams.
            if complete > 0
                && let Ok(permit) = received.reserve().await
            {
                let frames = Bytes::copy_from_slice(&buffer[..complete]);
                permit.send(Batch { remote: self.remote, local_ip: self.local_ip, frames });
            }
            buffer.drain(..complete);
            if is_full {
                let bytes_max = if is_trusted { READ_BYTES_MAX } else { UNTRUSTED_BYTES_MAX };
                buffer.reserve_exact(bytes_max.min(2 * buffer.capacity()) - buffer.len());
                if !is_trusted {
                    tokio::time::sleep(UNTRUSTED_READ_DELAY).await;
                }
            }
        }
        Ok(())
    }
}

/// The total length of the complete frames at the start of `bytes`.
fn complete_bytes(bytes: &[u8]) -> io::Result<usize> {
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = u16::from_be_bytes(*length);
        if !(1..=MTU_BYTES_MAX).contains(&length) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid datagram length"));
        }
        let Some(next) = after.get(length.into()..) else { break };
        rest = next;
    }
    Ok(bytes.len() - rest.len())
}

/// The complete frames of one read.
#[derive(Debug)]
pub(super) struct Batch {
    remote: SocketAddr,
    local_ip: Option<IpAddr>,
    frames: Bytes,
}

/// The datagrams that the pumps of one socket have read.
#[derive(Debug)]
pub(super) struct ReceiveQueue {
    batches: mpsc::Receiver<Batch>,
    /// The rest of a batch that was delivered in part.
    current: Option<Batch>,
}

impl ReceiveQueue {
    pub(super) fn new(batches_max: usize) -> (mpsc::Sender<Batch>, ReceiveQueue) {
        let (sender, batches) = mpsc::channel(batches_max);
        (sender, ReceiveQueue { batches, current: None })
    }

    /// Copies one datagram into each buffer, and returns the number of datagrams. If there is none,
    /// the task is woken when the next one arrives.
    pub(super) fn fill(
        &mut self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> usize {
        let mut count = 0;
        while count < buffers.len() {
            let current = self.current.take().map(|batch| Poll::Ready(Some(batch)));
            let next = current.unwrap_or_else(|| self.batches.poll_recv(context));
            let Poll::Ready(Some(mut batch)) = next else { break };
            let len = usize::from(batch.frames.get_u16());
            if let Some(buffer) = buffers[count].get_mut(..len) {
                buffer.copy_from_slice(&batch.frames[..len]);
                metas[count] = RecvMeta {
                    addr: batch.remote,
                    len,
                    stride: len,
                    ecn: None,
                    dst_ip: batch.local_ip,
                };
                count += 1;
            }
            batch.frames.advance(len);
            self.current = Some(batch).filter(|batch| !batch.frames.is_empty());
        }
        count
    }
}

/// The unwritten bytes at or above which connections wait. A heartbeat waits behind them.
const BACKLOG_BYTES: usize = 8 << 10;
/// The limit of a send queue. The pump holds at most as many bytes again while it writes.
const QUEUE_BYTES_MAX: usize = 512 << 10;
const BUFFER_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// The send queue and the read buffer of an untrusted tunnel: enough for a handshake.
const UNTRUSTED_BYTES_MAX: usize = 16 << 10;
/// Leaves space in that queue for one more datagram.
const UNTRUSTED_BACKLOG_BYTES: usize = UNTRUSTED_BYTES_MAX / 2;
const UNTRUSTED_READ_DELAY: Duration = Duration::from_millis(10);
