//! Tests of the choice between UDP and TCP, through a proxy that drops some datagrams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::*;
use crate::quic::fallback::{PathMonitor, listen_tcp, routes};

#[derive(Clone, Copy, PartialEq)]
enum To {
    Listener,
    Dialer,
}

/// Whether to drop a datagram.
type Rule = fn(To, &[u8]) -> bool;

const OPEN: Rule = |_, _| false;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A monitored connection to an echo server behind the proxy.
struct Path {
    endpoint: Endpoint,
    connection: Connection,
    rule: watch::Sender<Rule>,
}

impl Path {
    async fn connect(rule: Rule) -> Path {
        Path::with_delay(rule, Duration::ZERO).await
    }

    async fn with_delay(rule: Rule, delay: Duration) -> Path {
        let cluster = Cluster::new();
        let (rule, rules) = watch::channel(rule);
        let server = start_echo(&cluster.credentials("n1"), &Arc::default()).await;
        Path::dial(&cluster, start_proxy(server, rules, delay).await, rule).await
    }

    async fn dial(cluster: &Cluster, addr: SocketAddr, rule: watch::Sender<Rule>) -> Path {
        let (endpoint, credentials) = (client_endpoint().unwrap(), cluster.credentials("alice"));
        let connection = dial(&endpoint, addr, "n1", &credentials, PortKind::Client).await.unwrap();
        let mut monitor = PathMonitor::new(routes(&endpoint), &connection);
        tokio::spawn(async move { monitor.run().await });
        let path = Path { endpoint, connection, rule };
        path.echo(1).await;
        path
    }

    async fn echo(&self, bytes: usize) {
        let (mut send, mut receive) = self.connection.open_bi().await.unwrap();
        send.write_all(&vec![7; bytes]).await.unwrap();
        send.finish().unwrap();
        let echoed = timeout(WAIT_TIMEOUT, receive.read_to_end(bytes)).await;
        assert_eq!(echoed.unwrap().unwrap().len(), bytes);
    }

    fn uses_tcp(&self) -> bool {
        crate::quic::fallback::uses_tcp(&self.endpoint, &self.connection)
    }

    async fn return_to_udp(&self) {
        self.rule.send_replace(OPEN);
        self.use_until(|| !self.uses_tcp()).await;
        self.echo(4000).await;
    }

    async fn use_until(&self, condition: impl Fn() -> bool) {
        let used = async {
            while !condition() {
                self.echo(1).await;
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(WAIT_TIMEOUT, used).await.unwrap();
    }
}

/// `dropped` counts the handshake packets that exceed the server's limits.
async fn start_echo(credentials: &Credentials, dropped: &Arc<AtomicU64>) -> SocketAddr {
    let (endpoint, port) = loop {
        let opened =
            server_endpoint(PortKind::Client, loopback(), credentials, Some([7; 32]), dropped);
        let endpoint = opened.unwrap();
        let port = listen_tcp(&endpoint).unwrap();
        // The TCP port with this number may be in use.
        if timeout(Duration::from_millis(100), port.wait_until_listening()).await.is_ok() {
            break (endpoint, port);
        }
    };
    let addr = endpoint.local_addr().unwrap();
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let port = Arc::clone(&port);
            tokio::spawn(async move {
                let Ok(connection) = incoming.await else { return };
                let _authenticated = port.on_authenticated(&connection);
                while let Ok((mut send, mut receive)) = connection.accept_bi().await {
                    let _ = tokio::io::copy(&mut receive, &mut send).await;
                }
            });
        }
    });
    addr
}

/// Delays each datagram by `delay`, and the start of a TCP connection by two round trips.
async fn start_proxy(
    server: SocketAddr,
    rule: watch::Receiver<Rule>,
    delay: Duration,
) -> SocketAddr {
    let (udp, tcp) = loop {
        let tcp = TcpListener::bind(loopback()).await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (Arc::new(udp), tcp);
        }
    };
    let addr = udp.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut buffer, mut dialer) = (vec![0; 8192], None);
        while let Ok((bytes, from)) = udp.recv_from(&mut buffer).await {
            // A dial also sends one byte from another socket.
            if bytes == 1 {
                continue;
            }
            let dialer = *dialer.get_or_insert(from);
            let (to, addr) =
                if from == server { (To::Dialer, dialer) } else { (To::Listener, server) };
            let is_dropped = rule.borrow()(to, &buffer[..bytes]);
            if !is_dropped {
                let (udp, datagram) = (Arc::clone(&udp), buffer[..bytes].to_vec());
                tokio::spawn(async move {
                    sleep(delay).await;
                    udp.send_to(&datagram, addr).await
                });
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut front, _)) = tcp.accept().await {
            sleep(4 * delay).await;
            let mut back = TcpStream::connect(server).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut front, &mut back).await });
        }
    });
    addr
}

fn is_handshake(datagram: &[u8]) -> bool {
    matches!(datagram, [0x80..=0xff, 0, 0, 0, 1, ..])
}

fn is_probe(datagram: &[u8]) -> bool {
    datagram.windows(9).take(20).any(|bytes| bytes == b"quicraft?")
}

#[tokio::test]
async fn a_connection_uses_tcp_while_large_datagrams_are_dropped_in_either_direction() {
    let test = async |rule: Rule| {
        let path = Path::connect(OPEN).await;
        path.rule.send_replace(rule);
        path.echo(4000).await;
        assert!(path.uses_tcp());
        path.return_to_udp().await;
    };
    tokio::join!(
        test(|to, datagram| to == To::Listener && datagram.len() > 548),
        test(|to, datagram| to == To::Dialer && datagram.len() > 1172),
    );
}

#[tokio::test]
async fn a_connection_stays_on_tcp_while_handshakes_are_dropped() {
    static PROBES: AtomicUsize = AtomicUsize::new(0);
    let path = Path::connect(|_, datagram| is_handshake(datagram)).await;
    path.rule.send_replace(|_, datagram| {
        PROBES.fetch_add(is_handshake(datagram).into(), Ordering::Relaxed);
        is_handshake(datagram)
    });
    path.use_until(|| !path.uses_tcp() || PROBES.load(Ordering::Relaxed) > 3).await;
    assert!(path.uses_tcp());
    path.return_to_udp().await;
}

#[tokio::test]
async fn probes_that_pass_do_not_keep_stalled_traffic_on_udp() {
    let only_probes: Rule = |_, datagram| !is_probe(datagram);
    let handshake = async { assert!(Path::connect(only_probes).await.uses_tcp()) };
    let data = async {
        let path = Path::connect(OPEN).await;
        path.rule.send_replace(only_probes);
        path.echo(4000).await;
        assert!(path.uses_tcp());
    };
    tokio::join!(handshake, data);
}

#[tokio::test]
async fn a_slow_path_that_loses_most_probes_stays_on_udp() {
    static PROBES: AtomicUsize = AtomicUsize::new(1);
    let path = Path::with_delay(OPEN, Duration::from_millis(100)).await;
    path.rule.send_replace(|to, datagram| {
        to == To::Listener
            && is_probe(datagram)
            && !PROBES.fetch_add(1, Ordering::Relaxed).is_multiple_of(8)
    });
    path.use_until(|| {
        assert!(!path.uses_tcp());
        routes(&path.endpoint)
            .unwrap()
            .test(path.connection.remote_address(), path.connection.rtt());
        PROBES.load(Ordering::Relaxed) > 48
    })
    .await;
}

/// Sends more Initial packets than the server can process, and slows down the shared runtime as
/// their handshakes would.
async fn crowd(server: SocketAddr) {
    let socket = std::net::UdpSocket::bind(loopback()).unwrap();
    let mut initial = vec![0xc0, 0, 0, 0, 1, 20];
    initial.resize(1200, 1);
    loop {
        for _ in 0..16 {
            socket.send_to(&initial, server).unwrap();
        }
        std::thread::sleep(Duration::from_millis(4));
        yield_now().await;
    }
}

#[tokio::test]
async fn an_established_connection_stays_on_udp_in_a_crowd_of_handshakes() {
    let (cluster, dropped) = (Cluster::new(), Arc::default());
    let server = start_echo(&cluster.credentials("n1"), &dropped).await;
    let path = Path::dial(&cluster, server, watch::Sender::new(OPEN)).await;
    path.return_to_udp().await;
    tokio::spawn(crowd(server));
    path.use_until(|| dropped.load(Ordering::Relaxed) > 0).await;

    let routes = routes(&path.endpoint).unwrap();
    for _ in 0..20 {
        routes.test(server, path.connection.rtt());
        path.echo(1).await;
        assert!(!path.uses_tcp());
    }
}
