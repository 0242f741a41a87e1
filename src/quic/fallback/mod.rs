//! Carries an endpoint's datagrams over TCP, on the same port number, where UDP is blocked.
//!
//! The fallback is a socket below QUIC, so authentication, streams and limits are the same on both
//! paths. Only the dialing side chooses the path (`routes`), once per address. To the accepting
//! side (`listener`), each TCP connection is a separate remote address, and a change of path is a
//! QUIC connection migration (RFC 9000, 9). Open connections therefore survive it, and an
//! unauthenticated sender cannot redirect them.
//!
//! `monitor` decides when the path of a connection is tested, `wire` has the greeting and the UDP
//! probes, and `stalls` overrules probes that pass while QUIC makes no progress. `host_probe` keeps
//! handshakes with dead hosts off the socket.

mod host_probe;
#[cfg(feature = "server")]
mod listener;
mod monitor;
mod routes;
mod stalls;
pub(crate) mod wire;

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, UdpPoller};

pub(super) use self::host_probe::UdpPort;
#[cfg(feature = "server")]
pub(crate) use self::listener::{Authenticated, TcpPort, address_group, is_tcp};
pub(crate) use self::monitor::PathMonitor;
pub(crate) use self::routes::Routes;
use super::backpressure::{self, Poller, SendQueue};
use super::network::Network;
#[cfg(feature = "server")]
use super::pause::Pause;
use super::tunnel::ReceiveQueue;
use crate::lock::Mutex;

/// The open sockets by their addresses. quinn gives no access to the socket of an [`Endpoint`],
/// which is the type that the public API passes around.
static SOCKETS: Mutex<Vec<(SocketAddr, Weak<FallbackSocket>)>> = Mutex::new(Vec::new());

/// A UDP socket together with its TCP connections.
pub(super) struct FallbackSocket {
    udp: Arc<dyn AsyncUdpSocket>,
    send_queue: SendQueue,
    received: Mutex<ReceiveQueue>,
    routes: Arc<Routes>,
    #[cfg(feature = "server")]
    pause: std::sync::OnceLock<Pause>,
    #[cfg(feature = "server")]
    port: Arc<TcpPort>,
}

impl FallbackSocket {
    pub(super) fn new(
        udp: Arc<dyn AsyncUdpSocket>,
        network: Arc<dyn Network>,
        is_server: bool,
    ) -> io::Result<Arc<FallbackSocket>> {
        let local = udp.local_addr()?;
        let (sender, received) = ReceiveQueue::new(BATCHES_MAX);
        let socket = Arc::new(FallbackSocket {
            #[cfg(feature = "server")]
            port: Arc::new(TcpPort::new(local, Arc::clone(&network), sender.clone())),
            routes: Arc::new(Routes::new(local, Arc::downgrade(&udp), network, sender, is_server)),
            received: Mutex::new(received),
            udp,
            send_queue: SendQueue::default(),
            #[cfg(feature = "server")]
            pause: Default::default(),
        });
        let mut sockets = SOCKETS.lock();
        sockets.retain(|(_, socket)| socket.strong_count() > 0);
        sockets.push((local, Arc::downgrade(&socket)));
        Ok(socket)
    }

    fn of(endpoint: &Endpoint) -> Option<Arc<FallbackSocket>> {
        let local = endpoint.local_addr().ok()?;
        SOCKETS.lock().iter().rfind(|(addr, _)| *addr == local)?.1.upgrade()
    }
}

/// The paths on which an endpoint dials; `None` unless this module opened it.
pub(crate) fn routes(endpoint: &Endpoint) -> Option<Arc<Routes>> {
    Some(Arc::clone(&FallbackSocket::of(endpoint)?.routes))
}

/// The TCP port of an endpoint, which this opens if necessary; `None` unless this module opened the
/// endpoint.
#[cfg(feature = "server")]
pub(crate) fn listen_tcp(endpoint: &Endpoint) -> Option<Arc<TcpPort>> {
    let port = Arc::clone(&FallbackSocket::of(endpoint)?.port);
    port.open();
    Some(port)
}

/// Makes an endpoint that this module has opened receive nothing during a pause.
#[cfg(feature = "server")]
pub(crate) fn set_pause(endpoint: &Endpoint, pause: Pause) {
    if let Some(socket) = FallbackSocket::of(endpoint) {
        socket.pause.get_or_init(|| pause);
    }
}

/// Whether a connection of this endpoint currently uses TCP.
#[cfg(feature = "server")]
pub(crate) fn uses_tcp(endpoint: &Endpoint, connection: &quinn::Connection) -> bool {
    let addr = connection.remote_address();
    match connection.side() {
        quinn::Side::Client => routes(endpoint).is_some_and(|routes| routes.uses_tcp(addr)),
        quinn::Side::Server => is_tcp(addr),
    }
}

impl AsyncUdpSocket for FallbackSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Poller::with_udp(Arc::clone(&self.udp).create_io_poller(), self.send_queue.clone())
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        #[cfg(feature = "server")]
        if is_tcp(transmit.destination) {
            let tunnel = self.port.tunnel(transmit.destination);
            return backpressure::send_to_tunnel(tunnel.as_ref(), transmit);
        }
        // A peer's address is the same for dialed and accepted connections, but only the accepted
        // ones specify a source address.
        if transmit.src_ip.is_none()
            && let Some(tunnel) = self.routes.tunnel(transmit.destination)
        {
            return backpressure::send_to_tunnel(Some(&tunnel), transmit);
        }
        let padded = wire::pad_probe_response(transmit.contents);
        let contents = padded.as_deref().unwrap_or(transmit.contents);
        backpressure::send_to_udp(&*self.udp, &Transmit { contents, ..transmit.clone() })
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        #[cfg(feature = "server")]
        if let Some(pause) = self.pause.get() {
            std::task::ready!(pause.poll_resumed(context));
        }
        // TCP gets half of the buffers, so that neither path can starve the other.
        let half = buffers.len().div_ceil(2);
        let over_tcp = self.received.lock().fill(context, &mut buffers[..half], metas);
        let (buffers, metas) = (&mut buffers[over_tcp..], &mut metas[over_tcp..]);
        if buffers.is_empty() {
            return Poll::Ready(Ok(over_tcp));
        }
        let over_udp = match self.udp.poll_recv(context, buffers, metas) {
            Poll::Ready(Ok(count)) => count,
            other if over_tcp == 0 => return other,
            _ => 0,
        };
        for (meta, buffer) in metas.iter_mut().zip(buffers).take(over_udp) {
            let mut has_other_packets = false;
            for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
                match wire::parse_response(datagram) {
                    Some((probe, id)) => self.routes.on_probe_response(meta.addr, probe, id),
                    None => has_other_packets = true,
                }
            }
            if !has_other_packets {
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(over_tcp + over_udp))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        if backpressure::uses_tunnel() { 1 } else { self.udp.max_transmit_segments() }
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}

impl std::fmt::Debug for FallbackSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FallbackSocket").field("udp", &self.udp).finish_non_exhaustive()
    }
}

/// The reads, of up to 64 KiB each, that may wait for the endpoint.
const BATCHES_MAX: usize = 32;
