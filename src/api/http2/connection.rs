//! Drives an HTTP/2 connection: reads its frames, and sends the bytes that its requests produce.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::{Method, Request, Response};
use hyper::body::Body;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::dispatch::Frames;
use super::frame::{self, ErrorCode};
use super::limits::{
    BURST_BYTES_MAX, CLOSE_TIMEOUT, OUT_BYTES_MAX, PING_INTERVAL, PING_TIMEOUT, READ_BYTES,
};
use super::reply;
use super::streams::{AbortOnDrop, Incoming, Streams};

/// The connection preface that every HTTP/2 client sends first.
pub(in crate::api) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Serves a connection whose preface has been consumed. Each request runs `handler` in a separate
/// task. When `stop` completes, the server sends GOAWAY, and closes the connection once the open
/// requests have finished.
///
/// # Errors
/// On an I/O error, a protocol violation by the client, or a ping timeout.
pub(in crate::api) async fn serve<S, A, F, B>(
    mut stream: S,
    handler: A,
    stop: impl Future<Output = ()>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Send + Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let streams = Arc::new(Streams::default());
    let guard = AbortOnDrop(Arc::clone(&streams));
    let spawn = |id: u64, request: Request<()>| {
        // A later frame in the same socket read may already have reset this stream.
        if !streams.lock().open.contains_key(&id) {
            return;
        }
        let is_head = request.method() == Method::HEAD;
        let body = Incoming { streams: Arc::clone(&streams), id, is_finished: false };
        let responding = handler(request.map(|()| body));
        let shared = Arc::clone(&streams);
        let task = tokio::spawn(async move {
            // Ignore the error: the client has reset the stream.
            let _ = reply::send(shared, id, responding.await, is_head).await;
        });
        if let Some(stream) = streams.lock().open.get_mut(&id) {
            stream.task = Some(task.abort_handle());
        }
    };
    let mut connection = Connection {
        stream: &mut stream,
        input: Vec::new(),
        output: Vec::new(),
        written: 0,
        is_delayed: false,
        frames: Frames::new(Arc::clone(&streams)),
        last_read: Instant::now(),
        idle_timer: Box::pin(sleep_until(Instant::now() + PING_INTERVAL)),
        is_pinged: false,
    };
    let mut stop = pin!(stop);
    let mut is_stopping = false;
    let ended = poll_fn(|context| {
        if !is_stopping && stop.as_mut().poll(context).is_ready() {
            is_stopping = true;
            connection.frames.start_shutdown();
        }
        connection.poll(context, &spawn)
    });
    let ended = ended.await;
    drop(guard);
    // Send `close_notify`: without it, some TLS clients report a truncation attack.
    let _ = timeout(CLOSE_TIMEOUT, stream.shutdown()).await;
    ended
}

struct Connection<'a, S> {
    stream: &'a mut S,
    /// Received bytes that do not form a complete frame yet.
    input: Vec<u8>,
    /// The write buffer. Its first `written` bytes have been sent.
    output: Vec<u8>,
    written: usize,
    /// Whether the write was deferred so that other ready tasks can add their responses. A write
    /// system call costs more than producing a response.
    is_delayed: bool,
    frames: Frames,
    /// The time at which the client last sent data.
    last_read: Instant,
    idle_timer: Pin<Box<Sleep>>,
    /// Whether a keep-alive PING is outstanding.
    is_pinged: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<'_, S> {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        spawn: &impl Fn(u64, Request<()>),
    ) -> Poll<io::Result<()>> {
        loop {
            self.poll_keep_alive(context)?;
            // Backpressure: stop reading from a client that does not read its responses.
            let unsent = self.frames.streams.lock().out.len();
            if unsent < 2 * OUT_BYTES_MAX
                && let Poll::Ready(read) = self.poll_read(context)?
            {
                self.frames.new_requests.drain(..).for_each(|(id, request)| spawn(id, request));
                match read {
                    Ok(true) => continue,
                    Ok(false) => return Poll::Ready(Ok(())),
                    Err(code) => return self.fail(code, context),
                }
            }
            if !self.is_delayed && self.output.is_empty() && (1..BURST_BYTES_MAX).contains(&unsent)
            {
                self.is_delayed = true;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let is_written = self.poll_write(context)?.is_ready();
            if is_written && self.frames.is_finished() {
                return Poll::Ready(Ok(()));
            }
            let mut streams = self.frames.streams.lock();
            // If unsent output has dropped below the limit, loop again to resume reading.
            let is_read = unsent < 2 * OUT_BYTES_MAX || streams.out.len() >= 2 * OUT_BYTES_MAX;
            if is_read && (streams.out.is_empty() || !is_written) {
                streams.connection = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
    }

    /// Writes and flushes all pending output.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.written == self.output.len() {
                self.output.clear();
                self.written = 0;
                // Shrink the buffer, so that an idle connection holds little memory.
                self.output.shrink_to(BURST_BYTES_MAX);
                let mut streams = self.frames.streams.lock();
                streams.connection = None;
                std::mem::swap(&mut self.output, &mut streams.out);
                streams.wake_next();
            }
            if self.output.is_empty() {
                self.is_delayed = false;
                return Pin::new(&mut self.stream).poll_flush(context);
            }
            let unsent = &self.output[self.written..];
            let sent = ready!(Pin::new(&mut self.stream).poll_write(context, unsent))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += sent;
        }
    }

    /// Reads from the socket and processes complete frames. Returns false at the end of the input.
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Result<bool, ErrorCode>>> {
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        let read = buffer.filled();
        if read.is_empty() {
            return Poll::Ready(Ok(Ok(false)));
        }
        (self.last_read, self.is_pinged) = (Instant::now(), false);
        let consumed = if self.input.is_empty() {
            // Most frames arrive in one read and need no copy.
            self.frames.process(read).map(|consumed| self.input = read[consumed..].to_vec())
        } else {
            self.input.extend_from_slice(read);
            self.frames.process(&self.input).map(|consumed| drop(self.input.drain(..consumed)))
        };
        Poll::Ready(Ok(consumed.map(|()| true)))
    }

    /// Sends a PING to an idle client, and fails if the client does not respond in time.
    fn poll_keep_alive(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.idle_timer.as_mut().poll(context).is_ready() {
            let next = self.last_read + PING_INTERVAL;
            if next > Instant::now() {
                self.idle_timer.as_mut().reset(next);
            } else if self.is_pinged {
                return Err(io::ErrorKind::TimedOut.into());
            } else {
                self.is_pinged = true;
                frame::write(&mut self.frames.streams.lock().out, frame::PING, 0, 0, &[0; 8]);
                self.idle_timer.as_mut().reset(Instant::now() + PING_TIMEOUT);
            }
        }
        Ok(())
    }

    /// Sends GOAWAY with the error code and closes the connection.
    fn fail(&mut self, code: ErrorCode, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        frame::go_away(&mut self.frames.streams.lock().out, self.frames.last, code);
        // Best effort: do not wait for a client that is not reading.
        let _ = self.poll_write(context)?;
        Poll::Ready(Err(io::Error::other(format!("HTTP/2 protocol error: {code:?}"))))
    }
}
