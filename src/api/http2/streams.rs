//! The shared state of a connection: its open streams and its output buffer. `receive` and `send`
//! implement flow control on this state.

use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};
use std::task::Waker;

use bytes::BytesMut;
use tokio::task::AbortHandle;

use super::frame::{self, Code};
use super::limits::{FIRST_WINDOW_BYTES, STREAM_WINDOW_BYTES, WINDOW_BYTES};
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
    pub(super) forgets_fields: bool,
    pub(super) open: IdMap<Stream>,
    /// The connection's send window.
    pub(super) room: i64,
    /// The send window of a new stream.
    pub(super) first_room: i64,
    /// The streams whose responses are blocked on the connection window or the output buffer.
    pub(super) waiting: VecDeque<u64>,
    /// The connection's receive window.
    pub(super) window: usize,
    /// Consumed request bytes that have not yet been returned to the client by a WINDOW_UPDATE.
    pub(super) owed: usize,
}

/// The state of an open stream.
pub(super) struct Stream {
    /// The stream's send window. A settings change can make it negative.
    pub(super) room: i64,
    /// The waker of the response task while it is blocked by flow control.
    pub(super) answer: Option<Waker>,
    pub(super) turn: Turn,
    pub(super) task: Option<AbortHandle>,
    /// Request body bytes that have been received but not yet read.
    pub(super) data: BytesMut,
    /// The waker of the task that is waiting for more of the request body.
    pub(super) reader: Option<Waker>,
    /// Whether the client has sent the entire request (END_STREAM).
    pub(super) is_whole: bool,
    /// Whether the handler has dropped the request body, so that further data is discarded.
    pub(super) is_ignored: bool,
    /// The stream's receive window.
    pub(super) window: usize,
    /// The number of body bytes still expected, if the request has a `Content-Length`.
    pub(super) missing: Option<u64>,
}

/// The state of a stream in the queue of blocked responses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    None,
    Waits,
    /// The stream was woken. If it is blocked again, it returns to the front of the queue.
    Next,
}

/// The stream is closed: the client has reset it or has disconnected.
#[derive(Debug)]
pub(super) struct Gone;

impl Default for State {
    fn default() -> State {
        State {
            out: Vec::new(),
            connection: None,
            forgets_fields: false,
            open: IdMap::default(),
            room: ROOM_BYTES,
            first_room: ROOM_BYTES,
            waiting: VecDeque::new(),
            window: WINDOW_BYTES,
            owed: 0,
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
    pub(super) fn begin(&mut self, id: u64, is_whole: bool, missing: Option<u64>) {
        let stream = Stream {
            room: self.first_room,
            answer: None,
            turn: Turn::None,
            task: None,
            data: BytesMut::new(),
            reader: None,
            is_whole,
            is_ignored: false,
            window: STREAM_WINDOW_BYTES,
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
        self.give_back(stream.data.len());
        if stream.turn == Turn::Waits {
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
        if self.end(id).is_some_and(|stream| !stream.is_whole) {
            frame::reset(&mut self.out, id as u32, Code::Done);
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
pub(super) struct AllEnd(pub(super) Arc<Streams>);

impl Drop for AllEnd {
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
const ROOM_BYTES: i64 = FIRST_WINDOW_BYTES as i64;
pub(super) const ROOM_BYTES_MAX: u32 = 0x7fff_ffff;
