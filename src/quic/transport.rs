//! QUIC transport parameters (windows, limits and timeouts) for each kind of port.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac::{HMAC_SHA256, Key, sign};
use quinn::congestion::CubicConfig;
use quinn::{
    AckFrequencyConfig, Connection, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use socket2::{Domain, Protocol, Socket, Type};

use super::congestion::{CEILING_BYTES_MAX, DRAIN_PACKETS, PeerCubicFactory};
use super::{Error, PortKind};
use crate::proto::limits::PENDING_KEEP_ALIVES_MAX;

/// The datagram size that every path must support (RFC 9000, 14.1).
const MTU_BYTES_MIN: u16 = 1200;
/// The upper bound of MTU discovery. quinn passes ten segments to the kernel per call, and segments
/// above 6550 bytes would exceed the size limit of a call, losing all ten.
pub(super) const MTU_BYTES_MAX: u16 = 6500;
/// The kernel buffer size of an endpoint's socket. With the default of 212 kB, Cubic loses packets.
/// For sending, this is the limit up to which `send_buffer` grows.
pub(super) const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The receive window of a client stream, which bounds the data buffered for a slowly read scan.
const CLIENT_STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The receive window of a peer stream, sized for high-latency paths. `congestion` limits the bytes
/// in flight according to the RTT.
const PEER_STREAM_WINDOW_BYTES: u32 = CEILING_BYTES_MAX as u32;
/// The receive window of an incoming peer connection until the peer has proved to be a member.
const UNKNOWN_PEER_WINDOW_BYTES: u32 = 1 << 20;
/// The send and receive window of a peer connection. Log entries and a snapshot can each fill a
/// stream's window, and heartbeats must still get through.
const PEER_WINDOW_BYTES: u32 = 2 * PEER_STREAM_WINDOW_BYTES + (4 << 20);
/// The unacknowledged data that a client buffers per connection.
const CLIENT_SEND_WINDOW_BYTES: u32 = 2 << 20;
/// The buffer for the QUIC datagrams of a client connection, in each direction. A keep-alive takes
/// less than 64 bytes of it, including quinn's overhead.
const DATAGRAM_BUFFER_BYTES: usize = 64 * PENDING_KEEP_ALIVES_MAX;
/// The initial connection window that a node grants to a client: a few full-size datagrams, because
/// there are many such connections. The server widens it after authenticating the client, if memory
/// allows.
pub const CLIENT_WINDOW_BYTES_MIN: u32 = 16 << 10;
/// The maximum concurrent streams of a client connection, excluding scans and watches. It is small
/// because quinn allocates a slot for each permitted stream.
pub const CLIENT_STREAMS_MAX: u32 = 32;
/// The maximum bidirectional streams per peer, which carry snapshots and forwarded writes.
const PEER_BIDI_STREAMS_MAX: u32 = 32;
const PEER_UNI_STREAMS_MAX: u32 = 16;
/// The packets that a peer may leave unacknowledged for up to 25 ms. An acknowledgment that no
/// response carries is a datagram that wakes the sender.
const PEER_UNACKED_PACKETS: u32 = 8;
/// Longer than the interval of the nodes' resource reports, which therefore replace the pings.
const PEER_KEEP_ALIVE: Duration = Duration::from_millis(900);

const _: () = assert!(MTU_BYTES_MAX <= 6550);
// Only a congested sender may have to wait for a delayed acknowledgment.
const _: () = assert!(PEER_UNACKED_PACKETS as u64 + 2 <= DRAIN_PACKETS);

/// How an endpoint chooses the size of its datagrams, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mtu {
    /// The largest size that passes the path, which both sides find by sending probes.
    Discovered,
    /// The size that passes every path. For a few requests, probes would cost more than they save.
    Minimum,
}

impl Mtu {
    fn bytes_max(self) -> u16 {
        match self {
            Mtu::Discovered => MTU_BYTES_MAX,
            Mtu::Minimum => MTU_BYTES_MIN,
        }
    }
}

/// The transport configuration of a connection to or from a port of this kind.
pub(super) fn transport(kind: PortKind, is_dialler: bool, mtu: Mtu) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu.bytes_max());
    config
        .initial_mtu(MTU_BYTES_MIN)
        .mtu_discovery_config(Some(discovery))
        // A count of later packets would take reordering for loss. Time alone decides, with the
        // reordering window of TCP's RACK (RFC 8985, 6.2).
        .packet_threshold(u32::MAX)
        .time_threshold(1.25);
    match kind {
        PortKind::Peer => {
            let window = if is_dialler { PEER_WINDOW_BYTES } else { UNKNOWN_PEER_WINDOW_BYTES };
            let mut acks = AckFrequencyConfig::default();
            acks.ack_eliciting_threshold(VarInt::from_u32(PEER_UNACKED_PACKETS));
            // A gap is still reported at once, so that a lost packet is soon retransmitted.
            acks.reordering_threshold(VarInt::from_u32(1));
            config
                .ack_frequency_config(Some(acks))
                .congestion_controller_factory(Arc::new(PeerCubicFactory))
                .stream_receive_window(VarInt::from_u32(PEER_STREAM_WINDOW_BYTES))
                .receive_window(VarInt::from_u32(window))
                .send_window(PEER_WINDOW_BYTES.into())
                .max_concurrent_bidi_streams(VarInt::from_u32(PEER_BIDI_STREAMS_MAX))
                .max_concurrent_uni_streams(VarInt::from_u32(PEER_UNI_STREAMS_MAX))
                .datagram_receive_buffer_size(None)
                .initial_rtt(Duration::from_millis(10))
                .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(3000))))
                .keep_alive_interval(Some(PEER_KEEP_ALIVE));
        }
        PortKind::Client => {
            if is_dialler {
                // Only the windows of the streams limit what a client buffers. An application reads
                // scans and watches at its own pace, and they would exhaust a connection window.
                config
                    .receive_window(VarInt::MAX)
                    .send_window(CLIENT_SEND_WINDOW_BYTES.into())
                    .max_concurrent_bidi_streams(VarInt::from_u32(0))
                    .max_concurrent_uni_streams(VarInt::from_u32(1));
            } else {
                config
                    .receive_window(VarInt::from_u32(CLIENT_WINDOW_BYTES_MIN))
                    .send_window(CLIENT_WINDOW_BYTES_MIN.into())
                    .max_concurrent_bidi_streams(VarInt::from_u32(CLIENT_STREAMS_MAX))
                    .max_concurrent_uni_streams(VarInt::from_u32(0));
            }
            config
                .congestion_controller_factory(Arc::new(CubicConfig::default()))
                .stream_receive_window(VarInt::from_u32(CLIENT_STREAM_WINDOW_BYTES))
                .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
                .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
                .initial_rtt(Duration::from_millis(50))
                .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(15_000))))
                .keep_alive_interval(is_dialler.then_some(Duration::from_secs(4)));
        }
    }
    Arc::new(config)
}

/// Grants the full receive window to a peer that has proved to be a member.
pub fn widen(connection: &Connection) {
    connection.set_receive_window(VarInt::from_u32(PEER_WINDOW_BYTES));
}

pub(super) fn limit_handshakes(config: &mut quinn::ServerConfig) {
    config.max_incoming(256).incoming_buffer_size(64 << 10).incoming_buffer_size_total(4 << 20);
}

/// The endpoint configuration. With a `secret` that is stable across restarts, connections to the
/// previous process are reset immediately instead of waiting for their idle timeout.
pub(super) fn endpoint(secret: Option<&[u8; 32]>, mtu: Mtu) -> Result<EndpointConfig, Error> {
    let mut config = EndpointConfig::default();
    config
        .max_udp_payload_size(mtu.bytes_max())
        .map_err(|error| Error::Tls(format!("datagram size: {error}")))?;
    if let Some(secret) = secret {
        let reset = sign(&Key::new(HMAC_SHA256, secret), b"quicraft stateless reset");
        config.reset_key(Arc::new(Key::new(HMAC_SHA256, reset.as_ref())));
        let id_key = id_key(secret);
        config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    }
    Ok(config)
}

/// Derives the key with which an endpoint recognizes its own connection IDs.
pub(super) fn id_key(secret: &[u8; 32]) -> u64 {
    let mut key = [0; 8];
    let signed = sign(&Key::new(HMAC_SHA256, secret), b"quicraft connection id");
    key.copy_from_slice(&signed.as_ref()[..8]);
    u64::from_le_bytes(key)
}

/// Binds a UDP socket with large buffers. A socket on `[::]` also accepts IPv4.
///
/// # Errors
/// [`Error::AddressInUse`], [`Error::Bind`].
pub fn bind(addr: SocketAddr, is_server: bool) -> Result<UdpSocket, Error> {
    let bind = || -> io::Result<UdpSocket> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // The kernel silently caps the size at net.core.rmem_max and wmem_max.
        socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
        socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
        let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
        if is_server && granted < SOCKET_BUFFER_BYTES {
            tracing::warn!(
                granted,
                wanted = SOCKET_BUFFER_BYTES,
                "small UDP buffer: raise net.core.rmem_max and net.core.wmem_max"
            );
        }
        socket.bind(&addr.into())?;
        Ok(socket.into())
    };
    bind().map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => Error::AddressInUse { addr },
        _ => Error::Bind { addr, source },
    })
}
