//! A QUIC socket whose only path is one tunnel.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::{AsyncRead, AsyncWrite};

use super::backpressure::{self, Poller};
use super::tunnel::{ReceiveQueue, Tunnel};
use crate::lock::Mutex;

/// Returns a socket that exchanges all its datagrams with `remote` over `stream`, and the pump,
/// which the caller must run.
///
/// The pump completes when the stream ends, or when the socket is dropped and its datagrams are
/// written. The socket does not report the end of the stream, so the caller closes the endpoint.
pub fn socket_over<S: AsyncRead + AsyncWrite + Send + 'static>(
    stream: S,
    local: SocketAddr,
    remote: SocketAddr,
) -> (Arc<dyn AsyncUdpSocket>, impl Future<Output = io::Result<()>> + Send + 'static) {
    let (sender, received) = ReceiveQueue::new(2);
    let tunnel = Tunnel::trusted(remote);
    let socket =
        StreamSocket { local, tunnel: Arc::clone(&tunnel), received: Mutex::new(received) };
    (Arc::new(socket), tunnel.pump(stream, sender))
}

#[derive(Debug)]
struct StreamSocket {
    local: SocketAddr,
    tunnel: Arc<Tunnel>,
    received: Mutex<ReceiveQueue>,
}

impl AsyncUdpSocket for StreamSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Poller::without_udp()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        backpressure::send_to_tunnel(Some(&self.tunnel), transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        match self.received.lock().fill(context, buffers, metas) {
            0 => Poll::Pending,
            count => Poll::Ready(Ok(count)),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl Drop for StreamSocket {
    fn drop(&mut self) {
        self.tunnel.close();
    }
}
