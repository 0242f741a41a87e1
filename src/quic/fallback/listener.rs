//! Accepts the TCP connections of a listening endpoint.
//!
//! A TCP connection is *trusted* while it carries an authenticated QUIC connection, so the port's
//! connection limit bounds the trusted ones. The untrusted ones are limited in number and in time
//! here, and in memory by [`Tunnel`]. Closing one is harmless, because its dialer connects again.
//! Both kinds are also limited by the [`DescriptorBudget`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Once};
use std::time::Duration;

use quinn::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::wire;
use crate::lock::Mutex;
use crate::proto::PROBE_ALPN;
use crate::quic::network::{BoxedStream, Listener, Network};
use crate::quic::tunnel::{Batch, Tunnel};
use crate::quic::{Descriptor, DescriptorBudget};
use crate::task;

/// The TCP port of an endpoint.
pub(crate) struct TcpPort {
    local: SocketAddr,
    network: Arc<dyn Network>,
    received: mpsc::Sender<Batch>,
    opened: Once,
    is_listening: watch::Sender<bool>,
    /// The TCP connections by their tags.
    streams: Mutex<BTreeMap<u32, Stream>>,
    /// The authenticated QUIC connections, on either path, by their stable IDs.
    authenticated: Mutex<BTreeMap<usize, Connection>>,
    tls_handler: Mutex<Option<mpsc::Sender<std::net::TcpStream>>>,
    http_handler: Mutex<Option<mpsc::Sender<std::net::TcpStream>>>,
    /// When a TLS connection without a handler was last logged.
    tls_logged: Mutex<Option<Instant>>,
}

struct Stream {
    ip: IpAddr,
    /// `None` until the greeting has arrived.
    tunnel: Option<Arc<Tunnel>>,
    untrusted_since: Option<Instant>,
    /// Dropping this sender closes the connection.
    _close: oneshot::Sender<()>,
    /// Completes once the socket is closed.
    released: oneshot::Receiver<()>,
}

/// Keeps the TCP connection of a QUIC connection trusted, until it is dropped.
pub(crate) struct Authenticated {
    port: Arc<TcpPort>,
    id: usize,
}

/// Whether the remote address of an accepted connection is a TCP connection.
pub(crate) fn is_tcp(addr: SocketAddr) -> bool {
    tag_of(addr) != 0
}

/// The address of a TCP connection has a unique tag as its IPv6 flow information, which is 0 for
/// UDP senders.
fn tag_of(addr: SocketAddr) -> u32 {
    match addr {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(addr) => addr.flowinfo(),
    }
}

impl TcpPort {
    pub(super) fn new(
        local: SocketAddr,
        network: Arc<dyn Network>,
        received: mpsc::Sender<Batch>,
    ) -> TcpPort {
        TcpPort {
            local,
            network,
            received,
            opened: Once::new(),
            is_listening: watch::Sender::new(false),
            streams: Mutex::default(),
            tls_logged: Mutex::default(),
            authenticated: Mutex::default(),
            tls_handler: Mutex::default(),
            http_handler: Mutex::default(),
        }
    }

    /// Listens until the socket is dropped. If the port is unavailable, only UDP is served.
    pub(super) fn open(self: &Arc<Self>) {
        self.opened.call_once(|| {
            let (port, bound) = (Arc::clone(self), self.network.listen(self.local));
            task::spawn(async move {
                tokio::select! {
                    () = port.listen(bound) => {}
                    () = port.received.closed() => {}
                }
                port.streams.lock().clear();
            });
        });
    }

    /// Completes once the port is bound, which may be never.
    pub(crate) async fn wait_until_listening(&self) {
        // Cannot fail, because `self` owns the channel's sender.
        let _ = self.is_listening.subscribe().wait_for(|it| *it).await;
    }

    pub(crate) fn on_authenticated(self: &Arc<Self>, connection: &Connection) -> Authenticated {
        let (id, tag) = (connection.stable_id(), tag_of(connection.remote_address()));
        self.authenticated.lock().insert(id, connection.clone());
        if let Some(stream) = self.streams.lock().get_mut(&tag) {
            stream.set_trusted(true);
        }
        Authenticated { port: Arc::clone(self), id }
    }

    /// Returns the connections that start with a TLS handshake, which are otherwise closed.
    pub(crate) fn tls_connections(&self) -> mpsc::Receiver<std::net::TcpStream> {
        let (sender, receiver) = mpsc::channel(1);
        *self.tls_handler.lock() = Some(sender);
        receiver
    }

    /// Returns the connections that start with an HTTP `GET`, which are otherwise closed.
    pub(crate) fn http_connections(&self) -> mpsc::Receiver<std::net::TcpStream> {
        let (sender, receiver) = mpsc::channel(1);
        *self.http_handler.lock() = Some(sender);
        receiver
    }

    /// The tunnel of the TCP connection with this remote address, unless it is closed.
    pub(super) fn tunnel(&self, addr: SocketAddr) -> Option<Arc<Tunnel>> {
        self.streams.lock().get(&tag_of(addr))?.tunnel.clone()
    }

    async fn listen(self: &Arc<Self>, mut bound: io::Result<Box<dyn Listener>>) {
        // The previous endpoint at this address may still be closing.
        let deadline = Instant::now() + BIND_TIMEOUT;
        while bound.is_err() && Instant::now() < deadline {
            sleep(RETRY_DELAY).await;
            bound = self.network.listen(self.local);
        }
        match bound {
            Ok(listener) => self.accept(listener).await,
            Err(error) => tracing::warn!(
                "cannot listen on TCP address {}: {error}. This port serves only UDP, and accepts \
                 no join tokens",
                self.local
            ),
        }
    }

    async fn accept(self: &Arc<Self>, listener: Box<dyn Listener>) {
        self.is_listening.send_replace(true);
        let mut next_review = Instant::now();
        for tag in (1..=u32::MAX).cycle() {
            let has_streams = !self.streams.lock().is_empty();
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => {
                        if self.make_space().await {
                            self.admit(stream, from, tag);
                        }
                        next_review = next_review.min(Instant::now() + AGE_BEFORE_EVICTION);
                    }
                    // The process may have run out of file descriptors.
                    Err(_) => sleep(RETRY_DELAY).await,
                },
                () = sleep_until(next_review), if has_streams => {
                    next_review = Instant::now() + self.review();
                }
            }
        }
    }

    /// Follows migrations, and closes the connections that have been untrusted for too long.
    /// Returns the time until the next review.
    fn review(&self) -> Duration {
        // quinn locks a connection while it sends, so `streams` must not be locked yet.
        let used: BTreeSet<u32> =
            self.authenticated.lock().values().map(|it| tag_of(it.remote_address())).collect();
        let mut streams = self.streams.lock();
        streams.retain(|tag, stream| {
            stream.set_trusted(used.contains(tag));
            stream.untrusted_since.is_none_or(|since| since.elapsed() < UNTRUSTED_TIMEOUT)
        });
        // A migration follows soon after its TCP connection. Older untrusted connections are mostly
        // the idle ones with which peers detect the exit of this process.
        let newest = streams.values().filter_map(|stream| stream.untrusted_since).max();
        let age = newest.map_or(REVIEW_INTERVAL, |since| since.elapsed());
        age.clamp(AGE_BEFORE_EVICTION, REVIEW_INTERVAL)
    }

    /// Evicts a connection if the port is full. Returns false if all connections are trusted.
    async fn make_space(&self) -> bool {
        while self.is_full() {
            let Some((tag, since)) = self.next_to_evict() else { return false };
            if since.elapsed() >= AGE_BEFORE_EVICTION {
                let released = self.streams.lock().remove(&tag).map(|stream| stream.released);
                if let Some(released) = released {
                    let _ = released.await;
                }
            } else {
                sleep_until(since + AGE_BEFORE_EVICTION).await;
            }
        }
        true
    }

    fn is_full(&self) -> bool {
        let descriptors = DescriptorBudget::current();
        let streams = self.streams.lock();
        let untrusted = streams.values().filter(|it| it.untrusted_since.is_some()).count();
        untrusted >= UNTRUSTED_MAX.min(descriptors.unauthenticated_max())
            || streams.len() >= DescriptorBudget::TUNNELS_MIN && descriptors.is_exhausted()
    }

    /// The oldest untrusted connection of the address that has the most.
    fn next_to_evict(&self) -> Option<(u32, Instant)> {
        let streams = self.streams.lock();
        let untrusted =
            streams.iter().filter_map(|(&tag, it)| Some((it.ip, tag, it.untrusted_since?)));
        let untrusted: Vec<_> = untrusted.collect();
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        untrusted.iter().for_each(|(ip, ..)| *counts.entry(*ip).or_default() += 1);
        let chosen =
            untrusted.into_iter().min_by_key(|(ip, _, since)| (Reverse(counts[ip]), *since));
        chosen.map(|(_, tag, since)| (tag, since))
    }

    fn admit(self: &Arc<Self>, stream: BoxedStream, ip: IpAddr, tag: u32) {
        let (close, closed) = oneshot::channel();
        let (release, released) = oneshot::channel();
        let descriptor = Descriptor::track();
        let state = Stream {
            ip: address_group(ip),
            tunnel: None,
            untrusted_since: Some(Instant::now()),
            _close: close,
            released,
        };
        self.streams.lock().insert(tag, state);
        let port = Arc::clone(self);
        task::spawn(async move {
            tokio::select! {
                served = port.serve(stream, ip, tag) => if let Err(error) = served {
                    // Port scanners, TCP health checks and etcd members are expected.
                    tracing::debug!("closed a TCP connection from {ip}: {error}");
                },
                _ = closed => {}
            }
            port.streams.lock().remove(&tag);
            drop((descriptor, release));
        });
    }

    fn log_unexpected_tls(&self, ip: IpAddr) {
        let mut logged = self.tls_logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::info!(
                "closed an HTTPS connection from {} to {}: this port serves only QUIC, and the \
                 sender may be an etcd member",
                ip.to_canonical(),
                self.local
            );
        }
    }

    async fn serve(&self, mut stream: BoxedStream, ip: IpAddr, tag: u32) -> io::Result<()> {
        let first = stream.peek().await?;
        let handler = match first {
            TLS_HANDSHAKE => self.tls_handler.lock().clone(),
            b'G' => self.http_handler.lock().clone(),
            _ => None,
        };
        if let Some(handler) = handler {
            // The connection stays untrusted while it waits, and is closed without a receiver.
            let _ = handler.send(stream.into_std()?).await;
            return Ok(());
        }
        if first == TLS_HANDSHAKE {
            // A TLS record has a type, a version and a length (RFC 8446, 5.1).
            stream.read_exact(&mut [0; 3]).await?;
            let (bytes, mut hello) = (stream.read_u16().await?, Vec::new());
            stream.take(bytes.into()).read_to_end(&mut hello).await?;
            if !hello.windows(PROBE_ALPN.len()).any(|it| it == PROBE_ALPN) {
                self.log_unexpected_tls(ip);
            }
            return Ok(());
        }
        wire::read_greeting(&mut stream).await?;
        // With the dialer's UDP port, its address looks the same on both paths.
        let udp_port = stream.read_u16().await?;
        let ip = match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let remote = SocketAddrV6::new(ip, udp_port, tag, 0).into();
        let tunnel = Tunnel::untrusted(remote, Some(stream.configure()?));
        if let Some(state) = self.streams.lock().get_mut(&tag) {
            state.tunnel = Some(Arc::clone(&tunnel));
        }
        stream.write_all(wire::GREETING).await?;
        tunnel.pump(stream, self.received.clone()).await
    }
}

impl Stream {
    fn set_trusted(&mut self, is_trusted: bool) {
        let since = self.untrusted_since;
        self.untrusted_since = (!is_trusted).then(|| since.unwrap_or_else(Instant::now));
        self.tunnel.iter().for_each(|tunnel| tunnel.set_trusted(is_trusted));
    }
}

impl Drop for Authenticated {
    fn drop(&mut self) {
        self.port.authenticated.lock().remove(&self.id);
    }
}

/// The address under which handshakes are counted. IPv6 addresses are grouped by /64 prefix,
/// because one host typically controls the whole prefix.
pub(crate) fn address_group(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let mut octets = address.octets();
            octets[8..].fill(0);
            octets.into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

const UNTRUSTED_MAX: usize = 128;
/// Twice the time that a QUIC handshake may take.
const UNTRUSTED_TIMEOUT: Duration = Duration::from_secs(10);
/// Lets a burst of clients complete their handshakes, instead of evicting each other.
const AGE_BEFORE_EVICTION: Duration = Duration::from_millis(100);
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const BIND_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The content type of the first TLS record (RFC 8446, 5.1).
const TLS_HANDSHAKE: u8 = 22;
