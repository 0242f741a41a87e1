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

impl State {
    /// Buffers the payload of a DATA frame. `length` includes the padding.
    pub(super) fn recv_data(
        &mut self,
        id: u64,
        data: &[u8],
        length: usize,
        is_last: bool,
    ) -> Result<(), Code> {
        self.recv_window = self.recv_window.checked_sub(length).ok_or(Code::FlowControl)?;
        let Some(stream) = self.open.get_mut(&id).filter(|stream| !stream.is_complete) else {
            // The client may not know yet that the stream is closed.
            self.release_window(length);
            frame::reset(&mut self.out, id as u32, Code::StreamClosed);
            return Ok(());
        };
        stream.recv_window = stream.recv_window.checked_sub(length).ok_or(Code::FlowControl)?;
        stream.is_complete = is_last;
        if let Some(missing) = &mut stream.missing {
            let rest = missing.checked_sub(data.len() as u64);
            match rest.filter(|rest| *rest == 0 || !is_last) {
                Some(rest) => *missing = rest,
                None => {
                    self.release_window(length);
                    frame::reset(&mut self.out, id as u32, Code::Protocol);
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
    pub(super) fn poll_data(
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
    pub(super) fn ignore(&mut self, id: u64) {
        let Some(stream) = self.open.get_mut(&id) else { return };
        stream.is_ignored = true;
        let unread = std::mem::take(&mut stream.data).len();
        self.release_window(unread);
    }

    /// Returns bytes to the connection's receive window. WINDOW_UPDATE frames are batched.
    pub(super) fn release_window(&mut self, bytes: usize) {
        self.unreleased += bytes;
        if self.unreleased >= WINDOW_BYTES / 2 {
            frame::window_update(&mut self.out, 0, self.unreleased);
            self.recv_window += std::mem::take(&mut self.unreleased);
            self.wake();
        }
    }
}
