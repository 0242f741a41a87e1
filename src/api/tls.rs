//! TLS for the TCP ports. New connections always use the current certificates.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::lock::Mutex;
use crate::pki::Credentials;
use crate::server::{EtcdPort, EtcdTls};
use crate::tls::{self, ClientAuth, External, ExternalKeyring, RejectionLog, TlsPolicy};

/// Accepts TLS connections on one port.
pub(super) struct Acceptors {
    protocols: &'static [&'static [u8]],
    clients: ClientAuth,
    policy: TlsPolicy,
    /// The files that replace the node's own certificate and CA.
    external: Option<Arc<ExternalKeyring>>,
    cached: Mutex<Option<Cached>>,
    failures: RejectionLog,
}

/// An acceptor, and what it was built from.
struct Cached {
    credentials: Arc<Credentials>,
    external: Option<Arc<External>>,
    acceptor: TlsAcceptor,
}

impl Acceptors {
    /// Creates acceptors that offer these ALPN protocols.
    pub(super) fn new(protocols: &'static [&'static [u8]], clients: ClientAuth) -> Acceptors {
        let (policy, cached, failures) = Default::default();
        Acceptors { protocols, clients, policy, external: None, cached, failures }
    }

    /// Creates acceptors with the TLS settings of the etcd port.
    pub(super) fn for_etcd(
        protocols: &'static [&'static [u8]],
        etcd: &EtcdPort,
        external: Arc<ExternalKeyring>,
    ) -> Acceptors {
        let is_mutual = etcd.tls == EtcdTls::Mutual;
        let clients = if is_mutual { ClientAuth::Required } else { ClientAuth::Off };
        let policy = etcd.policy.clone();
        Acceptors { policy, external: Some(external), ..Acceptors::new(protocols, clients) }
    }

    /// Performs the TLS handshake on a connection, using the given credentials.
    ///
    /// # Errors
    /// If the credentials are unusable, or the handshake fails or times out.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        current: Arc<Credentials>,
    ) -> io::Result<TlsStream<S>> {
        let acceptor = self.acceptor(current).map_err(io::Error::other)?;
        timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await?
    }

    /// Logs an error of [`Acceptors::accept`], at a limited rate. A client that only connects and
    /// disconnects is not logged, because that is how load balancers check a port.
    pub(super) fn log_failure(&self, from: Option<SocketAddr>, error: &io::Error) {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) {
            return;
        }
        let reason = tls::describe_io(error);
        let key = format!("{:?} {reason}", from.map(|address| address.ip()));
        let from = from.map_or_else(|| "a Unix socket".to_owned(), |address| address.to_string());
        self.failures.warn(&key, format!("TLS handshake with a client at {from} failed: {reason}"));
    }

    fn acceptor(&self, credentials: Arc<Credentials>) -> Result<TlsAcceptor, rustls::Error> {
        let external = self.external.as_ref().map(|keyring| keyring.current());
        let mut cached = self.cached.lock();
        if let Some(cached) = &*cached
            && Arc::ptr_eq(&cached.credentials, &credentials)
            && cached.external.as_ref().map(Arc::as_ptr) == external.as_ref().map(Arc::as_ptr)
        {
            return Ok(cached.acceptor.clone());
        }
        let files = external.clone().unwrap_or_default();
        let settings =
            tls::tcp_server(self.protocols, self.clients, &self.policy, &credentials, &files)?;
        let acceptor = TlsAcceptor::from(Arc::new(settings));
        *cached = Some(Cached { credentials, external, acceptor: acceptor.clone() });
        Ok(acceptor)
    }
}

/// Sends an error to a client that speaks plain HTTP to a TLS port. Returns whether it did.
///
/// # Errors
/// If the connection fails, or the client sends nothing in time.
pub(super) async fn reject_plaintext(stream: &mut TcpStream) -> io::Result<bool> {
    let mut prefix = [0; 4];
    let bytes = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut prefix)).await??;
    if bytes < prefix.len() || !METHODS.contains(&&prefix) {
        return Ok(false);
    }
    let text = "this port requires TLS: use https:// with the cluster's certificates\n";
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
    let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{text}", text.len());
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Drain the request: closing with unread data resets the connection and loses the response.
    let _ = timeout(DRAIN_TIMEOUT, copy(stream, &mut sink())).await;
    Ok(true)
}

/// The first four bytes of plain HTTP requests.
const METHODS: [&[u8; 4]; 7] = [b"GET ", b"HEAD", b"POST", b"PUT ", b"PATC", b"DELE", b"OPTI"];
/// How long to drain the rest of a rejected request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
