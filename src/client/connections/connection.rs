//! A connection to one node, which multiplexes requests and routes each reply to its caller.
//!
//! Small requests share one stream: they are written in batches, and replies are matched by request
//! ID. Large requests and scans each get a dedicated stream. Large requests share a budget of
//! [`LARGE_BYTES_MAX`], because too many partial requests would fill the connection's flow-control
//! window and none could complete.
//!
//! # Invariants
//!
//! - A request ends with its reply, with [`ConnectionLost`], or when its caller cancels it.
//! - At most [`IN_FLIGHT_MAX`] requests are pending; further callers wait.
//! - The caller's `is_sent` is set as soon as the node may receive the complete request.
//!
//! See `routes` for node selection, `retry` for retries, and `watchdog` for failure detection.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::dial_error::DialError;
use super::timeline::Timeline;
use crate::lock::Mutex;
use crate::proto::client::{HelloReply, MemberInfo};
use crate::proto::frame::{Frame, FrameKind, encode_frame, encode_header};
use crate::proto::limits::{FRAME_BYTES_MAX, LARGE_BYTES};
use crate::quic::{self, FrameReader, FrameWriter, IdMap, PushError};
use crate::{task, text};

/// The maximum number of pending requests per connection. Further callers wait.
const IN_FLIGHT_MAX: usize = 8192;
/// The maximum total size of pending large requests. A single larger request is sent alone. A node
/// buffers up to 4 × this size in partial requests per client.
const LARGE_BYTES_MAX: u32 = 4 << 20;
/// The delay before retrying when the send queue is full.
const FULL_WAIT: Duration = Duration::from_millis(1);

/// The connection closed before a request got its response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub(in crate::client) struct ConnectionLost {
    /// A human-readable reason.
    pub(in crate::client) reason: String,
}

/// A connection that has completed the `Hello` exchange.
#[derive(Debug)]
pub(in crate::client) struct Link {
    /// The address that was dialed.
    pub(in crate::client) address: String,
    /// The node name in the peer's certificate.
    pub(in crate::client) node_name: String,
    /// The node's reply to our `Hello`.
    pub(in crate::client) hello: HelloReply,
    /// The node's timeline, once the node has identified its cluster.
    pub(super) timeline: OnceLock<Timeline>,
    connection: quinn::Connection,
    /// A limit on the round-trip time after a pause of this process, and when it expires.
    rtt_limit: Mutex<Option<(Duration, Instant)>>,
    writer: FrameWriter,
    is_open: AtomicBool,
    pending: Mutex<PendingRequests>,
    request_permits: Semaphore,
    large_permits: Semaphore,
    request_added: Notify,
    /// The task that pings the node while this connection has watches.
    pub(in crate::client) pinger: SharedTask,
}

/// The requests that are waiting for a reply.
#[derive(Debug)]
struct PendingRequests {
    /// Why the connection was closed, if it was.
    close_reason: Option<String>,
    next_id: u64,
    replies: IdMap<(Purpose, oneshot::Sender<Frame>)>,
    /// The number of pending requests that have their own QUIC stream (large requests and scans).
    dedicated: usize,
    received_at: Instant,
    progress_at: Instant,
}

/// What a request on the shared stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Purpose {
    /// A request that its caller retries, possibly on another node.
    Retried,
    /// A request that is sent only once, to this node, whichever node is the leader.
    Once,
    /// A liveness check.
    Ping,
}

/// How long a connection with pending requests has received nothing.
#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct IdleTimes {
    /// The time since the last frame of any kind, including replies to watchdog pings.
    pub(in crate::client) since_frame: Duration,
    /// The time since the last reply to a caller's request; `None` if only pings are pending.
    pub(in crate::client) progress: Option<Duration>,
}

/// The counters that show a connection's progress before a reply is complete.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::client) struct Traffic {
    /// The received QUIC frames with data of any stream.
    pub(in crate::client) received_frames: u64,
    pub(in crate::client) acks: u64,
    pub(in crate::client) sent_bytes: u64,
}

impl Link {
    /// Wraps a QUIC connection that has completed the `Hello` exchange. The caller must run
    /// [`Link::read`] and the task that writes the send queue to the stream.
    pub(in crate::client) fn new(
        address: String,
        node_name: String,
        hello: HelloReply,
        connection: quinn::Connection,
        writer: FrameWriter,
    ) -> Arc<Link> {
        let now = Instant::now();
        let pending = PendingRequests {
            close_reason: None,
            next_id: 1,
            replies: IdMap::default(),
            dedicated: 0,
            received_at: now,
            progress_at: now,
        };
        Arc::new(Link {
            address,
            node_name,
            hello,
            timeline: OnceLock::new(),
            connection,
            rtt_limit: Mutex::default(),
            writer,
            is_open: AtomicBool::new(true),
            pending: Mutex::new(pending),
            request_permits: Semaphore::new(IN_FLIGHT_MAX),
            large_permits: Semaphore::new(LARGE_BYTES_MAX as usize),
            request_added: Notify::new(),
            pinger: SharedTask::default(),
        })
    }

    pub(in crate::client) fn node_id(&self) -> u64 {
        self.hello.node_id
    }

    /// Checks that the peer is `member`, by both its certificate and its `Hello` reply.
    pub(in crate::client) fn verify_member(&self, member: &MemberInfo) -> Result<(), DialError> {
        if (self.node_id(), &self.node_name) == (member.id, &member.name) {
            return Ok(());
        }
        let expected = format!("node {} ({})", member.id, text::sanitize_fragment(&member.name));
        let found = format!("node {} ({})", self.node_id(), self.node_name);
        Err(DialError::wrong_node(&self.address, expected, found))
    }

    pub(in crate::client) fn remote_address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    pub(in crate::client) fn rtt(&self) -> Duration {
        let estimate = self.connection.rtt();
        match *self.rtt_limit.lock() {
            Some((limit, until)) if Instant::now() < until => estimate.min(limit),
            _ => estimate,
        }
    }

    /// Caps [`Link::rtt`] for a while, because QUIC's estimate includes a pause of this process.
    pub(super) fn limit_rtt(&self, limit: Duration, duration: Duration) {
        *self.rtt_limit.lock() = Some((limit, Instant::now() + duration));
    }

    pub(in crate::client) fn traffic(&self) -> Traffic {
        let stats = self.connection.stats();
        Traffic {
            received_frames: stats.frame_rx.stream,
            acks: stats.frame_rx.acks,
            sent_bytes: stats.udp_tx.bytes,
        }
    }

    pub(in crate::client) fn sent_datagrams(&self) -> u64 {
        self.connection.stats().udp_tx.datagrams
    }

    /// Whether requests can still be sent.
    pub(in crate::client) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Sends a request on the shared stream and waits for its reply. `encode` appends the body.
    pub(in crate::client) async fn call(
        &self,
        kind: FrameKind,
        encode: &(dyn Fn(&mut Vec<u8>) + Send + Sync),
        purpose: Purpose,
        is_sent: &mut bool,
    ) -> Result<Frame, ConnectionLost> {
        let _permit = self.request_permits.acquire().await.map_err(|_| self.lost())?;
        self.exchange(kind, encode, purpose, is_sent).await
    }

    /// Sends a status request as a liveness check, bypassing the limit on pending requests.
    pub(in crate::client) async fn ping(&self) -> Result<Frame, ConnectionLost> {
        self.exchange(FrameKind::Status, &|_| (), Purpose::Ping, &mut false).await
    }

    async fn exchange(
        &self,
        kind: FrameKind,
        encode: &(dyn Fn(&mut Vec<u8>) + Send + Sync),
        purpose: Purpose,
        is_sent: &mut bool,
    ) -> Result<Frame, ConnectionLost> {
        let (id, reply) = self.register(purpose)?;
        let mut guard = CancelGuard { link: self, id, is_done: false };
        self.push(kind, id, encode).await?;
        *is_sent = true;
        let result = reply.await;
        // The request was removed from the pending map when it was completed or aborted.
        guard.is_done = true;
        result.map_err(|_| self.lost())
    }

    /// Sends a request on a dedicated stream, and returns the stream for reading replies.
    pub(in crate::client) async fn open(
        &self,
        kind: FrameKind,
        body: &[u8],
        is_sent: &mut bool,
    ) -> Result<DedicatedStream<'_>, ConnectionLost> {
        let permit = match u32::try_from(body.len()).unwrap_or(u32::MAX).min(LARGE_BYTES_MAX) {
            // Small requests, such as scans, do not wait behind large writes.
            bytes if bytes as usize <= LARGE_BYTES => None,
            bytes => Some(self.large_permits.acquire_many(bytes).await.map_err(|_| self.lost())?),
        };
        let (send, receive) = self.connection.open_bi().await.map_err(|error| lost(&error))?;
        let mut guard = ResetOnDrop { send, is_complete: false };
        let send = &mut guard.send;
        let dedicated = DedicatedStream {
            guard: self.register_dedicated(),
            reader: reader(receive),
            _permit: permit,
        };
        let header = encode_header(kind, 1, body.len());
        let mut shuffler = quic::Shuffler::new(send.id());
        for part in [&header, body] {
            shuffler.write(send.write_all(part)).await.map_err(|error| lost(&error))?;
        }
        // The node may now execute the request. Until here, it had only a part, which it discards.
        *is_sent = true;
        send.finish().map_err(|error| lost(&error))?;
        guard.is_complete = true;
        Ok(dedicated)
    }

    /// Dispatches replies to their callers until the connection closes.
    pub(in crate::client) async fn read(&self, mut reader: FrameReader) {
        let reason = loop {
            match read(&mut reader).await {
                Ok(Some(frames)) => self.dispatch(frames),
                Ok(None) => break "the node closed the connection".to_owned(),
                Err(reason) => break reason,
            }
        };
        self.close(&reason);
    }

    /// Closes the connection. All pending requests fail with [`ConnectionLost`].
    pub(in crate::client) fn close(&self, reason: &str) {
        self.is_open.store(false, Ordering::Release);
        let abandoned = {
            let mut pending = self.pending.lock();
            pending.close_reason.get_or_insert_with(|| reason.to_owned());
            std::mem::take(&mut pending.replies)
        };
        drop(abandoned);
        self.connection.close(crate::proto::closing::Closing::Done.into(), b"");
        self.request_permits.close();
        self.large_permits.close();
        self.request_added.notify_one();
    }

    /// Aborts the pending requests on the shared stream that can be retried on another node. The
    /// connection stays open.
    pub(in crate::client) fn abort_pending(&self) {
        self.pending.lock().replies.retain(|_, (purpose, _)| *purpose == Purpose::Once);
    }

    /// Waits until a request is pending. Returns false if the connection has closed.
    pub(in crate::client) async fn wait_for_request(&self) -> bool {
        loop {
            let noticed = self.request_added.notified();
            if !self.is_open() {
                return false;
            }
            if self.idle_times().is_some() {
                return true;
            }
            noticed.await;
        }
    }

    /// How long nothing has been received, or `None` if no request is pending.
    pub(in crate::client) fn idle_times(&self) -> Option<IdleTimes> {
        let pending = self.pending.lock();
        if pending.replies.is_empty() && pending.dedicated == 0 {
            return None;
        }
        let has_request = pending.dedicated > 0
            || pending.replies.values().any(|(purpose, _)| *purpose != Purpose::Ping);
        Some(IdleTimes {
            since_frame: pending.received_at.elapsed(),
            progress: has_request.then(|| pending.progress_at.elapsed()),
        })
    }

    async fn push(
        &self,
        kind: FrameKind,
        id: u64,
        encode: &(dyn Fn(&mut Vec<u8>) + Send + Sync),
    ) -> Result<(), ConnectionLost> {
        loop {
            match self.writer.push(|buffer| encode_frame(buffer, kind, id, encode)) {
                Ok(()) => return Ok(()),
                Err(PushError::Full) => sleep(FULL_WAIT).await,
                Err(PushError::Closed) => return Err(self.lost()),
            }
        }
    }

    fn register(
        &self,
        purpose: Purpose,
    ) -> Result<(u64, oneshot::Receiver<Frame>), ConnectionLost> {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending.lock();
        if pending.close_reason.is_some() {
            drop(pending);
            return Err(self.lost());
        }
        // Pings get even IDs, so that their replies can be told from replies to callers' requests.
        let ping = purpose == Purpose::Ping;
        let id = pending.next_id * 2 + u64::from(!ping);
        pending.next_id += 1;
        self.on_request(&mut pending);
        pending.replies.insert(id, (purpose, sender));
        Ok((id, receiver))
    }

    fn register_dedicated(&self) -> PendingGuard<'_> {
        let mut pending = self.pending.lock();
        self.on_request(&mut pending);
        pending.dedicated += 1;
        PendingGuard(self)
    }

    /// Wakes the watchdog (the failure detector). If no other request is pending, also resets the
    /// idle timers, because the node was not expected to send anything until now.
    fn on_request(&self, pending: &mut PendingRequests) {
        if pending.replies.is_empty() && pending.dedicated == 0 {
            pending.received_at = Instant::now();
            pending.progress_at = pending.received_at;
        }
        self.request_added.notify_one();
    }

    fn dispatch(&self, frames: Vec<Frame>) {
        let now = Instant::now();
        let mut pending = self.pending.lock();
        pending.received_at = now;
        for frame in frames {
            if frame.kind != FrameKind::Reply {
                continue;
            }
            if frame.request_id % 2 == 1 {
                pending.progress_at = now;
            }
            // The caller may have canceled the request, so an unknown ID is not an error.
            if let Some((_, sender)) = pending.replies.remove(&frame.request_id) {
                let _ = sender.send(frame);
            }
        }
    }

    fn lost(&self) -> ConnectionLost {
        let reason = self.pending.lock().close_reason.clone();
        let reason = reason
            .or_else(|| self.connection.close_reason().map(|why| quic::explain(&why).to_string()));
        ConnectionLost {
            reason: reason.unwrap_or_else(|| "the request was redirected to another node".into()),
        }
    }
}

/// Removes a request from the pending map if its caller cancels it.
struct CancelGuard<'a> {
    link: &'a Link,
    id: u64,
    is_done: bool,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            self.link.pending.lock().replies.remove(&self.id);
        }
    }
}

fn lost(error: &dyn std::fmt::Display) -> ConnectionLost {
    ConnectionLost { reason: text::sanitize_fragment(&error.to_string()) }
}

/// Creates a reader for a node's reply frames.
pub(in crate::client) fn reader(stream: quinn::RecvStream) -> FrameReader {
    FrameReader::new(stream, FRAME_BYTES_MAX)
}

/// Reads the next batch of frames, or `None` at the end of the stream.
pub(in crate::client) async fn read(
    reader: &mut FrameReader,
) -> Result<Option<Vec<Frame>>, String> {
    let mut frames = Vec::new();
    match reader.read_batch(&mut frames).await {
        Ok(true) => Ok(Some(frames)),
        Ok(false) => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

/// Resets the stream if a request is canceled halfway. Dropping a stream would finish it, and a
/// truncated frame makes the node close the connection, which would fail all other requests.
struct ResetOnDrop {
    send: quinn::SendStream,
    is_complete: bool,
}

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if !self.is_complete {
            // Fails only if the stream is already closed.
            let _ = self.send.reset(quinn::VarInt::from_u32(0));
        }
    }
}

/// A request on a dedicated stream.
pub(in crate::client) struct DedicatedStream<'a> {
    guard: PendingGuard<'a>,
    reader: FrameReader,
    /// This request's reservation against the connection's size limit for pending large requests.
    _permit: Option<SemaphorePermit<'a>>,
}

/// Counts a request on a dedicated stream as pending on its connection, until dropped.
struct PendingGuard<'a>(&'a Link);

impl DedicatedStream<'_> {
    /// Reads the next frames. The end of the stream is an error, because a reply is still expected.
    pub(in crate::client) async fn read(&mut self) -> Result<Vec<Frame>, ConnectionLost> {
        let frames = read(&mut self.reader).await;
        self.guard.0.pending.lock().received_at = Instant::now();
        match frames {
            Ok(Some(frames)) => Ok(frames),
            Ok(None) => Err(ConnectionLost { reason: "the response was truncated".into() }),
            Err(reason) => Err(ConnectionLost { reason }),
        }
    }

    /// Returns the underlying reader. The request no longer counts as pending.
    pub(in crate::client) fn into_reader(self) -> FrameReader {
        self.reader
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.pending.lock().dedicated -= 1;
    }
}

/// A task that runs while at least one [`TaskGuard`] exists.
///
/// A watch may be idle for hours, and QUIC is slow to detect a dead node, so the watches of a
/// connection share one task that pings the node (`routes::watchdog`).
#[derive(Debug, Default)]
pub(in crate::client) struct SharedTask(Mutex<Weak<TaskGuard>>);

/// Aborts the shared task when the last reference is dropped.
#[derive(Debug)]
pub(in crate::client) struct TaskGuard(AbortHandle);

impl SharedTask {
    /// Returns a guard that keeps the task running, and spawns the task if necessary.
    pub(in crate::client) fn hold<T>(&self, task: impl FnOnce() -> T) -> Arc<TaskGuard>
    where
        T: Future<Output = ()> + Send + 'static,
    {
        let mut slot = self.0.lock();
        if let Some(guard) = slot.upgrade() {
            return guard;
        }
        let guard = Arc::new(TaskGuard(task::spawn(task()).abort_handle()));
        *slot = Arc::downgrade(&guard);
        guard
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}
