//! Delivers request bodies from the connection to their handlers, with receive flow control.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use hyper::body::{Body, Frame};

use super::frame::{self, Code};
use super::limits::{STREAM_WINDOW_BYTES, WINDOW_BYTES};
use super::streams::{State, Streams};

/// The body of a request. Reading from it replenishes the client's flow-control window.
pub(in crate::api) struct Incoming {
    pub(super) streams: Arc<Streams>,
    pub(super) id: u64,
    pub(super) is_over: bool,
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let (streams, id) = (Arc::clone(&self.streams), self.id);
        let polled = streams.lock().poll_data(id, &mut self.is_over, context);
        polled.map_ok(Frame::data)
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.is_over {
            self.streams.lock().ignore(self.id);
        }
    }
}

impl State {
    /// Buffers the payload of a DATA frame. `length` includes the padding.
    pub(super) fn take(
        &mut self,
        id: u64,
        data: &[u8],
        length: usize,
        is_last: bool,
    ) -> Result<(), Code> {
        self.window = self.window.checked_sub(length).ok_or(Code::FlowControl)?;
        let Some(stream) = self.open.get_mut(&id).filter(|stream| !stream.is_whole) else {
            // The client may not know yet that the stream is closed.
            self.give_back(length);
            frame::reset(&mut self.out, id as u32, Code::StreamClosed);
            return Ok(());
        };
        stream.window = stream.window.checked_sub(length).ok_or(Code::FlowControl)?;
        stream.is_whole = is_last;
        if let Some(missing) = &mut stream.missing {
            let rest = missing.checked_sub(data.len() as u64);
            match rest.filter(|rest| *rest == 0 || !is_last) {
                Some(rest) => *missing = rest,
                None => {
                    self.give_back(length);
                    frame::reset(&mut self.out, id as u32, Code::Protocol);
                    self.cancel(id);
                    return Ok(());
                }
            }
        }
        if stream.is_ignored {
            self.give_back(length);
            return Ok(());
        }
        stream.data.put_slice(data);
        if let Some(reader) = stream.reader.take() {
            reader.wake();
        }
        self.give_back(length - data.len());
        Ok(())
    }

    /// Polls for the next bytes of a request body; `None` at its end.
    pub(super) fn poll_data(
        &mut self,
        id: u64,
        is_over: &mut bool,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Bytes>>> {
        let Some(stream) = self.open.get_mut(&id) else {
            *is_over = true;
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionReset.into())));
        };
        *is_over = stream.is_whole;
        if stream.data.is_empty() {
            if stream.is_whole {
                return Poll::Ready(None);
            }
            stream.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let data = std::mem::take(&mut stream.data).freeze();
        // A stream on which the client has finished sending needs no window update.
        let used = STREAM_WINDOW_BYTES - stream.window;
        if !stream.is_whole && used >= STREAM_WINDOW_BYTES / 2 {
            stream.window = STREAM_WINDOW_BYTES;
            frame::window(&mut self.out, id as u32, used);
            self.wake();
        }
        self.give_back(data.len());
        Poll::Ready(Some(Ok(data)))
    }

    /// Discards the rest of a request body that the handler has dropped.
    pub(super) fn ignore(&mut self, id: u64) {
        let Some(stream) = self.open.get_mut(&id) else { return };
        stream.is_ignored = true;
        let unread = std::mem::take(&mut stream.data).len();
        self.give_back(unread);
    }

    /// Returns bytes to the connection's receive window. WINDOW_UPDATE frames are batched.
    pub(super) fn give_back(&mut self, bytes: usize) {
        self.owed += bytes;
        if self.owed >= WINDOW_BYTES / 2 {
            frame::window(&mut self.out, 0, self.owed);
            self.window += std::mem::take(&mut self.owed);
            self.wake();
        }
    }
}
