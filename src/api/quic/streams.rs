//! The state of native client streams: their pending requests and unread replies.
//!
//! # Invariants
//!
//! - A stream with too many unread replies accepts no more requests.
//! - A stream whose client reads it waits for other streams only if memory is short.
//! - A get whose reply does not fit is deferred; its value is read later and never buffered.
//! - A stream is reset if its client stops reading or leaves a request incomplete for too long. An
//!   unread scan or watch is reset early if memory is short, because its client can resume it.
//! - A request is charged to its principal until it completes, even after its stream is closed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use super::gets::{Gets, Recipient, reply};
use super::read_ahead::read_ahead;
use crate::lock::Mutex;
use crate::metrics::{Op, RequestResult};
use crate::node::{Mailbox, ReadView, Response};
use crate::proto::client::{Refusal, Reply};
use crate::proto::frame::{FrameKind, request_id_of};
use crate::proto::limits::SMALL_BYTES;
use crate::proto::usage::Load;
use crate::proto::{STREAM_PARTIAL_FRAME, STREAM_REPLIES_UNREAD};
use crate::quic::{
    CLIENT_STREAMS_MAX, Connection, FrameWriter, IdMap, Meter, MeterGuard, Progress, PushError,
};
use crate::server::{Awaited, Caller, Service};
use crate::store::{LoadedValues, ReadAhead};

/// The registry of all open streams on the native port.
pub(super) struct Streams {
    pub(super) service: Arc<Service>,
    open: Mutex<IdMap<Arc<Stream>>>,
    next_id: AtomicU64,
}

/// What a stream carries.
pub(super) enum StreamKind {
    /// A connection's first stream, with its bulk stream unless the client does not accept one.
    First(Option<BulkStream>),
    /// The values and transaction results for the first stream's requests, unless they are small.
    Bulk,
    /// Any later stream that the client opens.
    Dedicated,
}

/// A bulk stream, whose tasks are started by its first value.
pub(super) type BulkStream = LazyLock<Arc<Stream>, Box<dyn FnOnce() -> Arc<Stream> + Send>>;

/// A client's QUIC stream.
pub(super) struct Stream {
    id: u64,
    pub(super) writer: FrameWriter,
    /// The unread replies of the connection, including those in `writer`.
    pub(super) unread: Arc<Meter>,
    pub(super) service: Arc<Service>,
    pub(super) caller: Arc<Caller>,
    /// Whether many requests share this stream, so that it must not carry large replies.
    is_shared: AtomicBool,
    bulk: Option<BulkStream>,
    /// The stream limit of the connection that this stream belongs to.
    pub(super) limits: Arc<StreamLimits>,
    /// The queue on which the node's event loop delivers responses for this stream.
    pub(super) mailbox: Arc<Mailbox>,
    state: Mutex<State>,
    /// The number of denials in the mailbox that this node has decided, and so has audited. It is
    /// locked while requests are dispatched, so that a denial is counted before it is taken.
    pub(super) audited_denials: Mutex<usize>,
    /// Wakes the request task to check whether it may read again or must stop.
    pub(super) reader_wakeup: Notify,
}

#[derive(Default)]
struct State {
    /// The number of requests that have not been replied to.
    pending: usize,
    /// Whether the client will send no more requests on this stream.
    ending: bool,
    /// Whether the stream is reserved for a scan, a watch or a snapshot.
    is_reserved: bool,
    /// Whether the client continues on another stream if this one is reset.
    is_resumable: bool,
    /// Keeps the stream from counting toward the connection's limit, until it has been sent.
    exemption: Option<(StreamPermit, MeterGuard)>,
    /// Batches of gets that are waiting for a read view, oldest first.
    waiting: VecDeque<Gets>,
    /// Batches of gets that are waiting for the disk or for buffer space, oldest first.
    deferred: VecDeque<Gets>,
    /// The error code with which the stream was reset because it stalled.
    ended: Option<u32>,
    progress: Arc<Progress>,
    /// The partial request frame observed last, and the time at which it was first observed.
    partial_frame: Option<(Option<u64>, Instant)>,
    /// The bytes that QUIC had accepted when replies were last seen waiting, and since when.
    taken: Option<(u64, Instant)>,
}

impl Streams {
    pub(super) fn new(service: Arc<Service>) -> Streams {
        Streams { service, open: Mutex::default(), next_id: AtomicU64::new(0) }
    }

    /// Registers a stream.
    pub(super) fn open(
        &self,
        writer: FrameWriter,
        unread: Arc<Meter>,
        kind: StreamKind,
        caller: Arc<Caller>,
        limits: Arc<StreamLimits>,
    ) -> Arc<Stream> {
        let (is_shared, bulk) = match kind {
            StreamKind::First(bulk) => (true, bulk),
            StreamKind::Bulk => (true, None),
            StreamKind::Dedicated => (false, None),
        };
        let stream = Arc::new(Stream {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            writer,
            unread,
            service: Arc::clone(&self.service),
            caller,
            is_shared: AtomicBool::new(is_shared),
            bulk,
            limits,
            mailbox: Arc::default(),
            state: Mutex::default(),
            audited_denials: Mutex::default(),
            reader_wakeup: Notify::new(),
        });
        self.open.lock().insert(stream.id, Arc::clone(&stream));
        stream
    }

    /// Unregisters a stream that has sent its last reply, or has been reset.
    pub(super) fn forget(&self, stream: &Stream) {
        self.open.lock().remove(&stream.id);
        self.report_slow(stream);
    }

    /// Reports the stream's longest wait for its client to the slow-client log.
    fn report_slow(&self, stream: &Stream) {
        let waited = stream.writer.take_longest_wait();
        let client = &stream.caller.identity;
        self.service.monitoring.slow_clients.waited(client, Awaited::Response, waited);
    }

    /// Resets streams whose client has left replies unread, or a request incomplete, for too long.
    /// Called once per second.
    pub(super) fn reset_stalled(&self, now: Instant) {
        let counts = &self.service.limits.accounts.counts;
        for stream in self.open.lock().values() {
            self.report_slow(stream);
            let Some((code, waited)) = stream.check_stall(now) else { continue };
            let is_unread = code == STREAM_REPLIES_UNREAD;
            let count = if is_unread { &counts.unread_streams } else { &counts.frame_timeouts };
            count.fetch_add(1, Ordering::Relaxed);
            // Log the slow client here, because only completed waits are logged elsewhere.
            let awaited = if is_unread { Awaited::Response } else { Awaited::Request };
            let client = &stream.caller.identity;
            self.service.monitoring.slow_clients.waited(client, awaited, waited);
            stream.writer.abort(code);
            stream.wake();
        }
    }
}

#[cfg(test)]
impl Streams {
    /// The number of open streams.
    pub(super) fn count(&self) -> usize {
        self.open.lock().len()
    }
}

/// Resets stalled streams, checking once per second.
pub(super) async fn reset_stalled_loop(streams: Weak<Streams>) {
    let mut ticker = interval(Duration::from_secs(1));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let Some(streams) = streams.upgrade() else { return };
        streams.reset_stalled(Instant::now());
    }
}

/// Methods for the request task.
impl Stream {
    /// How many more requests fit within the pending-request limits of the stream and client.
    pub(super) fn request_capacity(&self) -> usize {
        let own = STREAM_REQUESTS_MAX.saturating_sub(self.state.lock().pending);
        own.min(self.caller.account.request_capacity())
    }

    /// Counts new requests as pending.
    pub(super) fn add_pending(&self, requests: usize) {
        self.state.lock().pending += requests;
        self.caller.account.charge_requests(requests);
    }

    /// Audits a denial from the mailbox, if it is the leader's.
    fn on_denial(&self, role: &str) {
        let mut audited = self.audited_denials.lock();
        if let Some(remaining) = audited.checked_sub(1) {
            *audited = remaining;
        } else {
            drop(audited);
            self.caller.record_leader_denial(role);
        }
    }

    /// Queues a batch of gets until the node grants it a read view.
    pub(super) fn wait(&self, gets: Gets) {
        self.state.lock().waiting.push_back(gets);
    }

    /// Registers the frame reader's progress, which is used to detect stalled requests.
    pub(super) fn set_progress(&self, progress: Arc<Progress>) {
        self.state.lock().progress = progress;
    }

    /// Reserves the stream for one streaming reply. False if it is shared or already reserved.
    pub(super) fn reserve(&self) -> bool {
        !self.is_shared() && !std::mem::replace(&mut self.state.lock().is_reserved, true)
    }

    /// Lets the stream be reset early if its client does not read it while memory is short.
    pub(super) fn set_resumable(&self) {
        self.state.lock().is_resumable = true;
    }

    /// Keeps a stream that the application reads at its own pace from reducing the streams that are
    /// available for requests. It is charged like a watch, and has no effect if that memory is
    /// full.
    pub(super) fn exempt_from_stream_limit(&self, request_bytes: usize) {
        let charge = self.caller.account.charge_watch(None, request_bytes);
        self.state.lock().exemption = charge.map(|charge| (self.limits.take(), charge));
    }

    /// Marks the end of the client's requests. The stream closes after the last reply.
    pub(super) fn end(&self) {
        self.state.lock().ending = true;
        self.complete(0);
    }

    /// Waits until more requests may be read: there is space for replies, or the client is gone.
    ///
    /// # Errors
    /// The error code with which the stream was reset because it stalled.
    pub(super) async fn until_readable(&self) -> Result<(), u32> {
        loop {
            let (has_deferred, ended) = {
                let state = self.state.lock();
                (!state.deferred.is_empty(), state.ended)
            };
            if let Some(code) = ended {
                return Err(code);
            }
            if (!has_deferred && self.accepts_requests()) || self.writer.is_closed() {
                return Ok(());
            }
            let has_memory = || self.memory_below(SMALL_REPLIES_PERCENT) > 0;
            tokio::select! {
                () = self.reader_wakeup.notified() => {}
                _ = self.wait_for(STREAM_REPLY_BYTES / 2, has_memory), if !has_deferred => {}
            }
        }
    }

    /// Whether there is space for small replies. A request with a large reply waits again later,
    /// because unread requests would fill the flow-control window that all streams share.
    fn accepts_requests(&self) -> bool {
        self.writer.available_bytes(STREAM_REPLY_BYTES) > 0
            && self.memory_below(SMALL_REPLIES_PERCENT) > 0
    }
}

/// Methods for sending replies.
impl Stream {
    /// Waits until fewer than `bytes` are queued and the client is below its unread-reply limit.
    ///
    /// # Errors
    /// [`PushError::Closed`] if the client has disconnected.
    pub(super) async fn wait_for_capacity(&self, bytes: usize) -> Result<(), PushError> {
        self.wait_for(bytes, || self.reply_memory() > 0).await
    }

    pub(super) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    /// Records that the client sends many requests on this stream.
    pub(super) fn share(&self) {
        self.is_shared.store(true, Ordering::Relaxed);
    }

    /// Whether [`Stream::wait_for_capacity`] would return immediately.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.writer.available_bytes(bytes) > 0 && self.reply_memory() > 0
    }

    async fn wait_for(&self, bytes: usize, has_memory: impl Fn() -> bool) -> Result<(), PushError> {
        while self.writer.available_bytes(bytes) == 0 || !has_memory() {
            if self.writer.is_closed() {
                return Err(PushError::Closed);
            }
            self.writer.wait_for_capacity(bytes).await;
            tokio::select! {
                () = self.caller.account.replies.wait_for_capacity() => {}
                () = self.caller.account.replies.wait_until(&has_memory) => {}
                () = self.unread.wait_until(&has_memory) => {}
                // Waiting for fewer than 0 queued bytes ends only when the stream is closed.
                () = self.writer.wait_for_capacity(0) => {}
            }
        }
        Ok(())
    }

    /// The bytes of replies that the memory limits allow now. One reply may exceed them.
    pub(super) fn reply_memory(&self) -> usize {
        if self.is_shared() {
            self.memory_below(SMALL_REPLIES_PERCENT)
        } else if self.unread.bytes() < RESERVED_REPLY_BYTES || !self.is_memory_short() {
            self.memory_below(LARGE_REPLIES_PERCENT)
        } else {
            0
        }
    }

    /// Whether the dedicated streams of a connection must wait for each other's unread replies.
    fn is_memory_short(&self) -> bool {
        let principal = &self.caller.account.replies;
        let node = &self.service.limits.accounts.etcd;
        principal.is_full()
            && (principal.bytes() >= principal.bytes_max() + BACKLOG_BYTES_MAX
                || !node.has_native_headroom(BACKLOG_PERCENT))
    }

    /// The memory for replies that may use this percentage of the node's limit. Beyond the limit of
    /// the principal, only the stream's own backlog counts: the application may be waiting for this
    /// stream before it reads the others.
    fn memory_below(&self, percent: usize) -> usize {
        let principal = &self.caller.account.replies;
        if !principal.is_full() {
            principal.available_bytes()
        } else if self.service.limits.accounts.etcd.has_native_headroom(percent) {
            RESERVED_REPLY_BYTES.saturating_sub(self.writer.queued_bytes())
        } else {
            0
        }
    }

    /// Removes and returns the batch of gets with this ID, which was waiting for a read view.
    pub(super) fn take_waiting(&self, batch_id: u64) -> Option<Gets> {
        let waiting = &mut self.state.lock().waiting;
        // Read views arrive in request order, unless a client reuses a request ID.
        let index = waiting.iter().position(|gets| gets.id() == Some(batch_id))?;
        waiting.remove(index)
    }

    /// Replies to as many gets as there is buffer space for, and defers the rest.
    pub(super) fn read(&self, gets: Gets, view: &ReadView) {
        let Some(rest) = self.try_read(gets, view, LoadedValues::NONE) else { return };
        self.defer(rest, VecDeque::push_back);
    }

    /// Replies to as many gets as there is buffer space for, and returns the rest.
    fn try_read(&self, mut gets: Gets, view: &ReadView, loaded: &LoadedValues) -> Option<Gets> {
        gets.warm_up(view);
        while gets.remaining() > 0 {
            let capacity = self.writer.available_bytes(STREAM_REPLY_BYTES);
            let capacity = capacity.min(self.reply_memory());
            if (capacity == 0 || gets.file_reads.is_some()) && !self.writer.is_closed() {
                return Some(gets);
            }

            let before = gets.remaining();
            let mut bulk_gets = Gets::default();
            let recipient = Recipient {
                caller: &self.caller,
                is_shared: self.is_shared(),
                bulk: self.bulk.as_ref().map(|_| &mut bulk_gets),
                prefixes: &self.service.monitoring.prefixes,
            };
            let read = |buffer: &mut Vec<u8>| gets.read(view, loaded, recipient, capacity, buffer);
            if self.push(read).is_err() {
                self.complete(before);
                return None;
            }

            let replied = before - gets.remaining() - bulk_gets.remaining();
            self.pass_to_bulk_stream(bulk_gets, view);
            self.complete(replied);
        }
        None
    }

    /// Has the bulk stream reply to these gets, or rejects them if its backlog would take the
    /// capacity that small requests need.
    fn pass_to_bulk_stream(&self, mut gets: Gets, view: &ReadView) {
        let count = gets.remaining();
        let Some(bulk) = self.bulk.as_ref().filter(|_| count > 0) else { return };
        let account = &self.caller.account;
        let backlog = bulk.state.lock().pending;
        let is_full = backlog >= BULK_GETS_MAX.min(account.request_capacity())
            || account.deferred.has_reached(50);
        if backlog > 0 && is_full {
            self.service.limits.accounts.count_busy();
            return self.reject(gets, &Refusal::BUSY);
        }

        bulk.add_pending(count);
        gets.charge(account);
        if bulk.has_deferred() {
            bulk.defer(gets, VecDeque::push_back);
        } else {
            bulk.read(gets, view);
        }
        self.complete(count);
    }

    /// Queues gets with `push`, and then wakes the reply task, which may be idle.
    fn defer(&self, gets: Gets, push: fn(&mut VecDeque<Gets>, Gets)) {
        let deferred = &self.service.limits.accounts.counts.deferred_reads;
        deferred.fetch_add(gets.remaining() as u64, Ordering::Relaxed);
        push(&mut self.state.lock().deferred, gets);
        self.mailbox.notifier().notify_one();
    }

    /// Whether any gets are waiting for buffer space.
    pub(super) fn has_deferred(&self) -> bool {
        !self.state.lock().deferred.is_empty()
    }

    fn take_file_reads(&self) -> Option<ReadAhead> {
        self.state.lock().deferred.front_mut()?.file_reads.take()
    }

    /// Reads the deferred gets from the current state. That state is at least as new as the view
    /// that they were granted, so linearizability is preserved.
    pub(super) fn read_deferred(&self, loaded: &LoadedValues) {
        let oldest = || self.state.lock().deferred.pop_front();
        while let Some(gets) = oldest() {
            let count = &self.service.limits.accounts.counts.deferred_reads;
            count.fetch_sub(gets.remaining() as u64, Ordering::Relaxed);
            match self.service.read_now(&self.caller, &[]) {
                Ok(view) => {
                    let Some(rest) = self.try_read(gets, &view, loaded) else { continue };
                    return self.defer(rest, VecDeque::push_front);
                }
                Err(refusal) => self.reject(gets, &refusal),
            }
        }
        self.reader_wakeup.notify_one();
    }

    pub(super) fn reject(&self, mut gets: Gets, refusal: &Refusal) {
        let count = gets.remaining();
        // Ignore the error: the client has disconnected.
        let _ = self.push(|buffer| gets.reject(refusal, buffer));
        self.complete(count);
    }

    /// Queues a reply to one request.
    ///
    /// # Errors
    /// If the client has disconnected or has too many unread replies.
    pub(super) fn reply(&self, request_id: u64, message: &Reply<'_>) -> Result<(), PushError> {
        self.push(|buffer| reply(buffer, request_id, message))
    }

    /// Replies to a request that does not go through the node's event loop, and completes it.
    pub(super) fn reply_directly(&self, request_id: u64, message: &Reply<'_>) {
        // Ignore the error: the client has disconnected.
        let _ = self.reply(request_id, message);
        self.complete(1);
    }

    /// Like [`Stream::reply_directly`], for a request that does not count as the client's load.
    pub(super) fn reply_uncounted(&self, request_id: u64, message: &Reply<'_>) {
        if self.writer.push(|buffer| reply(buffer, request_id, message)).is_err() {
            self.writer.close();
        }
        self.complete(1);
    }

    /// Completes a request with its final reply and records the result in the metrics. `last` is
    /// `None` if the reply has already been sent or the client has disconnected.
    pub(super) fn finish(&self, request_id: u64, op: Op, last: Option<Reply<'_>>) {
        let ended = if let Some(Reply::Refused(refusal)) = &last {
            code_label(refusal)
        } else {
            RequestResult::Ok
        };
        self.service.metrics.requests.count(op, ended, 1);
        if let Some(last) = last {
            // Ignore the error: the client has disconnected.
            let _ = self.reply(request_id, &last);
        }
        self.complete(1);
    }

    /// Queues the frames that `encode` appends. If the client has too many unread replies, the
    /// stream is closed, which bounds the node's memory use.
    ///
    /// # Errors
    /// If the stream was closed for that reason, or the client has disconnected.
    pub(super) fn push(&self, encode: impl FnOnce(&mut Vec<u8>)) -> Result<(), PushError> {
        let counted = |buffer: &mut Vec<u8>| {
            let before = buffer.len();
            encode(buffer);
            self.caller.load.add(Load::response(buffer.len() - before));
        };
        self.writer.push(counted).inspect_err(|_| self.writer.close())
    }

    /// Like [`Stream::push`], for a response that counts as load on the prefix of `key`. On the
    /// shared stream, it must be the only reply to its request, since it may use another stream.
    ///
    /// # Errors
    /// As [`Stream::push`].
    pub(super) fn push_for(
        &self,
        key: &[u8],
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), PushError> {
        let mut long_reply = None;
        self.push(|buffer| {
            let before = buffer.len();
            encode(buffer);
            let bytes = buffer.len() - before;
            self.service.monitoring.prefixes.record(key, Load::response(bytes));
            if bytes > SMALL_BYTES && self.is_shared() {
                long_reply = Some(buffer.split_off(before));
            }
        })?;
        let Some(frame) = long_reply else { return Ok(()) };

        let bulk: &Stream = self.bulk.as_ref().map_or(self, |bulk| bulk);
        if bulk.has_capacity(STREAM_REPLY_BYTES) && !bulk.has_deferred() {
            bulk.push(|buffer| buffer.extend_from_slice(&frame))
        } else {
            // Unlike a get, a reply that has been built cannot wait without taking memory.
            self.reply(request_id_of(&frame), &Reply::Large)
        }
    }

    /// Marks requests as completed. Closes the stream if none remain and no more will arrive.
    pub(super) fn complete(&self, requests: usize) {
        let mut state = self.state.lock();
        state.pending -= requests;
        let is_finished = state.ending && state.pending == 0;
        drop(state);
        self.caller.account.release_requests(requests);
        if is_finished {
            self.writer.close();
            self.mailbox.notifier().notify_one();
            if let Some(bulk) = self.bulk.as_ref().and_then(LazyLock::get) {
                bulk.end();
            }
        }
    }

    /// Whether the stream has nothing more to send.
    pub(super) fn is_finished(&self) -> bool {
        let state = self.state.lock();
        state.ending && state.pending == 0
    }

    fn wake(&self) {
        self.reader_wakeup.notify_one();
        self.mailbox.notifier().notify_one();
    }

    /// If the stream has been stalled for too long, returns the error code with which to reset it
    /// and the duration of the stall.
    fn check_stall(&self, now: Instant) -> Option<(u32, Duration)> {
        let mut state = self.state.lock();
        if state.ended.is_some() {
            return None;
        }

        let waits = self.writer.queued_bytes() > 0 || !state.deferred.is_empty();
        let taken = self.writer.accepted_bytes();
        let has_advanced = state.taken.is_some_and(|(before, _)| before != taken);
        if has_advanced && state.is_resumable {
            *self.limits.advanced_at.lock() = Some(now);
        }
        if !waits {
            state.taken = None;
        } else if has_advanced || state.taken.is_none() {
            state.taken = Some((taken, now));
        }

        let partial_frame = state.progress.partial_frame();
        // A partial request does not time out while backpressure keeps the stream from being read.
        let is_read = self.accepts_requests() && partial_frame.is_some();
        if !is_read || state.partial_frame.is_none_or(|(before, _)| before != partial_frame) {
            state.partial_frame = Some((partial_frame, now));
        }

        let unread = state.taken.map_or(Duration::ZERO, |(_, since)| now - since);
        let incomplete = state.partial_frame.map_or(Duration::ZERO, |(_, since)| now - since);
        let is_evicted = state.is_resumable && self.must_evict(unread, now);
        let stall = if unread >= STALL_TIMEOUT || is_evicted {
            (STREAM_REPLIES_UNREAD, unread)
        } else if incomplete >= STALL_TIMEOUT {
            (STREAM_PARTIAL_FRAME, incomplete)
        } else {
            return None;
        };
        state.ended = Some(stall.0);
        Some(stall)
    }

    /// Whether a stream that has been unread for this long holds memory that other streams need.
    /// While another stream of the connection advances, this one may only be waiting for the link.
    fn must_evict(&self, unread: Duration, now: Instant) -> bool {
        if unread < EVICTION_TIMEOUT || !self.is_memory_short() {
            return false;
        }
        let idle = self.limits.advanced_at.lock().map_or(unread, |at| unread.min(now - at));
        idle >= EVICTION_TIMEOUT + 2 * self.limits.rtt()
    }
}

/// The reply task of a stream. It queues the responses from each event-loop iteration in a single
/// write, until the stream has finished.
pub(super) async fn send_replies(stream: &Stream) {
    let mut mail = Vec::new();
    while !stream.is_finished() {
        let has_deferred = stream.has_deferred();
        tokio::select! {
            biased;
            () = stream.mailbox.notifier().notified() => {}
            _ = stream.wait_for_capacity(STREAM_REPLY_BYTES / 2), if has_deferred => {
                let (loaded, _permit) = match stream.take_file_reads() {
                    Some(reads) => read_ahead(&stream.service, reads).await,
                    None => Default::default(),
                };
                stream.read_deferred(&loaded);
            }
        }
        if stream.writer.is_closed() && stream.has_deferred() {
            stream.read_deferred(LoadedValues::NONE);
        }
        stream.mailbox.take(&mut mail);
        if !mail.is_empty() {
            respond(stream, &mut mail);
        }
    }
}

/// Sends the node's responses, and reads the values of gets that have been granted a read view.
fn respond(stream: &Stream, mail: &mut Vec<(u64, Response)>) {
    let is_short = |(_, response): &&(u64, Response)| matches!(response, Response::Applied(_));
    let count = mail.iter().filter(is_short).count();
    let requests = &stream.service.metrics.requests;
    if count > 0 {
        requests.count(Op::Write, RequestResult::Ok, count);
        // Ignore the error: the client has disconnected.
        let _ = stream.push(|buffer| {
            for (number, response) in &*mail {
                if let Response::Applied(outcome) = *response {
                    reply(buffer, *number, &Reply::Outcome(outcome));
                }
            }
        });
        stream.complete(count);
    }
    for (number, response) in mail.drain(..) {
        match response {
            Response::Applied(_) => {}
            // These response types never arrive here: the requesting task awaits them directly.
            Response::Snapshot(_)
            | Response::Managed(_)
            | Response::Fetched(_)
            | Response::Exported(_)
            | Response::Committed(_)
            | Response::LeaseKeys(..) => {}
            Response::Lease(found) => stream.finish(number, Op::Write, Some(Reply::Lease(found))),
            Response::ReadView(view) => match stream.take_waiting(number) {
                Some(gets) => {
                    requests.count(Op::Get, RequestResult::Ok, gets.remaining());
                    stream.read(gets, &view);
                }
                None => stream.complete(1),
            },
            Response::Refused(refusal) => match stream.take_waiting(number) {
                Some(gets) => {
                    requests.count(Op::Get, code_label(&refusal), gets.remaining());
                    stream.reject(gets, &refusal);
                }
                None => {
                    if let Refusal::Denied { role } = &refusal {
                        stream.on_denial(role);
                    }
                    stream.finish(number, Op::Write, Some(Reply::Refused(refusal)));
                }
            },
        }
    }
}

/// Returns the `op` label for a request frame.
pub(super) fn op_label(kind: FrameKind) -> Op {
    match kind {
        FrameKind::Get => Op::Get,
        FrameKind::Scan | FrameKind::History => Op::Scan,
        FrameKind::Transact | FrameKind::TransactAnywhere | FrameKind::Query => Op::Transaction,
        FrameKind::Watch => Op::Watch,
        FrameKind::GetSnapshot => Op::Snapshot,
        FrameKind::Status | FrameKind::Hello | FrameKind::Inspect | FrameKind::Page => Op::Status,
        _ => Op::Write,
    }
}

/// Returns the `code` label for a rejected request.
pub(super) fn code_label(refusal: &Refusal) -> RequestResult {
    match refusal {
        Refusal::NotLeader { .. } => RequestResult::NotLeader,
        Refusal::Busy { .. } => RequestResult::Busy,
        Refusal::TooLarge { .. } => RequestResult::TooLarge,
        Refusal::NoSpace => RequestResult::NoSpace,
        Refusal::Unknown => RequestResult::Unknown,
        Refusal::Compacted { .. } => RequestResult::Compacted,
        Refusal::Denied { .. } => RequestResult::Denied,
        Refusal::Invalid { .. } | Refusal::Change { .. } => RequestResult::Invalid,
        Refusal::LevelTooLow { .. } => RequestResult::LevelTooLow,
    }
}

/// The concurrent stream limit of one connection: a fixed number for requests, plus one per scan or
/// watch. quinn allocates state for every permitted stream, so the limit is raised only as needed.
#[derive(Default)]
pub(super) struct StreamLimits {
    /// The connection; `None` in tests without a network.
    connection: Option<Connection>,
    exempt: AtomicU32,
    permitted: Mutex<u32>,
    /// When a scan or a watch was last seen to advance while its replies were waiting.
    advanced_at: Mutex<Option<Instant>>,
}

/// Exempts a stream from the limit of its connection until dropped.
pub(super) struct StreamPermit {
    limits: Arc<StreamLimits>,
}

impl StreamLimits {
    pub(super) fn new(connection: Connection) -> Arc<StreamLimits> {
        let permitted = Mutex::new(CLIENT_STREAMS_MAX);
        Arc::new(StreamLimits { connection: Some(connection), permitted, ..Default::default() })
    }

    fn rtt(&self) -> Duration {
        self.connection.as_ref().map_or(Duration::ZERO, Connection::rtt)
    }

    /// Raises the connection's limit, so that a stream does not reduce the streams available for
    /// requests while the permit lives.
    pub(super) fn take(self: &Arc<StreamLimits>) -> StreamPermit {
        let exempt = self.exempt.fetch_add(1, Ordering::Relaxed) + 1;
        let needed = exempt + CLIENT_STREAMS_MAX;
        // quinn announces new stream credit only in batches of 1/8 of the limit, so always keep 25%
        // of headroom.
        let mut permitted = self.permitted.lock();
        if *permitted < needed + needed / 4 {
            *permitted = needed + needed / 2;
            if let Some(connection) = &self.connection {
                connection.set_max_concurrent_bi_streams((*permitted).into());
            }
        }
        StreamPermit { limits: Arc::clone(self) }
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.limits.exempt.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The unread reply bytes at which a stream stops accepting requests. One reply may exceed it.
pub(super) const STREAM_REPLY_BYTES: usize = 1 << 20;
/// The unread reply bytes that a stream may have while its principal is at its limit.
pub(super) const RESERVED_REPLY_BYTES: usize = 16 << 10;
/// How far the streams of one connection can take their principal beyond its limit, and the share
/// of the node's memory for unread replies at which they stop in any case.
const BACKLOG_BYTES_MAX: usize = 8 << 20;
const BACKLOG_PERCENT: usize = 25;
/// The shares of the node's memory for unread replies up to which [`RESERVED_REPLY_BYTES`] applies
/// to dedicated streams and to small replies. The rest is left to other principals.
const LARGE_REPLIES_PERCENT: usize = 50;
const SMALL_REPLIES_PERCENT: usize = 75;
/// The limit on gets that wait for a bulk stream. Further ones are rejected with `Busy`, which
/// leaves half of the Rust client's pending requests to small values.
pub(super) const BULK_GETS_MAX: usize = STREAM_REQUESTS_MAX / 4;
/// The limit on pending requests per stream, which accumulate while there is no quorum. Further
/// requests are rejected with `Busy`. The Rust client stops at half of this limit.
pub(super) const STREAM_REQUESTS_MAX: usize = 16_384;
/// How long a client may leave pending replies unread, and how long it may leave a request frame
/// incomplete.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may leave a scan or a watch unread while memory is short, in addition to two
/// round trips.
pub(super) const EVICTION_TIMEOUT: Duration = Duration::from_millis(1500);
