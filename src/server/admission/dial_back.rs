//! Verifies a joining node's addresses before the membership changes. They may be mistyped, or
//! point to the node whose directory was copied.
//!
//! The joining node opens its ports ([`JoinListener`]) and closes each connection with a random
//! nonce. A member dials the node's addresses ([`DialBack::verify`]) and expects that nonce.
//!
//! The node's name proves nothing, because a copy has the same name. A failure on the client
//! address never blocks the join, because that address may be reachable only from outside the
//! members' network.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use quinn::{ConnectionError, Endpoint};
use tokio::io::AsyncWriteExt;
use tokio::runtime;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use crate::pki::Credentials;
use crate::proto::closing::Closing;
use crate::proto::inspect::{CLIENT_ADDRESS, CheckResult, PEER_ADDRESS};
use crate::quic::fallback::wire;
use crate::quic::network;
use crate::quic::{self, PortKind};
use crate::random;
use crate::server::limits::ports::{PortRuntimes, Ports};
use crate::server::settings::setup::load_credentials;
use crate::server::{Error, Gate, Gates, Member, Settings};
use crate::task;

/// Keeps a joining node's ports open so that a member can dial back.
pub struct JoinListener {
    /// The nonce sent to each node that connects.
    pub nonce: u64,
    /// Dropping this sender closes the ports.
    stop: oneshot::Sender<()>,
    /// Completes once the ports have been released.
    closed: oneshot::Receiver<()>,
}

impl JoinListener {
    /// Opens the node's ports.
    ///
    /// # Errors
    /// If a port is in use, or the certificate does not belong to the node.
    pub async fn open(settings: &Settings) -> Result<JoinListener, Error> {
        let credentials = load_credentials(settings)?;
        let nonce = random::number();
        // The ports may still be in use briefly after a previous run.
        wait_for_free_ports(settings).await;
        // Use a separate runtime. Closing connections hold a port for seconds unless their runtime
        // is dropped, and the node needs its ports immediately afterwards.
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime =
            runtime.map_err(|source| quic::Error::Bind { addr: settings.peer_listen, source })?;
        let (stop, stopped) = oneshot::channel();
        let (end, closed) = oneshot::channel();
        let (opened, is_open) = oneshot::channel();
        let settings = settings.clone();
        let listen = move || {
            runtime.block_on(async {
                let gates = Gates::new(settings.memory);
                let runtimes = PortRuntimes { client: runtime.handle(), peer: runtime.handle() };
                let ports = match Ports::bind(&settings, &credentials, &gates, runtimes) {
                    Ok(ports) => ports,
                    Err(error) => return drop(opened.send(Err(error))),
                };
                serve_nonce(nonce, ports.peer.clone(), gates.peer);
                if let Some(client) = ports.client.clone() {
                    serve_nonce(nonce, client, gates.client);
                }
                let _ = opened.send(Ok(()));
                let _: Result<(), _> = stopped.await;
                ports.close().await;
            });
            drop(runtime);
            let _ = end.send(());
        };
        thread::Builder::new().spawn(listen).map_err(Error::Threads)?;
        is_open.await.expect("join listener thread exited without a result")?;
        Ok(JoinListener { nonce, stop, closed })
    }

    /// Closes the ports, and returns once they can be bound again.
    pub async fn close(self) {
        drop(self.stop);
        let _ = self.closed.await;
    }
}

/// Accepts connections, and closes each with the nonce as the reason.
fn serve_nonce(nonce: u64, endpoint: Endpoint, gate: Arc<Gate>) {
    task::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let Some(admitted) = gate.admit(incoming) else { continue };
            task::spawn(async move {
                if let Some((connection, ..)) = admitted.accept().await {
                    connection.close(Closing::Joining.into(), format_nonce(nonce).as_bytes());
                }
            });
        }
    });
}

/// Waits a few seconds at most for both ports to become free.
async fn wait_for_free_ports(settings: &Settings) {
    for _ in 0..PORT_TRIES {
        if has_free_ports(settings) {
            return;
        }
        sleep(PORT_RETRY_DELAY).await;
    }
}

/// Whether both of the node's QUIC ports can be bound.
pub fn has_free_ports(settings: &Settings) -> bool {
    settings.quic_addresses().all(|address| quic::bind(address, true).is_ok())
}

/// Verifies the addresses of a joining node before it becomes a member, and of a member that moves.
pub struct DialBack {
    /// The endpoint shared by all peer connections.
    endpoint: Option<Endpoint>,
    /// Peer addresses from this node's configuration, keyed by node name.
    configured: BTreeMap<String, String>,
    permits: Semaphore,
}

impl DialBack {
    pub(crate) fn new(endpoint: Option<Endpoint>, members: &[Member]) -> DialBack {
        let address = |member: &Member| (member.name.clone(), member.peer_address.clone());
        let configured = members.iter().map(address).collect();
        DialBack { endpoint, configured, permits: Semaphore::new(DIALS_MAX) }
    }

    /// Checks the peer and client addresses of a joining node. Returns `None` if too many checks
    /// are already in progress.
    pub async fn verify(
        &self,
        credentials: &Credentials,
        name: &str,
        peer: String,
        client: String,
        nonce: u64,
    ) -> Option<Vec<CheckResult>> {
        let _permit = self.permits.try_acquire().ok()?;
        // Also try the configured address, because peer links prefer it.
        let configured = self.configured.get(name).filter(|known| **known != peer);
        let peers: Vec<String> = [peer].into_iter().chain(configured.cloned()).collect();
        let clients = [client];
        let (peer, client) = tokio::join!(
            self.verify_port(credentials, name, &peers, PortKind::Peer, nonce),
            self.verify_port(credentials, name, &clients, PortKind::Client, nonce),
        );
        let finding = |check: &str, result: Result<(), String>| CheckResult {
            check: check.to_owned(),
            problem: result.err(),
        };
        Some(vec![finding(PEER_ADDRESS, peer), finding(CLIENT_ADDRESS, client)])
    }

    /// Checks that the node `name` responds at a peer address.
    ///
    /// # Errors
    /// Why the node is unreachable there.
    pub(crate) async fn reach(
        &self,
        credentials: &Credentials,
        name: &str,
        address: &str,
    ) -> Result<(), String> {
        let at = [address.to_owned()];
        let dial = quic::dial_anywhere(self.endpoint()?, &at, name, credentials, PortKind::Peer);
        let dialled = timeout(DIAL_TIMEOUT, dial).await.map_err(|_| "timed out".to_owned())?;
        let (connection, _) = dialled.map_err(|error| error.to_string())?;
        connection.close(Closing::Done.into(), b"met");
        Ok(())
    }

    /// Whether `address` resolves only to IP addresses that are not assigned to this machine.
    pub(crate) async fn is_unassigned(&self, address: &str) -> bool {
        let is_missing = |mut addr: SocketAddr| {
            addr.set_port(0);
            UdpSocket::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
        };
        self.resolve(address).await.is_ok_and(|found| found.into_iter().all(is_missing))
    }

    /// Sends a nonce to the [`PathProbe`](super::path_probe::PathProbe) at `address`, over UDP and
    /// TCP. The source port is new, so that a stateful firewall does not mistake the datagram for a
    /// response.
    ///
    /// # Errors
    /// Why the nonce cannot be sent.
    pub(crate) async fn send_nonce(&self, address: &str, nonce: u64) -> Result<(), String> {
        let mut local = self.endpoint()?.local_addr().map_err(|error| error.to_string())?;
        local.set_port(0);
        let socket = quic::bind(local, false).map_err(|error| error.to_string())?;
        let mut result = Err(String::new());
        let found = self.resolve(address).await?;
        for addr in &found {
            let sent = socket.send_to(&nonce.to_le_bytes(), addr);
            result = result.or(sent.map(drop).map_err(|error| error.to_string()));
        }
        let message = &[&wire::GREETING[..], &nonce.to_le_bytes()].concat();
        let over_tcp = quic::race(&found, |&addr| async move {
            network::connect(local, addr).await?.write_all(message).await
        });
        if let Ok(Ok(())) = timeout(NONCE_TIMEOUT, over_tcp).await { Ok(()) } else { result }
    }

    async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, String> {
        let found = timeout(DIAL_TIMEOUT, quic::resolve(self.endpoint()?, address)).await;
        let found = found.map_err(|_| "the DNS lookup timed out".to_owned())?;
        found.map_err(|error| error.to_string())
    }

    /// The endpoint of the peer port.
    pub(crate) fn endpoint(&self) -> Result<&Endpoint, String> {
        self.endpoint.as_ref().ok_or_else(|| "this node has no peer endpoint".to_owned())
    }

    /// Checks that the node with this nonce is listening on one of the addresses.
    async fn verify_port(
        &self,
        credentials: &Credentials,
        name: &str,
        addresses: &[String],
        kind: PortKind,
        nonce: u64,
    ) -> Result<(), String> {
        let endpoint = self.endpoint()?;
        let mut problems = Vec::new();
        for address in addresses {
            let attempt = async {
                let at = std::slice::from_ref(address);
                let dialled = quic::dial_anywhere(endpoint, at, name, credentials, kind).await;
                let (connection, _) = dialled.map_err(|error| error.to_string())?;
                let reason = timeout(NONCE_TIMEOUT, connection.closed()).await;
                connection.close(Closing::Done.into(), b"met");
                match reason {
                    Ok(ConnectionError::ApplicationClosed(closed))
                        if closed.error_code == Closing::Joining.into()
                            && closed.reason == format_nonce(nonce).as_bytes() =>
                    {
                        Ok(())
                    }
                    Ok(lost) if !matches!(lost, ConnectionError::ApplicationClosed(_)) => {
                        Err(quic::explain(&lost).to_string())
                    }
                    _ => Err(format!(
                        "a different {name} is running there, possibly the original of a copy"
                    )),
                }
            };
            match timeout(DIAL_TIMEOUT, attempt).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(problem)) => problems.push(format!("{address}: {problem}")),
                Err(_) => problems.push(format!("{address}: timed out")),
            }
        }
        Err(problems.join("; "))
    }
}

/// Formats the nonce as a connection close reason.
fn format_nonce(nonce: u64) -> String {
    format!("{nonce:016x}")
}

/// Maximum concurrent address checks of joining nodes. Members are added one at a time.
const DIALS_MAX: usize = 4;
/// Timeout for checking one address.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a dialed node to close the connection with its nonce, as joining nodes do.
const NONCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts to bind a port, enough to outlast closing connections, which hold it for up to 3 s.
const PORT_TRIES: usize = 100;
const PORT_RETRY_DELAY: Duration = Duration::from_millis(50);
