//! Appends response frames to the connection's output buffer, with send flow control.
//!
//! Data never exceeds the client's stream window or connection window. Responses that are blocked
//! on the connection window or on the output buffer are served in FIFO order: each one wakes the
//! next after it has written.

use std::task::{Context, Poll};

use bytes::{Buf, BufMut};

use super::frame::{self, Code, Header};
use super::limits::OUT_BYTES_MAX;
use super::streams::{Gone, ROOM_BYTES_MAX, State, Turn};

impl State {
    /// Appends a HEADERS frame for a response or its trailers. `write` encodes the fields.
    pub(super) fn send_head(
        &mut self,
        id: u64,
        is_last: bool,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), Gone> {
        if !self.open.contains_key(&id) {
            return Err(Gone);
        }
        let begin = self.out.len();
        let flags = if is_last { frame::END_STREAM } else { 0 };
        let header = Header {
            length: 0,
            kind: frame::HEADERS,
            flags: flags | frame::END_HEADERS,
            stream: id as u32,
        };
        header.write(&mut self.out);
        if std::mem::take(&mut self.forgets_fields) {
            self.out.put_u8(0x20);
        }
        write(&mut self.out);
        let length = self.out.len() - begin - frame::HEADER_BYTES;
        if length <= frame::PAYLOAD_BYTES_MAX {
            self.out[begin..begin + 3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
        } else {
            let fields = self.out.split_off(begin).split_off(frame::HEADER_BYTES);
            self.divide(id as u32, &fields, flags);
        }
        if is_last {
            self.finish(id);
        }
        self.wake();
        Ok(())
    }

    /// Splits an oversized header block into HEADERS and CONTINUATION frames.
    fn divide(&mut self, stream: u32, fields: &[u8], flags: u8) {
        let (mut kind, mut flags) = (frame::HEADERS, flags);
        let mut parts = fields.chunks(frame::PAYLOAD_BYTES_MAX).peekable();
        while let Some(part) = parts.next() {
            if parts.peek().is_none() {
                flags |= frame::END_HEADERS;
            }
            frame::write(&mut self.out, (kind, flags), stream, part);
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
    ) -> Poll<Result<(), Gone>> {
        let Some(stream) = self.open.get_mut(&id) else { return Poll::Ready(Err(Gone)) };
        let is_empty = !data.has_remaining();
        if !is_empty && stream.room <= 0 {
            stream.answer = Some(context.waker().clone());
            self.wake_next();
            return Poll::Pending;
        }
        if !is_empty && (self.room <= 0 || self.out.len() >= OUT_BYTES_MAX) {
            stream.answer = Some(context.waker().clone());
            match std::mem::replace(&mut stream.turn, Turn::Waits) {
                Turn::None => self.waiting.push_back(id),
                Turn::Next => self.waiting.push_front(id),
                Turn::Waits => {}
            }
            return Poll::Pending;
        }
        let room = stream.room.min(self.room).max(0) as usize;
        let length = data.remaining().min(room).min(frame::PAYLOAD_BYTES_MAX);
        stream.turn = Turn::None;
        stream.room -= length as i64;
        self.room -= length as i64;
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
        while self.room > 0
            && self.out.len() < OUT_BYTES_MAX
            && let Some(id) = self.waiting.pop_front()
        {
            let Some(stream) = self.open.get_mut(&id) else { continue };
            stream.turn = Turn::Next;
            if let Some(answer) = stream.answer.take() {
                answer.wake();
                return;
            }
        }
    }

    /// Applies a WINDOW_UPDATE to a stream, or to the connection if `stream` is 0.
    pub(super) fn widen(&mut self, stream: u64, bytes: u32) -> Result<(), Code> {
        let room = match self.open.get_mut(&stream) {
            _ if stream == 0 => &mut self.room,
            Some(stream) => &mut stream.room,
            None => return Ok(()),
        };
        *room += i64::from(bytes);
        if *room > i64::from(ROOM_BYTES_MAX) {
            return Err(Code::FlowControl);
        }
        match self.open.get_mut(&stream).and_then(|stream| stream.answer.take()) {
            Some(answer) => answer.wake(),
            None => self.wake_next(),
        }
        Ok(())
    }

    /// Applies a new `SETTINGS_INITIAL_WINDOW_SIZE`, which adjusts the send window of every stream.
    pub(super) fn set_first_room(&mut self, bytes: u32) -> Result<(), Code> {
        let more = i64::from(bytes) - self.first_room;
        self.first_room = i64::from(bytes);
        for stream in self.open.values_mut() {
            stream.room += more;
            if stream.room > i64::from(ROOM_BYTES_MAX) {
                return Err(Code::FlowControl);
            }
            if let Some(answer) = stream.answer.take() {
                answer.wake();
            }
        }
        Ok(())
    }
}
