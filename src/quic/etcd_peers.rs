//! Connections between the members of a cluster that was started with `quicraft etcd`.
//!
//! Their certificates name no cluster, so the dialer states its cluster as the TLS server name. A
//! node that does not know its cluster yet uses a fixed server name instead.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint};
use rustls::pki_types::CertificateDer;
use tokio::time::{sleep, timeout};

use super::endpoint::{chain_of, connect, open, refused, serving};
use super::{Error, Mtu, PortKind, fallback, lookup, race, resolve};
use crate::pki::node_dns_name;
use crate::proto::PEER_ALPN;
use crate::proto::address::{host_of, url_address};
use crate::proto::closing::Closing;
use crate::tls::PeerTls;

/// The transport of a member that is identified by its peer URLs.
#[derive(Clone, Debug)]
pub(crate) struct EtcdPeers {
    pub(crate) tls: Arc<PeerTls>,
    /// The server name that the members of this cluster send.
    server_name: String,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The traffic between the members of this cluster.
    Member,
    /// One [`StartRequest`](crate::proto::peer::StartRequest).
    Start,
}

impl EtcdPeers {
    pub(crate) fn new(tls: Arc<PeerTls>, cluster: &str) -> EtcdPeers {
        EtcdPeers { tls, server_name: node_dns_name(cluster, "member") }
    }

    /// Whether this member verifies the certificates of other members.
    pub(crate) fn verifies_peers(&self) -> bool {
        self.tls.has_certificates()
    }

    /// Whether the current files accept the certificate of a dialed member, for any host.
    pub(crate) fn has_trusted_server(&self, connection: &Connection) -> bool {
        self.tls.verify(&chain_of(connection), true).is_ok()
    }

    /// Opens the peer port for UDP and TCP, like [`super::server_endpoint`].
    pub(crate) fn listen(
        &self,
        addr: SocketAddr,
        secret: [u8; 32],
        ignored: &Arc<AtomicU64>,
    ) -> Result<Endpoint, Error> {
        let endpoint = self.listen_udp(addr, secret, ignored)?;
        fallback::listen_tcp(&endpoint);
        Ok(endpoint)
    }

    /// Opens only the UDP side of the peer port.
    pub(crate) fn listen_udp(
        &self,
        addr: SocketAddr,
        secret: [u8; 32],
        ignored: &Arc<AtomicU64>,
    ) -> Result<Endpoint, Error> {
        let server = serving(PortKind::Peer, self.tls.server(PEER_ALPN).map_err(refused)?)?;
        open(addr, Some((PortKind::Peer, server)), Some(secret), ignored, Mtu::Discovered)
    }

    /// Dials all URLs in these comma-separated lists, and returns the first connection. The member
    /// at an `http://` URL is not verified.
    pub(crate) async fn dial(
        &self,
        endpoint: &Endpoint,
        lists: &[String],
        purpose: Purpose,
    ) -> Result<Connection, Error> {
        let server_name = match purpose {
            Purpose::Member => self.server_name.as_str(),
            Purpose::Start => START_SERVER_NAME,
        };
        let urls = lists.iter().flat_map(|urls| urls.split(','));
        let target = |url: &str| Some((url_address(url)?.to_owned(), !url.starts_with("http://")));
        let targets: Vec<(String, bool)> = urls.filter_map(target).collect();
        let dialled = race(&targets, |(address, is_verified)| async move {
            let found = resolve(endpoint, address).await.map_err(|error| vec![error])?;
            let host = is_verified.then(|| host_of(address));
            race(&found, |&addr| self.dial_one(endpoint, addr, host, server_name)).await
        });
        dialled.await.map_err(|errors| Error::combine(errors.into_iter().flatten().collect()))
    }

    async fn dial_one(
        &self,
        endpoint: &Endpoint,
        addr: SocketAddr,
        host: Option<&str>,
        server_name: &str,
    ) -> Result<Connection, Error> {
        let (tls, verifier) = self.tls.client(PEER_ALPN, host).map_err(refused)?;
        connect(endpoint, addr, server_name, PortKind::Peer, Mtu::Discovered, tls, || {
            verifier.rejection()
        })
        .await
    }

    /// The purpose of an incoming connection; `None` if it comes from another cluster.
    pub(crate) fn purpose_of(&self, connection: &Connection) -> Option<Purpose> {
        let name = connection.handshake_data()?.downcast::<HandshakeData>().ok()?.server_name?;
        if name == START_SERVER_NAME {
            return Some(Purpose::Start);
        }
        (name == self.server_name).then_some(Purpose::Member)
    }

    /// Whether the certificate of an incoming connection is valid for a host in these
    /// comma-separated URLs or, as etcd allows, for `source`, the IP address of its handshake.
    pub(crate) async fn proves(&self, connection: &Connection, source: IpAddr, urls: &str) -> bool {
        self.chain_proves(&chain_of(connection), source, urls).await
    }

    /// As in etcd, a DNS name in the certificate also stands for its addresses.
    pub(crate) async fn chain_proves(
        &self,
        chain: &[CertificateDer<'static>],
        source: IpAddr,
        urls: &str,
    ) -> bool {
        let source = source.to_canonical().to_string();
        let hosts: Vec<&str> = addresses(urls).map(host_of).chain([source.as_str()]).collect();
        if self.tls.proves_host(chain, &hosts) {
            return true;
        }
        let (names, hosts) = (PeerTls::dns_names(chain), &hosts);
        let resolved = race(&names, |name| async move {
            let found = lookup(&format!("{name}:1")).await.unwrap_or_default();
            let is_host = |it: &SocketAddr| hosts.contains(&&*it.ip().to_canonical().to_string());
            found.iter().any(is_host).then_some(()).ok_or(())
        });
        matches!(timeout(LOOKUP_TIMEOUT, resolved).await, Ok(Ok(())))
    }

    /// Closes the connection once the peer's certificate has expired, or the current files reject
    /// it. Completes when the connection is closed for any reason.
    pub(crate) async fn close_when_invalid(self, connection: Connection) {
        let chain = chain_of(&connection);
        let is_server = connection.side().is_client();
        while self.tls.has_certificates() {
            tokio::select! {
                _ = connection.closed() => return,
                () = sleep(CHECK_INTERVAL) => {}
            }
            if let Err(rejection) = self.tls.verify(&chain, is_server) {
                let text = format!("rejected {}: {rejection}", connection.remote_address());
                tracing::warn!("{text}");
                return connection.close(Closing::CertificateInvalid.into(), text.as_bytes());
            }
        }
    }
}

/// The `HOST:PORT` addresses in a comma-separated list of URLs.
fn addresses(urls: &str) -> impl Iterator<Item = &str> {
    urls.split(',').filter_map(url_address)
}

const START_SERVER_NAME: &str = "start.quicraft";
/// How often the certificates of open connections are verified again.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
