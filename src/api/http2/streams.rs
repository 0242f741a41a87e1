//! The shared state of a connection: its open streams and its output buffer. `receive` and `send`
//! implement flow control on this state.

use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};
use std::task::Waker;

use bytes::BytesMut;
use tokio::task::AbortHandle;

use super::frame::{self, Code};
use super::limits::{DEFAULT_WINDOW_BYTES, STREAM_WINDOW_BYTES, WINDOW_BYTES};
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
    pub(super) send_window: i64,
    /// The send window of a new stream.
    pub(super) initial_window: i64,
    /// The streams whose responses are blocked on the connection window or the output buffer.
    pub(super) waiting: VecDeque<u64>,
    /// The connection's receive window.
    pub(super) recv_window: usize,
    /// Consumed request bytes that have not yet been returned to the client by a WINDOW_UPDATE.
    pub(super) unreleased: usize,
}

/// The state of an open stream.
pub(super) struct Stream {
    /// The stream's send window. A settings change can make it negative.
    pub(super) send_window: i64,
    /// The waker of the response task while it is blocked by flow control.
    pub(super) writer: Option<Waker>,
    pub(super) queue_state: QueueState,
    pub(super) task: Option<AbortHandle>,
    /// Request body bytes that have been received but not yet read.
    pub(super) data: BytesMut,
    /// The waker of the task that is waiting for more of the request body.
    pub(super) reader: Option<Waker>,
    /// Whether the client has sent the entire request (END_STREAM).
    pub(super) is_complete: bool,
    /// Whether the handler has dropped the request body, so that further data is discarded.
    pub(super) is_ignored: bool,
    /// The stream's receive window.
    pub(super) recv_window: usize,
    /// The number of body bytes still expected, if the request has a `Content-Length`.
    pub(super) missing: Option<u64>,
}

/// The state of a stream in the queue of blocked responses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueState {
    None,
    Queued,
    /// The stream was woken. If it is blocked again, it returns to the front of the queue.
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
    /// Registers a new stream.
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
        // The stream may have been woken to send, so pass the wakeup on.
        self.wake_next();
        Some(stream)
    }

    /// Closes a stream after its last response frame, and resets it if the request is unfinished.
    pub(super) fn finish(&mut self, id: u64) {
        if self.end(id).is_some_and(|stream| !stream.is_complete) {
            frame::reset(&mut self.out, id as u32, Code::NoError);
        }
    }

    /// Wakes the connection task to send the output buffer.
    pub(super) fn wake(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.wake();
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

/// The initial send window of a connection and of its streams.
const SEND_WINDOW_BYTES: i64 = DEFAULT_WINDOW_BYTES as i64;
pub(super) const SEND_WINDOW_MAX: u32 = 0x7fff_ffff;
