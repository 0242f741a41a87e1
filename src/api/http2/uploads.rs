//! Decides how much of its request bodies a client may send, and accounts for their memory.
//!
//! Only stream windows hold a client back. The connection window is replenished as data arrives, so
//! a request that waits can never use up the window that another request needs.
//!
//! A body occupies memory until its handler has responded, or, after that, until it is read. Within
//! the initial window it is charged to the connection's account as it arrives. To send more, the
//! client needs a grant, which is reserved in [`Quota::uploads`] before the window opens. A
//! connection that buffers many bodies is throttled: its initial window shrinks, so that all but
//! the shortest bodies wait for grants.
//!
//! # Invariants
//!
//! - Grants go to the oldest waiting stream first, and only if its handler is reading.
//! - The oldest upload can always finish. If incomplete bodies have filled the meter, it continues
//!   with the meter's overdraft permit. If the account is exhausted, it is charged regardless.
//! - At most one upload per connection receives grants beyond half of the meter's limit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;

use bytes::BytesMut;
use tokio::sync::OwnedSemaphorePermit;

use super::account::{Account, Quota, SHORT_BYTES};
use super::frame::{self, ErrorCode};
use super::limits::DEFAULT_WINDOW_BYTES;
use crate::quic::Meter;

/// The receiving side of a connection.
pub(super) struct Uploads {
    meter: Arc<Meter>,
    /// The initial window of a stream, as last advertised.
    pub(super) initial_window: usize,
    pub(super) connection_window: usize,
    /// Received bytes that have not yet been returned to the connection window.
    pub(super) unreleased: usize,
    /// The sum of [`Upload::charged`].
    pub(super) charged: usize,
    /// The sum of [`Upload::granted`].
    granted: usize,
    /// The incomplete uploads that have been charged to the account.
    pub(super) incomplete: BTreeSet<u64>,
    /// The upload that is charged although the account is exhausted.
    exempt: Option<u64>,
    /// The uploads that wait for a grant.
    pub(super) waiting: BTreeSet<u64>,
    /// The upload that receives grants beyond the connection's share of the meter.
    pub(super) favored: Option<u64>,
    /// Lets the favored upload receive grants although the meter is full.
    pub(super) overdraft: Option<OwnedSemaphorePermit>,
}

/// The receiving side of a stream.
#[derive(Default)]
pub(super) struct Upload {
    /// Bytes that have been received but not yet read.
    pub(super) data: BytesMut,
    /// The waker of the task that is waiting for more data.
    pub(super) reader: Option<Waker>,
    /// Whether the client has sent the entire request (END_STREAM).
    pub(super) is_complete: bool,
    /// Whether the handler has dropped the body, so that further data is discarded.
    pub(super) is_ignored: bool,
    /// Whether the response has started.
    pub(super) is_answered: bool,
    /// The stream's receive window. It is negative if the client used an earlier initial window.
    pub(super) window: i64,
    /// The number of bytes still expected, if the request has a `Content-Length`.
    missing: Option<u64>,
    /// The bytes that occupy memory, in `data` or in the handler.
    pub(super) held: usize,
    /// The bytes that are reserved in the meter.
    pub(super) granted: usize,
    /// The bytes that are charged to the account.
    pub(super) charged: usize,
    /// The overdraft permit, if it is withheld from the next upload until this one is answered.
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Upload {
    /// The bytes that are covered neither by grants nor by the stream's own charge.
    fn uncovered(&self) -> usize {
        self.held.saturating_sub(self.granted + SHORT_BYTES)
    }

    /// Checks a DATA frame against the stream's state, its window and its `Content-Length`.
    pub(super) fn check(
        &mut self,
        bytes: usize,
        length: usize,
        is_last: bool,
    ) -> Result<(), ErrorCode> {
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

    pub(super) fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    /// Sends a WINDOW_UPDATE that raises the stream's window to `window`.
    pub(super) fn open_window(&mut self, id: u64, window: usize, out: &mut Vec<u8>) {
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
    pub(super) fn candidate(&self) -> Option<u64> {
        let first = *self.waiting.first()?;
        Some(self.favored.filter(|id| self.waiting.contains(id)).unwrap_or(first))
    }

    /// Returns the upload that may receive a grant now.
    pub(super) fn next(&mut self) -> Option<u64> {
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
    pub(super) fn grant_bytes(&self, held: usize) -> usize {
        let step = (self.meter.bytes_max() / 16).clamp(GRANT_BYTES_MIN, 1 << 20);
        // The body of a throttled stream is often short.
        if held <= SHORT_BYTES { GRANT_BYTES_MIN } else { held.clamp(step, 4 * step) }
    }

    pub(super) fn set_granted(&mut self, upload: &mut Upload, bytes: usize) {
        let before = std::mem::replace(&mut upload.granted, bytes);
        self.granted = self.granted + bytes - before;
        if bytes > before {
            self.meter.add(bytes - before);
        } else if bytes < before {
            self.meter.remove(before - bytes);
        }
    }

    /// Updates the charge of an upload whose data has been accepted already.
    pub(super) fn recharge(&mut self, upload: &mut Upload, account: &mut Account) {
        let bytes = upload.uncovered();
        let before = std::mem::replace(&mut upload.charged, bytes);
        self.charged = self.charged + bytes - before;
        account.release(before);
        account.charge(bytes);
    }

    /// Charges new data of an upload. Returns false if it does not fit.
    pub(super) fn try_charge(
        &mut self,
        id: u64,
        upload: &mut Upload,
        account: &mut Account,
    ) -> bool {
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
    pub(super) fn withdraw(&mut self, id: u64) -> Option<OwnedSemaphorePermit> {
        self.incomplete.remove(&id);
        self.waiting.remove(&id);
        self.favored.take_if(|favored| *favored == id).and_then(|_| self.overdraft.take())
    }

    pub(super) fn on_complete(&mut self, id: u64, upload: &mut Upload) {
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
    pub(super) fn replenish(&mut self, id: u64, upload: &mut Upload, out: &mut Vec<u8>) {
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

/// While the meter is below this percentage of its limit, a complete upload passes the overdraft
/// permit on without waiting for its response, which for a lock request can take indefinitely.
pub(in crate::api) const OVERDRAFT_PERCENT: usize = 150;
/// The smallest grant. It exceeds any window that a waiting stream still has.
const GRANT_BYTES_MIN: usize = 64 << 10;
