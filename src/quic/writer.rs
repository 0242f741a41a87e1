//! Batches the frames of many callers into as few stream writes as possible.
//!
//! Callers append encoded frames to a queue under a short lock and never wait. One driver passes
//! all queued frames to QUIC in a single call, so wakeups and datagrams are amortized per batch.
//!
//! # Invariants
//!
//! - Bytes are sent in push order, and pushes are never interleaved.
//! - `queued_bytes` counts all bytes that QUIC has not accepted, including the driver's batch. At
//!   or above the limit, a push fails with [`PushError::Full`] and has no effect. A single push may
//!   exceed the limit, so that a frame of any size can be sent.
//! - The driver exits once the queue is closed (or all handles are dropped) and all data is
//!   acknowledged, or when the stream fails or the driver is dropped. Later pushes fail with
//!   [`PushError::Closed`].

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{SendStream, VarInt};
use tokio::sync::Notify;

use super::Error;
use super::explain::{stop_outcome, write_error};
use super::meter::Meter;
use super::window_sharing::Shuffler;

/// The largest chunk passed to QUIC, which frees window space only per fully acknowledged chunk.
const CHUNK_BYTES_MAX: usize = 64 << 10;
/// Shared bodies smaller than this are copied, which is cheaper than a separate chunk.
const SHARED_BYTES_MIN: usize = 4 << 10;
/// The minimum initial capacity of a batch.
const BATCH_BYTES_MIN: usize = 512;

/// Why a push failed. Nothing was queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The peer reads too slowly: retry later, or close the connection.
    #[error("the send queue is full: the peer reads too slowly")]
    Full,
    /// The stream is closed.
    #[error("the stream is closed")]
    Closed,
}

/// A handle for queuing frames. Clones write to the same stream.
#[derive(Clone, Debug)]
pub struct FrameWriter {
    handles: Arc<Handles>,
}

/// Writes the queued frames to the stream. There is exactly one driver per stream.
#[derive(Debug)]
pub struct WriterDriver {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    limit_bytes: usize,
    queue: Mutex<Queue>,
    /// Notified when the queue becomes non-empty or is closed.
    wake: Notify,
    /// Notified when the stream must be reset immediately.
    aborted: Notify,
    /// Notified when the queue drops below a waiter's threshold or is closed.
    capacity_freed: Notify,
    /// The memory budget against which the queued bytes are counted, if any.
    meter: Option<Arc<Meter>>,
}

#[derive(Debug, Default)]
struct Queue {
    chunks: VecDeque<Bytes>,
    /// The buffer to which new frames are appended. It is sent after all `chunks`.
    tail: Vec<u8>,
    /// The size of the previous `tail` buffer, used as the initial capacity of the next one.
    tail_bytes_hint: usize,
    queued_bytes: usize,
    /// Tasks waiting for queue space are woken when fewer than this many bytes are queued.
    wake_below: usize,
    /// The total number of bytes that QUIC has accepted.
    accepted_bytes: u64,
    /// The longest time for which QUIC accepted no bytes.
    longest_wait: Duration,
    is_closed: bool,
    /// If set, the error code with which to reset the stream.
    abort: Option<u32>,
}

/// Closes the queue when the last `FrameWriter` is dropped.
#[derive(Debug)]
struct Handles {
    shared: Arc<Shared>,
}

impl FrameWriter {
    /// Creates a bounded queue and its driver. The caller must spawn [`WriterDriver::drive`] and
    /// keep the task's handle.
    pub fn new(limit_bytes: usize) -> (FrameWriter, WriterDriver) {
        FrameWriter::with(limit_bytes, None)
    }

    /// Like [`FrameWriter::new`], but also counts the queued bytes in `meter`.
    pub fn metered(limit_bytes: usize, meter: Arc<Meter>) -> (FrameWriter, WriterDriver) {
        FrameWriter::with(limit_bytes, Some(meter))
    }

    fn with(limit_bytes: usize, meter: Option<Arc<Meter>>) -> (FrameWriter, WriterDriver) {
        let [wake, aborted, capacity_freed] = [(); 3].map(|()| Notify::new());
        let queue = Mutex::default();
        let shared = Arc::new(Shared { limit_bytes, queue, wake, aborted, capacity_freed, meter });
        let handles = Arc::new(Handles { shared: shared.clone() });
        (FrameWriter { handles }, WriterDriver { shared })
    }

    /// Calls `encode` to append frames to the next batch. `encode` runs under the queue's lock, and
    /// must only append.
    ///
    /// # Errors
    /// [`PushError`], in which case `encode` is not called.
    pub fn push(&self, encode: impl FnOnce(&mut Vec<u8>)) -> Result<(), PushError> {
        self.with_queue(|queue| {
            queue.append(encode);
        })
    }

    /// Queues `header` and `body`, without copying the body unless it is small.
    ///
    /// # Errors
    /// [`PushError`], in which case nothing is queued.
    pub fn push_shared(&self, header: &[u8], mut body: Bytes) -> Result<(), PushError> {
        if body.len() < SHARED_BYTES_MIN {
            return self.push(|buffer| {
                buffer.extend_from_slice(header);
                buffer.extend_from_slice(&body);
            });
        }
        self.with_queue(|queue| {
            queue.append(|buffer| buffer.extend_from_slice(header));
            queue.seal();
            queue.queued_bytes += body.len();
            while !body.is_empty() {
                queue.chunks.push_back(body.split_to(body.len().min(CHUNK_BYTES_MAX)));
            }
        })
    }

    /// The number of bytes that QUIC has not accepted yet.
    pub fn queued_bytes(&self) -> usize {
        self.handles.shared.lock().map_or(0, |queue| queue.queued_bytes)
    }

    /// The bytes that can be queued before reaching `limit_bytes`; 0 if the stream is closed.
    pub fn available_bytes(&self, limit_bytes: usize) -> usize {
        let queue = self.handles.shared.lock().filter(|queue| !queue.is_closed);
        queue.map_or(0, |queue| limit_bytes.saturating_sub(queue.queued_bytes))
    }

    /// Whether the stream is closed, so that no more frames can be sent.
    pub fn is_closed(&self) -> bool {
        self.handles.shared.is_closed()
    }

    /// The total number of bytes that QUIC has accepted. It stops growing if the peer stops
    /// reading.
    pub fn accepted_bytes(&self) -> u64 {
        self.handles.shared.lock().map_or(0, |queue| queue.accepted_bytes)
    }

    /// Returns and resets the longest time for which the peer accepted no data.
    pub fn take_longest_wait(&self) -> Duration {
        let queue = self.handles.shared.lock();
        queue.map(|mut queue| std::mem::take(&mut queue.longest_wait)).unwrap_or_default()
    }

    /// Waits until fewer than `bytes` are queued, or the stream is closed.
    pub async fn wait_for_capacity(&self, bytes: usize) {
        let shared = &self.handles.shared;
        loop {
            let mut notified = std::pin::pin!(shared.capacity_freed.notified());
            notified.as_mut().enable();
            match shared.lock() {
                Some(mut queue) if !queue.is_closed && queue.queued_bytes >= bytes => {
                    queue.wake_below = queue.wake_below.max(bytes);
                }
                Some(_) | None => return,
            }
            notified.await;
        }
    }

    /// Resets the stream immediately with an error code, discarding queued frames.
    pub fn abort(&self, code: u32) {
        let shared = &self.handles.shared;
        if let Some(mut queue) = shared.lock() {
            queue.abort = Some(code);
        }
        shared.aborted.notify_one();
        shared.close();
    }

    /// Finishes the stream once the queued frames are sent.
    pub fn close(&self) {
        self.handles.shared.close();
    }

    /// Runs `push` if the queue is open and not full, and wakes the driver if it is idle.
    fn with_queue(&self, push: impl FnOnce(&mut Queue)) -> Result<(), PushError> {
        let shared = &self.handles.shared;
        let Some(mut queue) = shared.lock() else {
            // The lock is poisoned, so no push will succeed. Wake the driver so that it exits.
            shared.wake.notify_one();
            return Err(PushError::Closed);
        };
        if queue.is_closed {
            return Err(PushError::Closed);
        }
        if queue.queued_bytes >= shared.limit_bytes {
            return Err(PushError::Full);
        }
        let was_empty = queue.is_empty();
        let before = queue.queued_bytes;
        push(&mut queue);
        let must_wake = was_empty && !queue.is_empty();
        if let Some(meter) = &shared.meter {
            // Count the bytes under the lock, so that they are never subtracted before being added.
            meter.add(queue.queued_bytes - before);
        }
        drop(queue);
        if must_wake {
            shared.wake.notify_one();
        }
        Ok(())
    }
}

impl Drop for Handles {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl WriterDriver {
    /// Writes all pushed frames to `stream` until the queue is closed, then finishes the stream and
    /// waits until the peer has received everything. Dropping the future early resets the stream.
    ///
    /// # Errors
    /// [`Error::Lost`] if the connection closes, [`Error::StreamEnded`] if the stream is aborted.
    pub async fn drive(self, mut stream: SendStream) -> Result<(), Error> {
        let mut guard = ResetOnDrop { stream: &mut stream, is_armed: true, code: 0 };
        let mut batch = VecDeque::new();
        let mut shuffler = Shuffler::new(guard.stream.id());
        let mut stopped = Box::pin(guard.stream.stopped());
        loop {
            // Read the closed flag before draining the queue: nothing is pushed after closing, so
            // an empty queue then means that everything has been written.
            let is_closed = self.shared.is_closed();
            if let Some(code) = self.shared.abort_code() {
                guard.code = code;
                return Err(Error::StreamEnded { code: code.into() });
            }
            if self.shared.take(&mut batch) {
                while !batch.is_empty() {
                    let chunks = batch.make_contiguous();
                    let bytes = chunks.iter().map(Bytes::len).sum();
                    let write = shuffler.write(bytes, guard.stream.write_chunks(chunks));
                    let start = Instant::now();
                    let written = tokio::select! {
                        biased;
                        written = write => written,
                        // The abort code is handled at the top of the loop.
                        () = self.shared.aborted.notified() => break,
                    };
                    let written = written.map_err(write_error)?;
                    batch.drain(..written.chunks);
                    self.shared.on_written(written.bytes, start.elapsed());
                }
            } else if is_closed {
                break;
            } else {
                tokio::select! {
                    () = self.shared.wake.notified() => (),
                    end = &mut stopped => return stop_outcome(end),
                }
            }
        }
        // Fails only if the peer has stopped the stream, which `stopped` also reports.
        let _ = guard.stream.finish();
        let outcome = stop_outcome(stopped.await);
        guard.is_armed = false;
        outcome
    }
}

/// Dropping the driver closes the queue and discards its contents.
impl Drop for WriterDriver {
    fn drop(&mut self) {
        if let Some(mut queue) = self.shared.lock() {
            if let Some(meter) = &self.shared.meter {
                meter.remove(queue.queued_bytes);
            }
            let longest_wait = queue.longest_wait;
            *queue = Queue { is_closed: true, longest_wait, ..Queue::default() };
        }
        self.shared.capacity_freed.notify_waiters();
    }
}

/// Resets an interrupted stream, which quinn would otherwise finish as if it were complete.
struct ResetOnDrop<'a> {
    stream: &'a mut SendStream,
    is_armed: bool,
    code: u32,
}

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        if self.is_armed {
            // Fails only if the stream is already closed.
            let _ = self.stream.reset(VarInt::from_u32(self.code));
        }
    }
}

impl Shared {
    /// Returns `None` if an `encode` callback has panicked. A partial frame may then be queued, so
    /// nothing more may be sent.
    fn lock(&self) -> Option<MutexGuard<'_, Queue>> {
        self.queue.lock().ok()
    }

    fn close(&self) {
        if let Some(mut queue) = self.lock() {
            queue.is_closed = true;
        }
        self.wake.notify_one();
        self.capacity_freed.notify_waiters();
    }

    fn abort_code(&self) -> Option<u32> {
        self.lock().and_then(|queue| queue.abort)
    }

    fn is_closed(&self) -> bool {
        self.lock().is_none_or(|queue| queue.is_closed)
    }

    /// Moves all queued data into the empty `batch`. Returns false if nothing was queued.
    fn take(&self, batch: &mut VecDeque<Bytes>) -> bool {
        let Some(mut queue) = self.lock() else { return false };
        queue.seal();
        std::mem::swap(&mut queue.chunks, batch);
        !batch.is_empty()
    }

    fn on_written(&self, bytes: usize, waited: Duration) {
        let Some(mut queue) = self.lock() else { return };
        queue.longest_wait = queue.longest_wait.max(waited);
        queue.queued_bytes -= bytes;
        queue.accepted_bytes += bytes as u64;
        let has_capacity = queue.queued_bytes < queue.wake_below;
        if has_capacity {
            queue.wake_below = 0;
        }
        drop(queue);
        if has_capacity {
            self.capacity_freed.notify_waiters();
        }
        if let Some(meter) = &self.meter {
            meter.remove(bytes);
        }
    }
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.tail.is_empty()
    }

    fn append(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        let before = self.tail.len();
        if self.tail.capacity() == 0 {
            self.tail.reserve(self.tail_bytes_hint.clamp(BATCH_BYTES_MIN, CHUNK_BYTES_MAX));
        }
        encode(&mut self.tail);
        self.queued_bytes += self.tail.len().saturating_sub(before);
        if self.tail.len() >= CHUNK_BYTES_MAX {
            self.seal();
        }
    }

    /// Moves the `tail` buffer, to which frames are appended, into the queue's list of chunks.
    fn seal(&mut self) {
        if self.tail.is_empty() {
            return;
        }
        self.tail_bytes_hint = self.tail.len().next_power_of_two();
        let mut bytes = Bytes::from(std::mem::take(&mut self.tail));
        while !bytes.is_empty() {
            self.chunks.push_back(bytes.split_to(bytes.len().min(CHUNK_BYTES_MAX)));
        }
    }
}
