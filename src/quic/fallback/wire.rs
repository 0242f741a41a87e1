//! The greeting on a TCP connection, and the probes that test a UDP path.
//!
//! The dialer sends [`GREETING`] and its UDP port (2 bytes, big-endian), and the listener responds
//! with [`GREETING`]. HTTP and TLS servers reject the greeting immediately.
//!
//! A *size probe* is a packet of an unknown version, to which every QUIC server responds with a
//! Version Negotiation packet that echoes the connection IDs (RFC 9000, 6.1). Both have the size
//! that QUIC requires of a path.
//!
//! A *handshake probe* is a version 1 Initial packet, which a firewall that blocks QUIC drops. Its
//! destination connection ID is too short (RFC 9000, 7.2), so quinn rejects it with another Initial
//! packet, without creating a connection.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(crate) const GREETING: &[u8; 14] = b"QUICRAFT/1\r\n\r\n";
/// Sends the dialer's greeting, and reads the response.
pub(crate) async fn greet(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    udp_port: u16,
) -> io::Result<()> {
    stream.write_all(&[&GREETING[..], &udp_port.to_be_bytes()].concat()).await?;
    read_greeting(stream).await
}

pub(crate) async fn read_greeting(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting).await?;
    if greeting == *GREETING { Ok(()) } else { Err(io::Error::other("it uses another protocol")) }
}

/// The kinds of probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    Size,
    Handshake,
}

/// A size probe: a long-header packet with a version that is reserved to force negotiation (RFC
/// 9000, 15). Its type is not Initial, so the rate limit for new connections does not apply.
pub(crate) fn probe(id: u64) -> Vec<u8> {
    let mut packet = [&[0xe0], &RESERVED_VERSION[..], &[8], &id.to_le_bytes(), PROBE_MARK].concat();
    packet.resize(PROBE_BYTES, 0);
    packet
}

pub(crate) fn is_size_probe(datagram: &[u8]) -> bool {
    datagram.get(1..).is_some_and(|rest| rest.starts_with(&RESERVED_VERSION[..]))
}

/// A handshake probe: an Initial packet without a token (RFC 9000, 17.2.2).
pub(super) fn handshake_probe(id: u64) -> Vec<u8> {
    const TWO_BYTE_VARINT: u16 = 0x4000;
    let start = b"\xc0\0\0\0\x01\x05probe";
    let mut packet = [start, HANDSHAKE_PROBE_MARK, &id.to_le_bytes(), &[0]].concat();
    let length = PROBE_BYTES - packet.len() - size_of::<u16>();
    packet.extend((TWO_BYTE_VARINT | length as u16).to_be_bytes());
    packet.resize(PROBE_BYTES, 0);
    packet
}

/// The kind and the ID of the probe to which this datagram responds, if it is such a response.
pub(super) fn parse_response(datagram: &[u8]) -> Option<(Probe, u64)> {
    let [0x80..=0xff, 0, 0, 0, version, ids @ ..] = datagram else { return None };
    let (probe, id) = match version {
        0 => (Probe::Size, ids.strip_prefix(PROBE_MARK)?.strip_prefix(&[8])?),
        1 => (Probe::Handshake, ids.strip_prefix(HANDSHAKE_PROBE_MARK)?),
        _ => return None,
    };
    Some((probe, u64::from_le_bytes(*id.first_chunk()?)))
}

/// Extends the response to a size probe to the size of the probe, so that it tests the return
/// path's MTU.
pub(super) fn pad_probe_response(datagram: &[u8]) -> Option<Vec<u8>> {
    parse_response(datagram).filter(|(probe, _)| *probe == Probe::Size)?;
    Some(datagram.iter().chain([0x0a].iter().cycle()).take(PROBE_BYTES).copied().collect())
}

const RESERVED_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];
/// The source connection ID of a size probe, preceded by its length.
const PROBE_MARK: &[u8] = b"\x09quicraft?";
/// The same for a handshake probe, whose source connection ID ends with the probe's ID.
const HANDSHAKE_PROBE_MARK: &[u8] = b"\x11quicraft?";
pub(super) const PROBE_BYTES: usize = 1200;
