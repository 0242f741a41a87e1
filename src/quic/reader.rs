//! Reads frames from a stream in batches.
//!
//! Each read takes all bytes that have arrived and returns all complete frames, so the next stage
//! is woken once per batch rather than once per frame.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{ReadError, RecvStream};

use super::partial_frames::PartialFrames;
use super::{Error, explain};
use crate::proto::frame::{Frame, FrameDecoder};

/// The maximum chunks per read: more than quinn delivers in one iteration of its driver.
const CHUNKS_MAX: usize = 256;
/// The maximum chunks per read on a mostly idle stream.
const QUIET_CHUNKS_MAX: usize = 4;
/// Partial frames smaller than this are not counted against the memory limit.
const COUNTED_BYTES_MIN: usize = 1 << 10;

/// Reads frames from a stream.
#[derive(Debug)]
pub struct FrameReader {
    stream: RecvStream,
    decoder: FrameDecoder,
    chunks: Vec<Bytes>,
    partial: Option<PartialFrame>,
}

/// The memory accounting and progress tracking of a reader's partial frame.
#[derive(Debug)]
struct PartialFrame {
    connection: Arc<PartialFrames>,
    /// The bytes of this partial frame that are counted against the connection's memory limit.
    counted: usize,
    /// A shorter partial frame is read regardless of the connection's memory limit.
    exempt_bytes: usize,
    progress: Arc<Progress>,
    /// The time spent so far waiting for the rest of the current partial frame.
    current_wait: Duration,
    /// The time spent waiting for the rest of the most recently completed frame.
    last_wait: Duration,
}

/// A reader's progress, which other tasks poll to detect a stalled frame.
#[derive(Debug, Default)]
pub struct Progress {
    /// Twice the number of complete frames, plus one if a partial frame is pending.
    frames: AtomicU64,
}

impl Progress {
    /// The sequence number of the pending partial frame; `None` between frames.
    pub fn partial_frame(&self) -> Option<u64> {
        let frames = self.frames.load(Ordering::Relaxed);
        (frames % 2 == 1).then_some(frames / 2)
    }

    /// Sets the number of complete frames, and whether a partial frame is pending.
    pub(crate) fn set(&self, complete: u64, has_partial: bool) {
        self.frames.store(2 * complete + u64::from(has_partial), Ordering::Relaxed);
    }
}

impl FrameReader {
    /// Creates a reader that rejects frames longer than `frame_bytes_max`, including the header.
    pub fn new(stream: RecvStream, frame_bytes_max: usize) -> FrameReader {
        let decoder = FrameDecoder::new(frame_bytes_max);
        FrameReader { stream, decoder, chunks: vec![Bytes::new(); CHUNKS_MAX], partial: None }
    }

    /// Shrinks the reader for a mostly idle stream, which saves 8 KiB.
    #[must_use]
    pub fn quiet(mut self) -> FrameReader {
        self.chunks = vec![Bytes::new(); QUIET_CHUNKS_MAX];
        self
    }

    /// Creates a reader whose partial frames count toward the connection's memory limit.
    pub fn limited(
        stream: RecvStream,
        frame_bytes_max: usize,
        connection: Arc<PartialFrames>,
    ) -> FrameReader {
        let [current_wait, last_wait] = [Duration::ZERO; 2];
        let partial = PartialFrame {
            connection,
            counted: 0,
            exempt_bytes: 0,
            progress: Arc::default(),
            current_wait,
            last_wait,
        };
        FrameReader { partial: Some(partial), ..FrameReader::new(stream, frame_bytes_max) }
    }

    /// Lets a [`FrameReader::limited`] reader read frames of up to `bytes` while other streams of
    /// its connection wait for memory.
    #[cfg(feature = "server")]
    pub(crate) fn exempt_frames_up_to(&mut self, bytes: usize) {
        if let Some(partial) = &mut self.partial {
            partial.exempt_bytes = bytes;
        }
    }

    /// The reader's progress. Only a [`FrameReader::limited`] reader updates it.
    pub fn progress(&self) -> Arc<Progress> {
        self.partial.as_ref().map(|partial| Arc::clone(&partial.progress)).unwrap_or_default()
    }

    /// Returns and resets the time spent waiting for the rest of the last completed frame. Only a
    /// [`FrameReader::limited`] reader measures it.
    pub fn take_waited(&mut self) -> Duration {
        self.partial
            .as_mut()
            .map(|partial| std::mem::take(&mut partial.last_wait))
            .unwrap_or_default()
    }

    /// The bytes that have been read of an incomplete frame.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.decoder.partial_bytes()
    }

    /// Changes the maximum frame size, including the header.
    pub fn set_frame_bytes_max(&mut self, frame_bytes_max: usize) {
        self.decoder.set_frame_bytes_max(frame_bytes_max);
    }

    /// Waits for at least one complete frame, and appends all complete frames to `frames`. Returns
    /// `false` if the stream ended at a frame boundary and nothing was appended.
    ///
    /// Cancel safe: bytes that were already read are kept for the next call.
    ///
    /// # Errors
    /// [`Error::Malformed`] or [`Error::Truncated`] for invalid framing, after appending any
    /// earlier frames. [`Error::Lost`] or [`Error::StreamEnded`] if the stream was aborted. The
    /// reader is unusable after an error.
    pub async fn read_batch(&mut self, frames: &mut Vec<Frame>) -> Result<bool, Error> {
        let before = frames.len();
        while frames.len() == before {
            let Some(count) = self.read_chunks().await.map_err(read_error)? else {
                return if self.decoder.is_at_frame_boundary() {
                    Ok(false)
                } else {
                    Err(Error::Truncated)
                };
            };
            self.decoder.decode(&mut self.chunks[..count], frames)?;
            if let Some(partial) = &mut self.partial {
                partial.count(frames.len() - before, self.decoder.partial_bytes());
            }
        }
        Ok(true)
    }

    /// Reads everything that has arrived, once the memory limit allows it. The limit is checked in
    /// the same poll as the read, because otherwise many ready streams could exceed it together.
    async fn read_chunks(&mut self) -> Result<Option<usize>, ReadError> {
        let FrameReader { stream, decoder, chunks, partial } = self;
        let mut read = pin!(stream.read_chunks(chunks));
        loop {
            // Time only the waits in the middle of a frame; between frames the sender is idle.
            let since = (partial.is_some() && decoder.partial_bytes() > 0).then(Instant::now);
            let polled = poll_fn(|context| {
                if partial.as_ref().is_some_and(|it| !it.may_read(decoder.partial_bytes())) {
                    return Poll::Ready(None);
                }
                let polled = read.as_mut().poll(context);
                if polled.is_pending() {
                    decoder.compact();
                }
                polled.map(Some)
            });
            match (polled.await, &mut *partial) {
                (Some(read), partial) => {
                    if let Some((since, partial)) = since.zip(partial.as_mut()) {
                        partial.current_wait += since.elapsed();
                    }
                    return read;
                }
                (None, Some(partial)) => {
                    partial.connection.wait_for_capacity(decoder.partial_bytes()).await
                }
                (None, None) => {}
            }
        }
    }

    /// Tells the peer to stop sending on this stream.
    pub fn stop(mut self, code: u32) {
        // Fails only if the stream is already closed.
        let _ = self.stream.stop(code.into());
    }
}

impl PartialFrame {
    fn may_read(&self, partial_bytes: usize) -> bool {
        partial_bytes < self.exempt_bytes || self.connection.may_read(partial_bytes)
    }

    /// Records newly completed frames, and the buffered bytes of the next frame.
    fn count(&mut self, complete: usize, partial_bytes: usize) {
        // Skip accounting for small partial frames: the cap on streams bounds their total size.
        let buffered = if partial_bytes < COUNTED_BYTES_MIN { 0 } else { partial_bytes };
        self.connection.count(self.counted, buffered);
        self.counted = buffered;
        if complete > 0 {
            self.connection.settle();
            self.last_wait = std::mem::take(&mut self.current_wait);
        }
        let frames = self.progress.frames.load(Ordering::Relaxed) / 2 + complete as u64;
        self.progress.set(frames, partial_bytes > 0);
    }
}

impl Drop for PartialFrame {
    fn drop(&mut self) {
        self.connection.count(self.counted, 0);
        self.connection.settle();
    }
}

fn read_error(error: ReadError) -> Error {
    match error {
        ReadError::ConnectionLost(lost) => Error::Lost(explain(&lost)),
        ReadError::Reset(code) => Error::StreamEnded { code: code.into_inner() },
        // None of these errors can occur, because reads are ordered and 0-RTT is disabled.
        ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => {
            Error::Truncated
        }
    }
}
