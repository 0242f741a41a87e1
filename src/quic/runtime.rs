//! Runs quinn on tokio with fewer wakeups and system calls than [`TokioRuntime`]:
//!
//! - A timer that is reset is removed from tokio's timer wheel. A merely postponed one would wake
//!   the thread at its old deadline, and QUIC postpones its timers with nearly every packet.
//! - A socket is registered for writing only while its send buffer is full. Otherwise the kernel
//!   would report it as writable after every datagram.
//! - A read that does not fill all buffers has emptied the socket, so no second read follows.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Sleep, sleep_until};

/// The runtime of a QUIC endpoint.
#[derive(Debug)]
pub(super) struct EndpointRuntime;

impl Runtime for EndpointRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(deadline.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let state = UdpSocketState::new((&socket).into())?;
        let socket = register(socket, Interest::READABLE)?;
        Ok(Arc::new(Socket { socket, state, is_full: AtomicBool::new(false) }))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// Registers a socket with the current tokio runtime.
fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    // SAFETY: The `AsyncFd` owns the socket, which owns its file descriptor until it is dropped.
    // This module only takes shared references to the socket, so it is never replaced.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

#[derive(Debug)]
struct Timer(Pin<Box<Sleep>>);

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.set(sleep_until(deadline.into()));
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), context)
    }
}

#[derive(Debug)]
struct Socket {
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Whether a send has found the send buffer full, and no connection has waited for it yet.
    is_full: AtomicBool,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller { socket: self, registered: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match self.state.try_send(self.socket.get_ref().into(), transmit) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.is_full.store(true, Ordering::Relaxed);
                Err(error)
            }
            // QUIC lowers its MTU only if smaller datagrams still arrive, so a short last segment
            // must not be lost with the others. A connection exceeds the MTU after its return from
            // TCP.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                let segments =
                    transmit.segment_size.map(|size| transmit.contents.chunks_exact(size));
                match segments.map_or(&[][..], |segments| segments.remainder()) {
                    [] => Ok(()),
                    contents => self.try_send(&Transmit {
                        contents,
                        segment_size: None,
                        ..transmit.clone()
                    }),
                }
            }
            // Other errors, such as a rejection by a local firewall, amount to a lost datagram.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readiness = ready!(self.socket.poll_read_ready(context))?;
            match self.state.recv(self.socket.get_ref().into(), buffers, metas) {
                Ok(count) => {
                    if count < buffers.len() {
                        readiness.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => readiness.clear_ready(),
                // Other errors concern a single datagram, and must not close the endpoint.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Lets one connection wait for space in the socket's send buffer.
#[derive(Debug)]
struct WritePoller {
    socket: Arc<Socket>,
    /// A duplicate of the socket that is registered for writing, while the connection waits.
    registered: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.registered.is_none() && self.socket.is_full.swap(false, Ordering::Relaxed) {
            let duplicate = self.socket.socket.get_ref().try_clone();
            let registered = duplicate.and_then(|it| register(it, Interest::WRITABLE));
            let Ok(registered) = registered else {
                // Out of file descriptors: try the send again after the other tasks have run.
                context.waker().wake_by_ref();
                return Poll::Pending;
            };
            self.registered = Some(registered);
        }
        if let Some(registered) = &self.registered {
            ready!(registered.poll_write_ready(context))?.retain_ready();
            self.registered = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    fn socket() -> Arc<Socket> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let state = UdpSocketState::new((&socket).into()).unwrap();
        let socket = register(socket, Interest::READABLE).unwrap();
        Arc::new(Socket { socket, state, is_full: AtomicBool::new(false) })
    }

    #[tokio::test]
    async fn every_datagram_is_read_whether_or_not_a_read_fills_its_buffers() {
        let (socket, sender) = (socket(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let mut bytes = [[0; 16]; 2];
        for burst in [1, 2, 5, 1] {
            for _ in 0..burst {
                sender.send_to(b"x", socket.local_addr().unwrap()).unwrap();
            }
            let mut read = 0;
            while read < burst {
                let mut buffers = bytes.each_mut().map(|buffer| IoSliceMut::new(buffer));
                let mut metas = [RecvMeta::default(); 2];
                let next = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut metas));
                read += next.await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_connection_waits_for_the_kernel_only_after_a_send_was_refused() {
        let socket = socket();
        let mut poller = Arc::clone(&socket).create_io_poller();
        let mut context = Context::from_waker(std::task::Waker::noop());
        assert!(poller.as_mut().poll_writable(&mut context).is_ready());
        socket.is_full.store(true, Ordering::Relaxed);
        assert!(poller.as_mut().poll_writable(&mut context).is_pending());
        poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        assert!(poller.as_mut().poll_writable(&mut context).is_ready());
    }
}
