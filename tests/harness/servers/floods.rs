//! Clients that flood a node: they never read responses, or never complete their requests or
//! handshakes. Each client has a read-only certificate or no certificate.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quicraft::pki::Role;
use quicraft::proto::client::{Consistency, Get, Scan, ScanMode};
use quicraft::proto::encode;
use quicraft::proto::frame::{FrameKind, encode_frame, encode_header};
use quicraft::proto::txn::Filter;
use quicraft::quic::PortKind;
use quinn::{Connection, RecvStream, SendStream};
use tokio::task::JoinHandle;

use crate::Cluster;
use crate::dialer::Dialer;
use crate::rng::Rng;

/// A misbehaving client with a read-only certificate.
pub struct HostileClient {
    dialer: Dialer,
}

/// Both halves of a QUIC stream, held to keep the stream open.
pub type Stream = (SendStream, RecvStream);

impl HostileClient {
    /// Issues a certificate for a new principal, and creates a client that targets node `i`.
    pub fn new(cluster: &Cluster, principal: &str, i: usize) -> HostileClient {
        cluster.issue_client(principal, Role::ReadOnly);
        HostileClient { dialer: cluster.dialer(i, PortKind::Client, principal) }
    }

    /// Opens another connection to the node.
    pub async fn connect(&self) -> Result<Connection, quicraft::quic::Error> {
        self.dialer.dial().await
    }

    /// Sends `requests` on each stream of each connection, and never reads a response. Large values
    /// use the later streams, because the first stream of a connection is shared between requests.
    /// Writes run in the background, because they block once the node stops reading.
    pub async fn flood(&self, connections: usize, streams: usize, requests: &[u8]) -> Flood {
        let mut flood = Flood::default();
        let requests = Arc::<[u8]>::from(requests);
        for _ in 0..connections {
            let connection = self.connect().await.unwrap();
            for _ in 0..streams {
                let (mut send, receive) = connection.open_bi().await.unwrap();
                let requests = Arc::clone(&requests);
                flood.streams.push(tokio::spawn(async move {
                    // The write fails when the flood is dropped.
                    let _ = send.write_all(&requests).await;
                    (send, receive)
                }));
            }
            flood.connections.push(connection);
        }
        flood
    }
}

/// The connections and streams of a flood. Dropping it closes the connections.
#[derive(Default)]
pub struct Flood {
    pub connections: Vec<Connection>,
    pub streams: Vec<JoinHandle<Stream>>,
}

impl Drop for Flood {
    fn drop(&mut self) {
        for connection in &self.connections {
            connection.close(0_u32.into(), b"");
        }
    }
}

/// Encodes `times` get requests for the same key.
pub fn gets(key: &[u8], times: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    for id in 0..times {
        encode_frame(&mut bytes, FrameKind::Get, id, |body| {
            encode(&Get { key, consistency: Consistency::Linearizable, revision: None }, body);
        });
    }
    bytes
}

/// Encodes a scan request for all keys.
pub fn scan() -> Vec<u8> {
    let scan = Scan {
        from: b"",
        to: None,
        limit: u64::MAX,
        reverse: false,
        mode: ScanMode::Rows,
        consistency: Consistency::Linearizable,
        revision: None,
        filter: Filter::ANY,
    };
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, FrameKind::Scan, 1, |body| encode(&scan, body));
    bytes
}

/// Encodes a frame that declares a body of `bytes` bytes but lacks the last byte.
pub fn partial_frame(bytes: usize) -> Vec<u8> {
    let mut frame = encode_header(FrameKind::Get, 1, bytes).to_vec();
    frame.resize(frame.len() + bytes - 1, 1);
    frame
}

/// Captures the QUIC Initial packets of `count` different handshakes.
pub async fn initial_packets(hostile: &HostileClient, count: usize) -> Vec<Vec<u8>> {
    let sink = UdpSocket::bind("127.0.0.1:0").unwrap();
    sink.set_nonblocking(true).unwrap();
    let sink = tokio::net::UdpSocket::from_std(sink).unwrap();
    let address = sink.local_addr().unwrap();
    let mut packets = Vec::new();
    let mut last = Vec::new();
    for _ in 0..count {
        let mut packet = vec![0; 2000];
        let dialed = hostile.dialer.dial_at(address);
        let received = async {
            loop {
                let received = sink.recv(&mut packet).await.unwrap();
                // Skip the one-byte port probe that dialing also sends, and the close packet of the
                // previous dial.
                if received >= 1200 && packet[CONNECTION_ID] != last[..] {
                    return received;
                }
            }
        };
        let received = tokio::select! {
            _ = dialed => panic!("the dial finished, although no server is listening"),
            received = received => received,
        };
        packet.truncate(received);
        last = packet[CONNECTION_ID].to_vec();
        packets.push(packet);
    }
    packets
}

/// A thread that sends datagrams to a port in a tight loop until this value is dropped.
pub struct DatagramFlood {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<u64>>,
}

impl DatagramFlood {
    pub fn start(port: &str, datagrams: Vec<Vec<u8>>) -> DatagramFlood {
        let stop = Arc::new(AtomicBool::new(false));
        let port = port.to_owned();
        let thread = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || {
                let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
                socket.connect(port).unwrap();
                let mut sent = 0;
                for datagram in datagrams.iter().cycle() {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    // A send fails if the node's socket buffer is full, which is like packet loss.
                    sent += u64::from(socket.send(datagram).is_ok());
                }
                sent
            }
        });
        DatagramFlood { stop, thread: Some(thread) }
    }

    /// Stops the thread and returns the number of datagrams sent.
    pub fn finish(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for DatagramFlood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Generates random datagrams. Some resemble QUIC Initial packets, and some 1-RTT packets.
pub fn garbage(count: u64) -> Vec<Vec<u8>> {
    let mut rng = Rng::new(1);
    (0..count)
        .map(|number| {
            let mut datagram = rng.bytes(1200);
            match number % 3 {
                // A long header with QUIC version 1 and an 8-byte connection ID.
                0 => datagram[..6].copy_from_slice(&[0xC0, 0, 0, 0, 1, 8]),
                // A short header.
                1 => datagram[0] = 0x40 | datagram[0] & 0x3F,
                _ => {}
            }
            datagram
        })
        .collect()
}

/// Byte range of the client-chosen destination connection ID in an Initial packet (RFC 9000,
/// 17.2.2). Valid only for 8-byte IDs.
const CONNECTION_ID: std::ops::Range<usize> = 6..14;

/// Returns the anonymous resident memory (`RssAnon`) of node `i`, in bytes.
pub fn memory(cluster: &Cluster, i: usize) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(i))).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
}
