//! The native Rust client for a Quicraft cluster.
//!
//! ```no_run
//! # async fn example() -> Result<(), quicraft::client::Error> {
//! use quicraft::client::Client;
//!
//! let client = Client::connect_directory("certs").await?;
//! client.put("greeting", "hello").await?;
//! let value = client.get("greeting").await?.expect("it was just written");
//! assert_eq!(&value.bytes[..], b"hello");
//! # Ok(())
//! # }
//! ```
//!
//! A [`Builder`] takes endpoints and certificates, from files or from memory, and returns a
//! [`Client`]. An [`Error`] indicates whether to retry, and whether a write may have been applied.
//!
//! | Task | API |
//! |---|---|
//! | Read and write one key | [`Client::get`], [`Client::put`], [`Client::append`], [`Client::delete`] |
//! | Compare-and-swap, attach a lease, or get the previous value | [`Client::write`] |
//! | Read a range of keys in order | [`Client::scan`] |
//! | List one level of a tree of keys | [`Client::list`] |
//! | Run an atomic transaction | [`Client::txn`] |
//! | Watch for changes | [`Client::watch`] |
//! | Expire keys when this process exits | [`Client::lease`] |
//! | Take a distributed lock, or elect a leader | [`Client::lock`], [`Client::elect`] |
//! | Connect with the credentials of an etcd cluster | [`Builder::etcd_port`] |
//! | Use the client without async | [`blocking`] |
//!
//! # Guarantees
//!
//! - A write is applied at most once despite retries, and exactly once if it returns `Ok`.
//! - Reads are linearizable unless the caller requests a local read: a read sees every write that
//!   was acknowledged before the read started.
//! - Every operation returns by its deadline, and every queue is bounded.
//! - A client is cheap to clone. All clones share its connections and its session.

#![warn(missing_docs)]

// Layers, highest first: `coordination`, `cluster`, `requests`, `connections`, `data`.
pub mod blocking;
mod cluster;
mod connections;
mod coordination;
mod data;
pub(crate) mod directory;
mod options;
mod requests;
mod survey;
#[cfg(all(test, feature = "server"))]
mod tests;

use std::iter;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{Instrument, debug_span};

use self::connections::dial_error::Target;
use self::connections::response::Response;
use self::connections::retry::{self, Attempts, Exchange, NodeResponse, Request};
use self::connections::routes::Routes;
use self::connections::timeline::Binding;
use self::coordination::lock::LOCK_TTL;
use self::directory::client_file;
use self::requests::session::Sessions;
use crate::lock::Mutex;
use crate::proto::client::Get;
use crate::proto::encode;
use crate::proto::frame::FrameKind;
use crate::proto::limits::key_is_valid;
use crate::quic::lookup;
use crate::task::Boxed;

pub use self::cluster::{EndpointHealth, UiToken};
pub(crate) use self::connections::dial_error::{Cause, DetailedError, DialError};
pub use self::connections::etcd_port::EtcdCredentials;
pub use self::connections::response::ScanEnd;
pub use self::coordination::lease::Lease;
pub use self::coordination::lock::{Leadership, Lock, Observer};
pub use self::data::error::Error;
pub use self::data::keys::{Key, Keys, from_key, key, prefix, prefix_end, range};
pub use self::data::rows::{Change, Row, Value};
pub use self::data::steps::{Action, Condition, Delete, Put, Read, StepResult, Transacted, Txn};
pub use self::options::{Builder, Options, TIMEOUT_MAX};
#[cfg(feature = "server")]
pub(crate) use self::requests::history::HistoryPage;
pub use self::requests::leases::Leases;
pub use self::requests::list::{ListEntry, ListRequest, ListStream};
pub use self::requests::scan::{ScanRequest, ScanStream};
pub use self::requests::snapshot::SnapshotStream;
pub use self::requests::txn::Transaction;
pub use self::requests::watch::{Revisions, Watch, WatchStream};
pub use self::requests::write::{Removed, Write, Written};
pub use self::survey::{NodeReport, NodeStatus};
pub use crate::pki::Credentials;
pub use crate::proto::client::{
    CertificateStatus, ChangeKinds, Consistency, FrontendStats, Manage, MemberInfo, MemberKind,
    PeerStatus, PortStats, RoleName, ScanMode, Status,
};
pub use crate::proto::command::Level;
pub use crate::proto::handshake::Versions;
pub use crate::proto::inspect::CheckResult;
pub use crate::proto::inspect::{LogLevel, ParseLogLevelError};
pub use crate::proto::lease::{LeaseId, LeaseInfo};
pub use crate::proto::txn::{Filter, Relation, Sort};

/// How long [`Client::close`] waits for background lease revocations. Unit tests check that this
/// best-effort cleanup happens, so they wait longer.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 5000 } else { 500 });
const CLOSE_SESSION_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 5000 } else { 200 });
/// How long to wait for the remaining endpoints, to detect any that belong to another cluster.
const OTHER_ENDPOINTS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long only the first endpoint is dialed, which on a local network saves the other handshakes.
const FIRST_ENDPOINT_TIMEOUT: Duration = Duration::from_millis(25);

/// The position of a write in the cluster-wide history. Later writes have higher revisions.
pub type Revision = u64;

/// The result of a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The revision of the delete.
    pub revision: Revision,
    /// Whether the key existed.
    pub existed: bool,
}

/// A client of a cluster. Clones share its connections and its session.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    timeout: Duration,
    lock_ttl: Duration,
    /// Set for an operation whose requests depend on each other.
    binding: Option<Arc<Binding>>,
}

#[derive(Debug)]
struct Inner {
    routes: Arc<Routes>,
    /// The sessions that deduplicate all writes except the first. Each is replaced if the cluster
    /// has expired it.
    sessions: Sessions,
    /// Whether the client's first write, which uses no session, has started.
    has_written: AtomicBool,
    /// Background tasks that revoke a lease after its `Lease` or `Lock` was dropped.
    cleanup_tasks: Mutex<JoinSet<()>>,
}

impl Client {
    /// Returns a builder with default options. Set the endpoints, certificates and timeout, then
    /// call [`Builder::connect`].
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Dials the first endpoint and, unless it responds promptly, all others concurrently. Uses the
    /// first that responds within `options.timeout`. If some endpoints are not member addresses of
    /// the responding cluster, waits briefly for those endpoints too, to detect whether they belong
    /// to another cluster.
    ///
    /// # Errors
    /// [`Error::Credentials`] if the certificates cannot be loaded. [`Error::Endpoint`] for an
    /// invalid endpoint. [`Error::Rejected`] if either side rejects the other's certificate.
    /// [`Error::OtherVersions`] if a node supports no compatible protocol version.
    /// [`Error::OtherCluster`] if the endpoints belong to different clusters.
    /// [`Error::Unreachable`] if no endpoint responds.
    pub async fn connect(options: Options) -> Result<Client, Error> {
        Builder::from(options).connect().await
    }

    /// Connects as `quicraft --certs DIR` does, with the certificate and the `client.toml` in a
    /// certificate directory. See [`Builder::directory`] for details and further options.
    ///
    /// # Errors
    /// As [`Client::connect`]. [`Error::Credentials`] also if `client.toml` is invalid, or the
    /// directory has several certificates and none is the default.
    pub async fn connect_directory(dir: impl Into<PathBuf>) -> Result<Client, Error> {
        Client::builder().directory(dir).connect().await
    }

    pub(crate) fn open(builder: Builder) -> Boxed<'static, Result<Client, DetailedError>> {
        Box::pin(async move {
            let timeout = builder.timeout.min(TIMEOUT_MAX);
            let deadline = Instant::now() + timeout;
            let endpoints_dir = builder.endpoints_dir().map(PathBuf::from);
            let inner = Inner {
                routes: builder.routes()?,
                sessions: Sessions::default(),
                has_written: AtomicBool::new(false),
                cleanup_tasks: Mutex::default(),
            };
            let client =
                Client { inner: Arc::new(inner), timeout, lock_ttl: LOCK_TTL, binding: None };
            client.connect_any(deadline).await?;
            if let Some(dir) = endpoints_dir {
                client_file::refresh(&dir, &client.members(), &client.connected_addresses());
            }
            Ok(client)
        })
    }

    /// Returns a client that shares these connections and this session but has a different
    /// per-operation timeout. The timeout includes retries and is capped at [`TIMEOUT_MAX`].
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// The timeout of each operation, including its retries.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a client that stays in the timeline of its first response, unless this client is
    /// bound already. Its requests fail with [`Error::ClusterReplaced`] once that timeline ends.
    fn bound(&self) -> Client {
        Client { binding: Some(self.binding.clone().unwrap_or_default()), ..self.clone() }
    }

    /// Returns a client that follows the cluster into another timeline.
    fn unbound(&self) -> Client {
        Client { binding: None, ..self.clone() }
    }

    /// Reads a key. The read is linearizable: it sees every write acknowledged before the call.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// if let Some(value) = client.get("greeting").await? {
    ///     println!("{:?} since revision {}", value.bytes, value.revision);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Any [`Error`] that is not specific to writes.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, Error> {
        self.read(key.as_ref(), Target::Leader, None).await
    }

    /// Reads a key from `node`, or from any node, without a quorum check. The value may be stale.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let possibly_stale = client.get_local("greeting", None).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::WrongNode`] if a different node is at `node`'s address; otherwise as
    /// [`Client::get`].
    pub async fn get_local(
        &self,
        key: impl AsRef<[u8]>,
        node: Option<u64>,
    ) -> Result<Option<Value>, Error> {
        self.read(key.as_ref(), node.map_or(Target::Any, Target::Node), None).await
    }

    /// Reads a key as of a past revision.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let revision = client.put("color", "blue").await?;
    /// client.put("color", "green").await?;
    /// assert_eq!(client.get_at("color", revision).await?.unwrap().bytes, "blue");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision has been compacted, [`Error::Invalid`] if it is in the
    /// future; otherwise as [`Client::get`].
    pub async fn get_at(
        &self,
        key: impl AsRef<[u8]>,
        revision: u64,
    ) -> Result<Option<Value>, Error> {
        self.read(key.as_ref(), Target::Leader, Some(revision)).await
    }

    async fn read(
        &self,
        key: &[u8],
        to: Target,
        revision: Option<u64>,
    ) -> Result<Option<Value>, Error> {
        check_key(key)?;
        let consistency =
            if to == Target::Leader { Consistency::Linearizable } else { Consistency::Local };
        let encode = |body: &mut Vec<u8>| encode(&Get { key, consistency, revision }, body);
        let bindings = [self.binding.as_deref(), None];
        let (kind, exchange) = (FrameKind::Get, Exchange::Single);
        let request = Request { kind, exchange, to, bytes: key.len(), encode: &encode, bindings };
        let response = self.send_read(&request).await?;
        match response.first {
            Response::Value(value) => Ok(Some(value)),
            Response::NotFound => Ok(None),
            _ => Err(unexpected(response.node_id, "a get")),
        }
    }

    /// Takes a snapshot that includes every write acknowledged before the call.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut snapshot = client.snapshot().await?;
    /// let mut file = Vec::new();
    /// while let Some(chunk) = snapshot.next().await? {
    ///     file.extend_from_slice(&chunk);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get`]. Later errors come from [`SnapshotStream::next`].
    pub async fn snapshot(&self) -> Result<SnapshotStream, Error> {
        let response = self.send(FrameKind::GetSnapshot, Target::Leader, &()).await?;
        SnapshotStream::new(response, self.timeout)
    }

    /// Like [`Client::snapshot`], for any kind of snapshot, from `node` or else from the leader.
    #[cfg(feature = "server")]
    pub(crate) async fn snapshot_of(
        &self,
        kind: crate::proto::client::SnapshotKind,
        node: Option<u64>,
    ) -> Result<SnapshotStream, Error> {
        let to = node.map_or(Target::Leader, Target::Node);
        SnapshotStream::new(self.send(FrameKind::GetSnapshot, to, &kind).await?, self.timeout)
    }

    /// The former name of [`Client::snapshot`].
    ///
    /// # Errors
    /// As [`Client::snapshot`].
    #[deprecated(note = "renamed to `snapshot`")]
    pub async fn save_snapshot(&self) -> Result<SnapshotStream, Error> {
        self.snapshot().await
    }

    /// The cluster's members, as last reported by its nodes. The client refreshes the list every 10
    /// seconds, and whenever a request shows that it is outdated.
    pub fn members(&self) -> Vec<MemberInfo> {
        self.inner.routes.members()
    }

    /// The ID of the last known leader.
    pub fn leader(&self) -> Option<u64> {
        *self.inner.routes.leader.borrow()
    }

    /// The addresses of the open connections.
    fn connected_addresses(&self) -> Vec<String> {
        self.inner.routes.links().iter().map(|link| link.address.clone()).collect()
    }

    /// The longest round-trip time of the client's connections, including any queueing.
    #[cfg(feature = "server")]
    pub(crate) fn rtt(&self) -> Duration {
        self.inner.routes.rtt()
    }

    /// Whether the client connects through the etcd port.
    #[cfg(feature = "server")]
    pub(crate) fn uses_etcd_port(&self) -> bool {
        self.inner.routes.uses_etcd_port()
    }

    /// Closes the session and the connections. Operations in progress on other clones fail.
    pub async fn close(&self) {
        self.shutdown(CLOSE_SESSION_TIMEOUT).await;
    }

    /// Like [`Client::close`], but waits this long for the cluster to end the session.
    pub(crate) fn shutdown(&self, session_timeout: Duration) -> Boxed<'_, ()> {
        Box::pin(async move {
            let mut cleanup_tasks = std::mem::take(&mut *self.inner.cleanup_tasks.lock());
            let cleanup = async { while cleanup_tasks.join_next().await.is_some() {} };
            let routes = &self.inner.routes;
            routes.within(CLEANUP_TIMEOUT, 3, cleanup).await;
            // If closing the session times out, the cluster expires it after an idle hour.
            routes.within(session_timeout, 2, self.close_sessions()).await;
            routes.close().await;
        })
    }

    /// Sends a read-only request that has a single response. `take` extracts the result, or returns
    /// `None` for an unexpected response. `what` describes the request in error messages.
    async fn request<T>(
        &self,
        kind: FrameKind,
        to: Target,
        request: &impl Serialize,
        what: &str,
        take: impl FnOnce(Response) -> Option<T>,
    ) -> Result<T, Error> {
        let response = self.send(kind, to, request).await?;
        take(response.first).ok_or_else(|| unexpected(response.node_id, what))
    }

    /// Encodes and sends a read-only request, with the client's timeout.
    async fn send(
        &self,
        kind: FrameKind,
        to: Target,
        request: &impl Serialize,
    ) -> Result<NodeResponse, Error> {
        self.send_as(Exchange::of(kind), kind, to, request).await
    }

    /// Like [`Client::send`], for a kind of request that has several forms.
    async fn send_as(
        &self,
        exchange: Exchange,
        kind: FrameKind,
        to: Target,
        request: &impl Serialize,
    ) -> Result<NodeResponse, Error> {
        let mut body = Vec::new();
        encode(request, &mut body);
        let encode = |buffer: &mut Vec<u8>| buffer.extend_from_slice(&body);
        let bindings = [self.binding.as_deref(), None];
        let request = Request { kind, exchange, to, bytes: body.len(), encode: &encode, bindings };
        self.send_read(&request).await
    }

    /// Sends a read-only request and retries it until the client's timeout.
    fn send_read<'a>(&'a self, request: &'a Request<'a>) -> Boxed<'a, Result<NodeResponse, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let mut attempts = Attempts::default();
            let span = debug_span!("quicraft_read", kind = ?request.kind, to = ?request.to);
            let attempt = retry::send_with_retry(&self.inner.routes, request, &mut attempts);
            match timeout_at(deadline, attempt.instrument(span)).await {
                Ok(result) => result,
                Err(_) => {
                    let last = attempts.last_error(&self.inner.routes);
                    Err(Error::Timeout { may_have_happened: false, last })
                }
            }
        })
    }

    /// Dials the endpoints, and returns once the client is connected to their cluster.
    async fn connect_any(&self, deadline: Instant) -> Result<(), DetailedError> {
        let head_start = FIRST_ENDPOINT_TIMEOUT.min(self.timeout / 4);
        if timeout(head_start, self.connect_first()).await == Ok(true) {
            return Ok(());
        }
        let mut dials = JoinSet::new();
        let mut silent = self.inner.routes.endpoints();
        // Each lookup shares the DNS query of its dial, and shows whether the dial is still in it.
        let mut lookups = JoinSet::new();
        for endpoint in silent.clone() {
            let routes = Arc::clone(&self.inner.routes);
            lookups.spawn(resolved(endpoint.clone()));
            dials.spawn(async move { routes.link_to(endpoint, None).await });
        }
        let mut failures = Vec::<DialError>::new();
        let mut is_reached = false;
        let mut until = deadline;
        while let Ok(Some(result)) = timeout_at(until, dials.join_next()).await {
            if let Ok(Ok(link)) = &result {
                self.inner.routes.on_response(link);
            }
            match result {
                Ok(Ok(_)) if self.inner.routes.lacks_nearest() && !dials.is_empty() => {
                    is_reached = true;
                    until = until.min(Instant::now() + head_start);
                    continue;
                }
                Ok(Ok(_)) if !is_reached => {
                    is_reached = true;
                    let grace = OTHER_ENDPOINTS_TIMEOUT + 2 * self.inner.routes.rtt();
                    until = until.min(Instant::now() + grace);
                    if timeout_at(until, self.knows_all_endpoints()).await == Ok(true) {
                        return Ok(());
                    }
                }
                Ok(Ok(_)) => {}
                Ok(Err(error)) => failures.push(error),
                Err(_) => {}
            }
            // Keep waiting for endpoints that are not known members, to detect a second cluster.
            if self.inner.routes.has_all_endpoints() {
                return Ok(());
            }
        }
        if is_reached {
            let foreign = failures.into_iter().find(DialError::is_foreign_cluster);
            return foreign.map_or(Ok(()), |foreign| Err(foreign.into_error().into()));
        }
        if let Some(failure) = failures.iter().find(|failure| failure.is_permanent()) {
            let error = failure.clone().into_error();
            return Err(DetailedError { error, dials: vec![failure.clone()] });
        }
        silent.retain(|endpoint| failures.iter().all(|failure| failure.address != *endpoint));
        let resolved = Vec::from_iter(iter::from_fn(|| lookups.try_join_next()).flatten());
        failures.extend(silent.iter().map(|endpoint| {
            if resolved.contains(endpoint) {
                DialError::silent(endpoint)
            } else {
                DialError::unresolved(endpoint)
            }
        }));
        let tried = failures.iter().map(|it| (it.address.clone(), it.reason.clone())).collect();
        Err(DetailedError { error: Error::Unreachable { tried }, dials: failures })
    }

    /// Dials the first endpoint, and returns whether that makes the other dials unnecessary.
    async fn connect_first(&self) -> bool {
        let routes = &self.inner.routes;
        // The members do not list their etcd URLs, so only a dial shows an endpoint's cluster.
        if routes.uses_etcd_port() || routes.takes_nearest {
            return false;
        }
        let Some(first) = routes.endpoints().into_iter().next() else { return false };
        let link = routes.link_to(first, None).await;
        link.is_ok_and(|link| link.hello.leader.is_some()) && self.knows_all_endpoints().await
    }

    /// Whether every endpoint resolves to the address of a member.
    async fn knows_all_endpoints(&self) -> bool {
        if self.inner.routes.has_all_endpoints() || self.inner.routes.uses_etcd_port() {
            return self.inner.routes.has_all_endpoints();
        }
        let mut known = Vec::new();
        for member in self.members() {
            known.extend(lookup(&member.client_address).await.into_iter().flatten());
        }
        for endpoint in self.inner.routes.endpoints() {
            let found = lookup(&endpoint).await.into_iter().flatten();
            if !found.into_iter().any(|address| known.contains(&address)) {
                return false;
            }
        }
        true
    }
}

/// Returns the endpoint once the lookup of its host name has succeeded or failed.
async fn resolved(endpoint: String) -> String {
    if !["unix://", "unixs://"].iter().any(|scheme| endpoint.starts_with(scheme)) {
        let _ = lookup(endpoint.rsplit('/').next().unwrap_or_default()).await;
    }
    endpoint
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    if key_is_valid(key) { Ok(()) } else { Err(Error::KeyInvalid { bytes: key.len() }) }
}

fn unexpected(node_id: u64, what: &str) -> Error {
    Error::Protocol { node_id, what: format!("expected a response to {what}") }
}
