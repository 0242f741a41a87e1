//! Charges a connection for its kernel, TLS and HTTP/1 buffers, whose sizes are not exposed.
//!
//! Output buffers are full while a write is blocked, and a flush waits for the output that the
//! kernel has accepted but cannot send. Input buffers grow to the longest input that has arrived
//! without a response, such as an incomplete handshake or long headers.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use crate::server::TcpPermit;

pub(crate) struct ChargedSocket {
    stream: TcpStream,
    permit: Arc<TcpPermit>,
    /// The bytes read since the last write, and their maximum so far.
    input: usize,
    longest_input: usize,
    /// The bytes written since the kernel was last known to hold little output.
    output: usize,
    charged_output: usize,
}

impl ChargedSocket {
    pub(crate) fn new(stream: TcpStream, permit: &Arc<TcpPermit>) -> ChargedSocket {
        let permit = Arc::clone(permit);
        ChargedSocket { stream, permit, input: 0, longest_input: 0, output: 0, charged_output: 0 }
    }

    fn on_write(&mut self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.input = 0;
        if let Poll::Ready(Ok(bytes)) = polled {
            self.output += bytes;
        }
        self.charge_output(if polled.is_pending() { OUTPUT_BYTES_MAX } else { 0 });
        polled
    }

    fn charge_output(&mut self, bytes: usize) {
        if std::mem::replace(&mut self.charged_output, bytes) != bytes {
            self.permit.responses().set_socket_bytes(bytes);
        }
    }

    /// Waits until the kernel has sent most of the output, which makes the socket writable again
    /// (see [`TcpPermit::limit_buffers`]).
    fn poll_sent(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let check = || {
            let mut sockets = [PollFd::new(&self.stream, PollFlags::OUT)];
            let is_blocked = poll(&mut sockets, Some(&Timespec::default())) == Ok(0);
            if is_blocked { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        };
        while self.stream.try_io(Interest::WRITABLE, check).is_err() {
            ready!(self.stream.poll_write_ready(context))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for ChargedSocket {
    fn drop(&mut self) {
        if self.charged_output > 0 {
            // Without a reset, the kernel would keep the output for minutes.
            let _ = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
            self.charge_output(0);
        }
    }
}

impl AsyncRead for ChargedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.input += buffer.filled().len() - before;
        if self.input > self.longest_input {
            self.longest_input = self.input;
            self.permit.charge_input(self.longest_input);
        }
        polled
    }
}

impl AsyncWrite for ChargedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.on_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.on_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output >= SHORT_OUTPUT_BYTES {
            if self.poll_sent(context)?.is_pending() {
                let bytes = self.output.min(OUTPUT_BYTES_MAX);
                self.charge_output(bytes);
                return Poll::Pending;
            }
            self.output = 0;
            self.charge_output(0);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// The output that the charge for the connection itself covers.
const SHORT_OUTPUT_BYTES: usize = 16 << 10;
/// The size of a connection's full output buffers.
const OUTPUT_BYTES_MAX: usize = 128 << 10;
