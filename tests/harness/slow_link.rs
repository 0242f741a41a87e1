//! A proxy for UDP and TCP that acts as a client's slow link to the nodes of a cluster.
//!
//! All ports share one queue in each direction. A full queue drops datagrams, and pauses the
//! reading of TCP connections.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

/// The properties of a link, which are the same in both directions.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub bits_per_s: u64,
    /// The delay of a packet behind a full queue.
    pub queue: Duration,
    /// The round-trip time with empty queues.
    pub rtt: Duration,
    pub blocks_udp: bool,
}

impl Shape {
    pub const FAST: Shape = Shape {
        bits_per_s: 1_000_000_000,
        queue: Duration::from_secs(1),
        rtt: Duration::ZERO,
        blocks_udp: false,
    };
}

/// A running proxy. It has its own thread, because tests block while they run a command.
pub struct SlowLink {
    path: Path,
    _stop: oneshot::Sender<()>,
}

impl SlowLink {
    /// Forwards the first port of each pair to the second. The link is fast at first.
    pub fn start(ports: &[(u16, u16)]) -> SlowLink {
        let state = State { shape: Shape::FAST, busy_until: [Instant::now(); 2] };
        let path = Path(Arc::new(Mutex::new(state)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for &(front, back) in ports {
            let _context = runtime.enter();
            let udp = std::net::UdpSocket::bind(local(front)).unwrap();
            udp.set_nonblocking(true).unwrap();
            runtime.spawn(path.clone().serve_udp(UdpSocket::from_std(udp).unwrap(), local(back)));
            let tcp = std::net::TcpListener::bind(local(front)).unwrap();
            tcp.set_nonblocking(true).unwrap();
            runtime.spawn(path.clone().serve_tcp(TcpListener::from_std(tcp).unwrap(), local(back)));
        }
        let (stop, stopped) = oneshot::channel();
        thread::spawn(move || runtime.block_on(stopped));
        SlowLink { path, _stop: stop }
    }

    pub fn set(&self, shape: Shape) {
        self.path.0.lock().unwrap().shape = shape;
    }
}

#[derive(Clone)]
struct Path(Arc<Mutex<State>>);

struct State {
    shape: Shape,
    /// When the queue of each [`Direction`] will be empty.
    busy_until: [Instant; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    ToNode,
    ToClient,
}

/// A packet with the time at which it arrives.
type Packet = (Instant, Vec<u8>);

impl Path {
    fn shape(&self) -> Shape {
        self.0.lock().unwrap().shape
    }

    /// Queues a packet, unless the queue is full.
    fn enqueue(&self, direction: Direction, bytes: &[u8]) -> Option<Packet> {
        let State { shape, busy_until } = &mut *self.0.lock().unwrap();
        let busy_until = &mut busy_until[direction as usize];
        let now = Instant::now();
        if *busy_until > now + shape.queue {
            return None;
        }
        let bits = 8 * (bytes.len() + HEADER_BYTES) as u64;
        *busy_until = now.max(*busy_until) + Duration::from_secs(bits) / shape.bits_per_s as u32;
        Some((*busy_until + shape.rtt / 2, bytes.to_vec()))
    }

    /// Returns a function that sends datagrams from `socket` to `to` over the link.
    fn udp_sender(
        &self,
        direction: Direction,
        socket: Arc<UdpSocket>,
        to: SocketAddr,
    ) -> impl Fn(&[u8]) + use<> {
        let (sender, mut packets) = mpsc::unbounded_channel::<Packet>();
        tokio::spawn(async move {
            while let Some((arrival, bytes)) = packets.recv().await {
                sleep_until(arrival).await;
                let _ = socket.send_to(&bytes, to).await;
            }
        });
        let path = self.clone();
        move |bytes| {
            if bytes.len() <= PACKET_BYTES_MAX
                && !path.shape().blocks_udp
                && let Some(packet) = path.enqueue(direction, bytes)
            {
                let _ = sender.send(packet);
            }
        }
    }

    async fn serve_udp(self, front: UdpSocket, node: SocketAddr) {
        let front = Arc::new(front);
        let mut clients = BTreeMap::new();
        let mut buffer = [0; PACKET_BYTES_MAX + 1];
        while let Ok((len, client)) = front.recv_from(&mut buffer).await {
            if let Entry::Vacant(entry) = clients.entry(client) {
                let back = Arc::new(UdpSocket::bind(local(0)).await.unwrap());
                let to_node = self.udp_sender(Direction::ToNode, Arc::clone(&back), node);
                entry.insert(to_node);
                let to_client = self.udp_sender(Direction::ToClient, Arc::clone(&front), client);
                tokio::spawn(async move {
                    while let Ok(len) = back.recv(&mut buffer).await {
                        to_client(&buffer[..len]);
                    }
                });
            }
            clients[&client](&buffer[..len]);
        }
    }

    async fn serve_tcp(self, front: TcpListener, node: SocketAddr) {
        while let Ok((client, _)) = front.accept().await {
            tokio::spawn(self.clone().forward(client, node));
        }
    }

    async fn forward(self, mut front: TcpStream, node: SocketAddr) -> io::Result<()> {
        // The kernel has completed the TCP handshake without its round trip.
        sleep(self.shape().rtt).await;
        let mut back = TcpStream::connect(node).await?;
        front.set_nodelay(true)?;
        back.set_nodelay(true)?;
        let (from_client, to_client) = front.split();
        let (from_node, to_node) = back.split();
        let requests = self.copy(Direction::ToNode, from_client, to_node);
        let responses = self.copy(Direction::ToClient, from_node, to_client);
        tokio::try_join!(requests, responses).map(drop)
    }

    async fn copy(
        &self,
        direction: Direction,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
    ) -> io::Result<()> {
        let (sender, mut packets) = mpsc::unbounded_channel();
        let read = async move {
            let mut buffer = [0; PACKET_BYTES_MAX];
            while let Ok(len @ 1..) = from.read(&mut buffer).await {
                let packet = loop {
                    match self.enqueue(direction, &buffer[..len]) {
                        Some(packet) => break packet,
                        None => sleep(Duration::from_millis(5)).await,
                    }
                };
                let _ = sender.send(packet);
            }
            Ok(())
        };
        let write = async {
            while let Some((arrival, bytes)) = packets.recv().await {
                sleep_until(arrival).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(read, write).map(drop)
    }
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// The payload and the headers of an Ethernet packet.
const PACKET_BYTES_MAX: usize = 1452;
const HEADER_BYTES: usize = 48;
