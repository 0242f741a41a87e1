//! QUIC connections with mutual TLS between the processes of a cluster.
//!
//! Your own services can use this transport too, and need only
//! [`Credentials`](crate::pki::Credentials); see `examples/provider.rs` and `examples/consumer.rs`.
//!
//! [`server_endpoint`] opens a port, and [`accept`] returns a connection with the caller's
//! identity. [`client_endpoint`], [`dial`] and [`dial_any`] open connections. [`explain()`] reports
//! why a connection was closed. Reconnecting is left to the caller. A dial to a node falls back to
//! TCP if UDP is blocked; a port from [`server_endpoint`] serves only UDP.
//!
//! Both ends present a certificate of the same cluster in the TLS 1.3 handshake, and on the peer
//! port both must be nodes ([`PortKind`]). Session resumption and 0-RTT are disabled, so every
//! connection is fully verified. Every buffer is bounded, and received bytes never cause a panic.
//!
//! In TLS 1.3 the dialer's handshake completes before the server has verified its certificate, so a
//! rejection surfaces as an error on the first read.
//!
//! The connection and stream types are those of `quinn` 0.11. A later `quinn` would break programs
//! that use them, so it requires an incompatible version number for this crate.

#![warn(missing_docs)]

mod backpressure;
mod congestion;
#[cfg(feature = "server")]
mod descriptors;
mod dns;
mod endpoint;
#[cfg(feature = "server")]
mod etcd_peers;
mod explain;
pub(crate) mod fallback;
mod handshake_queue;
mod ids;
mod meter;
pub(crate) mod network;
mod partial_frames;
#[cfg(feature = "server")]
mod pause;
mod race;
mod rate_limit;
mod reader;
mod resolve;
#[cfg(feature = "server")]
mod runtime;
#[cfg(feature = "server")]
mod send_buffer;
mod stream_socket;
#[cfg(test)]
#[cfg(feature = "server")]
mod tests;
mod transport;
mod tunnel;
mod upgraded;
mod validity;
mod window_sharing;
mod writer;

use std::fmt;
use std::io;
use std::net::SocketAddr;

pub(crate) use dns::{connect_tcp, lookup};
#[cfg(test)]
#[cfg(feature = "server")]
pub(crate) use endpoint::simulated_endpoint;
pub use endpoint::{
    accept, certificate_of, client_endpoint, dial, dial_any, identity_of, reload, server_endpoint,
};
pub(crate) use endpoint::{dial_as, dialing_endpoint};
pub use explain::{Disconnect, explain};
/// Re-exports of the connection and stream types of `quinn` 0.11.
pub use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
pub(crate) use resolve::is_own_interface;
pub(crate) use transport::Mtu;
pub(crate) use validity::invalidated_since;
pub(crate) use window_sharing::Shuffler;

/// Internals shared by the node and the client library. Not part of the public API.
#[cfg_attr(not(interior), doc(hidden))]
pub use self::{
    endpoint::{CONNECTIONS_MAX_DEFAULT, chain_of, unreachable},
    ids::IdMap,
    meter::{Meter, MeterGuard},
    partial_frames::PartialFrames,
    race::race,
    reader::{FrameReader, Progress},
    resolve::{can_send, dial_anywhere, resolve},
    stream_socket::socket_over,
    transport::{CLIENT_STREAMS_MAX, CLIENT_WINDOW_BYTES_MIN, bind, widen},
    upgraded::Upgraded,
    validity::{chain_invalidated, invalidated, revalidate, while_valid},
    writer::{FrameWriter, PushError, WriterDriver},
};

#[cfg(feature = "server")]
pub(crate) use self::{
    descriptors::{Descriptor, DescriptorBudget},
    endpoint::{handshake, unreachable_on},
    etcd_peers::{EtcdPeers, Purpose},
    pause::Pause,
};
use crate::pki::Problem;
use crate::proto::address::explain_bind;
use crate::proto::closing::Closing;
pub use crate::proto::handshake::Versions;
use crate::proto::{
    CLIENT_ALPN, Malformed, PEER_ALPN, STREAM_PARTIAL_FRAME, STREAM_REPLIES_UNREAD,
};
#[cfg_attr(not(interior), doc(hidden))]
pub use crate::tls::{CertificateInvalid, Keyring, RejectionLog};
pub use crate::tls::{PortKind, Rejection};

impl From<Closing> for quinn::VarInt {
    fn from(closing: Closing) -> quinn::VarInt {
        quinn::VarInt::from_u32(closing as u32)
    }
}

impl PortKind {
    /// The ALPN protocol name of this kind of port.
    pub fn alpn(self) -> &'static [u8] {
        match self {
            PortKind::Peer => PEER_ALPN,
            PortKind::Client => CLIENT_ALPN,
        }
    }
}

impl fmt::Display for PortKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PortKind::Peer => "peer port",
            PortKind::Client => "client port",
        })
    }
}

/// Why a connection could not be established, or was lost. Each message is a single line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another process is using the port.
    #[error("UDP address {addr} is in use: stop the other process or choose another address")]
    AddressInUse {
        /// The address.
        addr: SocketAddr,
    },
    /// The operating system failed to open a socket.
    #[error("cannot open UDP address {addr}: {}", explain_bind(source))]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// TLS cannot be set up with these credentials.
    #[error("cannot set up TLS: {0}")]
    Tls(String),
    /// The address cannot be dialed.
    #[error("cannot dial {addr}: {reason}")]
    Dial {
        /// The address.
        addr: SocketAddr,
        /// The reason.
        reason: String,
    },
    /// A host name could not be resolved to a usable address.
    #[error("cannot resolve {address}: {source}")]
    Unresolved {
        /// `HOST:PORT`.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// The socket is IPv4 and the address is IPv6, or vice versa.
    #[error(
        "cannot reach {addr} from {local}, because their address families differ: listen on [::] \
         to use both IPv4 and IPv6"
    )]
    OtherFamily {
        /// The address that was dialed.
        addr: SocketAddr,
        /// The local address of the socket.
        local: SocketAddr,
    },
    /// The machine has no route to the address.
    #[error("no route to {addr}: {source}")]
    NoRoute {
        /// The address.
        addr: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Every address of a node failed. Holds the error for each address.
    #[error("{}", .0.iter().map(Error::to_string).collect::<Vec<_>>().join("; "))]
    Nowhere(Vec<Error>),
    /// The host reported that nothing is listening on the port.
    #[error("nothing is listening at {addr}: is the node running, and is this its address?")]
    NothingListening {
        /// The address.
        addr: SocketAddr,
    },
    /// The handshake timed out.
    #[error(
        "timed out connecting to {addr}: the machine is down, or a firewall is blocking the port"
    )]
    TimedOut {
        /// The address.
        addr: SocketAddr,
    },
    /// This side rejected the peer's certificate.
    #[error("cannot connect to {addr}: {rejection}")]
    Rejected {
        /// The address.
        addr: SocketAddr,
        /// Why the certificate was rejected.
        rejection: Rejection,
    },
    /// The connection failed for another reason, or was closed.
    #[error("connection with {addr}: {disconnect}")]
    Disconnected {
        /// The peer's address.
        addr: SocketAddr,
        /// Why the connection was closed.
        disconnect: Disconnect,
    },
    /// The connection was closed while a stream was in use.
    #[error("connection lost: {0}")]
    Lost(Disconnect),
    /// The peer reset or stopped the stream.
    #[error("the peer aborted the stream with code {code}{}", stream_code_suffix(*.code))]
    StreamEnded {
        /// The application-defined error code.
        code: u64,
    },
    /// The stream ended in the middle of a frame.
    #[error("the stream ended in the middle of a frame")]
    Truncated,
    /// The peer's handshake offers no protocol version that this side supports.
    #[error("{}", .0.disagreement("the peer", "this side"))]
    OtherVersions(Versions),
    /// The bytes received are not a valid frame. The connection is unusable.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The peer has no certificate with a valid identity.
    #[error("the certificate of {addr} {problem}")]
    Identity {
        /// The peer's address.
        addr: SocketAddr,
        /// What is wrong with the certificate.
        problem: Problem,
    },
}

impl Error {
    fn combine(mut errors: Vec<Error>) -> Error {
        if errors.len() == 1 { errors.remove(0) } else { Error::Nowhere(errors) }
    }
}

/// Describes the codes with which a node aborts a stream, as a message suffix.
fn stream_code_suffix(code: u64) -> &'static str {
    match u32::try_from(code) {
        Ok(STREAM_REPLIES_UNREAD) => ": its responses were not read in time",
        Ok(STREAM_PARTIAL_FRAME) => ": a request was not received completely in time",
        _ => "",
    }
}
