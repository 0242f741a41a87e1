//! The node's two QUIC ports (client and peer): their endpoints and connection limits.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::Endpoint;
use tokio::runtime::Handle;

use super::gate::Gate;
use super::handshakes::Handshakes;
use crate::pki::Credentials;
use crate::proto::closing::Closing;
use crate::quic::{self, EtcdPeers, PortKind};
use crate::server::activity::Activity;
use crate::server::settings::setup::etcd_peers;
use crate::server::{Error, MemoryBudget, Settings};

/// The QUIC endpoints for clients and peers.
pub(crate) struct Ports {
    /// `None` if the native port is disabled.
    pub(crate) client: Option<Endpoint>,
    pub(crate) peer: Endpoint,
    /// Set if the node was started by `quicraft etcd`.
    pub(crate) etcd_peers: Option<EtcdPeers>,
}

/// The runtimes that drive the connections of each port.
#[derive(Clone, Copy)]
pub(crate) struct PortRuntimes<'a> {
    pub(crate) client: &'a Handle,
    pub(crate) peer: &'a Handle,
}

impl Ports {
    /// Binds both ports.
    ///
    /// # Errors
    /// If either address is in use.
    pub(crate) fn bind(
        settings: &Settings,
        credentials: &Credentials,
        gates: &Gates,
        runtimes: PortRuntimes<'_>,
    ) -> Result<Ports, Error> {
        let secret = credentials.derive_secret(b"quicraft stateless reset");
        let bind = |kind, address, gate: &Gate| {
            quic::server_endpoint(kind, address, credentials, Some(secret), gate.dropped())
        };
        let client = {
            let _context = runtimes.client.enter();
            let bound = settings.client_listen.map(|at| bind(PortKind::Client, at, &gates.client));
            bound.transpose()?.inspect(|client| gates.client.listen_tcp(client))
        };

        let _context = runtimes.peer.enter();
        let etcd_peers = etcd_peers(settings, credentials)?;
        let peer = match &etcd_peers {
            Some(peers) => peers.listen(settings.peer_listen, secret, gates.peer.dropped())?,
            None => bind(PortKind::Peer, settings.peer_listen, &gates.peer)?,
        };
        gates.peer.listen_tcp(&peer);
        Ok(Ports { client, peer, etcd_peers })
    }

    /// Makes both ports silent while the event loop hangs, as they are if its thread serves them.
    pub(crate) fn follow_event_loop(&self, activity: &Arc<Activity>) {
        for endpoint in self.client.iter().chain([&self.peer]) {
            quic::fallback::set_pause(endpoint, activity.pause_while_overdue());
        }
    }

    /// The endpoints that use the node's credentials.
    pub(crate) fn by_kind(&self) -> Vec<(PortKind, Endpoint)> {
        let client = self.client.clone().map(|client| (PortKind::Client, client));
        let peer = self.etcd_peers.is_none().then(|| (PortKind::Peer, self.peer.clone()));
        client.into_iter().chain(peer).collect()
    }

    /// Closes both endpoints, waits briefly for the final packets to be sent, and frees the ports.
    pub(crate) async fn close(&self) {
        self.peer.close(Closing::Stopping.into(), b"stopping");
        self.client.iter().for_each(|client| client.close(Closing::Done.into(), b"stopping"));
        let drained = tokio::time::timeout(CLOSE_TIMEOUT, async {
            self.peer.wait_idle().await;
            if let Some(client) = &self.client {
                client.wait_idle().await;
            }
        })
        .await;
        if drained.is_err() {
            for endpoint in self.client.iter().chain([&self.peer]) {
                // On failure, a restart retries the port until the connections have drained.
                let _ = release_port(endpoint);
            }
        }
    }
}

/// Moves a closed endpoint to an ephemeral port. A closed connection keeps its socket for three
/// probe timeouts (RFC 9000 10.2), which is minutes if a pause has inflated its RTT estimate.
fn release_port(endpoint: &Endpoint) -> io::Result<()> {
    let ephemeral = SocketAddr::new(endpoint.local_addr()?.ip(), 0);
    // An endpoint also keeps its previous socket, so the original one is closed by the second move.
    (0..2).try_for_each(|_| endpoint.rebind(UdpSocket::bind(ephemeral)?))
}

/// Admission control for the node's ports.
pub struct Gates {
    pub client: Arc<Gate>,
    pub peer: Arc<Gate>,
    /// Failed handshakes on the etcd port.
    pub etcd: Handshakes,
}

impl Gates {
    /// One principal may use 1/8 of the client connections, so that no client can exhaust them.
    pub(crate) fn new(memory: MemoryBudget) -> Gates {
        let clients = memory.connections();
        Gates {
            client: Arc::new(Gate::new(
                PortKind::Client,
                clients,
                (clients / 8).max(PER_PRINCIPAL_MIN),
            )),
            peer: Arc::new(Gate::new(PortKind::Peer, PEERS_MAX, PEERS_PER_MEMBER_MAX)),
            etcd: Handshakes::default(),
        }
    }
}

/// The connections that a principal may open even on a node with little memory.
const PER_PRINCIPAL_MIN: usize = 96;
/// Maximum peer connections. Allows for both directions to every member, duplicates after a
/// reconnect, and unknown peers that are about to be rejected.
const PEERS_MAX: usize = quic::CONNECTIONS_MAX_DEFAULT;
/// Maximum connections per member. It needs only one, but lost ones may not have timed out yet.
const PEERS_PER_MEMBER_MAX: usize = 16;
/// How long shutdown waits for connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
