//! A connection to one node, which multiplexes requests and routes each reply to its caller.
//!
//! Replies are matched by request ID. Each class of traffic has its own channel, so that none waits
//! behind a class with more data:
//!
//! | Traffic | Channel |
//! |---|---|
//! | Keep-alives | QUIC datagrams (`datagrams`) |
//! | Requests and values of up to [`SMALL_BYTES`] | The first stream |
//! | Requests and values of up to [`LARGE_BYTES`] | One bulk stream in each direction (`bulk`) |
//! | Larger requests and values, scans and watches | A dedicated stream each |
//!
//! Large requests share a budget of [`PENDING_LARGE_BYTES_MAX`], because too many partial requests
//! would fill the connection's flow-control window and none could complete.
//!
//! # Invariants
//!
//! - A request ends with its reply, with [`ConnectionLost`], or when its caller cancels it.
//! - At most [`IN_FLIGHT_MAX`] small requests are pending, apart from pings and keep-alives, and
//!   half as many on the bulk stream. Further callers wait.
//! - The caller's `is_sent` is set as soon as the node may receive the complete request.
//! - A *bypassed* connection fails all requests except pings, as a closed one does. It is usable
//!   again as soon as the node responds, without a new handshake.
//!
//! See `routes` for node selection, `retry` for retries, and `watchdog` for failure detection.

mod bulk;
mod datagrams;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::task::AbortHandle;

use super::dial_error::DialError;
use super::timeline::Timeline;
use crate::lock::Mutex;
use crate::proto::client::{HelloReply, MemberInfo};
use crate::proto::frame::{Frame, FrameKind, encode_frame, encode_header};
use crate::proto::limits::{
    FRAME_BYTES_MAX, LARGE_BYTES, PENDING_KEEP_ALIVES_MAX, PENDING_LARGE_BYTES_MAX, SMALL_BYTES,
};
use crate::quic::{self, FrameReader, FrameWriter, IdMap, PushError};
use crate::{task, text};

/// The maximum number of pending small requests per connection. Further callers wait.
const IN_FLIGHT_MAX: usize = 8192;
/// The maximum number of large requests and values in transit. The remaining streams of the
/// connection are enough to start scans and watches, for which the node then permits more.
const TRANSFERS_MAX: usize = quic::CLIENT_STREAMS_MAX as usize * 3 / 4;
/// The capacity of a stream's send queue. Callers wait while the queue is full.
pub(super) const QUEUE_BYTES_MAX: usize = 4 << 20;
pub(super) const CLOSED_BY_NODE: &str = "the node closed the connection";
pub(super) const SILENT: &str = "the node stopped responding";

/// Appends the body of a request.
pub(in crate::client) type Encode<'a> = &'a (dyn Fn(&mut Vec<u8>) + Send + Sync);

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
    first_queue: SendQueue,
    bulk_queue: SendQueue,
    /// Notified when the bulk stream is needed.
    bulk_used: Notify,
    is_open: AtomicBool,
    is_bypassed: AtomicBool,
    bypass_started: Notify,
    pending: Mutex<PendingRequests>,
    request_permits: Semaphore,
    bulk_permits: Semaphore,
    keep_alive_permits: Semaphore,
    transfer_permits: Semaphore,
    /// One permit per byte of the pending large requests.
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
    /// When the last reply arrived, or a request was added while none was pending. A reply to a
    /// ping counts only while no other request is pending.
    progress_at: Instant,
    /// Whether the watchdog has found the node silent, and no reply has arrived since.
    is_silent: bool,
}

impl PendingRequests {
    fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.dedicated == 0
    }

    fn has_only_pings(&self) -> bool {
        self.dedicated == 0 && self.replies.values().all(|(purpose, _)| *purpose == Purpose::Ping)
    }
}

/// The frames that wait for a stream which many requests share.
#[derive(Debug)]
struct SendQueue {
    writer: FrameWriter,
    /// Orders the callers that wait for space.
    waiters: tokio::sync::Mutex<()>,
}

impl SendQueue {
    fn new(writer: FrameWriter) -> SendQueue {
        SendQueue { writer, waiters: tokio::sync::Mutex::new(()) }
    }

    /// Queues a frame once there is space. Fails only if the stream is closed.
    async fn push_when_free(&self, frame: impl Fn(&mut Vec<u8>)) -> Result<(), PushError> {
        let _turn = self.waiters.lock().await;
        loop {
            match self.writer.push(&frame) {
                Err(PushError::Full) => self.writer.wait_for_capacity(QUEUE_BYTES_MAX).await,
                pushed => return pushed,
            }
        }
    }
}

/// What a request without a dedicated stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Purpose {
    /// A request that its caller retries, possibly on another node.
    Retried,
    /// A request that only this node can serve, whichever node is the leader.
    Direct,
    /// A liveness check.
    Ping,
}

/// The counters that show a connection's progress before a reply is complete.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::client) struct Traffic {
    /// The received QUIC frames with data of any stream, or with a datagram.
    pub(in crate::client) received_frames: u64,
    pub(in crate::client) acks: u64,
    pub(in crate::client) sent_bytes: u64,
}

impl Link {
    /// Wraps a QUIC connection that has completed the `Hello` exchange. The caller must run
    /// [`Link::read`] and the driver of `writer`, which belong to the first stream.
    pub(in crate::client) fn new(
        address: String,
        node_name: String,
        hello: HelloReply,
        connection: quinn::Connection,
        writer: FrameWriter,
    ) -> Arc<Link> {
        let pending = PendingRequests {
            close_reason: None,
            next_id: 1,
            replies: IdMap::default(),
            dedicated: 0,
            progress_at: Instant::now(),
            is_silent: false,
        };
        let (bulk_writer, bulk_driver) = bulk::writer();
        let link = Arc::new(Link {
            address,
            node_name,
            hello,
            timeline: OnceLock::new(),
            connection,
            rtt_limit: Mutex::default(),
            first_queue: SendQueue::new(writer),
            bulk_queue: SendQueue::new(bulk_writer),
            bulk_used: Notify::new(),
            is_open: AtomicBool::new(true),
            is_bypassed: AtomicBool::new(false),
            bypass_started: Notify::new(),
            pending: Mutex::new(pending),
            request_permits: Semaphore::new(IN_FLIGHT_MAX),
            bulk_permits: Semaphore::new(IN_FLIGHT_MAX / 2),
            keep_alive_permits: Semaphore::new(PENDING_KEEP_ALIVES_MAX),
            transfer_permits: Semaphore::new(TRANSFERS_MAX),
            large_permits: Semaphore::new(PENDING_LARGE_BYTES_MAX),
            request_added: Notify::new(),
            pinger: SharedTask::default(),
        });
        task::spawn(bulk::run(Arc::clone(&link), bulk_driver));
        task::spawn(datagrams::receive(Arc::clone(&link)));
        link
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
            received_frames: stats.frame_rx.stream + stats.frame_rx.datagram,
            acks: stats.frame_rx.acks,
            sent_bytes: stats.udp_tx.bytes,
        }
    }

    pub(in crate::client) fn sent_datagrams(&self) -> u64 {
        self.connection.stats().udp_tx.datagrams
    }

    /// Whether the connection has not been closed.
    pub(in crate::client) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Whether requests can be sent now.
    pub(in crate::client) fn is_usable(&self) -> bool {
        self.is_open() && !self.is_bypassed.load(Ordering::Acquire)
    }

    /// Whether a request of about `bytes` bytes needs a dedicated stream.
    pub(in crate::client) fn needs_transfer(&self, kind: FrameKind, bytes: usize) -> bool {
        let has_results = !matches!(kind, FrameKind::Write | FrameKind::WriteAnywhere);
        // A 0.1.4 node would send large results on the bulk stream.
        bytes > LARGE_BYTES || (bytes > SMALL_BYTES && has_results && self.is_previous_release())
    }

    /// Whether the node runs 0.1.4, which accepts no datagrams.
    fn is_previous_release(&self) -> bool {
        self.connection.max_datagram_size().is_none()
    }

    /// Sends a request of about `bytes` bytes on a shared stream, and waits for its reply.
    pub(in crate::client) async fn call(
        &self,
        kind: FrameKind,
        encode: Encode<'_>,
        bytes: usize,
        purpose: Purpose,
        is_sent: &mut bool,
    ) -> Result<Frame, ConnectionLost> {
        let (queue, permits) = if bytes > SMALL_BYTES {
            self.bulk_used.notify_one();
            (&self.bulk_queue, &self.bulk_permits)
        } else {
            (&self.first_queue, &self.request_permits)
        };
        let _permit = permits.acquire().await.map_err(|_| self.lost())?;
        self.exchange(queue, kind, encode, purpose, is_sent).await
    }

    /// Sends a small request that only this node can serve, and waits for its reply.
    pub(in crate::client) async fn call_direct(
        &self,
        kind: FrameKind,
        encode: Encode<'_>,
    ) -> Result<Frame, ConnectionLost> {
        self.call(kind, encode, 0, Purpose::Direct, &mut false).await
    }

    /// Sends a status request as a liveness check, bypassing the limit on pending requests.
    pub(in crate::client) async fn ping(&self) -> Result<Frame, ConnectionLost> {
        let queue = &self.first_queue;
        self.exchange(queue, FrameKind::Status, &|_| (), Purpose::Ping, &mut false).await
    }

    async fn exchange(
        &self,
        queue: &SendQueue,
        kind: FrameKind,
        encode: Encode<'_>,
        purpose: Purpose,
        is_sent: &mut bool,
    ) -> Result<Frame, ConnectionLost> {
        let mut request = self.register(purpose)?;
        let id = request.id;
        let frame = |buffer: &mut Vec<u8>| encode_frame(buffer, kind, id, encode);
        let mut pushed = queue.writer.push(frame);
        if pushed == Err(PushError::Full) {
            tokio::select! {
                biased;
                aborted = request.reply() => return aborted,
                later = Box::pin(queue.push_when_free(frame)) => pushed = later,
            }
        }
        pushed.map_err(|_| self.lost())?;

        *is_sent = true;
        request.reply().await
    }

    /// Sends a request on a dedicated stream, and returns the first frames of its reply with the
    /// reader for the rest. Only until then does the request count as pending.
    pub(in crate::client) async fn open(
        &self,
        kind: FrameKind,
        body: &[u8],
        is_sent: &mut bool,
    ) -> Result<(Vec<Frame>, FrameReader), ConnectionLost> {
        if !self.is_usable() {
            return Err(self.lost());
        }
        let _pending = self.register_dedicated();
        let exchange = async {
            let _permit = self.reserve_bytes(body.len()).await?;
            let (send, receive) = self.connection.open_bi().await.map_err(|error| lost(&error))?;
            write_request(send, kind, body, is_sent).await?;
            let mut reader = reader(receive);
            match read(&mut reader).await {
                Ok(Some(frames)) => Ok((frames, reader)),
                Ok(None) => Err(lost(&"the response was truncated")),
                Err(reason) => Err(ConnectionLost { reason }),
            }
        };
        let response = self.unless_bypassed(exchange).await??;
        self.on_reply(&mut self.pending.lock(), true);
        Ok(response)
    }

    /// Like [`Link::open`], for a large request or value that has a single reply.
    pub(in crate::client) async fn transfer(
        &self,
        kind: FrameKind,
        body: &[u8],
        is_sent: &mut bool,
    ) -> Result<Frame, ConnectionLost> {
        let _permit = self.transfer_permits.acquire().await.map_err(|_| self.lost())?;
        let (mut frames, _) = self.open(kind, body, is_sent).await?;
        Ok(frames.swap_remove(0))
    }

    /// Waits until a request fits within the budget for large requests.
    async fn reserve_bytes(
        &self,
        bytes: usize,
    ) -> Result<Option<SemaphorePermit<'_>>, ConnectionLost> {
        // Small requests, such as scans, do not wait behind large writes.
        if bytes <= LARGE_BYTES {
            return Ok(None);
        }
        let permits = bytes.min(PENDING_LARGE_BYTES_MAX) as u32;
        self.large_permits.acquire_many(permits).await.map(Some).map_err(|_| self.lost())
    }

    /// Runs work on a dedicated stream, and fails if it has to wait for a bypassed connection.
    pub(super) async fn unless_bypassed<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, ConnectionLost> {
        let bypassed = async {
            let started = self.bypass_started.notified();
            if !self.is_bypassed.load(Ordering::Acquire) {
                started.await;
            }
        };
        tokio::select! {
            biased;
            result = work => Ok(result),
            () = bypassed => Err(lost(&SILENT)),
        }
    }

    /// Dispatches the replies of a shared stream to their callers, and closes the connection when
    /// the stream ends.
    pub(in crate::client) async fn read(&self, mut reader: FrameReader) {
        let reason = loop {
            match read(&mut reader).await {
                Ok(Some(frames)) => self.dispatch(frames),
                Ok(None) => break CLOSED_BY_NODE.to_owned(),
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
        self.bulk_permits.close();
        self.keep_alive_permits.close();
        self.transfer_permits.close();
        self.large_permits.close();
        self.request_added.notify_one();
    }

    /// Aborts the pending requests without a dedicated stream that can be retried on another node.
    pub(super) fn abort_pending(&self) {
        self.pending.lock().replies.retain(|_, (purpose, _)| *purpose != Purpose::Retried);
    }

    /// Records that the node has been silent for too long. Its requests stay pending.
    pub(super) fn set_silent(&self) {
        self.pending.lock().is_silent = true;
    }

    pub(super) fn is_silent(&self) -> bool {
        self.pending.lock().is_silent
    }

    /// Fails all requests and streams except pings, until the node responds.
    pub(super) fn bypass(&self) {
        let mut pending = self.pending.lock();
        pending.is_silent = true;
        self.is_bypassed.store(true, Ordering::Release);
        pending.replies.retain(|_, (purpose, _)| *purpose == Purpose::Ping);
        drop(pending);
        self.bypass_started.notify_waiters();
    }

    /// Waits until the node owes a reply. Returns false if the connection has closed.
    pub(super) async fn wait_for_request(&self) -> bool {
        loop {
            let noticed = self.request_added.notified();
            if !self.is_open() {
                return false;
            }
            if self.waiting_since().is_some() {
                return true;
            }
            noticed.await;
        }
    }

    /// The time of the last progress, if the node owes a reply. A silent node always does.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        let pending = self.pending.lock();
        let is_waiting = pending.is_silent || !pending.is_empty();
        (is_waiting && pending.close_reason.is_none()).then_some(pending.progress_at)
    }

    /// The time of the last progress, whether or not a request is pending.
    pub(super) fn progress_at(&self) -> Instant {
        self.pending.lock().progress_at
    }

    fn register(&self, purpose: Purpose) -> Result<PendingRequest<'_>, ConnectionLost> {
        let (sender, receiver) = oneshot::channel();
        let is_ping = purpose == Purpose::Ping;
        let mut pending = self.pending.lock();
        if pending.close_reason.is_some() || (!is_ping && !self.is_usable()) {
            drop(pending);
            return Err(self.lost());
        }
        // Pings get even IDs, so that their replies can be told from replies to callers' requests.
        let id = pending.next_id * 2 + u64::from(!is_ping);
        pending.next_id += 1;
        self.on_request(&mut pending);
        pending.replies.insert(id, (purpose, sender));
        Ok(PendingRequest { link: self, id, receiver, is_done: false })
    }

    fn register_dedicated(&self) -> PendingGuard<'_> {
        let mut pending = self.pending.lock();
        self.on_request(&mut pending);
        pending.dedicated += 1;
        PendingGuard(self)
    }

    /// Wakes the watchdog (the failure detector). If no reply was owed, the wait starts now.
    fn on_request(&self, pending: &mut PendingRequests) {
        if pending.is_empty() && !pending.is_silent {
            pending.progress_at = Instant::now();
        }
        self.request_added.notify_one();
    }

    fn on_reply(&self, pending: &mut PendingRequests, is_progress: bool) {
        if is_progress {
            pending.progress_at = Instant::now();
        }
        if std::mem::take(&mut pending.is_silent) {
            self.is_bypassed.store(false, Ordering::Release);
        }
    }

    fn dispatch(&self, frames: impl IntoIterator<Item = Frame>) {
        let mut pending = self.pending.lock();
        let mut serves_caller = false;
        for frame in frames.into_iter().filter(|frame| frame.kind == FrameKind::Reply) {
            serves_caller |= frame.request_id % 2 == 1;
            // The caller may have canceled the request, so an unknown ID is not an error.
            if let Some((_, sender)) = pending.replies.remove(&frame.request_id) {
                let _ = sender.send(frame);
            }
        }
        let is_progress = serves_caller || pending.has_only_pings();
        self.on_reply(&mut pending, is_progress);
    }

    fn lost(&self) -> ConnectionLost {
        let pending = self.pending.lock();
        let (reason, is_silent) = (pending.close_reason.clone(), pending.is_silent);
        drop(pending);
        let reason = reason
            .or_else(|| self.connection.close_reason().map(|why| quic::explain(&why).to_string()));
        let aborted = if is_silent { SILENT } else { "the request was redirected to another node" };
        ConnectionLost { reason: reason.unwrap_or_else(|| aborted.into()) }
    }
}

/// An entry of the pending map, which is removed if its caller cancels the request.
struct PendingRequest<'a> {
    link: &'a Link,
    id: u64,
    receiver: oneshot::Receiver<Frame>,
    is_done: bool,
}

impl PendingRequest<'_> {
    /// Waits for the reply. Cancel safe.
    async fn reply(&mut self) -> Result<Frame, ConnectionLost> {
        let result = (&mut self.receiver).await;
        // The request was removed from the pending map when it was completed or aborted.
        self.is_done = true;
        result.map_err(|_| self.link.lost())
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            self.link.pending.lock().replies.remove(&self.id);
        }
    }
}

/// Writes the only request of a dedicated stream.
async fn write_request(
    send: quinn::SendStream,
    kind: FrameKind,
    body: &[u8],
    is_sent: &mut bool,
) -> Result<(), ConnectionLost> {
    let mut guard = ResetOnDrop { send, is_complete: false };
    let send = &mut guard.send;
    let header = encode_header(kind, 1, body.len());
    let mut shuffler = quic::Shuffler::new(send.id());
    for part in [&header, body] {
        shuffler.write(part.len(), send.write_all(part)).await.map_err(|error| lost(&error))?;
    }

    // The node may now execute the request. Until here, it had only a part, which it discards.
    *is_sent = true;
    send.finish().map_err(|error| lost(&error))?;
    guard.is_complete = true;
    Ok(())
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

/// Counts a request on a dedicated stream as pending on its connection, until dropped.
struct PendingGuard<'a>(&'a Link);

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
