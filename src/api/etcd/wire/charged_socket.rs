//! Charges a connection for its kernel, TLS and HTTP/1 buffers, whose sizes are not exposed.
//!
//! Output buffers are full while a write is blocked. Input buffers grow to the longest input that
//! has arrived without a response, such as an incomplete handshake or long headers.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::server::TcpPermit;

pub(crate) struct ChargedSocket {
    stream: TcpStream,
    permit: Arc<TcpPermit>,
    /// The bytes read since the last write, and their maximum so far.
    input: usize,
    longest_input: usize,
    is_blocked: bool,
}

impl ChargedSocket {
    pub(crate) fn new(stream: TcpStream, permit: &Arc<TcpPermit>) -> ChargedSocket {
        let permit = Arc::clone(permit);
        ChargedSocket { stream, permit, input: 0, longest_input: 0, is_blocked: false }
    }

    fn on_write(&mut self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.input = 0;
        if std::mem::replace(&mut self.is_blocked, polled.is_pending()) != self.is_blocked {
            self.permit.charge_buffers(self.longest_input, self.is_blocked);
        }
        polled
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
            self.permit.charge_buffers(self.longest_input, self.is_blocked);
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
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
