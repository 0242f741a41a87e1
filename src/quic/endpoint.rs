//! QUIC endpoints: listening, accepting and dialing.
//!
//! QUIC ignores ICMP, which anyone can forge, so it cannot distinguish a closed port from an
//! unresponsive host. Each dial therefore also sends a one-byte datagram from a connected socket,
//! for which the kernel reports "connection refused". A forged ICMP error fails only that one dial,
//! and only if TCP is unavailable too (`fallback`).
//!
//! The dial of a peer starts its handshake only when the host has responded to a probe.

use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AsyncUdpSocket, Connection, ConnectionError, Endpoint, EndpointConfig, Incoming, Runtime,
};
use rustls::pki_types::CertificateDer;
use tokio::time::{sleep, timeout};

use super::backpressure::WithBackpressure;
use super::fallback::{self, FallbackSocket, UdpPort};
use super::handshake_queue::HandshakeQueue;
use super::network::{ANY_SOURCE, Network, OsNetwork, canonical};
use super::rate_limit::RateLimit;
#[cfg(feature = "server")]
use super::runtime::endpoint_runtime;
use super::{Error, Mtu, PortKind, explain, transport};
use crate::pki::{Certificate, Credentials, Identity, node_dns_name};
use crate::tls;

/// The default connection limit of an endpoint.
pub const CONNECTIONS_MAX_DEFAULT: usize = 1024;
/// The time allowed from a connection's first packet to the end of its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a peer's host to respond, and again for the handshake. It is short because peers
/// redial continuously.
const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
const PEER_DIAL_STEPS: u32 = 20;

/// Opens a listening endpoint. Must be called in the tokio runtime that will drive it.
///
/// `secret` should be private to this node and stable across restarts. It enables stateless resets,
/// so that peers detect a restart immediately, and rate limiting of new connections. `ignored`
/// counts the packets that the rate limit drops.
///
/// # Errors
/// [`Error::AddressInUse`], [`Error::Bind`], or [`Error::Tls`] if TLS rejects the credentials.
pub fn server_endpoint(
    kind: PortKind,
    addr: SocketAddr,
    credentials: &Credentials,
    secret: Option<[u8; 32]>,
    ignored: &Arc<AtomicU64>,
) -> Result<Endpoint, Error> {
    let server = server_config(kind, credentials)?;
    open(addr, Some((kind, server)), secret, ignored, Mtu::Discovered)
}

/// Opens an endpoint for dialing, on an ephemeral port and dual-stack if possible. Must be called
/// in the tokio runtime that will drive it.
///
/// # Errors
/// [`Error::Bind`] if no socket can be opened.
pub fn client_endpoint() -> Result<Endpoint, Error> {
    dialing_endpoint(Mtu::Discovered)
}

/// Like [`client_endpoint`]. Its dials must pass the same `mtu` to [`dial_as`].
pub(crate) fn dialing_endpoint(mtu: Mtu) -> Result<Endpoint, Error> {
    // A dial-only endpoint needs no rate limit for new connections.
    let open = |ip: IpAddr| open(SocketAddr::from((ip, 0)), None, None, &Arc::default(), mtu);
    open(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| open(Ipv4Addr::UNSPECIFIED.into()))
}

/// Switches to new credentials for future handshakes. Open connections are not affected.
///
/// # Errors
/// [`Error::Tls`], in which case the old credentials stay in use.
pub fn reload(endpoint: &Endpoint, kind: PortKind, credentials: &Credentials) -> Result<(), Error> {
    endpoint.set_server_config(Some(server_config(kind, credentials)?));
    Ok(())
}

/// Completes the handshake of an incoming connection within a timeout, and returns the peer's
/// authenticated identity. Fails if the peer is not allowed on this port.
///
/// # Errors
/// [`Error::Disconnected`] if the handshake fails, [`Error::TimedOut`] if it takes too long.
pub async fn accept(incoming: Incoming) -> Result<(Connection, Identity), Error> {
    let connection = handshake(incoming).await?;
    let identity = identity_of(&connection)?;
    Ok((connection, identity))
}

/// Completes the handshake of an incoming connection within a timeout.
pub(crate) async fn handshake(incoming: Incoming) -> Result<Connection, Error> {
    let addr = canonical(incoming.remote_address());
    let lost = |error: ConnectionError| disconnected(addr, &error);
    let connecting = incoming.accept().map_err(lost)?;
    let connected = timeout(HANDSHAKE_TIMEOUT, connecting).await;
    let connection = connected.map_err(|_| Error::TimedOut { addr })?.map_err(lost)?;
    // Callers audit and authorize the address that the handshake has validated. quinn reports the
    // target of a migration before it is validated.
    if connection.remote_address().ip().to_canonical() != addr.ip() {
        return Err(lost(ConnectionError::LocallyClosed));
    }
    Ok(connection)
}

/// Dials `addr`, and accepts only the node `node_name` of this cluster.
///
/// # Errors
/// [`Error::NothingListening`], [`Error::TimedOut`], or [`Error::Rejected`] if we reject the peer.
/// If the peer rejects us, that usually surfaces as an error on the first read, and sometimes as
/// [`Error::Disconnected`] here.
pub async fn dial(
    endpoint: &Endpoint,
    addr: SocketAddr,
    node_name: &str,
    credentials: &Credentials,
    kind: PortKind,
) -> Result<Connection, Error> {
    dial_as(endpoint, addr, Some(node_name), credentials, kind, Mtu::Discovered).await
}

/// Dials the client port at `addr`, and accepts any node of this cluster.
///
/// # Errors
/// As [`dial`].
pub async fn dial_any(
    endpoint: &Endpoint,
    addr: SocketAddr,
    credentials: &Credentials,
) -> Result<Connection, Error> {
    dial_as(endpoint, addr, None, credentials, PortKind::Client, Mtu::Discovered).await
}

/// Returns the peer's identity.
///
/// # Errors
/// [`Error::Identity`] if the connection was not established by this module.
pub fn identity_of(connection: &Connection) -> Result<Identity, Error> {
    let addr = connection.remote_address();
    let bad = |problem| Error::Identity { addr, problem };
    Ok(certificate_of(connection)?.identity().map_err(bad)?.clone())
}

/// Returns the peer's certificate, for example to close the connection when it expires.
///
/// # Errors
/// [`Error::Identity`] if the connection was not established by this module.
pub fn certificate_of(connection: &Connection) -> Result<Certificate, Error> {
    let addr = connection.remote_address();
    tls::certificate(&chain_of(connection)).map_err(|problem| Error::Identity { addr, problem })
}

/// The peer's certificate chain. Empty if the connection was not established by this module.
pub fn chain_of(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let shown = connection.peer_identity().and_then(|identity| identity.downcast().ok());
    shown.map(|chain| *chain).unwrap_or_default()
}

fn server_config(kind: PortKind, credentials: &Credentials) -> Result<quinn::ServerConfig, Error> {
    serving(kind, tls::server(kind, kind.alpn(), credentials).map_err(refused)?)
}

pub(super) fn serving(
    kind: PortKind,
    tls: rustls::ServerConfig,
) -> Result<quinn::ServerConfig, Error> {
    let crypto = QuicServerConfig::try_from(tls).map_err(refused)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(transport::transport(kind, false, Mtu::Discovered));
    transport::limit_handshakes(&mut config);
    Ok(config)
}

pub(super) fn open(
    addr: SocketAddr,
    server: Option<(PortKind, quinn::ServerConfig)>,
    secret: Option<[u8; 32]>,
    ignored: &Arc<AtomicU64>,
    mtu: Mtu,
) -> Result<Endpoint, Error> {
    let socket = transport::bind(addr, server.is_some())?;
    let config = transport::endpoint(secret.as_ref(), mtu)?;
    let failed = |source| Error::Bind { addr, source };
    let udp = endpoint_runtime().wrap_udp_socket(socket).map_err(failed)?;
    assemble(udp, Arc::new(OsNetwork), config, server, secret, ignored).map_err(failed)
}

/// Opens a listening endpoint on a simulated network. `seed` replaces its secret and its entropy.
#[cfg(test)]
#[cfg(feature = "server")]
pub(crate) fn simulated_endpoint(
    kind: PortKind,
    udp: Arc<dyn AsyncUdpSocket>,
    network: Arc<dyn Network>,
    credentials: &Credentials,
    seed: [u8; 32],
) -> Endpoint {
    let mut config = transport::endpoint(Some(&seed), Mtu::Discovered).unwrap();
    config.rng_seed(Some(seed));
    let server = server_config(kind, credentials).unwrap();
    assemble(udp, network, config, Some((kind, server)), Some(seed), &Arc::default()).unwrap()
}

fn assemble(
    udp: Arc<dyn AsyncUdpSocket>,
    network: Arc<dyn Network>,
    config: EndpointConfig,
    server: Option<(PortKind, quinn::ServerConfig)>,
    secret: Option<[u8; 32]>,
    ignored: &Arc<AtomicU64>,
) -> io::Result<Endpoint> {
    let mut socket: Arc<dyn AsyncUdpSocket> = FallbackSocket::new(udp, network, server.is_some())?;
    let (kind, server) = server.unzip();
    if let Some(id_key) = secret.as_ref().map(transport::id_key) {
        socket = Arc::new(RateLimit::new(socket, id_key, Arc::clone(ignored)));
        if kind == Some(PortKind::Client) {
            socket = Arc::new(HandshakeQueue::new(socket, id_key, Arc::clone(ignored)));
        }
    }
    let runtime = Arc::new(WithBackpressure(endpoint_runtime()));
    Endpoint::new_with_abstract_socket(config, server, socket, runtime)
}

#[cfg(not(feature = "server"))]
fn endpoint_runtime() -> impl Runtime {
    quinn::TokioRuntime
}

/// Dials the node `node_name`, or else any node of this cluster.
pub(crate) async fn dial_as(
    endpoint: &Endpoint,
    addr: SocketAddr,
    node_name: Option<&str>,
    credentials: &Credentials,
    kind: PortKind,
    mtu: Mtu,
) -> Result<Connection, Error> {
    let server_name = match node_name {
        Some(name) => node_dns_name(&credentials.identity().cluster, name),
        // With an IP address as the server name, TLS sends no SNI.
        None => addr.ip().to_string(),
    };
    let verifier = Arc::new(tls::ServerVerifier::new(credentials, node_name));
    let tls = tls::client(kind.alpn(), credentials, verifier.clone()).map_err(refused)?;
    connect(endpoint, addr, &server_name, kind, mtu, tls, || verifier.rejection()).await
}

/// Dials with this TLS configuration. `rejection` says why its verifier rejected the server.
pub(super) async fn connect(
    endpoint: &Endpoint,
    addr: SocketAddr,
    server_name: &str,
    kind: PortKind,
    mtu: Mtu,
    tls: rustls::ClientConfig,
    rejection: impl Fn() -> Option<tls::Rejection>,
) -> Result<Connection, Error> {
    let crypto = QuicClientConfig::try_from(tls).map_err(refused)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport::transport(kind, true, mtu));
    let start = || {
        let connecting = endpoint.connect_with(config.clone(), addr, server_name);
        connecting.map_err(|error| Error::Dial { addr, reason: error.to_string() })
    };
    let is_peer = matches!(kind, PortKind::Peer);
    let routes = fallback::routes(endpoint);

    let mut udp_port = UdpPort::Unknown;
    if is_peer && let Some(routes) = &routes {
        tokio::select! {
            biased;
            probed = routes.wait_for_host(addr) => udp_port = probed,
            () = peer_dial_timeout() => return Err(Error::TimedOut { addr }),
        }
    }

    let on_any_path = async {
        let Some(routes) = &routes else { return Ok(start()?.await) };
        loop {
            routes.wait_for_switch(addr).await;
            let udp_error = async {
                match udp_port {
                    UdpPort::Closed => Error::NothingListening { addr: canonical(addr) },
                    UdpPort::Unknown => unreachable_on(&*routes.network, addr).await,
                }
            };
            tokio::select! {
                biased;
                outcome = start()? => {
                    if !matches!(outcome, Err(ConnectionError::TimedOut)) {
                        routes.on_handshake(addr);
                    }
                    return Ok::<_, Error>(outcome);
                }
                changed = routes.wait_for_new_path(addr, udp_error) => changed?,
            }
        }
    };
    let outcome = tokio::select! {
        biased;
        outcome = on_any_path => outcome?,
        // Clients may be far away and set their own timeout, so only QUIC's idle timeout applies.
        () = peer_dial_timeout(), if is_peer => Err(ConnectionError::TimedOut),
    };
    match outcome {
        Ok(connection) => Ok(connection),
        Err(ConnectionError::TimedOut) => Err(Error::TimedOut { addr }),
        Err(error) => Err(match rejection() {
            Some(rejection) => Error::Rejected { addr, rejection },
            None => disconnected(addr, &error),
        }),
    }
}

/// Sleeps in steps, so that the time in which this thread cannot run extends the timeout. On a
/// starved machine, no handshake would otherwise complete.
async fn peer_dial_timeout() {
    for _ in 0..PEER_DIAL_STEPS {
        sleep(PEER_DIAL_TIMEOUT / PEER_DIAL_STEPS).await;
    }
}

/// Probes `addr`, and completes only if it is unreachable over UDP: the host reports that the
/// port is closed, or there is no route. QUIC ignores such ICMP errors because they can be forged,
/// but here a forged one fails only a single dial.
pub async fn unreachable(addr: SocketAddr) -> Error {
    unreachable_on(&OsNetwork, addr).await
}

pub(crate) async fn unreachable_on(network: &dyn Network, addr: SocketAddr) -> Error {
    let addr = canonical(addr);
    let probe = async || -> io::Result<()> {
        let socket = network.probe_socket(ANY_SOURCE, addr)?;
        // Send one byte, which is too short for a QUIC packet, so a listening node ignores it.
        socket.send(&[0])?;
        socket.receive().await
    };
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    match probe().await {
        Err(error) if error.kind() == ConnectionRefused => Error::NothingListening { addr },
        Err(source)
            if matches!(source.kind(), AddrNotAvailable | HostUnreachable | NetworkUnreachable) =>
        {
            Error::NoRoute { addr, source }
        }
        Ok(()) | Err(_) => pending().await,
    }
}

/// The error for credentials that TLS rejects.
pub(super) fn refused(error: impl std::fmt::Display) -> Error {
    Error::Tls(error.to_string())
}

fn disconnected(addr: SocketAddr, error: &ConnectionError) -> Error {
    Error::Disconnected { addr, disconnect: explain(error) }
}
