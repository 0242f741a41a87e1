//! Passes request bodies from DATA frames to their handlers, and opens the flow-control windows
//! that `uploads` allows.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use hyper::body::{Body, Frame};
use tokio::sync::OwnedSemaphorePermit;

use super::account::SHORT_BYTES;
use super::frame::{self, ErrorCode};
use super::streams::{State, Stream, Streams};
use super::uploads::Uploads;

impl State {
    /// Buffers the payload of a DATA frame. `length` includes the padding.
    pub(super) fn recv_data(&mut self, id: u64, data: &[u8], length: usize, is_last: bool) {
        self.uploads.unreleased += length;
        if self.uploads.unreleased >= self.uploads.connection_window / 2 {
            frame::window_update(&mut self.out, 0, std::mem::take(&mut self.uploads.unreleased));
        }
        let Some(stream) = self.open.get_mut(&id) else {
            if self.last_ended.take_if(|ended| *ended == id).is_some() {
                frame::reset(&mut self.out, id as u32, ErrorCode::StreamClosed);
            }
            return;
        };
        let upload = &mut stream.upload;
        if let Err(code) = upload.check(data.len(), length, is_last) {
            return self.reset(id, code);
        }
        if !upload.is_ignored {
            upload.held += data.len();
            if !self.uploads.try_charge(id, upload, &mut self.account) {
                return self.reset(id, ErrorCode::EnhanceYourCalm);
            }
            upload.data.put_slice(data);
            upload.wake();
        }
        if is_last {
            self.uploads.on_complete(id, upload);
            self.grant_windows();
        } else if upload.charged > 0 && !upload.is_answered {
            self.uploads.incomplete.insert(id);
        }
        self.maybe_throttle();
    }

    /// Opens the windows of waiting uploads, as far as the meter allows.
    pub(super) fn grant_windows(&mut self) {
        if self.uploads.waiting.is_empty() {
            return;
        }
        while let Some(id) = self.uploads.next() {
            let upload = &mut self.open.get_mut(&id).expect("a waiting stream is open").upload;
            let window = self.uploads.grant_bytes(upload.held);
            self.uploads.set_granted(upload, upload.held + window);
            self.uploads.recharge(upload, &mut self.account);
            upload.open_window(id, window, &mut self.out);
            // The body is awaited again.
            upload.wake();
        }
        // The connection task sends the updates, and waits for the meter if an upload is starved.
        self.wake();
    }

    /// Resumes starved uploads, because the meter has capacity or has granted its overdraft.
    pub(super) fn resume_uploads(&mut self, overdraft: Option<OwnedSemaphorePermit>) {
        if overdraft.is_some() && self.uploads.is_starved() {
            self.uploads.favored = self.uploads.candidate();
            self.uploads.overdraft = overdraft;
        }
        self.grant_windows();
    }

    fn maybe_throttle(&mut self) {
        let Uploads { charged, initial_window, connection_window, .. } = self.uploads;
        if charged >= THROTTLE_BYTES_MIN
            && initial_window > SHORT_BYTES
            && (charged >= connection_window || self.account.is_low())
        {
            self.advertise_window(SHORT_BYTES);
        }
    }

    pub(super) fn maybe_unthrottle(&mut self) {
        if self.uploads.initial_window == SHORT_BYTES
            && self.uploads.charged < THROTTLE_BYTES_MIN / 2
            && self.uploads.waiting.is_empty()
            && !self.account.is_low()
        {
            self.advertise_window(self.account.quota.stream_window());
        }
    }

    /// Changes the initial window, and with it the window of every open stream (RFC 9113 6.9.2).
    fn advertise_window(&mut self, bytes: usize) {
        frame::initial_window(&mut self.out, bytes);
        let before = std::mem::replace(&mut self.uploads.initial_window, bytes);
        for (id, Stream { upload, .. }) in &mut self.open {
            upload.window += bytes as i64 - before as i64;
            if upload.reader.is_some() {
                self.uploads.replenish(*id, upload, &mut self.out);
            }
        }
        self.grant_windows();
    }

    /// Polls for the next bytes of a request body; `None` at its end.
    pub(super) fn poll_data(
        &mut self,
        id: u64,
        progress: &mut Progress,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Bytes>>> {
        let Some(Stream { upload, .. }) = self.open.get_mut(&id) else {
            progress.is_finished = true;
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionReset.into())));
        };
        progress.is_finished = upload.is_complete;
        progress.is_awaited = !upload.is_answered;
        let data = std::mem::take(&mut upload.data);
        if upload.is_answered {
            upload.held = 0;
            self.uploads.recharge(upload, &mut self.account);
        }
        if upload.is_complete {
            return Poll::Ready((!data.is_empty()).then(|| Ok(data.freeze())));
        }
        if data.is_empty() {
            upload.reader = Some(context.waker().clone());
        }
        if upload.window <= self.uploads.initial_window as i64 / 2 {
            self.uploads.replenish(id, upload, &mut self.out);
            self.grant_windows();
            self.wake();
            progress.is_awaited &= !self.uploads.waiting.contains(&id);
        }
        if data.is_empty() { Poll::Pending } else { Poll::Ready(Some(Ok(data.freeze()))) }
    }

    /// Discards the rest of a request body that the handler has dropped.
    fn ignore(&mut self, id: u64) {
        let Some(Stream { upload, .. }) = self.open.get_mut(&id) else { return };
        upload.is_ignored = true;
        upload.reader = None;
        upload.held -= std::mem::take(&mut upload.data).len();
        self.uploads.withdraw(id);
        self.uploads.set_granted(upload, upload.granted.min(upload.held));
        self.uploads.recharge(upload, &mut self.account);
        self.grant_windows();
    }
}

/// The body of a request. Reading from it replenishes the client's flow-control window.
pub(in crate::api) struct Incoming {
    streams: Arc<Streams>,
    id: u64,
    progress: Progress,
}

/// The state of a request body when it was last polled.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) is_finished: bool,
    is_awaited: bool,
}

impl Incoming {
    pub(super) fn new(streams: Arc<Streams>, id: u64) -> Incoming {
        Incoming { streams, id, progress: Progress::default() }
    }

    /// Whether the response depends on data that the client is free to send: the response has not
    /// started, and the body does not wait for memory. Valid after a poll that returned `Pending`.
    pub(in crate::api) fn is_awaited(&self) -> bool {
        self.progress.is_awaited
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Incoming { streams, id, progress } = self.get_mut();
        if progress.is_finished {
            return Poll::Ready(None);
        }
        streams.lock().poll_data(*id, progress, context).map_ok(Frame::data)
    }

    fn is_end_stream(&self) -> bool {
        self.progress.is_finished
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.progress.is_finished {
            self.streams.lock().ignore(self.id);
        }
    }
}

/// A connection that buffers less is not throttled. A change of the initial window visits every
/// stream, so it must take the client some traffic to cause one.
const THROTTLE_BYTES_MIN: usize = 128 << 10;
