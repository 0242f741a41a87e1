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
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::account::Quota;
use super::dispatch::Frames;
use super::frame::{self, ErrorCode};
use super::incoming::Incoming;
use super::keep_alive::{Action, KeepAlive};
use super::limits::{BURST_BYTES_MAX, CLOSE_TIMEOUT, IDLE_BYTES_MAX, LINGER_TIMEOUT, READ_BYTES};
use super::reply::Responder;
use super::streams::{AbortOnDrop, Streams, excess};
use crate::task::Boxed;

/// The connection preface that every HTTP/2 client sends first.
pub(in crate::api) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Serves a connection whose preface has been consumed. Each request runs `handler` in a separate
/// task. When `stop` completes, the server sends GOAWAY, and closes the connection once the client
/// has stopped sending requests and all responses except [long-lived](super::LongLived) ones
/// are sent.
///
/// # Errors
/// On an I/O error, a protocol violation by the client, or a ping timeout.
pub(in crate::api) async fn serve<S, A, F, B>(
    mut stream: S,
    quota: Quota,
    handler: A,
    stop: impl Future<Output = ()>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Send + Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let keep_alive = KeepAlive::new(quota.keep_alive);
    let streams = Streams::new(quota);
    let guard = AbortOnDrop(Arc::clone(&streams));
    let spawn = |id: u64, request: Request<()>| {
        // A later frame in the same socket read may already have reset this stream.
        if !streams.lock().open.contains_key(&id) {
            return;
        }
        let is_head = request.method() == Method::HEAD;
        let body = Incoming::new(Arc::clone(&streams), id);
        let responding = handler(request.map(|()| body));
        let mut responder = Responder::new(Arc::clone(&streams), id);
        let task = tokio::spawn(async move {
            // Ignore the error: the client has reset the stream.
            let _ = responder.send(responding.await, is_head).await;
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
        timer: Box::pin(sleep(keep_alive.period())),
        keep_alive,
        upload_capacity: None,
    };
    let mut stop = pin!(stop);
    let mut is_stopping = false;
    let ended = poll_fn(|context| {
        if !is_stopping && stop.as_mut().poll(context).is_ready() {
            is_stopping = true;
            connection.frames.start_shutdown();
            connection.timer.as_mut().reset(Instant::now() + connection.keep_alive.period());
        }
        connection.poll(context, &spawn)
    });
    let ended = ended.await;
    drop((connection, guard, streams));
    // Send `close_notify`: without it, some TLS clients report a truncation attack.
    let _ = timeout(CLOSE_TIMEOUT, stream.shutdown()).await;
    if ended.is_ok() {
        let _ = timeout(LINGER_TIMEOUT, linger(&mut stream)).await;
    }
    ended
}

/// Discards input until the client closes the connection. A closed socket would answer late frames
/// with a TCP reset, which can destroy responses that the client has not read yet.
async fn linger(stream: &mut (impl AsyncRead + Unpin)) {
    let mut buffer = vec![0; 1 << 10];
    while let Ok(1..) = stream.read(&mut buffer).await {}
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
    keep_alive: KeepAlive,
    timer: Pin<Box<Sleep>>,
    /// The wait for memory, while an upload is starved.
    upload_capacity: Option<Boxed<'static, Option<OwnedSemaphorePermit>>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<'_, S> {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        spawn: &impl Fn(u64, Request<()>),
    ) -> Poll<io::Result<()>> {
        loop {
            self.poll_keep_alive(context)?;
            self.poll_upload_capacity(context);
            let streams = self.frames.streams.lock();
            let (unsent, is_congested) = (streams.out.len(), streams.is_congested());
            drop(streams);
            // Backpressure: stop reading from a client that does not read its responses.
            if !is_congested && let Poll::Ready(read) = self.poll_read(context)? {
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
            let mut streams = self.frames.streams.lock();
            if is_written && self.frames.is_draining() && streams.is_drained() {
                return Poll::Ready(Ok(()));
            }
            if streams.account.is_exhausted() {
                streams.shrink();
                self.frames.new_requests = Vec::new();
            }
            streams
                .settle(self.input.capacity() + excess(&self.output) + self.frames.buffer_bytes());
            if streams.uploads.is_starved() != self.upload_capacity.is_some() {
                let meter = Arc::clone(&streams.account.quota.uploads);
                drop(streams);
                self.upload_capacity = match self.upload_capacity {
                    Some(_) => None,
                    None => Some(Box::pin(async move { meter.capacity_or_overdraft().await })),
                };
                continue;
            }
            let can_read = is_congested && !streams.is_congested();
            let can_write = is_written && !streams.out.is_empty();
            if !can_read && !can_write {
                streams.connection = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
    }

    /// Resumes starved uploads once memory is available for them.
    fn poll_upload_capacity(&mut self, context: &mut Context<'_>) {
        if let Some(waiting) = &mut self.upload_capacity
            && let Poll::Ready(overdraft) = waiting.as_mut().poll(context)
        {
            self.upload_capacity = None;
            self.frames.streams.lock().resume_uploads(overdraft);
        }
    }

    /// Writes and flushes all pending output.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.written == self.output.len() {
                self.output.clear();
                self.written = 0;
                self.output.shrink_to(BURST_BYTES_MAX);
                let mut streams = self.frames.streams.lock();
                streams.connection = None;
                std::mem::swap(&mut self.output, &mut streams.out);
                if self.output.is_empty() {
                    // An idle connection must hold little memory.
                    for buffer in [&mut self.output, &mut streams.out] {
                        if buffer.capacity() > IDLE_BYTES_MAX {
                            *buffer = Vec::with_capacity(IDLE_BYTES_MAX);
                        }
                    }
                }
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
            self.frames.on_write(sent);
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
        self.keep_alive.on_read();
        let consumed = if self.input.is_empty() {
            // Most frames arrive in one read and need no copy.
            self.frames.process(read).map(|consumed| self.input = read[consumed..].to_vec())
        } else {
            self.input.extend_from_slice(read);
            self.frames.process(&self.input).map(|consumed| drop(self.input.drain(..consumed)))
        };
        Poll::Ready(Ok(consumed.map(|()| true)))
    }

    /// Sends a PING to an idle client, and fails if the client does not respond in time. Also frees
    /// unused buffers.
    fn poll_keep_alive(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.timer.as_mut().poll(context).is_ready() {
            self.timer.as_mut().reset(Instant::now() + self.keep_alive.period());
            self.frames.ack_bandwidth_ping();
            // A client must not keep a superseded certificate in use by ignoring the PING.
            self.frames.maybe_start_draining();
            let mut streams = self.frames.streams.lock();
            match self.keep_alive.tick() {
                Action::None => {}
                Action::Ping => frame::write(&mut streams.out, frame::PING, 0, 0, &[0; 8]),
                Action::Close => return Err(io::ErrorKind::TimedOut.into()),
            }
            streams.shrink();
            self.frames.new_requests = Vec::new();
            self.input.shrink_to_fit();
        }
        Ok(())
    }

    /// Sends GOAWAY with the error code and closes the connection.
    fn fail(&mut self, code: ErrorCode, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        frame::go_away(&mut self.frames.streams.lock().out, self.frames.last_processed(), code);
        // Best effort: do not wait for a client that is not reading.
        let _ = self.poll_write(context)?;
        Poll::Ready(Err(io::Error::other(format!("HTTP/2 protocol error: {code:?}"))))
    }
}
