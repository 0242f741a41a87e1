//! The shared state of a connection: its open streams, its output buffer, and flow control in both
//! directions.
//!
//! Data never exceeds the client's stream window or connection window. Responses that are blocked
//! on the connection window or on the output buffer are served in FIFO order: each one wakes the
//! next after it has written.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::body::{Body, Frame};
use tokio::task::AbortHandle;

use super::frame::{self, ErrorCode, Header};
use super::limits::{DEFAULT_WINDOW_BYTES, OUT_BYTES_MAX, STREAM_WINDOW_BYTES, WINDOW_BYTES};
use crate::lock::Mutex;
use crate::quic::IdMap;

/// The connection state that is shared between the connection and its request tasks.
#[derive(Default)]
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
    /// The connection's send window.
    send_window: i64,
    /// The send window of a new stream.
    initial_window: i64,
    /// The streams whose responses are blocked on the connection window or the output buffer.
    waiting: VecDeque<u64>,
    /// The connection's receive window.
    recv_window: usize,
    /// Consumed request bytes that have not yet been returned to the client by a WINDOW_UPDATE.
    unreleased: usize,
}

pub(super) struct Stream {
    /// The stream's send window. A settings change can make it negative.
    send_window: i64,
    /// The waker of the response task while it is blocked by flow control.
    writer: Option<Waker>,
    queue_state: QueueState,
    pub(super) task: Option<AbortHandle>,
    /// Request body bytes that have been received but not yet read.
    data: BytesMut,
    /// The waker of the task that is waiting for more of the request body.
    reader: Option<Waker>,
    /// Whether the client has sent the entire request (END_STREAM).
    is_complete: bool,
    /// Whether the handler has dropped the request body, so that further data is discarded.
    is_ignored: bool,
    /// The stream's receive window.
    recv_window: usize,
    /// The number of body bytes still expected, if the request has a `Content-Length`.
    missing: Option<u64>,
}

/// The state of a stream in the queue of blocked responses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueState {
    None,
    Queued,
    /// The stream was woken to send. If it blocks again, it returns to the front of the queue.
    Next,
}

/// The stream is closed: the client has reset it or has disconnected.
#[derive(Debug)]
pub(super) struct StreamClosed;

impl Default for State {
    fn default() -> State {
        State {
            out: Vec::new(),
            connection: None,
            table_size_changed: false,
            open: IdMap::default(),
            send_window: SEND_WINDOW_BYTES,
            initial_window: SEND_WINDOW_BYTES,
            waiting: VecDeque::new(),
            recv_window: WINDOW_BYTES,
            unreleased: 0,
        }
    }
}

impl Streams {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    pub(super) fn open_stream(&mut self, id: u64, is_complete: bool, missing: Option<u64>) {
        let stream = Stream {
            send_window: self.initial_window,
            writer: None,
            queue_state: QueueState::None,
            task: None,
            data: BytesMut::new(),
            reader: None,
            is_complete,
            is_ignored: false,
            recv_window: STREAM_WINDOW_BYTES,
            missing,
        };
        self.open.insert(id, stream);
    }

    /// Closes a stream and aborts its task.
    pub(super) fn cancel(&mut self, id: u64) {
        if let Some(task) = self.end(id).and_then(|stream| stream.task) {
            task.abort();
        }
    }

    pub(super) fn end(&mut self, id: u64) -> Option<Stream> {
        let stream = self.open.remove(&id)?;
        self.release_window(stream.data.len());
        if stream.queue_state == QueueState::Queued {
            self.waiting.retain(|waiting| *waiting != id);
        }
        if let Some(reader) = &stream.reader {
            reader.wake_by_ref();
        }
        self.wake();
        // The removed stream may have been next to send, so wake the next blocked response.
        self.wake_next();
        Some(stream)
    }

    /// Closes a stream after its last response frame, and resets it if the request is unfinished.
    pub(super) fn finish(&mut self, id: u64) {
        if self.end(id).is_some_and(|stream| !stream.is_complete) {
            frame::reset(&mut self.out, id as u32, ErrorCode::NoError);
        }
    }

    /// Wakes the connection task to send the output buffer.
    pub(super) fn wake(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.wake();
        }
    }

    /// Appends a HEADERS frame for a response or its trailers. `write` encodes the fields.
    pub(super) fn send_headers(
        &mut self,
        id: u64,
        is_last: bool,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), StreamClosed> {
        if !self.open.contains_key(&id) {
            return Err(StreamClosed);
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
        let Some(stream) = self.open.get_mut(&id) else { return Poll::Ready(Err(StreamClosed)) };
        let is_empty = !data.has_remaining();
        if !is_empty && stream.send_window <= 0 {
            stream.writer = Some(context.waker().clone());
            self.wake_next();
            return Poll::Pending;
        }
        if !is_empty && (self.send_window <= 0 || self.out.len() >= OUT_BYTES_MAX) {
            stream.writer = Some(context.waker().clone());
            match std::mem::replace(&mut stream.queue_state, QueueState::Queued) {
                QueueState::None => self.waiting.push_back(id),
                QueueState::Next => self.waiting.push_front(id),
                QueueState::Queued => {}
            }
            return Poll::Pending;
        }
        let window = stream.send_window.min(self.send_window).max(0) as usize;
        let length = data.remaining().min(window).min(frame::PAYLOAD_BYTES_MAX);
        stream.queue_state = QueueState::None;
        stream.send_window -= length as i64;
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

    /// Wakes the next blocked response, if the connection window and the buffer have space.
    pub(super) fn wake_next(&mut self) {
        while self.send_window > 0
            && self.out.len() < OUT_BYTES_MAX
            && let Some(id) = self.waiting.pop_front()
        {
            let Some(stream) = self.open.get_mut(&id) else { continue };
            stream.queue_state = QueueState::Next;
            if let Some(writer) = stream.writer.take() {
                writer.wake();
                return;
            }
        }
    }

    /// Applies a WINDOW_UPDATE to a stream, or to the connection if `stream` is 0.
    pub(super) fn grow_window(&mut self, stream: u64, bytes: u32) -> Result<(), ErrorCode> {
        let window = match self.open.get_mut(&stream) {
            _ if stream == 0 => &mut self.send_window,
            Some(stream) => &mut stream.send_window,
            None => return Ok(()),
        };
        *window += i64::from(bytes);
        if *window > i64::from(SEND_WINDOW_MAX) {
            return Err(ErrorCode::FlowControl);
        }
        match self.open.get_mut(&stream).and_then(|stream| stream.writer.take()) {
            Some(writer) => writer.wake(),
            None => self.wake_next(),
        }
        Ok(())
    }

    /// Applies a new `SETTINGS_INITIAL_WINDOW_SIZE`, which adjusts the send window of every stream.
    pub(super) fn set_initial_window(&mut self, bytes: u32) -> Result<(), ErrorCode> {
        let more = i64::from(bytes) - self.initial_window;
        self.initial_window = i64::from(bytes);
        for stream in self.open.values_mut() {
            stream.send_window += more;
            if stream.send_window > i64::from(SEND_WINDOW_MAX) {
                return Err(ErrorCode::FlowControl);
            }
            if let Some(writer) = stream.writer.take() {
                writer.wake();
            }
        }
        Ok(())
    }

    /// Buffers the payload of a DATA frame. `length` includes the padding.
    pub(super) fn recv_data(
        &mut self,
        id: u64,
        data: &[u8],
        length: usize,
        is_last: bool,
    ) -> Result<(), ErrorCode> {
        self.recv_window = self.recv_window.checked_sub(length).ok_or(ErrorCode::FlowControl)?;
        let Some(stream) = self.open.get_mut(&id).filter(|stream| !stream.is_complete) else {
            // DATA on a closed stream is not a connection error: it may have been in flight.
            self.release_window(length);
            frame::reset(&mut self.out, id as u32, ErrorCode::StreamClosed);
            return Ok(());
        };
        stream.recv_window =
            stream.recv_window.checked_sub(length).ok_or(ErrorCode::FlowControl)?;
        stream.is_complete = is_last;
        if let Some(missing) = &mut stream.missing {
            let rest = missing.checked_sub(data.len() as u64);
            match rest.filter(|rest| *rest == 0 || !is_last) {
                Some(rest) => *missing = rest,
                None => {
                    self.release_window(length);
                    frame::reset(&mut self.out, id as u32, ErrorCode::Protocol);
                    self.cancel(id);
                    return Ok(());
                }
            }
        }
        if stream.is_ignored {
            self.release_window(length);
            return Ok(());
        }
        stream.data.put_slice(data);
        if let Some(reader) = stream.reader.take() {
            reader.wake();
        }
        self.release_window(length - data.len());
        Ok(())
    }

    /// Polls for the next bytes of a request body; `None` at its end.
    fn poll_data(
        &mut self,
        id: u64,
        is_finished: &mut bool,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Bytes>>> {
        let Some(stream) = self.open.get_mut(&id) else {
            *is_finished = true;
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionReset.into())));
        };
        *is_finished = stream.is_complete;
        if stream.data.is_empty() {
            if stream.is_complete {
                return Poll::Ready(None);
            }
            stream.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let data = std::mem::take(&mut stream.data).freeze();
        // A stream on which the client has finished sending needs no window update.
        let used = STREAM_WINDOW_BYTES - stream.recv_window;
        if !stream.is_complete && used >= STREAM_WINDOW_BYTES / 2 {
            stream.recv_window = STREAM_WINDOW_BYTES;
            frame::window_update(&mut self.out, id as u32, used);
            self.wake();
        }
        self.release_window(data.len());
        Poll::Ready(Some(Ok(data)))
    }

    /// Discards the rest of a request body that the handler has dropped.
    fn ignore(&mut self, id: u64) {
        let Some(stream) = self.open.get_mut(&id) else { return };
        stream.is_ignored = true;
        let unread = std::mem::take(&mut stream.data).len();
        self.release_window(unread);
    }

    /// Returns bytes to the connection's receive window. WINDOW_UPDATE frames are batched.
    fn release_window(&mut self, bytes: usize) {
        self.unreleased += bytes;
        if self.unreleased >= WINDOW_BYTES / 2 {
            frame::window_update(&mut self.out, 0, self.unreleased);
            self.recv_window += std::mem::take(&mut self.unreleased);
            self.wake();
        }
    }
}

/// Aborts all request tasks of a connection when dropped.
pub(super) struct AbortOnDrop(pub(super) Arc<Streams>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        let open = std::mem::take(&mut self.0.lock().open);
        for stream in open.into_values() {
            if let Some(task) = stream.task {
                task.abort();
            }
            if let Some(reader) = stream.reader {
                reader.wake();
            }
        }
    }
}

/// The body of a request. Reading from it replenishes the client's flow-control window.
pub(in crate::api) struct Incoming {
    pub(super) streams: Arc<Streams>,
    pub(super) id: u64,
    pub(super) is_finished: bool,
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let streams = Arc::clone(&self.streams);
        let id = self.id;
        let polled = streams.lock().poll_data(id, &mut self.is_finished, context);
        polled.map_ok(Frame::data)
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.is_finished {
            self.streams.lock().ignore(self.id);
        }
    }
}

/// The initial send window of a connection and of its streams.
const SEND_WINDOW_BYTES: i64 = DEFAULT_WINDOW_BYTES as i64;
pub(super) const SEND_WINDOW_MAX: u32 = 0x7fff_ffff;
