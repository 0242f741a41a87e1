//! The client's QUIC transport: dials a node, exchanges `Hello`, and starts the connection's tasks.
//!
//! A connection is established only once the node has replied to our `Hello`, because in TLS 1.3
//! the server verifies the client certificate after the client has finished its handshake.
//!
//! Node selection is handled by `routes`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::connection::{CLOSED_BY_NODE, Link, QUEUE_BYTES_MAX, reader};
use super::dial_error::DialError;
use super::etcd_port::EtcdCredentials;
use super::files::{Files, log_warnings};
use super::renewal;
use super::response::Response;
use crate::client::Error;
use crate::pki::Credentials;
use crate::proto::client::HelloReply;
use crate::proto::closing::Closing;
use crate::proto::encode;
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::proto::handshake::Hello;
use crate::quic::fallback::PathMonitor;
use crate::quic::{self, FrameReader, FrameWriter, Keyring, Mtu, PortKind, WriterDriver};
use crate::task::{self, Boxed};

/// The initial delay before all addresses of a host name are redialed, which avoids QUIC's growing
/// retransmission intervals. It doubles with each round. A node that has completed a handshake is
/// only slow, and is not redialed.
const ROUND_MIN: Duration = Duration::from_secs(2);
/// How long to wait for an ICMP error that reports a closed port, in addition to a round trip.
const REFUSED_TIMEOUT: Duration = Duration::from_millis(20);
/// How long to wait for close frames to be sent. Nodes do not depend on receiving them.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Receives the round-trip time of a dial's handshake, before the node has replied to `Hello`.
pub(super) type OnHandshake<'a> = &'a (dyn Fn(Duration) + Sync);

/// The port through which a client connects to nodes.
#[derive(Debug)]
pub(in crate::client) enum Transport {
    Native(NativePort),
    Etcd(EtcdCredentials),
}

impl Transport {
    /// Whether the host of a silent node promptly reports that nothing is listening on the port.
    pub(in crate::client) async fn is_refused(&self, link: &Link) -> bool {
        let Transport::Native(port) = self else { return false };
        let addr = link.remote_address();
        if quic::fallback::routes(&port.endpoint).is_some_and(|routes| routes.uses_tcp(addr)) {
            return false;
        }
        let said = timeout(REFUSED_TIMEOUT + link.rtt(), quic::unreachable(addr)).await;
        matches!(said, Ok(quic::Error::NothingListening { .. }))
    }

    /// Starts the fallback to TCP for a silent node, in case only UDP is blocked.
    pub(in crate::client) fn on_silence(&self, link: &Link) {
        if let Transport::Native(port) = self
            && let Some(routes) = quic::fallback::routes(&port.endpoint)
        {
            routes.test(link.remote_address(), link.rtt());
        }
    }

    /// The socket of all connections; `None` on the etcd port.
    pub(super) fn endpoint(&self) -> Option<quinn::Endpoint> {
        let Transport::Native(port) = self else { return None };
        Some(port.endpoint.clone())
    }

    /// Connects to node `name`, or any node of the cluster. The caller must apply a timeout.
    pub(super) async fn dial(
        &self,
        address: &str,
        name: Option<&str>,
        on_handshake: OnHandshake<'_>,
    ) -> Result<Arc<Link>, DialError> {
        let (upgraded, connection) = match self {
            Transport::Native(port) => return port.dial(address, name, on_handshake).await,
            Transport::Etcd(credentials) => credentials.dial(address).await?,
        };
        on_handshake(connection.rtt());
        let mut carrying = Box::pin(upgraded.run(connection.clone()));
        let (link, reader) = tokio::select! {
            biased;
            greeted = greet(address, &connection, None) => greeted?,
            () = &mut carrying => return Err(DialError::unreachable(address, CLOSED_BY_NODE)),
        };
        let own = Arc::clone(&link);
        task::spawn(async move {
            tokio::select! {
                biased;
                () = own.read(reader) => {}
                () = carrying => own.close(CLOSED_BY_NODE),
            }
        });
        Ok(link)
    }
}

/// The socket and the certificates that all connections of a client share.
#[derive(Debug)]
pub(in crate::client) struct NativePort {
    endpoint: quinn::Endpoint,
    mtu: Mtu,
    keyring: Keyring,
    files: Option<Arc<Files>>,
}

impl NativePort {
    /// Opens a socket. Must be called inside a tokio runtime. Without `files`, the credentials are
    /// never reloaded.
    pub(in crate::client) fn new(
        credentials: Credentials,
        files: Option<Files>,
        mtu: Mtu,
    ) -> Result<NativePort, Error> {
        let files = files.map(Arc::new);
        let endpoint =
            quic::dialing_endpoint(mtu).map_err(|error| Error::Local(error.to_string()))?;
        log_warnings(&credentials);
        Ok(NativePort { endpoint, mtu, keyring: Keyring::new(credentials), files })
    }

    /// Creates a transport that loads its certificates from files.
    pub(in crate::client) fn from_files(
        certs: &Path,
        name: &str,
        mtu: Mtu,
    ) -> Result<NativePort, Error> {
        let (credentials, files) = Files::open(certs, name)?;
        NativePort::new(credentials, Some(files), mtu)
    }

    /// Returns the credentials, reloading them if their files have changed.
    fn credentials(&self) -> Arc<Credentials> {
        if let Some(files) = &self.files {
            files.reload(&self.keyring);
        }
        self.keyring.current()
    }

    /// Connects to node `name`, or any node of the cluster, at `address`. Keeps trying while there
    /// is no response, so the caller must apply a timeout.
    async fn dial(
        &self,
        address: &str,
        name: Option<&str>,
        on_handshake: OnHandshake<'_>,
    ) -> Result<Arc<Link>, DialError> {
        let is_reached = AtomicBool::new(false);
        let on_handshake: OnHandshake<'_> = &|rtt| {
            is_reached.store(true, Ordering::Relaxed);
            on_handshake(rtt);
        };
        let round = || -> Boxed<'_, _> {
            Box::pin(async move {
                let found = quic::resolve(&self.endpoint, address).await;
                let found =
                    found.map_err(|error| DialError::unreachable(address, error.to_string()))?;
                let dial = |&addr: &SocketAddr| self.dial_one(address, addr, name, on_handshake);
                quic::race(&found, dial).await.map_err(|errors| DialError::combine(address, errors))
            })
        };
        // A round continues during the next one, because on a slow link it may be about to succeed.
        let mut previous: Boxed<'_, _> = Box::pin(std::future::pending());
        let mut current = round();
        let mut delay = ROUND_MIN;
        loop {
            tokio::select! {
                biased;
                result = &mut previous => return result,
                result = &mut current => return result,
                () = sleep(delay) => {}
            }
            if !is_reached.load(Ordering::Relaxed) {
                previous = std::mem::replace(&mut current, round());
                delay *= 2;
            }
        }
    }

    async fn dial_one(
        &self,
        address: &str,
        addr: SocketAddr,
        name: Option<&str>,
        on_handshake: OnHandshake<'_>,
    ) -> Result<Arc<Link>, DialError> {
        let failed = |error: &quic::Error| DialError::from_quic(address, error);
        let endpoint = &self.endpoint;
        let credentials = self.credentials();
        let dialled = quic::dial_as(endpoint, addr, name, &credentials, PortKind::Client, self.mtu);
        let connection = dialled.await.map_err(|error| failed(&error))?;
        on_handshake(connection.rtt());
        let identity = quic::identity_of(&connection).map_err(|error| failed(&error))?;
        let mut monitor = PathMonitor::new(quic::fallback::routes(endpoint), &connection);
        let (link, reader) = tokio::select! {
            greeted = greet(address, &connection, Some(identity.name())) => greeted?,
            never = monitor.run() => match never {},
        };
        let own = Arc::clone(&link);
        let keyring = self.keyring.clone();
        let chain = quic::chain_of(&connection);
        let renewing = renewal::run(self.files.clone(), keyring.clone(), Arc::clone(&link));
        task::spawn(async move {
            tokio::select! {
                () = own.read(reader) => {}
                () = renewing => {}
                never = monitor.run() => match never {},
                reason = quic::invalidated_since(&chain, &keyring, credentials) => {
                    own.close(&reason.to_string());
                }
            }
        });
        Ok(link)
    }

    /// Waits for a certificate renewal in progress to finish.
    pub(in crate::client) async fn renewed(&self) {
        if let Some(files) = &self.files {
            drop(files.renewing.lock().await);
        }
    }
}

/// Calls `close`, and waits briefly for the close frames of these connections to be sent.
pub(super) async fn close_and_drain(links: &[Arc<Link>], close: impl FnOnce()) {
    // quinn does not count the close frames that it sends, but no other frame follows one.
    let before: Vec<u64> = links.iter().map(|link| link.sent_datagrams()).collect();
    close();

    let sent = async {
        // On a single thread, this is all that QUIC needs.
        yield_now().await;
        while links.iter().zip(&before).any(|(link, before)| link.sent_datagrams() == *before) {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(DRAIN_TIMEOUT, sent).await;
}

/// Exchanges `Hello`. `certified` is the name in the node's certificate, if it has one.
async fn greet(
    address: &str,
    connection: &quinn::Connection,
    certified: Option<&str>,
) -> Result<(Arc<Link>, FrameReader), DialError> {
    let failed = |error: &quic::Error| DialError::from_quic(address, error);
    let mut unfinished = CloseOnDrop(Some(connection.clone()));
    let lost = |error| failed(&quic::Error::Lost(quic::explain(&error)));
    let (send, receive) = connection.open_bi().await.map_err(lost)?;
    let (writer, driver) = FrameWriter::new(QUEUE_BYTES_MAX);
    let hello = writer.push(|buffer| {
        encode_frame(buffer, FrameKind::Hello, 0, |body| {
            encode(&Hello::OWN, body);
        });
    });
    hello.expect("a new send queue is open and has space for the Hello");
    let mut reader = reader(receive);
    task::spawn(drive(driver, send));
    let mut frames = Vec::new();
    reader.read_batch(&mut frames).await.map_err(|error| failed(&error))?;
    let reply = frames.first().map(hello_reply);
    let hello = match reply {
        Some(Ok(hello)) => hello,
        Some(Err(reason)) => return Err(DialError::unreachable(address, reason)),
        None => return Err(DialError::unreachable(address, CLOSED_BY_NODE)),
    };
    let own = hello.members.iter().find(|member| member.id == hello.node_id);
    let node_name = certified.or(own.map(|own| &*own.name)).unwrap_or_default().to_owned();
    unfinished.0 = None;
    let link = Link::new(address.into(), node_name, hello, connection.clone(), writer);
    Ok((link, reader))
}

/// Closes a connection whose `Hello` fails. Otherwise its writer task would keep it open until the
/// idle timeout.
struct CloseOnDrop(Option<quinn::Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            connection.close(Closing::Done.into(), b"");
        }
    }
}

/// Sends queued frames until the connection closes. The reader detects and reports failures.
async fn drive(driver: WriterDriver, send: quinn::SendStream) {
    if let Err(error) = driver.drive(send).await {
        tracing::debug!(%error, "the request stream ended");
    }
}

fn hello_reply(frame: &Frame) -> Result<HelloReply, String> {
    match Response::from_frame(frame) {
        Ok(Response::Hello(hello)) => Ok(*hello),
        Ok(Response::Refused(refusal)) => Err(crate::client::data::error::refusal_text(&refusal)),
        Ok(_) | Err(_) => Err("invalid handshake reply: is this a Quicraft client port?".into()),
    }
}
