//! Opens QUIC connections to a node in any mode, for tests that send their own frames.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quicraft::datadir::MemberFile;
use quicraft::pki::{Credentials, node_dns_name};
use quicraft::proto::{PEER_ALPN, UPGRADE_PATH, UPGRADE_PROTOCOL};
use quicraft::quic::{Error, PortKind, Upgraded, client_endpoint, dial};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{Bootstrap, Cluster, until};

/// Connects to one port of one node, with one certificate.
pub struct Dialer {
    endpoint: Endpoint,
    address: SocketAddr,
    route: Route,
}

enum Route {
    Native { credentials: Box<Credentials>, node: String, kind: PortKind },
    EtcdPort(Arc<ClientConfig>),
    EtcdPeer { tls: Arc<ClientConfig>, server_name: String },
}

impl Cluster {
    /// The cluster's full name.
    pub fn name(&self) -> String {
        match self.bootstrap {
            Bootstrap::EtcdFlags => MemberFile::read(&self.node_path(0, "")).unwrap().cluster,
            _ => Credentials::load(&self.path("certs"), "n1").unwrap().identity().cluster.clone(),
        }
    }

    /// Creates a dialer for node `i`, with the certificate of the client or node `name`.
    pub fn dialer(&self, i: usize, kind: PortKind, name: &str) -> Dialer {
        let route = match (self.bootstrap, kind) {
            (Bootstrap::EtcdFlags, PortKind::Client) => {
                Route::EtcdPort(self.external_tls(name, b"http/1.1"))
            }
            (Bootstrap::EtcdFlags, PortKind::Peer) => {
                let server_name = node_dns_name(&self.name(), "member");
                Route::EtcdPeer { tls: self.external_tls("peer", PEER_ALPN), server_name }
            }
            _ => {
                let credentials = Box::new(Credentials::load(&self.path("certs"), name).unwrap());
                Route::Native { credentials, node: format!("n{}", i + 1), kind }
            }
        };
        let address = match kind {
            PortKind::Client => self.endpoint(i),
            PortKind::Peer => self.peer_endpoint(i),
        };
        Dialer { endpoint: client_endpoint().unwrap(), address: address.parse().unwrap(), route }
    }

    /// Opens a connection with [`Cluster::dialer`], and repeats a handshake that times out on a
    /// busy machine.
    pub async fn connect(&self, i: usize, kind: PortKind, name: &str) -> Connection {
        let dialer = self.dialer(i, kind, name);
        until("a connection", async || match dialer.dial().await {
            Err(Error::TimedOut { .. }) => None,
            dialed => Some(dialed.unwrap()),
        })
        .await
    }
}

impl Dialer {
    pub async fn dial(&self) -> Result<Connection, Error> {
        self.dial_at(self.address).await
    }

    /// Dials another address in place of the node's.
    pub async fn dial_at(&self, addr: SocketAddr) -> Result<Connection, Error> {
        let dialed = match &self.route {
            Route::Native { credentials, node, kind } => {
                return dial(&self.endpoint, addr, node, credentials, *kind).await;
            }
            Route::EtcdPort(tls) => upgrade(addr, Arc::clone(tls)).await,
            Route::EtcdPeer { tls, server_name } => {
                let crypto = QuicClientConfig::try_from(Arc::clone(tls)).unwrap();
                let config = quinn::ClientConfig::new(Arc::new(crypto));
                let connecting = self.endpoint.connect_with(config, addr, server_name).unwrap();
                connecting.await.map_err(io::Error::from)
            }
        };
        dialed.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => Error::TimedOut { addr },
            _ => Error::Dial { addr, reason: error.to_string() },
        })
    }
}

/// Upgrades a connection to the etcd port to the native protocol.
async fn upgrade(address: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<Connection> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut stream = TlsConnector::from(tls).connect(address.ip().into(), stream).await?;
    let request = format!(
        "GET {UPGRADE_PATH} HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\n\
         upgrade: {UPGRADE_PROTOCOL}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    if !head.starts_with("HTTP/1.1 101") {
        return Err(io::Error::other(head));
    }
    let (upgraded, connection) = Upgraded::connect(stream).await?;
    tokio::spawn(upgraded.run(connection.clone()));
    Ok(connection)
}
