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
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep, sleep_until};

use super::send_buffer::SendBuffer;
use crate::lock::Mutex;

/// Runs an endpoint and all its connections on the tokio runtime that has opened the endpoint, even
/// if another one dials.
pub(super) fn endpoint_runtime() -> impl Runtime {
    EndpointRuntime(Handle::current())
}

#[derive(Debug)]
struct EndpointRuntime(Handle);

impl Runtime for EndpointRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(deadline.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(Socket::new(socket)?))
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
    send_buffer: Mutex<SendBuffer>,
    /// When a send found the send buffer full, unless a connection has waited for it since.
    full_at: Mutex<Option<Instant>>,
    /// The datagrams per send. `state` would give up segmentation offload after any `EINVAL`, which
    /// a missing route also causes.
    segments_max: AtomicUsize,
}

impl Socket {
    fn new(socket: UdpSocket) -> io::Result<Socket> {
        let state = UdpSocketState::new((&socket).into())?;
        let segments_max = AtomicUsize::new(state.max_gso_segments());
        let send_buffer = Mutex::new(SendBuffer::new(&socket));
        let socket = register(socket, Interest::READABLE)?;
        Ok(Socket { socket, state, send_buffer, full_at: Mutex::default(), segments_max })
    }

    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.state.try_send(self.socket.get_ref().into(), transmit)
    }

    /// Sends the datagrams of a rejected batch one at a time. QUIC lowers its MTU only if smaller
    /// datagrams still arrive, so a short last one must not be lost with the others.
    fn send_separately(&self, batch: &Transmit<'_>, segment_bytes: usize) {
        let mut has_failed = false;
        for contents in batch.contents.chunks(segment_bytes) {
            let sent = self.send(&Transmit { contents, segment_size: None, ..batch.clone() });
            has_failed |= sent.is_err();
        }
        if !has_failed {
            tracing::debug!("the network device does not support UDP segmentation offload");
            self.segments_max.store(1, Ordering::Relaxed);
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Err(error) = self.send(transmit) else { return Ok(()) };
        if error.kind() == io::ErrorKind::WouldBlock {
            *self.full_at.lock() = Some(Instant::now());
            return Err(error);
        }
        if let Some(libc::EMSGSIZE | libc::EINVAL | libc::EIO) = error.raw_os_error()
            && let Some(segment_bytes) = transmit.segment_size
        {
            self.send_separately(transmit, segment_bytes);
        }
        // Other errors, such as a rejection by a local firewall, amount to a lost datagram.
        Ok(())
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
        self.segments_max.load(Ordering::Relaxed)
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
    wait: Option<Wait>,
}

#[derive(Debug)]
struct Wait {
    full_at: Instant,
    /// A duplicate of the socket that is registered for writing.
    registered: AsyncFd<UdpSocket>,
    stall: Pin<Box<Sleep>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let WritePoller { socket, wait } = self.get_mut();
        let udp = socket.socket.get_ref();
        if wait.is_none() {
            let Some(full_at) = socket.full_at.lock().take() else { return Poll::Ready(Ok(())) };
            let registered = udp.try_clone().and_then(|it| register(it, Interest::WRITABLE));
            let Ok(registered) = registered else {
                // Out of file descriptors: try the send again after the other tasks have run.
                context.waker().wake_by_ref();
                return Poll::Pending;
            };
            let stall = Box::pin(sleep(SendBuffer::STALL_TIMEOUT));
            *wait = Some(Wait { full_at, registered, stall });
        }

        let Wait { full_at, registered, stall } = wait.as_mut().expect("it was set above");
        if registered.poll_write_ready(context)?.is_ready() {
            socket.send_buffer.lock().on_drained(udp, full_at.elapsed());
        } else {
            ready!(Future::poll(stall.as_mut(), context));
            socket.send_buffer.lock().on_stalled(udp);
        }
        *wait = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    fn socket() -> Arc<Socket> {
        Arc::new(Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
    }

    fn batch(destination: SocketAddr, contents: &[u8], segment_bytes: usize) -> Transmit<'_> {
        let segment_size = Some(segment_bytes);
        Transmit { destination, ecn: None, contents, segment_size, src_ip: None }
    }

    #[tokio::test]
    async fn an_invalid_destination_does_not_disable_segmentation_offload() {
        let socket = socket();
        let segments = socket.max_transmit_segments();
        let transmit = batch("127.0.0.1:0".parse().unwrap(), &[0; 2400], 1200);
        assert_eq!(socket.send(&transmit).unwrap_err().raw_os_error(), Some(libc::EINVAL));
        socket.try_send(&transmit).unwrap();
        assert_eq!(socket.max_transmit_segments(), segments);
    }

    #[tokio::test]
    async fn a_batch_that_only_offload_rejects_arrives_and_disables_offload() {
        let (socket, receiver) = (socket(), UdpSocket::bind("127.0.0.1:0").unwrap());
        // Linux accepts at most 128 segments.
        let contents: Vec<u8> = (0..130).collect();
        socket.try_send(&batch(receiver.local_addr().unwrap(), &contents, 1)).unwrap();
        assert_eq!(socket.max_transmit_segments(), 1);
        for expected in contents {
            let mut datagram = [0; 2];
            assert_eq!((receiver.recv(&mut datagram).unwrap(), datagram[0]), (1, expected));
        }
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
        *socket.full_at.lock() = Some(Instant::now());
        assert!(poller.as_mut().poll_writable(&mut context).is_pending());
        poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        assert!(poller.as_mut().poll_writable(&mut context).is_ready());
    }
}
