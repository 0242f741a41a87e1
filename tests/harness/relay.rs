//! A UDP relay between the nodes of a cluster that injects latency, packet loss and partitions.
//!
//! Each node is known to its peers by a relay address. A node sends from its own peer port, which
//! identifies it to the relay. Replies return through a socket that is dedicated to that pair of
//! nodes.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use crate::rng::Rng;

/// A running relay. Dropping it stops its threads.
pub struct Relay {
    state: Arc<State>,
    /// For each node, the relay port at which its peers reach it.
    pub front_ports: Vec<u16>,
    threads: Vec<JoinHandle<()>>,
}

struct State {
    /// The real peer port of each node.
    ports: Vec<u16>,
    /// Whether packets are dropped on each directed link, indexed as `cuts[from][to]`.
    cuts: Vec<Vec<AtomicBool>>,
    /// The packet loss rate, in percent.
    loss_percent: AtomicU64,
    /// For each node, the limit of the traffic to it.
    throttles: Vec<Mutex<Option<Throttle>>>,
    packets: AtomicU64,
    delay: Duration,
    stopped: AtomicBool,
}

impl Relay {
    /// Starts a relay between the nodes with the given peer ports. `delay` is the one-way latency.
    pub fn start(ports: &[u16], delay: Duration) -> Relay {
        Relay::start_at(&vec![0; ports.len()], ports, delay)
    }

    /// Like `start`, with a given front port for each node. Port 0 selects a free port.
    pub fn start_at(fronts: &[u16], ports: &[u16], delay: Duration) -> Relay {
        let n = ports.len();
        let cuts = (0..n).map(|_| (0..n).map(|_| AtomicBool::new(false)).collect()).collect();
        let stopped = AtomicBool::new(false);
        let (loss_percent, packets) = Default::default();
        let throttles = (0..n).map(|_| Mutex::default()).collect();
        let state = Arc::new(State {
            ports: ports.to_vec(),
            cuts,
            loss_percent,
            throttles,
            packets,
            delay,
            stopped,
        });
        let mut front_ports = Vec::new();
        let mut threads = Vec::new();
        for to in 0..n {
            let front = Arc::new(socket(fronts[to]));
            front_ports.push(front.local_addr().unwrap().port());
            let backs: Vec<_> = (0..n).map(|_| Arc::new(socket(0))).collect();
            let mut forward_links = Vec::new();
            for (from, back) in backs.iter().enumerate() {
                let (forward_link, thread) = new_link(&state, back, ports[to]);
                forward_links.push(forward_link);
                threads.extend(thread);
                let (return_link, thread) = new_link(&state, &front, ports[from]);
                threads.extend(thread);
                let state = Arc::clone(&state);
                let back = Arc::clone(back);
                threads.push(thread::spawn(move || {
                    state.forward(&back, |_| Some((to, from, &return_link)));
                }));
            }
            let state = Arc::clone(&state);
            threads.push(thread::spawn(move || {
                state.forward(&front, |port| {
                    let from = state.ports.iter().position(|&known| known == port)?;
                    Some((from, to, &forward_links[from]))
                });
            }));
        }
        Relay { state, front_ports, threads }
    }

    /// Partitions `node` from all other nodes in both directions, or heals that partition.
    pub fn isolate(&self, node: usize, cut: bool) {
        for other in 0..self.state.ports.len() {
            self.state.cuts[node][other].store(cut, Ordering::Relaxed);
            self.state.cuts[other][node].store(cut, Ordering::Relaxed);
        }
    }

    /// Cuts or restores the directed link from one node to another.
    pub fn cut(&self, from: usize, to: usize, cut: bool) {
        self.state.cuts[from][to].store(cut, Ordering::Relaxed);
    }

    /// Limits the traffic to `node`, or removes that limit. Excess packets are dropped.
    pub fn set_rate(&self, node: usize, bytes_per_second: Option<u32>) {
        let throttle = |bytes_per_second| Throttle { bytes_per_second, free_at: Instant::now() };
        *self.state.throttles[node].lock().unwrap() = bytes_per_second.map(throttle);
    }

    /// Sets the packet loss rate of all links, in percent.
    pub fn set_loss(&self, percent: u64) {
        self.state.loss_percent.store(percent, Ordering::Relaxed);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.state.stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl State {
    /// Forwards packets until shutdown. `route` maps a source port to sender, receiver and link.
    fn forward<'a>(
        &self,
        socket: &UdpSocket,
        route: impl Fn(u16) -> Option<(usize, usize, &'a Link)>,
    ) {
        let mut buffer = vec![0; 65_536];
        while !self.stopped.load(Ordering::Relaxed) {
            // The error is a read timeout or an ICMP "port unreachable".
            let Ok((len, source)) = socket.recv_from(&mut buffer) else { continue };
            let Some((from, to, link)) = route(source.port()) else { continue };
            let fits =
                || self.throttles[to].lock().unwrap().as_mut().is_none_or(|it| it.admit(len));
            if !self.cuts[from][to].load(Ordering::Relaxed) && !self.should_drop() && fits() {
                link.send(&buffer[..len]);
            }
        }
    }

    /// Decides pseudo-randomly whether to drop the next packet.
    fn should_drop(&self) -> bool {
        let number = self.packets.fetch_add(1, Ordering::Relaxed);
        Rng::new(number).below(100) < self.loss_percent.load(Ordering::Relaxed)
    }
}

/// A token bucket that holds 100 ms of traffic.
struct Throttle {
    bytes_per_second: u32,
    /// When the link will have sent all admitted packets.
    free_at: Instant,
}

impl Throttle {
    fn admit(&mut self, bytes: usize) -> bool {
        let now = Instant::now();
        let is_admitted = self.free_at <= now + Duration::from_millis(100);
        if is_admitted {
            let time = Duration::from_secs(bytes as u64) / self.bytes_per_second;
            self.free_at = self.free_at.max(now) + time;
        }
        is_admitted
    }
}

/// The earliest time at which a queued packet may be sent, and its bytes.
type QueuedPacket = (Instant, Vec<u8>);

/// A one-way link to a node, with a delay queue if the relay adds latency.
struct Link {
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    delay: Duration,
    queue: Option<SyncSender<QueuedPacket>>,
}

impl Link {
    fn send(&self, packet: &[u8]) {
        match &self.queue {
            None => drop(self.socket.send_to(packet, self.to)),
            // Drop the packet if the queue is full, as a router does.
            Some(queue) => drop(queue.try_send((Instant::now() + self.delay, packet.to_vec()))),
        }
    }
}

fn new_link(
    state: &Arc<State>,
    socket: &Arc<UdpSocket>,
    port: u16,
) -> (Link, Option<JoinHandle<()>>) {
    let socket = Arc::clone(socket);
    let to = local(port);
    let delay = state.delay;
    if delay.is_zero() {
        return (Link { socket, to, delay, queue: None }, None);
    }
    let (queue, receiver) = sync_channel(PACKETS_MAX);
    let out = Arc::clone(&socket);
    let thread = thread::spawn(move || send_delayed(&receiver, &out, to));
    (Link { socket, to, delay, queue: Some(queue) }, Some(thread))
}

fn send_delayed(receiver: &Receiver<QueuedPacket>, socket: &UdpSocket, to: SocketAddr) {
    while let Ok((due, packet)) = receiver.recv() {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let _ = socket.send_to(&packet, to);
    }
}

fn socket(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind(local(port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    // The kernel caps the size at `net.core.rmem_max`.
    sockopt::set_socket_recv_buffer_size(&socket, 8 << 20).unwrap();
    socket
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Maximum number of packets in flight on one link.
const PACKETS_MAX: usize = 16_384;
