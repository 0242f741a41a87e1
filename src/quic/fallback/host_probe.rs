//! Waits for a sign that a host is up, before a handshake is sent to it.
//!
//! While a host on the same subnet does not respond to ARP, the kernel holds the datagrams for it,
//! and charges them to the socket that has sent them. All peers share the endpoint's socket, so a
//! few dead hosts would block the sends to the others. The probes therefore use separate sockets.

use std::future::pending;
use std::io;
use std::io::ErrorKind::{ConnectionRefused, WouldBlock};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::sleep;

use super::routes::{Routes, UDP_HEAD_START};
use super::wire;
use crate::quic::network::ProbeSocket;

/// What the probes have shown. A host reports a closed port only about once per second, so the
/// handshake might not learn it again.
#[derive(Clone, Copy)]
pub(in crate::quic) enum UdpPort {
    Closed,
    Unknown,
}

impl Routes {
    /// Completes when the host responds over UDP or TCP, or if it cannot be probed.
    pub(in crate::quic) async fn wait_for_host(&self, addr: SocketAddr) -> UdpPort {
        let Ok(socket) = self.network.probe_socket(self.local.ip(), addr) else {
            return UdpPort::Unknown;
        };
        let over_tcp = async {
            sleep(UDP_HEAD_START).await;
            let connected = self.network.connect(self.local, addr).await;
            if connected.is_err_and(|error| error.kind() != ConnectionRefused) {
                pending().await
            }
        };
        let error = tokio::select! {
            biased;
            received = socket.receive() => received.err(),
            () = self.wait_for_probe_response(addr) => None,
            error = self.send_host_probes(&*socket, addr) => Some(error),
            () = over_tcp => None,
        };
        match error.map(|error| error.kind()) {
            Some(ConnectionRefused) => UdpPort::Closed,
            Some(_) | None => UdpPort::Unknown,
        }
    }

    /// Sends probes until the socket reports an error.
    async fn send_host_probes(&self, socket: &dyn ProbeSocket, addr: SocketAddr) -> io::Error {
        let probe = wire::probe(0);
        let mut interval = PROBE_INTERVAL_MIN;
        let mut departed = 0;
        loop {
            match socket.send(&probe) {
                Ok(()) => departed += 1,
                Err(error) if error.kind() == WouldBlock => departed = 0,
                Err(error) => return error,
            }
            // The probes are not held, and a firewall may pass only the endpoint's port.
            if departed == PROBES_BEFORE_OWN_PORT {
                self.send_from_endpoint(addr, &probe);
                departed -= PROBES_HELD_MAX + 1;
            }
            sleep(interval).await;
            interval = PROBE_INTERVAL_MAX.min(2 * interval);
        }
    }
}

const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(5);
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(160);
/// The probes that the socket accepts although the kernel holds them.
const PROBES_HELD_MAX: u32 = 2;
/// More than the probe socket accepts in a row for a dead host, even if the kernel discards the
/// held probes in between. The endpoint's socket thus loses at most one probe to that host.
const PROBES_BEFORE_OWN_PORT: u32 = 2 * PROBES_HELD_MAX + 1;
