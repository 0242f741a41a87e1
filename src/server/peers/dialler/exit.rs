//! Detects that a peer's process has exited, which QUIC cannot distinguish from packet loss.
//!
//! The dialler keeps an idle TCP connection to the peer port, which the peer's kernel closes when
//! the process exits. A closed connection alone means nothing: networks reset connections, and the
//! listener closes idle ones. The evidence is one of:
//!
//! - The TCP port has stopped accepting connections.
//! - The peer has no reachable TCP port, and its host reports that the UDP port is closed.
//! - A new process has reset the QUIC connection, or the peer has closed it to shut down.
//!
//! The first two can be forged, so Raft treats all of them as hints (`raft::failover`).

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use quinn::Connection;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::Dialler;
use crate::quic::network::BoxedStream;
use crate::quic::{self, fallback, fallback::wire};
use crate::raft::ExitHint;

/// The result of connecting to a peer's TCP port.
enum PortState {
    Open(BoxedStream),
    Closed,
    Unknown,
}

impl Dialler {
    /// Reports whenever the process at the other end of a dialed connection seems to have exited.
    pub(super) async fn detect_exit(&self, connection: &Connection) -> Infallible {
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            if let PortState::Open(stream) = self.connect_tcp(connection.remote_address()).await {
                self.monitor_tcp(connection, stream).await;
                retry_delay = RETRY_DELAY_MIN;
            }
            // One hint per delay, because a firewall may reject only the probes.
            let monitor_udp = timeout(retry_delay, self.monitor_udp(connection));
            let _ = tokio::join!(monitor_udp, sleep(retry_delay));
            retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    pub(super) fn report_exit(&self, connection: &Connection) {
        tracing::debug!("the process of {} seems to have exited", self.name);
        let path = connection.stats().path;
        let round_trip = path.rtt.min(path.min_rtt + QUEUEING_MAX);
        let hint = ExitHint { peer: self.to, round_trip_ms: round_trip.as_millis() as u64 };
        self.context.service.inbox.update(|input| {
            input.exit_hints.retain(|earlier| earlier.peer != hint.peer);
            input.exit_hints.push(hint);
        });
    }

    /// Keeps a TCP connection open for as long as the port accepts one.
    async fn monitor_tcp(&self, connection: &Connection, mut stream: BoxedStream) {
        loop {
            let _ = tokio::join!(timeout(LIFETIME_MAX, stream.read_u8()), sleep(LIFETIME_MIN));
            stream = match self.connect_tcp(connection.remote_address()).await {
                PortState::Open(stream) => stream,
                PortState::Closed => return self.report_exit(connection),
                PortState::Unknown => return,
            };
            // If a new process has the port already, it responds to an empty stream with a reset.
            let _ = timeout(Duration::ZERO, connection.open_bi()).await;
        }
    }

    /// Probes the UDP port whenever the peer is the leader and is silent, until the port is closed.
    async fn monitor_udp(&self, connection: &Connection) {
        let received = || self.up.lock().current().map(|up| up.connection.stats().udp_rx.datagrams);
        loop {
            let before = received();
            self.context.service.pulse.next().await;
            let is_silent_leader = self.is_leader() && received() == before;
            if !is_silent_leader || fallback::uses_tcp(&self.context.endpoint, connection) {
                continue;
            }
            let probe = quic::unreachable_on(&*self.routes.network, connection.remote_address());
            let error = timeout(ICMP_TIMEOUT + connection.rtt(), probe).await;
            if matches!(error, Ok(quic::Error::NothingListening { .. })) {
                return self.report_exit(connection);
            }
        }
    }

    async fn connect_tcp(&self, addr: SocketAddr) -> PortState {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
        // A proxy accepts a connection even if the node is down, so only the greeting is proof.
        let connect = || async {
            let local = self.context.endpoint.local_addr()?;
            let mut stream = self.routes.network.connect(local, addr).await?;
            wire::greet(&mut stream, local.port()).await.map(|()| stream)
        };
        for _ in 0..ATTEMPTS {
            let Ok(connected) = timeout(CONNECT_TIMEOUT, connect()).await else {
                return PortState::Unknown;
            };
            match connected.map_err(|error| error.kind()) {
                Ok(stream) => return PortState::Open(stream),
                Err(ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof) => {}
                Err(_) => return PortState::Unknown,
            }
        }
        PortState::Closed
    }
}

/// The consecutive connections that must be refused, so that sporadic resets are not evidence.
const ATTEMPTS: usize = 3;
/// The most that load adds to a reported round-trip time. A pause inflates the estimate far more.
const QUEUEING_MAX: Duration = Duration::from_millis(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const ICMP_TIMEOUT: Duration = Duration::from_millis(20);
/// Limits the rate of connections if the network resets each one.
const LIFETIME_MIN: Duration = Duration::from_millis(50);
/// Replaces a connection that the network has dropped silently. The listener closes one sooner.
const LIFETIME_MAX: Duration = Duration::from_secs(15);
/// The range of the delay before an unavailable TCP port is tried again.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
