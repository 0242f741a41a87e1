//! Request bodies, and the flow-control windows that limit them.
//!
//! Only stream windows hold a client back. The connection window is replenished as data arrives, so
//! a request that waits can never use up the window that another request needs.
//!
//! A body occupies memory until its handler has responded, or, after that, until it is read. Within
//! the initial window it is charged to the connection's account as it arrives. To send more, the
//! client needs a grant, which is reserved in [`Quota::uploads`] before the window opens. A
//! connection that buffers many bodies is throttled: its initial window shrinks, so that all but the
//! shortest bodies wait for grants.
//!
//! # Invariants
//!
//! - Grants go to the oldest waiting stream first, and only if its handler is reading.
//! - The oldest upload can always finish. If incomplete bodies have filled the meter, it continues
//!   with the meter's overdraft permit. If the account is exhausted, it is charged regardless.
//! - At most one upload per connection receives grants beyond half of the meter's limit.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{BufMut, Bytes, BytesMut};
use hyper::body::{Body, Frame};
use tokio::sync::OwnedSemaphorePermit;

use super::account::{Account, Quota, SHORT_BYTES};
use super::frame::{self, ErrorCode};
use super::limits::DEFAULT_WINDOW_BYTES;
use super::streams::{State, Stream, Streams};
use crate::quic::Meter;

/// The receiving side of a connection.
pub(super) struct Uploads {
    meter: Arc<Meter>,
    /// The initial window of a stream, as last advertised.
    initial_window: usize,
    connection_window: usize,
    /// Received bytes that have not yet been returned to the connection window.
    unreleased: usize,
    /// The sum of [`Upload::charged`].
    charged: usize,
    /// The sum of [`Upload::granted`].
    granted: usize,
    /// The incomplete uploads that have been charged to the account.
    incomplete: BTreeSet<u64>,
    /// The upload that is charged although the account is exhausted.
    exempt: Option<u64>,
    /// The uploads that wait for a grant.
    waiting: BTreeSet<u64>,
    /// The upload that receives grants beyond the connection's share of the meter.
    favored: Option<u64>,
    /// Lets the favored upload receive grants although the meter is full.
    overdraft: Option<OwnedSemaphorePermit>,
}

/// The receiving side of a stream.
#[derive(Default)]
pub(super) struct Upload {
    /// Bytes that have been received but not yet read.
    data: BytesMut,
    /// The waker of the task that is waiting for more data.
    reader: Option<Waker>,
    /// Whether the client has sent the entire request (END_STREAM).
    is_complete: bool,
    /// Whether the handler has dropped the body, so that further data is discarded.
    is_ignored: bool,
    /// Whether the response has started.
    is_answered: bool,
    /// The stream's receive window. It is negative if the client used an earlier initial window.
    window: i64,
    /// The number of bytes still expected, if the request has a `Content-Length`.
    missing: Option<u64>,
    /// The bytes that occupy memory, in `data` or in the handler.
    held: usize,
    /// The bytes that are reserved in the meter.
    granted: usize,
    /// The bytes that are charged to the account.
    charged: usize,
    /// The overdraft permit, if it is withheld from the next upload until this one is answered.
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Upload {
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The bytes that are covered neither by grants nor by the stream's own charge.
    fn uncovered(&self) -> usize {
        self.held.saturating_sub(self.granted + SHORT_BYTES)
    }

    /// Checks a DATA frame against the stream's state, its window and its `Content-Length`.
    fn check(&mut self, bytes: usize, length: usize, is_last: bool) -> Result<(), ErrorCode> {
        if self.is_complete {
            return Err(ErrorCode::StreamClosed);
        }
        self.window -= length as i64;
        if self.window < -(DEFAULT_WINDOW_BYTES as i64) {
            return Err(ErrorCode::FlowControl);
        }
        if let Some(missing) = &mut self.missing {
            let rest = missing.checked_sub(bytes as u64).filter(|rest| *rest == 0 || !is_last);
            *missing = rest.ok_or(ErrorCode::Protocol)?;
        }
        Ok(())
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    /// Sends a WINDOW_UPDATE that raises the stream's window to `window`.
    fn open_window(&mut self, id: u64, window: usize, out: &mut Vec<u8>) {
        let more = window as i64 - std::mem::replace(&mut self.window, window as i64);
        frame::window_update(out, id as u32, more as usize);
    }
}

impl Uploads {
    pub(super) fn new(quota: &Quota) -> Uploads {
        Uploads {
            meter: Arc::clone(&quota.uploads),
            initial_window: quota.stream_window(),
            connection_window: quota.connection_window(),
            unreleased: 0,
            charged: 0,
            granted: 0,
            incomplete: BTreeSet::new(),
            exempt: None,
            waiting: BTreeSet::new(),
            favored: None,
            overdraft: None,
        }
    }

    pub(super) fn start(&self, is_complete: bool, missing: Option<u64>) -> Upload {
        Upload { is_complete, missing, window: self.initial_window as i64, ..Upload::default() }
    }

    /// Whether an upload cannot continue until the meter has capacity or grants its overdraft.
    pub(super) fn is_starved(&self) -> bool {
        self.candidate().is_some_and(|id| self.favored.is_none_or(|favored| favored == id))
    }

    /// The waiting upload that is next in line.
    fn candidate(&self) -> Option<u64> {
        let first = *self.waiting.first()?;
        Some(self.favored.filter(|id| self.waiting.contains(id)).unwrap_or(first))
    }

    /// Returns the upload that may receive a grant now.
    fn next(&mut self) -> Option<u64> {
        let id = self.candidate()?;
        let has_overdraft = self.favored == Some(id) && self.overdraft.is_some();
        if !has_overdraft && self.meter.is_full() {
            return None;
        }
        if self.granted >= self.meter.bytes_max() / 2 && *self.favored.get_or_insert(id) != id {
            return None;
        }
        self.waiting.take(&id)
    }

    /// The size of the next grant for an upload that holds this many bytes.
    fn grant_bytes(&self, held: usize) -> usize {
        let step = (self.meter.bytes_max() / 16).clamp(GRANT_BYTES_MIN, 1 << 20);
        // The body of a throttled stream is often short.
        if held <= SHORT_BYTES { GRANT_BYTES_MIN } else { held.clamp(step, 4 * step) }
    }

    fn set_granted(&mut self, upload: &mut Upload, bytes: usize) {
        let before = std::mem::replace(&mut upload.granted, bytes);
        self.granted = self.granted + bytes - before;
        if bytes > before {
            self.meter.add(bytes - before);
        } else if bytes < before {
            self.meter.remove(before - bytes);
        }
    }

    /// Updates the charge of an upload whose data has been accepted already.
    fn recharge(&mut self, upload: &mut Upload, account: &mut Account) {
        let bytes = upload.uncovered();
        let before = std::mem::replace(&mut upload.charged, bytes);
        self.charged = self.charged + bytes - before;
        account.release(before);
        account.charge(bytes);
    }

    /// Charges new data of an upload. Returns false if it does not fit.
    fn try_charge(&mut self, id: u64, upload: &mut Upload, account: &mut Account) -> bool {
        let more = upload.uncovered() - upload.charged;
        if more > 0 && !account.try_charge(more) {
            let is_oldest = self.incomplete.first().is_none_or(|first| id <= *first);
            if upload.is_answered || !is_oldest || *self.exempt.get_or_insert(id) != id {
                return false;
            }
            account.charge(more);
        }
        upload.charged += more;
        self.charged += more;
        true
    }

    /// Withdraws an upload that needs no more grants.
    fn withdraw(&mut self, id: u64) -> Option<OwnedSemaphorePermit> {
        self.incomplete.remove(&id);
        self.waiting.remove(&id);
        self.favored.take_if(|favored| *favored == id).and_then(|_| self.overdraft.take())
    }

    fn on_complete(&mut self, id: u64, upload: &mut Upload) {
        upload.is_complete = true;
        self.set_granted(upload, upload.granted.min(upload.held));
        upload.overdraft = self.withdraw(id).filter(|_| self.meter.has_reached(OVERDRAFT_PERCENT));
    }

    /// Releases the part of the body that the handler read before it responded.
    pub(super) fn on_response(&mut self, id: u64, upload: &mut Upload, account: &mut Account) {
        upload.is_answered = true;
        upload.held = upload.data.len();
        self.release(id, upload);
        self.recharge(upload, account);
    }

    /// Releases the grants of a closed stream, and returns its charge.
    pub(super) fn close(&mut self, id: u64, upload: &mut Upload) -> usize {
        self.release(id, upload);
        self.charged -= upload.charged;
        upload.charged
    }

    fn release(&mut self, id: u64, upload: &mut Upload) {
        self.set_granted(upload, 0);
        upload.overdraft = None;
        self.exempt.take_if(|exempt| *exempt == id);
        if !upload.is_complete {
            self.withdraw(id);
            upload.wake();
        }
    }

    /// Reopens the window of an upload that is being read, or queues the upload for a grant.
    fn replenish(&mut self, id: u64, upload: &mut Upload, out: &mut Vec<u8>) {
        let low = self.initial_window / 2;
        if upload.is_complete || upload.window > low as i64 {
            return;
        }
        let covered = self.initial_window.max(upload.granted).saturating_sub(upload.held);
        if covered > low {
            upload.open_window(id, covered, out);
        } else if !upload.is_answered {
            self.waiting.insert(id);
        }
    }
}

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
        is_finished: &mut bool,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Bytes>>> {
        let Some(Stream { upload, .. }) = self.open.get_mut(&id) else {
            *is_finished = true;
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionReset.into())));
        };
        *is_finished = upload.is_complete;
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
    is_finished: bool,
}

impl Incoming {
    pub(super) fn new(streams: Arc<Streams>, id: u64) -> Incoming {
        Incoming { streams, id, is_finished: false }
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Incoming { streams, id, is_finished } = self.get_mut();
        if *is_finished {
            return Poll::Ready(None);
        }
        streams.lock().poll_data(*id, is_finished, context).map_ok(Frame::data)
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

/// While the meter is below this percentage of its limit, a complete upload passes the overdraft
/// permit on without waiting for its response, which for a lock request can take indefinitely.
pub(in crate::api) const OVERDRAFT_PERCENT: usize = 150;
/// The smallest grant. It exceeds any window that a waiting stream still has.
const GRANT_BYTES_MIN: usize = 64 << 10;
/// A connection that buffers less is not throttled. A change of the initial window visits every
/// stream, so it must take the client some traffic to cause one.
const THROTTLE_BYTES_MIN: usize = 128 << 10;
