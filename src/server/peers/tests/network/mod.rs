//! A simulated network of hosts on one switch, in the time of a paused tokio runtime.
//!
//! A packet passes the uplink of its sender, and then the downlink of its receiver. The hosts have
//! loopback addresses, but no real socket is opened.

pub(super) mod link;
mod tcp;
mod udp;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use harness::rng::Rng;
use tokio::time::{Instant, sleep};

use self::link::Link;
use crate::lock::Mutex;
use crate::quic::network::{BoxedStream, Listener, Network, ProbeSocket};
use crate::task::Boxed;

/// A handle to the network.
#[derive(Clone)]
pub(super) struct Switch {
    started: Instant,
    state: Arc<Mutex<State>>,
}

pub(super) struct State {
    pub(super) hosts: Vec<Host>,
    /// A hash of the times and sizes of all packets.
    pub(super) trace: u64,
    now: Duration,
    rng: Rng,
    /// The pending events by their time, and by the order in which they were scheduled.
    events: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
    udp: udp::Sockets,
    tcp: tcp::Sockets,
}

pub(super) struct Host {
    pub(super) uplink: Link,
    pub(super) downlink: Link,
    pub(super) is_connected: bool,
    /// Whether the other hosts know its hardware address. Otherwise they hold its datagrams.
    pub(super) is_resolved: bool,
    pub(super) firewall: Firewall,
    /// The send buffer of an endpoint's socket.
    pub(super) send_buffer_bytes: u64,
}

/// The incoming packets that a host drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Firewall {
    Open,
    NoUdp,
    /// Drops TCP, and datagrams between two different ports.
    OnlyPeerPort,
    /// Drops what does not belong to an established connection.
    NoHandshakes,
}

struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    payload: Payload,
}

enum Payload {
    Datagram(Vec<u8>),
    Segment(tcp::Segment),
}

enum Event {
    AtSwitch(Packet),
    Arrived(Packet),
    Udp(udp::Event),
    Tcp(tcp::Event),
}

pub(super) fn ip_of(host: usize) -> IpAddr {
    Ipv4Addr::new(127, 0, 7, host as u8 + 1).into()
}

fn host_of(addr: SocketAddr) -> usize {
    let IpAddr::V4(ip) = addr.ip().to_canonical() else { panic!("{addr} is not simulated") };
    usize::from(ip.octets()[3]) - 1
}

impl Switch {
    pub(super) fn start(hosts: usize, seed: u64) -> Switch {
        let host = |_| Host {
            uplink: Link::new(),
            downlink: Link::new(),
            is_connected: true,
            is_resolved: true,
            firewall: Firewall::Open,
            send_buffer_bytes: 8 << 20,
        };
        let state = State {
            hosts: (0..hosts).map(host).collect(),
            trace: 0,
            now: Duration::ZERO,
            rng: Rng::new(seed),
            events: BTreeMap::new(),
            scheduled: 0,
            udp: udp::Sockets::default(),
            tcp: tcp::Sockets::default(),
        };
        let switch = Switch { started: Instant::now(), state: Arc::new(Mutex::new(state)) };
        let running = switch.clone();
        tokio::spawn(async move {
            loop {
                sleep(Duration::from_millis(1)).await;
                drop(running.state());
            }
        });
        switch
    }

    /// The state after all events up to the current time.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        let (mut state, now) = (self.state.lock(), self.started.elapsed());
        while let Some(next) = state.events.first_entry().filter(|next| next.key().0 <= now) {
            let ((at, _), event) = next.remove_entry();
            state.now = at;
            state.on_event(event);
        }
        state.now = now;
        state
    }

    pub(super) fn network(&self, host: usize) -> Arc<dyn Network> {
        Arc::new(HostNetwork { switch: self.clone(), ip: ip_of(host) })
    }
}

impl State {
    fn schedule(&mut self, at: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::AtSwitch(packet) => self.forward(packet),
            Event::Arrived(Packet { from, to, payload: Payload::Datagram(datagram) }) => {
                self.on_datagram(from, to, datagram);
            }
            Event::Arrived(Packet { payload: Payload::Segment(segment), .. }) => {
                self.on_segment(segment);
            }
            Event::Udp(event) => self.on_udp_event(event),
            Event::Tcp(event) => self.on_tcp_event(event),
        }
    }

    /// Puts a packet on its sender's uplink. Returns when it leaves the host.
    fn transmit(&mut self, packet: Packet) -> Duration {
        let bytes = packet.bytes();
        self.trace = (self.trace ^ bytes ^ self.now.as_nanos() as u64).wrapping_mul(FNV_PRIME);
        let uplink = &mut self.hosts[host_of(packet.from)].uplink;
        let transmission = uplink.transmit(self.now, bytes, &mut self.rng);
        match transmission.arrives_at {
            Some(at) => self.schedule(at, Event::AtSwitch(packet)),
            None => self.on_lost(packet),
        }
        transmission.leaves_at
    }

    fn forward(&mut self, packet: Packet) {
        let receiver = host_of(packet.to);
        let is_allowed = self.is_connected(packet.from, packet.to)
            && self.hosts[receiver].firewall.allows(&packet);
        if !is_allowed {
            return self.on_lost(packet);
        }
        let downlink = &mut self.hosts[receiver].downlink;
        match downlink.transmit(self.now, packet.bytes(), &mut self.rng).arrives_at {
            Some(at) => self.schedule(at, Event::Arrived(packet)),
            None => self.on_lost(packet),
        }
    }

    fn on_lost(&mut self, packet: Packet) {
        if let Payload::Segment(segment) = packet.payload {
            self.on_segment_lost(segment);
        }
    }

    fn is_connected(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.hosts[host_of(from)].is_connected && self.hosts[host_of(to)].is_connected
    }

    fn latency(&self, from: SocketAddr, to: SocketAddr) -> Duration {
        self.hosts[host_of(from)].uplink.latency(self.now)
            + self.hosts[host_of(to)].downlink.latency(self.now)
    }
}

impl Packet {
    /// The size with the headers.
    fn bytes(&self) -> u64 {
        match &self.payload {
            Payload::Datagram(datagram) => datagram.len() as u64 + 28,
            Payload::Segment(segment) => segment.data.len() as u64 + 52,
        }
    }
}

impl Firewall {
    fn allows(self, packet: &Packet) -> bool {
        match (self, &packet.payload) {
            (Firewall::Open, _) | (Firewall::NoUdp, Payload::Segment(_)) => true,
            (Firewall::NoUdp, _) | (Firewall::OnlyPeerPort, Payload::Segment(_)) => false,
            (Firewall::OnlyPeerPort, _) => packet.from.port() == packet.to.port(),
            (Firewall::NoHandshakes, Payload::Segment(_)) => true,
            (Firewall::NoHandshakes, Payload::Datagram(datagram)) => datagram[0] & LONG_HEADER == 0,
        }
    }

    fn allows_new_tcp(self) -> bool {
        matches!(self, Firewall::Open | Firewall::NoUdp)
    }
}

/// The network as one host sees it.
struct HostNetwork {
    switch: Switch,
    ip: IpAddr,
}

impl Network for HostNetwork {
    fn probe_socket(&self, _: IpAddr, addr: SocketAddr) -> io::Result<Box<dyn ProbeSocket>> {
        Ok(self.switch.probe_socket(self.ip, addr))
    }

    fn connect(&self, _: SocketAddr, addr: SocketAddr) -> Boxed<'_, io::Result<BoxedStream>> {
        Box::pin(self.switch.connect(self.ip, addr))
    }

    fn listen(&self, local: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(self.switch.listen(local))
    }
}

const FNV_PRIME: u64 = 0x100_0000_01b3;
/// The first bit of a QUIC packet (RFC 9000, 17.2).
const LONG_HEADER: u8 = 0x80;
