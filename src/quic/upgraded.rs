//! A QUIC client connection inside a stream on the etcd port.
//!
//! The enclosing connection has authenticated both sides, as far as the port is configured to. The
//! inner handshake exists only because QUIC requires one, and verifies no certificate.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, TokioRuntime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::backpressure::WithBackpressure;
use super::{Mtu, PortKind, socket_over, transport};
use crate::proto::closing::Closing;
use crate::task::Boxed;
use crate::tls;

/// The endpoint of one stream. Dropping it closes the connection and the stream.
pub struct Upgraded {
    endpoint: Endpoint,
    pump: Boxed<'static, io::Result<()>>,
}

impl Upgraded {
    /// Performs the client's handshake.
    ///
    /// # Errors
    /// If the stream ends, or the handshake fails or times out.
    pub async fn connect(
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
    ) -> io::Result<(Upgraded, Connection)> {
        let mut tls = tls::etcd_client(None, None, true).map_err(io::Error::other)?;
        tls.alpn_protocols = vec![PortKind::Client.alpn().to_vec()];
        let crypto = QuicClientConfig::try_from(tls).map_err(io::Error::other)?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(transport::transport(PortKind::Client, true, Mtu::Discovered));
        let upgraded = Upgraded::open(stream, None)?;
        let connecting = upgraded.endpoint.connect_with(config, ADDRESS, "localhost");
        upgraded.establish(async { Ok(connecting.map_err(io::Error::other)?.await?) }).await
    }

    /// Performs the server's handshake.
    ///
    /// # Errors
    /// As [`Upgraded::connect`].
    #[cfg(feature = "server")]
    pub async fn accept(
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        credentials: &crate::pki::Credentials,
    ) -> io::Result<(Upgraded, Connection)> {
        let (protocols, clients) = ([PortKind::Client.alpn()], tls::ClientAuth::Off);
        let (policy, external) = Default::default();
        let tls = tls::tcp_server(&protocols, clients, &policy, credentials, &external);
        let config = super::endpoint::serving(PortKind::Client, tls.map_err(io::Error::other)?);
        let mut config = config.map_err(io::Error::other)?;
        config.max_incoming(1);
        let upgraded = Upgraded::open(stream, Some(config))?;
        let endpoint = upgraded.endpoint.clone();
        let accepted =
            async { Ok(endpoint.accept().await.ok_or(io::ErrorKind::UnexpectedEof)?.await?) };
        upgraded.establish(accepted).await
    }

    /// Carries the connection's datagrams until it is closed or the stream ends.
    pub async fn run(mut self, connection: Connection) {
        let drained = async {
            connection.closed().await;
            // The reason for closing has yet to be sent.
            timeout(DRAIN_TIMEOUT, self.endpoint.wait_idle()).await
        };
        tokio::select! {
            _ = &mut self.pump => wait_for_reason(&connection).await,
            _ = drained => {}
        }
    }

    fn open(
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        server: Option<quinn::ServerConfig>,
    ) -> io::Result<Upgraded> {
        let (socket, pump) = socket_over(stream, ADDRESS, ADDRESS);
        let config = transport::endpoint(None, Mtu::Discovered).map_err(io::Error::other)?;
        let runtime = Arc::new(WithBackpressure(TokioRuntime));
        let endpoint = Endpoint::new_with_abstract_socket(config, server, socket, runtime)?;
        Ok(Upgraded { endpoint, pump: Box::pin(pump) })
    }

    async fn establish(
        mut self,
        handshake: impl Future<Output = io::Result<Connection>>,
    ) -> io::Result<(Upgraded, Connection)> {
        tokio::select! {
            connection = timeout(HANDSHAKE_TIMEOUT, handshake) => Ok((self, connection??)),
            ended = &mut self.pump => ended.and(Err(io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

impl Drop for Upgraded {
    fn drop(&mut self) {
        self.endpoint.close(Closing::Done.into(), b"");
    }
}

/// Lets QUIC process the last datagrams, which may hold the peer's reason for closing. The wait has
/// several steps, so that one pause of the process does not use it up.
async fn wait_for_reason(connection: &Connection) {
    for _ in 0..REASON_STEPS {
        let _ = timeout(REASON_STEP, connection.closed()).await;
    }
}

/// The address of both ends. QUIC needs one, but the stream has a single destination.
const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1));
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const REASON_STEPS: u32 = 8;
const REASON_STEP: Duration = Duration::from_millis(5);
