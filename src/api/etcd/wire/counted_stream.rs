//! Wraps a connection's stream to count its bytes and to detect the HTTP/2 preface.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::metrics::Calls;

/// A TLS or plain TCP stream. Boxed, so that the HTTP server code is not compiled twice.
type Stream = Box<dyn Duplex>;

trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A connection's stream, which adds the bytes that it transfers to the metrics.
pub(crate) struct CountedStream {
    stream: Stream,
    /// The metrics that hold the byte counters of all connections.
    calls: Arc<Calls>,
    /// Bytes read while looking for the preface, to be replayed to the HTTP/1 server.
    ahead: BytesMut,
}

impl CountedStream {
    pub(crate) fn new(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        calls: Arc<Calls>,
    ) -> CountedStream {
        CountedStream { stream: Box::new(stream), calls, ahead: BytesMut::new() }
    }

    /// Returns whether the stream starts with `preface`, and consumes the preface if so.
    ///
    /// # Errors
    /// If reading from the connection fails.
    pub(crate) async fn has_preface(&mut self, preface: &[u8]) -> io::Result<bool> {
        let mut first = BytesMut::new();
        while preface.starts_with(&first) && first.len() < preface.len() {
            let missing = preface.len() - first.len();
            if self.read_buf(&mut (&mut first).limit(missing)).await? == 0 {
                break;
            }
        }
        let is_preface = first == preface;
        if !is_preface {
            self.ahead = first;
        }
        Ok(is_preface)
    }

    fn sent(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = polled {
            self.calls.sent.add_shared(bytes as u64);
        }
        polled
    }
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.ahead.is_empty() {
            let length = self.ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.ahead.split_to(length));
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.calls.received.add_shared((buffer.filled().len() - before) as u64);
        polled
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.sent(polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.sent(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn bytes_that_are_not_the_preface_are_replayed() {
        for (sent, rest) in [("preface and more", " and more"), ("pre", "pre"), ("post", "post")] {
            let (near, mut far) = duplex(2);
            let writing = tokio::spawn(async move { far.write_all(sent.as_bytes()).await });
            let mut counted = CountedStream::new(near, Arc::default());
            assert_eq!(counted.has_preface(b"preface").await.unwrap(), sent.len() > 4);
            let mut read = String::new();
            counted.read_to_string(&mut read).await.unwrap();
            assert_eq!(read, rest);
            writing.await.unwrap().unwrap();
        }
    }
}
