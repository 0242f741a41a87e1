//! Tests the paths between a joining node and the members, over UDP or TCP. It needs no
//! certificate, so it can run before a join token is redeemed.
//!
//! - Outbound: a member responds to a UDP probe, or to the greeting on a TCP connection.
//! - Inbound: a member sends a nonce to the joining node's advertised address
//!   ([`DialBack`](super::dial_back::DialBack)).

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, UdpSocket, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::quic;
use crate::quic::fallback::wire;
use crate::quic::network;
use crate::random;
use crate::server::Error;

/// The sockets that send and receive probes.
pub struct PathProbe {
    socket: UdpSocket,
    /// `None` if the TCP port is unavailable or not needed.
    listener: Option<TcpListener>,
    local: SocketAddr,
    /// The nonce that [`PathProbe::receives_nonce`] expects.
    pub nonce: u64,
}

/// Why a probe failed.
#[derive(Debug)]
pub struct PathError {
    /// The address and the cause, for the operator.
    pub why: String,
    /// Whether a retry cannot succeed.
    pub is_permanent: bool,
}

impl PathProbe {
    /// Binds the address from which the node will dial its peers.
    ///
    /// # Errors
    /// If the address is in use or is not assigned to this machine.
    pub fn open(local: SocketAddr) -> Result<PathProbe, Error> {
        let socket = quic::bind(local, false)?;
        let socket = socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket));
        let socket = socket.map_err(|source| quic::Error::Bind { addr: local, source })?;
        let listener = (local.port() != 0).then(|| network::listen(local).ok()).flatten();
        Ok(PathProbe { socket, listener, local, nonce: random::number() })
    }

    /// Binds an ephemeral port, as a client does.
    ///
    /// # Errors
    /// If no socket can be opened.
    pub fn ephemeral() -> Result<PathProbe, Error> {
        PathProbe::open((Ipv6Addr::UNSPECIFIED, 0).into())
            .or_else(|_| PathProbe::open((Ipv4Addr::UNSPECIFIED, 0).into()))
    }

    /// Whether the nonce has arrived, or arrives shortly. Call this before [`PathProbe::reach`],
    /// which discards it.
    pub async fn receives_nonce(&self) -> bool {
        tokio::select! {
            has_arrived = self.receives(self.nonce) => has_arrived,
            Some(()) = self.receives_nonce_over_tcp() => true,
        }
    }

    async fn receives_nonce_over_tcp(&self) -> Option<()> {
        let listener = self.listener.as_ref()?;
        let mut reads = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if reads.len() < CONNECTIONS_MAX => {
                    let (mut stream, _) = accepted.ok()?;
                    reads.spawn(async move {
                        wire::read_greeting(&mut stream).await?;
                        stream.read_u64_le().await
                    });
                }
                Some(read) = reads.join_next() => {
                    if matches!(read, Ok(Ok(nonce)) if nonce == self.nonce) {
                        return Some(());
                    }
                }
            }
        }
    }

    /// Checks that a QUIC endpoint responds at one of the addresses, each a `HOST:PORT`.
    ///
    /// # Errors
    /// Why the first address failed.
    pub async fn reach(&self, first: &str, other: Option<&str>) -> Result<(), PathError> {
        let Err(error) = self.reach_one(first).await else { return Ok(()) };
        match other {
            Some(other) if self.reach_one(other).await.is_ok() => Ok(()),
            Some(_) | None => Err(error),
        }
    }

    async fn reach_one(&self, address: &str) -> Result<(), PathError> {
        let transient = |why| PathError { why: format!("{address}: {why}"), is_permanent: false };
        let found = lookup_host(address).await.map_err(|error| transient(error.to_string()))?;
        let (usable, others): (Vec<_>, Vec<_>) =
            found.partition(|addr| quic::can_send(self.local, *addr));
        if let ([], [addr, ..]) = (&usable[..], &others[..]) {
            let why = quic::Error::OtherFamily { addr: *addr, local: self.local }.to_string();
            return Err(PathError { why, is_permanent: true });
        }
        // A new ID, so that a late response from another address is not mistaken for this one's.
        let id = random::number();
        let over_tcp = async {
            sleep(TCP_DELAY).await;
            let greet =
                async |addr| wire::greet(&mut network::connect(self.local, addr).await?, 0).await;
            quic::race(&usable, |&addr| greet(addr)).await
        };
        tokio::select! {
            reached = self.reach_over_udp(&usable, id) => reached.map_err(transient),
            Ok(()) = over_tcp => Ok(()),
        }
    }

    async fn reach_over_udp(&self, addresses: &[SocketAddr], id: u64) -> Result<(), String> {
        let mut why = "no response over UDP or TCP".to_owned();
        for _ in 0..ATTEMPTS {
            for addr in addresses {
                if let Err(error) = self.socket.send_to(&wire::probe(id), addr).await {
                    why = error.to_string();
                }
            }
            if self.receives(id).await {
                return Ok(());
            }
        }
        Err(why)
    }

    /// Whether a datagram that contains `id` arrives in time.
    async fn receives(&self, id: u64) -> bool {
        let arrives = async {
            let mut datagram = [0; 64];
            while let Ok(length) = self.socket.recv(&mut datagram).await {
                if datagram[..length].windows(8).any(|bytes| bytes == id.to_le_bytes()) {
                    return true;
                }
            }
            false
        };
        timeout(RESPONSE_TIMEOUT, arrives).await.unwrap_or(false)
    }
}

const TCP_DELAY: Duration = Duration::from_millis(100);
const CONNECTIONS_MAX: usize = 64;
const ATTEMPTS: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
