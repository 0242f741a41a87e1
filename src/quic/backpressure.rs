//! Decides when a connection must wait before it sends.
//!
//! - A tunnel sends in arrival order. A connection waits while its tunnel has a backlog, so that
//!   its data stays in QUIC's streams, where heartbeats can pass it.
//! - While the send buffer of the UDP socket is full, connections queue for a permit, which allows
//!   one send. The kernel reports space only when the buffer is half empty, which another
//!   connection could otherwise prevent.
//!
//! quinn waits for a socket as a whole, and names neither the connection nor the destination. Each
//! connection has its own task, so its [`State`] is a task-local variable. The end of that task
//! also releases its permit.

use std::cell::RefCell;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use quinn::udp::Transmit;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, UdpPoller};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::tunnel::Tunnel;
use crate::task::Boxed;

tokio::task_local! {
    static STATE: RefCell<State>;
}

/// Where a task has sent its last datagrams, and what it waits for.
enum State {
    Udp,
    AwaitsPermit(Boxed<'static, OwnedSemaphorePermit>),
    /// No other connection sends over UDP until this one has.
    HasPermit {
        _permit: OwnedSemaphorePermit,
    },
    Tunnel,
    AwaitsTunnel(Boxed<'static, ()>),
    /// The tunnel accepts the next datagrams even if it has a backlog.
    HasAwaitedTunnel,
}

/// Returns the previous state. A task that quinn has not spawned has none.
fn replace_state(state: State) -> Option<State> {
    STATE.try_with(|current| current.replace(state)).ok()
}

/// Queues the datagrams in a tunnel, or discards them if it is closed. Either releases the task's
/// permit.
///
/// # Errors
/// `WouldBlock` if the tunnel has a backlog. A connection's [`Poller`] then waits for it, and the
/// endpoint discards its own responses.
pub(super) fn send_to_tunnel(
    tunnel: Option<&Arc<Tunnel>>,
    transmit: &Transmit<'_>,
) -> io::Result<()> {
    let can_wait = !matches!(replace_state(State::Tunnel), Some(State::HasAwaitedTunnel) | None);
    let Some(tunnel) = tunnel else { return Ok(()) };
    if can_wait && tunnel.has_backlog() {
        let tunnel = Arc::clone(tunnel);
        replace_state(State::AwaitsTunnel(Box::pin(async move {
            let _ = timeout(TUNNEL_WAIT_MAX, tunnel.wait_for_space()).await;
        })));
        return Err(io::ErrorKind::WouldBlock.into());
    }
    tunnel.send(transmit);
    Ok(())
}

/// Sends the datagrams over UDP, which releases the task's permit.
///
/// # Errors
/// `WouldBlock` if the send buffer is full. The task then keeps its permit.
pub(super) fn send_to_udp(udp: &dyn AsyncUdpSocket, transmit: &Transmit<'_>) -> io::Result<()> {
    let sent = udp.try_send(transmit);
    if let Some(permit @ State::HasPermit { .. }) = replace_state(State::Udp)
        && sent.is_err()
    {
        replace_state(permit);
    }
    sent
}

/// Whether the current task sends into a tunnel. It must then pass one datagram at a time, because
/// no heartbeat can pass the datagrams that quinn has already assembled.
pub(super) fn uses_tunnel() -> bool {
    let is_tunnel = |state: &State| {
        matches!(state, State::Tunnel | State::AwaitsTunnel(_) | State::HasAwaitedTunnel)
    };
    STATE.try_with(|state| is_tunnel(&state.borrow())).unwrap_or(false)
}

/// The queue of the connections that wait for one UDP socket, in arrival order.
#[derive(Clone, Debug)]
pub(super) struct SendQueue(Arc<Semaphore>);

impl Default for SendQueue {
    fn default() -> SendQueue {
        SendQueue(Arc::new(Semaphore::new(1)))
    }
}

impl SendQueue {
    /// Only reads, so that connections on several threads do not mistake each other for waiters.
    fn is_in_use(&self) -> bool {
        self.0.available_permits() == 0
    }

    async fn acquire(self) -> OwnedSemaphorePermit {
        self.0.acquire_owned().await.expect("the semaphore is never closed")
    }
}

/// Lets one connection wait until it may send.
#[derive(Debug)]
pub(super) struct Poller {
    /// `None` for a socket that has only a tunnel.
    udp: Option<(Pin<Box<dyn UdpPoller>>, SendQueue)>,
}

impl Poller {
    pub(super) fn with_udp(
        udp: Pin<Box<dyn UdpPoller>>,
        queue: SendQueue,
    ) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { udp: Some((udp, queue)) })
    }

    pub(super) fn without_udp() -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { udp: None })
    }

    fn poll(&mut self, state: &mut State, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            *state = match (&mut *state, &mut self.udp) {
                (State::AwaitsTunnel(space), _) => {
                    ready!(space.as_mut().poll(context));
                    State::HasAwaitedTunnel
                }
                (State::Tunnel | State::HasAwaitedTunnel, _) | (_, None) => {
                    return Poll::Ready(Ok(()));
                }
                (State::Udp, Some((udp, queue))) => {
                    let is_anyone_waiting = queue.is_in_use();
                    if !is_anyone_waiting && udp.as_mut().poll_writable(context)?.is_ready() {
                        return Poll::Ready(Ok(()));
                    }
                    State::AwaitsPermit(Box::pin(queue.clone().acquire()))
                }
                (State::AwaitsPermit(permit), _) => {
                    State::HasPermit { _permit: ready!(permit.as_mut().poll(context)) }
                }
                (State::HasPermit { .. }, Some((udp, _))) => {
                    return udp.as_mut().poll_writable(context);
                }
            };
        }
    }
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = STATE.try_with(|state| self.poll(&mut state.borrow_mut(), context));
        polled.unwrap_or(Poll::Ready(Ok(())))
    }
}

/// A runtime whose tasks have a [`State`].
#[derive(Debug)]
pub(super) struct WithBackpressure<R>(pub(super) R);

impl<R: Runtime> Runtime for WithBackpressure<R> {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.0.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(Box::pin(STATE.scope(RefCell::new(State::Udp), future)));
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
const TUNNEL_WAIT_MAX: Duration = Duration::from_millis(200);
