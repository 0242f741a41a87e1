//! Appends response frames to the connection's output buffer, with send flow control.
//!
//! Data never exceeds the client's stream window or connection window. Responses that are blocked
//! on the connection window or on the output buffer are served in FIFO order: each one wakes the
//! next after it has written.

use std::task::{Context, Poll};

use bytes::{Buf, BufMut};

use super::frame::{self, Code, Header};
use super::limits::OUT_BYTES_MAX;
use super::streams::{QueueState, SEND_WINDOW_MAX, State, StreamClosed};

impl State {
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
    pub(super) fn grow_window(&mut self, stream: u64, bytes: u32) -> Result<(), Code> {
        let window = match self.open.get_mut(&stream) {
            _ if stream == 0 => &mut self.send_window,
            Some(stream) => &mut stream.send_window,
            None => return Ok(()),
        };
        *window += i64::from(bytes);
        if *window > i64::from(SEND_WINDOW_MAX) {
            return Err(Code::FlowControl);
        }
        match self.open.get_mut(&stream).and_then(|stream| stream.writer.take()) {
            Some(writer) => writer.wake(),
            None => self.wake_next(),
        }
        Ok(())
    }

    /// Applies a new `SETTINGS_INITIAL_WINDOW_SIZE`, which adjusts the send window of every stream.
    pub(super) fn set_initial_window(&mut self, bytes: u32) -> Result<(), Code> {
        let more = i64::from(bytes) - self.initial_window;
        self.initial_window = i64::from(bytes);
        for stream in self.open.values_mut() {
            stream.send_window += more;
            if stream.send_window > i64::from(SEND_WINDOW_MAX) {
                return Err(Code::FlowControl);
            }
            if let Some(writer) = stream.writer.take() {
                writer.wake();
            }
        }
        Ok(())
    }
}
