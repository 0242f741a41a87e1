//! Tests the UDP paths between a joining node and the members. It needs no certificate, so it can
//! run before a join token is redeemed.
//!
//! - Outbound: a QUIC endpoint responds to a packet of an unknown version with a Version
//!   Negotiation packet that echoes the connection IDs (RFC 9000, 6.1).
//! - Inbound: a member sends a nonce to the joining node's advertised address
//!   ([`DialBack`](super::dial_back::DialBack)).

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::quic;
use crate::server::Error;
use crate::server::settings::setup::generate_data_id;

/// A UDP socket that sends and receives probes.
pub struct PathProbe {
    socket: UdpSocket,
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
        Ok(PathProbe { socket, local, nonce: generate_data_id()?.0 })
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
        self.receives(self.nonce).await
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
        let id = generate_data_id().map_err(|error| transient(error.to_string()))?.0;
        let mut why = "no response over UDP".to_owned();
        for _ in 0..ATTEMPTS {
            for addr in &usable {
                if let Err(error) = self.socket.send_to(&unknown_version(id), addr).await {
                    why = error.to_string();
                }
            }
            if self.receives(id).await {
                return Ok(());
            }
        }
        Err(transient(why))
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

/// A long-header packet with a version that is reserved to force negotiation (RFC 9000, 15), padded
/// to the minimum size that a server responds to.
fn unknown_version(id: u64) -> Vec<u8> {
    let mut packet = vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a];
    for _destination_and_source in 0..2 {
        packet.push(8);
        packet.extend(id.to_le_bytes());
    }
    packet.resize(1200, 0);
    packet
}

const ATTEMPTS: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
