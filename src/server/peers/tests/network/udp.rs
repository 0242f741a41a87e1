//! Simulated UDP sockets, whose send buffers behave as in Linux.
//!
//! A datagram is charged to its socket until it has left the host. A datagram for an unresolved
//! host stays in a queue, which is discarded when the resolution fails.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::{Packet, Payload, State, Switch, host_of};
use crate::quic::network::ProbeSocket;
use crate::task::Boxed;

#[derive(Default)]
pub(super) struct Sockets {
    open: BTreeMap<SocketAddr, Socket>,
    ports_used: u16,
    /// The sockets and charges of the held datagrams, by their sending and receiving host.
    unresolved: BTreeMap<(usize, usize), VecDeque<(SocketAddr, u64)>>,
}

#[derive(Default)]
struct Socket {
    received: VecDeque<(SocketAddr, Vec<u8>)>,
    reader: Option<Waker>,
    charged_bytes: u64,
    /// Whether a send was refused, and no connection has waited for it yet.
    is_full: bool,
    writers: Vec<Waker>,
}

pub(super) enum Event {
    Departed { socket: SocketAddr, charge: u64 },
    ResolutionFailed { hosts: (usize, usize) },
}

impl Switch {
    /// Opens the socket of an endpoint.
    pub(crate) fn bind(&self, local: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(self.open(local))
    }

    pub(super) fn probe_socket(&self, ip: IpAddr, to: SocketAddr) -> Box<dyn ProbeSocket> {
        let port = {
            let ports_used = &mut self.state().udp.ports_used;
            *ports_used += 1;
            *ports_used
        };
        Box::new(Probe { handle: self.open((ip, port).into()), to })
    }

    fn open(&self, local: SocketAddr) -> Handle {
        self.state().udp.open.insert(local, Socket::default());
        Handle { switch: self.clone(), local }
    }
}

impl State {
    fn socket(&mut self, local: SocketAddr) -> &mut Socket {
        self.udp.open.get_mut(&local).unwrap()
    }

    fn send_datagram(&mut self, from: SocketAddr, to: SocketAddr, datagram: &[u8]) {
        if datagram.len() > DATAGRAM_BYTES_MAX {
            return;
        }
        let charge = datagram.len() as u64 + OVERHEAD_BYTES;
        self.socket(from).charged_bytes += charge;
        if self.hosts[host_of(to)].is_resolved {
            let at =
                self.transmit(Packet { from, to, payload: Payload::Datagram(datagram.into()) });
            self.schedule(at, super::Event::Udp(Event::Departed { socket: from, charge }));
        } else {
            self.hold(from, to, charge);
        }
    }

    fn hold(&mut self, from: SocketAddr, to: SocketAddr, charge: u64) {
        let hosts = (host_of(from), host_of(to));
        if !self.udp.unresolved.contains_key(&hosts) {
            let failure = super::Event::Udp(Event::ResolutionFailed { hosts });
            self.schedule(self.now + RESOLUTION_TIMEOUT, failure);
        }
        let queue = self.udp.unresolved.entry(hosts).or_default();
        queue.push_back((from, charge));
        if queue.iter().map(|(_, charge)| charge).sum::<u64>() > UNRESOLVED_BYTES_MAX {
            let (socket, charge) = queue.pop_front().unwrap();
            self.release(socket, charge);
        }
    }

    fn release(&mut self, local: SocketAddr, charge: u64) {
        let Some(socket) = self.udp.open.get_mut(&local) else { return };
        socket.charged_bytes -= charge;
        if self.is_writable(local) {
            self.socket(local).writers.drain(..).for_each(Waker::wake);
        }
    }

    fn is_writable(&mut self, local: SocketAddr) -> bool {
        2 * self.socket(local).charged_bytes <= self.hosts[host_of(local)].send_buffer_bytes
    }

    pub(super) fn on_udp_event(&mut self, event: Event) {
        match event {
            Event::Departed { socket, charge } => self.release(socket, charge),
            Event::ResolutionFailed { hosts } => {
                for (socket, charge) in self.udp.unresolved.remove(&hosts).unwrap() {
                    self.release(socket, charge);
                }
            }
        }
    }

    pub(super) fn on_datagram(&mut self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        if let Some(socket) = self.udp.open.get_mut(&to) {
            socket.received.push_back((from, datagram));
            socket.reader.take().into_iter().for_each(Waker::wake);
        }
    }
}

/// An open socket.
struct Handle {
    switch: Switch,
    local: SocketAddr,
}

impl Handle {
    fn poll_datagram(&self, context: &Context<'_>) -> Poll<(SocketAddr, Vec<u8>)> {
        let mut state = self.switch.state();
        let socket = state.socket(self.local);
        socket.reader = Some(context.waker().clone());
        socket.received.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let _closed = self.switch.state.lock().udp.open.remove(&self.local);
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.local.fmt(f)
    }
}

impl AsyncUdpSocket for Handle {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { handle: self, is_waiting: false })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut state = self.switch.state();
        let buffer_bytes = state.hosts[host_of(self.local)].send_buffer_bytes;
        let socket = state.socket(self.local);
        if socket.charged_bytes >= buffer_bytes {
            socket.is_full = true;
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let stride = transmit.segment_size.unwrap_or(transmit.contents.len());
        for datagram in transmit.contents.chunks(stride) {
            state.send_datagram(self.local, transmit.destination, datagram);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (addr, datagram) = ready!(self.poll_datagram(context));
        let len = datagram.len();
        buffers[0][..len].copy_from_slice(&datagram);
        metas[0] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: Some(self.local.ip()) };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn max_transmit_segments(&self) -> usize {
        10
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct Poller {
    handle: Arc<Handle>,
    is_waiting: bool,
}

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Poller { handle, is_waiting } = self.get_mut();
        let mut state = handle.switch.state();
        *is_waiting |= std::mem::take(&mut state.socket(handle.local).is_full);
        if *is_waiting && !state.is_writable(handle.local) {
            state.socket(handle.local).writers.push(context.waker().clone());
            return Poll::Pending;
        }
        *is_waiting = false;
        Poll::Ready(Ok(()))
    }
}

struct Probe {
    handle: Handle,
    to: SocketAddr,
}

impl ProbeSocket for Probe {
    fn send(&self, datagram: &[u8]) -> io::Result<()> {
        let mut state = self.handle.switch.state();
        if state.socket(self.handle.local).charged_bytes >= SEND_BUFFER_BYTES_MIN {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.send_datagram(self.handle.local, self.to, datagram);
        Ok(())
    }

    fn receive(&self) -> Boxed<'_, io::Result<()>> {
        Box::pin(poll_fn(|context| self.handle.poll_datagram(context).map(|_| Ok(()))))
    }
}

/// The payload of a packet with an MTU of 1500.
const DATAGRAM_BYTES_MAX: usize = 1472;
/// What the kernel charges for a datagram of about 1200 bytes, beyond its size.
const OVERHEAD_BYTES: u64 = 1104;
const SEND_BUFFER_BYTES_MIN: u64 = 4608;
/// The default of `net.ipv4.neigh.default.unres_qlen_bytes`.
const UNRESOLVED_BYTES_MAX: u64 = 212_992;
const RESOLUTION_TIMEOUT: Duration = Duration::from_secs(3);
