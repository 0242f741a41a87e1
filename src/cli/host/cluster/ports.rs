//! Finds free ports for a local cluster, and keeps them bound until the nodes start, so that a
//! cluster started concurrently picks different ones.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::cli::console::{Failure, Result};

/// A node's peer port is its client port plus this offset.
pub(super) const PEER_PORT_OFFSET: u16 = 100;
/// Default client port of the first node. It differs in unit tests, to avoid port conflicts.
pub(super) const BASE_PORT_DEFAULT: u16 = if cfg!(test) { 17_001 } else { 7001 };
/// Maximum number of nodes in a local cluster.
pub(super) const NODES_MAX: u16 = 7;
/// The lowest unprivileged port.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;
/// A node's HTTP port is its client port plus this offset.
const HTTP_PORT_OFFSET: u16 = 200;
/// The highest base port for which the last node's HTTP port is still valid.
pub(super) const BASE_PORT_MAX: u16 = u16::MAX - HTTP_PORT_OFFSET - NODES_MAX + 1;

/// A node's etcd port is its client port minus this offset, so that by default the first node uses
/// etcd's standard port 2379.
const ETCD_PORT_OFFSET: u16 = 7001 - 2379;

/// Bound sockets that reserve ports against other processes.
pub(super) type ReservedPorts = Vec<OwnedFd>;

/// A UDP or TCP address that a node listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listen {
    Udp(SocketAddr),
    Tcp(SocketAddr),
}

impl Listen {
    pub(super) fn port(self) -> u16 {
        match self {
            Listen::Udp(address) | Listen::Tcp(address) => address.port(),
        }
    }

    fn bind(self) -> io::Result<OwnedFd> {
        match self {
            Listen::Udp(address) => UdpSocket::bind(address).map(OwnedFd::from),
            Listen::Tcp(address) => TcpListener::bind(address).map(OwnedFd::from),
        }
    }
}

/// Derives a node's etcd address from its client address.
fn etcd_address(client: SocketAddr) -> SocketAddr {
    let port = client.port();
    let below = port.checked_sub(ETCD_PORT_OFFSET).filter(|below| *below >= UNPRIVILEGED_PORT_MIN);
    SocketAddr::new(client.ip(), below.unwrap_or(port.saturating_add(ETCD_PORT_OFFSET)))
}

/// Derives a node's HTTP address from its client address.
fn http_address(client: SocketAddr) -> SocketAddr {
    let port = client.port();
    let above = port.checked_add(HTTP_PORT_OFFSET);
    SocketAddr::new(client.ip(), above.unwrap_or_else(|| port - HTTP_PORT_OFFSET))
}

/// Derives a node's etcd address and HTTP address, in this order, from its client address.
pub(super) fn tcp_addresses_of(client_address: &str) -> Option<[String; 2]> {
    let client = client_address.parse().ok()?;
    Some([etcd_address(client), http_address(client)].map(|address| address.to_string()))
}

/// Returns all listen addresses of a node with these client and peer addresses.
pub(super) fn of_node(client: SocketAddr, peer: SocketAddr) -> [Listen; 4] {
    let etcd = etcd_address(client);
    let http = http_address(client);
    [Listen::Udp(client), Listen::Udp(peer), Listen::Tcp(etcd), Listen::Tcp(http)]
}

/// Returns the client address and peer address of the node with index `i`.
pub(super) fn addresses(base: u16, i: u16) -> [SocketAddr; 2] {
    [base + i, base + PEER_PORT_OFFSET + i].map(|port| (Ipv4Addr::LOCALHOST, port).into())
}

/// Binds all `addresses`, waiting until `deadline` for those in use. `hint` supplies the advice in
/// the error for a port that stays in use.
pub(super) fn reserve(
    addresses: &[Listen],
    deadline: Instant,
    hint: impl Fn() -> String,
) -> Result<ReservedPorts> {
    let mut reserved = ReservedPorts::new();
    for address in addresses {
        loop {
            match address.bind() {
                Ok(socket) => break reserved.push(socket),
                Err(source) if source.kind() != ErrorKind::AddrInUse => {
                    let port = address.port().to_string();
                    return Err(Failure::io("listen on port", Path::new(&port))(source));
                }
                Err(_) if Instant::now() >= deadline => {
                    return Err(in_use(address.port(), &hint()));
                }
                Err(_) => thread::sleep(Duration::from_millis(50)),
            }
        }
    }
    Ok(reserved)
}

/// The failure for a port that another process is using.
pub(super) fn in_use(port: u16, hint: &str) -> Failure {
    Failure::usage(format!("port {port} is in use: {hint}"))
}

/// Finds and reserves the lowest base port, starting at `from`, with free ports for `n` nodes.
pub(super) fn next_free(from: u16, n: u16) -> Option<(u16, ReservedPorts)> {
    (from..=BASE_PORT_MAX).find_map(|base| {
        let all = (0..n).flat_map(|i| {
            let [client, peer] = addresses(base, i);
            of_node(client, peer)
        });
        let reserved: Result<ReservedPorts, _> = all.map(Listen::bind).collect();
        Some((base, reserved.ok()?))
    })
}
