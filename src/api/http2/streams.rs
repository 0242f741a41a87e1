//! The shared state of a connection: its open streams, its output buffer, and the flow control of
//! responses. `uploads` has the flow control of requests.
//!
//! Data never exceeds the client's stream window or connection window. A stream is charged to the
//! account until it is closed and its task has exited.

use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BufMut};
use http::Request;
use tokio::task::AbortHandle;

use super::account::{Account, PROBES_MAX, Quota, STREAM_BYTES, stream_bytes};
use super::blocked::{BlockedResponses, Position};
use super::frame::{self, ErrorCode, Header};
use super::limits::{BURST_BYTES_MAX, DEFAULT_WINDOW_BYTES, OUT_BYTES_MAX};
use super::uploads::{Upload, Uploads};
use crate::lock::Mutex;
use crate::quic::IdMap;

/// The connection state that is shared between the connection and its request tasks.
pub(super) struct Streams(Mutex<State>);

pub(super) struct State {
    /// The output buffer: encoded frames that have yet to be sent.
    pub(super) out: Vec<u8>,
    /// The waker of the connection task, which sends the output buffer.
    pub(super) connection: Option<Waker>,
    /// Whether the client has changed its HPACK table size. The next header block must then start
    /// with a dynamic table size update, which sets the size to 0.
    pub(super) table_size_changed: bool,
    pub(super) open: IdMap<Stream>,
    pub(super) account: Account,
    pub(super) uploads: Uploads,
    /// The stream that was last closed after the client had ended or reset it. Data on that stream
    /// is an error, whereas data on a stream that the server has reset may have been in flight.
    pub(super) last_ended: Option<u64>,
    /// The charges of closed streams whose aborted tasks have yet to exit.
    exiting: IdMap<usize>,
    streams_max: usize,
    /// The number of open streams that are health probes beyond the limits.
    probes: usize,
    /// The number of open streams that a graceful shutdown does not wait for.
    long_lived: usize,
    /// The connection's send window.
    send_window: i64,
    /// The send window of a new stream.
    initial_window: i64,
    /// The ID and the credit of the stream that was last seen with the largest send window.
    widest: (u64, i64),
    blocked: BlockedResponses,
}

pub(super) struct Stream {
    pub(super) task: Option<AbortHandle>,
    pub(super) upload: Upload,
    admission: Admission,
    /// The stream's send window minus the client's initial window, so that a settings change does
    /// not have to update the stream.
    credit: i64,
    /// The waker of the response task while it is blocked.
    writer: Option<Waker>,
    /// The length of the data that the blocked response has yet to send.
    pending_bytes: usize,
    position: Position,
    is_long_lived: bool,
}

/// What a stream is charged, apart from its request body.
#[derive(Clone, Copy, Default)]
pub(super) struct Admission {
    bytes: usize,
    /// Whether the stream is a health probe beyond the limits.
    is_probe: bool,
}

/// The stream is closed: the client has reset it or has disconnected.
#[derive(Debug)]
pub(super) struct StreamClosed;

impl Streams {
    /// Creates the state and queues the server's initial SETTINGS frame.
    pub(super) fn new(quota: Quota) -> Arc<Streams> {
        let mut out = Vec::new();
        frame::initial_settings(&mut out, quota.streams_max(), quota.stream_window());
        frame::window_update(&mut out, 0, quota.connection_window() - DEFAULT_WINDOW_BYTES);
        Arc::new(Streams(Mutex::new(State {
            out,
            connection: None,
            table_size_changed: false,
            open: IdMap::default(),
            uploads: Uploads::new(&quota),
            streams_max: quota.streams_max(),
            account: Account::new(quota),
            last_ended: None,
            exiting: IdMap::default(),
            probes: 0,
            long_lived: 0,
            send_window: SEND_WINDOW_BYTES,
            initial_window: SEND_WINDOW_BYTES,
            widest: (0, 0),
            blocked: BlockedResponses::default(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    /// Charges a request to the account. Returns `None` if its stream must be refused.
    pub(super) fn admit(
        &mut self,
        request: &Request<()>,
        header_bytes: usize,
    ) -> Option<Admission> {
        let bytes = stream_bytes(header_bytes);
        let has_capacity = self.open.len() < self.streams_max && (self.account.quota.admit)();
        if has_capacity && self.account.try_charge_stream(bytes) {
            return Some(Admission { bytes, is_probe: false });
        }
        let is_probe = bytes <= 2 * STREAM_BYTES
            && (self.account.quota.is_probe)(request, self.open.is_empty());
        if !is_probe || self.probes >= PROBES_MAX {
            return None;
        }
        self.probes += 1;
        self.account.charge(bytes);
        Some(Admission { bytes, is_probe })
    }

    /// Opens a stream. `length` is the `Content-Length` of its request.
    pub(super) fn open_stream(
        &mut self,
        id: u64,
        admission: Admission,
        is_complete: bool,
        length: Option<u64>,
    ) {
        let stream = Stream {
            task: None,
            upload: self.uploads.start(is_complete, length),
            admission,
            credit: 0,
            writer: None,
            pending_bytes: 0,
            position: Position::None,
            is_long_lived: false,
        };
        self.open.insert(id, stream);
    }

    /// Handles a stream error: resets the stream and aborts its task, unless it is already closed.
    pub(super) fn reset(&mut self, id: u64, code: ErrorCode) {
        if self.cancel(id) {
            frame::reset(&mut self.out, id as u32, code);
        }
    }

    /// Closes a stream and aborts its task. Returns whether the stream was open.
    pub(super) fn cancel(&mut self, id: u64) -> bool {
        let Some((stream, bytes)) = self.close(id) else { return false };
        match stream.task {
            Some(task) => {
                self.exiting.insert(id, bytes);
                task.abort();
            }
            None => self.account.release(bytes),
        }
        true
    }

    /// Handles the exit of a task that has not sent a complete response.
    pub(super) fn on_task_failed(&mut self, id: u64) {
        self.reset(id, ErrorCode::Internal);
        if let Some(bytes) = self.exiting.remove(&id) {
            self.account.release(bytes);
            self.wake();
        }
    }

    /// Closes a stream after its last response frame, and resets it if the request is unfinished.
    fn finish(&mut self, id: u64) {
        let Some((stream, bytes)) = self.close(id) else { return };
        self.account.release(bytes);
        if stream.upload.is_complete {
            self.last_ended = Some(id);
        } else {
            frame::reset(&mut self.out, id as u32, ErrorCode::NoError);
        }
    }

    /// Removes a stream, and returns it with the charge that the caller must release.
    fn close(&mut self, id: u64) -> Option<(Stream, usize)> {
        let mut stream = self.open.remove(&id)?;
        self.probes -= usize::from(stream.admission.is_probe);
        self.long_lived -= usize::from(stream.is_long_lived);
        self.blocked.remove(id, &mut stream.position);
        let bytes = stream.admission.bytes + self.uploads.close(id, &mut stream.upload);
        self.grant_windows();
        self.wake();
        // The removed stream may have been next to send.
        self.wake_next();
        Some((stream, bytes))
    }

    pub(super) fn mark_long_lived(&mut self, id: u64) {
        if let Some(stream) = self.open.get_mut(&id) {
            stream.is_long_lived = true;
            self.long_lived += 1;
        }
    }

    /// Whether every response that will ever end has left the output buffer.
    pub(super) fn is_drained(&self) -> bool {
        self.open.len() == self.long_lived && self.out.is_empty()
    }

    /// Whether the client has left so much output unread that the server must stop reading. DATA
    /// frames alone do not reach this limit.
    pub(super) fn is_congested(&self) -> bool {
        self.out.len() >= self.account.out_bytes_max() + 2 * frame::PAYLOAD_BYTES_MAX
    }

    /// Brings the account up to date. `buffers` is the size of the connection task's own buffers.
    pub(super) fn settle(&mut self, buffers: usize) {
        let slots = self.open.capacity().saturating_sub(self.open.len());
        let tables = slots * size_of::<Stream>() + self.exiting.capacity() * size_of::<[u64; 2]>();
        self.account.settle(buffers + excess(&self.out) + tables);
        self.maybe_unthrottle();
    }

    /// Frees the unused capacity that a burst of requests has left behind.
    pub(super) fn shrink(&mut self) {
        self.open.shrink_to(2 * self.open.len());
        self.exiting.shrink_to(2 * self.exiting.len());
    }

    /// Wakes the connection task to send the output buffer.
    pub(super) fn wake(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.wake();
        }
    }

    /// Appends a HEADERS frame for a response or its trailers. `write` encodes the fields. Headers
    /// do not wait for the output buffer, so they must be much smaller than a stream's charge.
    pub(super) fn send_headers(
        &mut self,
        id: u64,
        is_last: bool,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), StreamClosed> {
        let stream = self.open.get_mut(&id).ok_or(StreamClosed)?;
        if !is_last {
            self.uploads.on_response(id, &mut stream.upload, &mut self.account);
            self.grant_windows();
        }
        let start = self.out.len();
        let flags = if is_last { frame::END_STREAM } else { 0 };
        let header = Header {
            length: 0,
            kind: frame::HEADERS,
            flags: flags | frame::END_HEADERS,
            stream: id as u32,
        };
        header.write(&mut self.out);
        if std::mem::take(&mut self.table_size_changed) {
            self.out.put_u8(0x20);
        }
        write(&mut self.out);
        let length = self.out.len() - start - frame::HEADER_BYTES;
        if length <= frame::PAYLOAD_BYTES_MAX {
            self.out[start..start + 3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
        } else {
            let fields = self.out.split_off(start).split_off(frame::HEADER_BYTES);
            self.split_headers(id as u32, &fields, flags);
        }
        if is_last {
            self.finish(id);
        }
        self.wake();
        Ok(())
    }

    /// Splits an oversized header block into HEADERS and CONTINUATION frames.
    fn split_headers(&mut self, stream: u32, fields: &[u8], flags: u8) {
        let mut kind = frame::HEADERS;
        let mut flags = flags;
        let mut parts = fields.chunks(frame::PAYLOAD_BYTES_MAX).peekable();
        while let Some(part) = parts.next() {
            if parts.peek().is_none() {
                flags |= frame::END_HEADERS;
            }
            frame::write(&mut self.out, kind, flags, stream, part);
            (kind, flags) = (frame::CONTINUATION, 0);
        }
    }

    /// Appends one DATA frame with as much of `data` as flow control allows. `is_last` means that
    /// the response ends with `data`.
    pub(super) fn poll_send(
        &mut self,
        id: u64,
        data: &mut impl Buf,
        is_last: bool,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), StreamClosed>> {
        let can_send = self.can_send();
        let Some(stream) = self.open.get_mut(&id) else { return Poll::Ready(Err(StreamClosed)) };
        let window = self.initial_window + stream.credit;
        if data.has_remaining() {
            stream.pending_bytes = data.remaining();
            if window <= 0 {
                self.blocked.stall(id, &mut stream.position, stream.credit);
            } else if !can_send || self.blocked.first().is_some() {
                self.blocked.queue(id, &mut stream.position, stream.pending_bytes);
            }
            let is_next = self.blocked.first().is_none_or(|first| first == id);
            if window <= 0 || !can_send || !is_next {
                stream.writer = Some(context.waker().clone());
                self.wake_next();
                return Poll::Pending;
            }
        }

        let window = window.min(self.send_window).max(0) as usize;
        if data.remaining().min(window) > frame::PAYLOAD_BYTES_MAX && !self.account.is_low() {
            // Growing the buffer frame by frame would copy a large response twice more.
            self.out.reserve_exact(FULL_OUT_BYTES.saturating_sub(self.out.len()));
        }
        let length = data.remaining().min(window).min(frame::PAYLOAD_BYTES_MAX);
        self.blocked.on_sent(id, &mut stream.position, frame::HEADER_BYTES + length);
        stream.credit -= length as i64;
        self.send_window -= length as i64;
        let is_last = is_last && length == data.remaining();
        let flags = if is_last { frame::END_STREAM } else { 0 };
        Header { length, kind: frame::DATA, flags, stream: id as u32 }.write(&mut self.out);
        self.out.put(data.take(length));
        if is_last {
            self.finish(id);
        }
        self.wake();
        self.wake_next();
        Poll::Ready(Ok(()))
    }

    /// Whether the connection window and the output buffer have space.
    fn can_send(&self) -> bool {
        self.send_window > 0 && self.out.len() < self.account.out_bytes_max()
    }

    /// Wakes the next blocked response that can send.
    pub(super) fn wake_next(&mut self) {
        if !self.can_send() {
            return;
        }
        if let Some(id) = self.blocked.unstalled(self.initial_window)
            && let Some(stream) = self.open.get_mut(&id)
        {
            self.blocked.queue(id, &mut stream.position, stream.pending_bytes);
        }
        let first = self.blocked.first().and_then(|id| self.open.get_mut(&id));
        // Without a waker, the response has already been woken.
        if let Some(writer) = first.and_then(|stream| stream.writer.take()) {
            writer.wake();
        }
    }

    /// Applies a WINDOW_UPDATE to the connection.
    pub(super) fn grow_connection_window(&mut self, bytes: u32) -> Result<(), ErrorCode> {
        self.send_window += i64::from(bytes);
        self.wake_next();
        check_window(self.send_window)
    }

    /// Applies a WINDOW_UPDATE to a stream.
    pub(super) fn grow_stream_window(&mut self, id: u64, bytes: u32) -> Result<(), ErrorCode> {
        let Some(stream) = self.open.get_mut(&id) else { return Ok(()) };
        stream.credit += i64::from(bytes);
        let credit = stream.credit;
        if let Position::Stalled(_) = stream.position {
            self.blocked.stall(id, &mut stream.position, credit);
            self.wake_next();
        }
        if credit >= self.widest.1 || !self.open.contains_key(&self.widest.0) {
            self.widest = (id, credit);
        }
        check_window(self.initial_window + credit)
    }

    /// Applies a new `SETTINGS_INITIAL_WINDOW_SIZE`, which adjusts the send window of every stream.
    /// Only the widest stream is checked for overflow, which is harmless in the other streams.
    pub(super) fn set_initial_window(&mut self, bytes: u32) -> Result<(), ErrorCode> {
        self.initial_window = i64::from(bytes);
        self.wake_next();
        let credit = self.open.get(&self.widest.0).map_or(0, |stream| stream.credit);
        check_window(self.initial_window + credit)
    }
}

fn check_window(bytes: i64) -> Result<(), ErrorCode> {
    if bytes > i64::from(SEND_WINDOW_MAX) { Err(ErrorCode::FlowControl) } else { Ok(()) }
}

/// The capacity of an output buffer beyond the part that is charged with a blocked socket.
pub(super) fn excess(buffer: &Vec<u8>) -> usize {
    buffer.capacity().saturating_sub(BURST_BYTES_MAX)
}

/// Aborts all request tasks of a connection when dropped.
pub(super) struct AbortOnDrop(pub(super) Arc<Streams>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        let mut streams = self.0.lock();
        let open: Vec<u64> = streams.open.keys().copied().collect();
        for id in open {
            streams.cancel(id);
        }
    }
}

/// The initial send window of a connection and of its streams.
const SEND_WINDOW_BYTES: i64 = DEFAULT_WINDOW_BYTES as i64;
pub(super) const SEND_WINDOW_MAX: u32 = 0x7fff_ffff;
/// The output buffer with the frame that fills it.
const FULL_OUT_BYTES: usize = OUT_BYTES_MAX + frame::HEADER_BYTES + frame::PAYLOAD_BYTES_MAX;
