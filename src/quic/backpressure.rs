//! Makes a connection wait while its tunnel has a backlog.
//!
//! A tunnel sends in arrival order, so data must wait in QUIC's streams, where heartbeats can pass
//! it. quinn waits for a socket as a whole, without naming a destination, but a backlog must stop
//! only the connections that use that tunnel. Each connection has its own task, so the tunnel is
//! remembered in a task-local variable.

use std::cell::RefCell;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::{fmt, io};

use quinn::udp::Transmit;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, UdpPoller};
use tokio::time::timeout;

use super::tunnel::Tunnel;

tokio::task_local! {
    static PATH: RefCell<Path>;
}

/// Where the last datagrams of a task went.
enum Path {
    Udp,
    Tunnel,
    /// The tunnel has refused them, and the task has yet to wait for it.
    Refused(Arc<Tunnel>),
    /// The task has waited, so the tunnel accepts its next datagrams in any case.
    Waited,
}

/// Returns the previous path. A task that quinn has not spawned cannot wait, and has none.
fn replace_path(path: Path) -> Option<Path> {
    PATH.try_with(|current| current.replace(path)).ok()
}

/// Queues the datagrams in a tunnel.
///
/// # Errors
/// `WouldBlock` if the tunnel has a backlog. The task's [`Poller`] then waits for it.
pub(super) fn send(tunnel: &Arc<Tunnel>, transmit: &Transmit<'_>) -> io::Result<()> {
    let can_wait = !matches!(replace_path(Path::Tunnel), Some(Path::Waited) | None);
    if can_wait && tunnel.has_backlog() {
        replace_path(Path::Refused(Arc::clone(tunnel)));
        return Err(io::ErrorKind::WouldBlock.into());
    }
    tunnel.send(transmit);
    Ok(())
}

pub(super) fn on_udp_send() {
    replace_path(Path::Udp);
}

/// Whether the current task sends into a tunnel. It must then pass one datagram at a time, because
/// no heartbeat can pass the datagrams that quinn has already assembled.
pub(super) fn uses_tunnel() -> bool {
    PATH.try_with(|path| !matches!(*path.borrow(), Path::Udp)).unwrap_or(false)
}

/// Lets one connection wait for the tunnel that has refused its datagrams, or for the UDP socket.
pub(super) struct Poller {
    udp: Option<Pin<Box<dyn UdpPoller>>>,
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl Poller {
    pub(super) fn boxed(udp: Option<Pin<Box<dyn UdpPoller>>>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { udp, waiting: None })
    }
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Ok(Some(tunnel)) = PATH.try_with(|path| path.borrow_mut().take_refusal()) {
            self.waiting = Some(Box::pin(async move {
                let _ = timeout(WAIT_MAX, tunnel.wait_for_space()).await;
            }));
        }
        if let Some(waiting) = &mut self.waiting {
            ready!(waiting.as_mut().poll(context));
            self.waiting = None;
        }
        match &mut self.udp {
            Some(udp) => udp.as_mut().poll_writable(context),
            None => Poll::Ready(Ok(())),
        }
    }
}

impl Path {
    fn take_refusal(&mut self) -> Option<Arc<Tunnel>> {
        let Path::Refused(tunnel) = self else { return None };
        let tunnel = Arc::clone(tunnel);
        *self = Path::Waited;
        Some(tunnel)
    }
}

impl fmt::Debug for Poller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Poller").finish_non_exhaustive()
    }
}

/// A runtime whose tasks can wait for a tunnel.
#[derive(Debug)]
pub(super) struct WithBackpressure<R>(pub(super) R);

impl<R: Runtime> Runtime for WithBackpressure<R> {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.0.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(Box::pin(PATH.scope(RefCell::new(Path::Udp), future)));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.0.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.0.now()
    }
}

/// The longest wait for one datagram. The tunnel may be dead, and the connection may have moved to
/// another path, on which it can send only after this datagram.
const WAIT_MAX: Duration = Duration::from_millis(200);
