//! Requests that administer the cluster: membership, node status, diagnostics and certificates.
//!
//! A membership change is retried at the leader until it gets a response. Changes are idempotent,
//! so a retry does not apply one twice.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::connections::dial_error::{DialError, Target};
use crate::client::connections::response::Response;
use crate::client::connections::retry::{self, Attempts, Exchange, NodeResponse, Request};
use crate::client::connections::routes::Routes;
use crate::client::connections::send_once::send_once;
use crate::client::{Client, Error, LogLevel, Status, unexpected};
use crate::proto::client::{HelloReply, Manage, MemberInfo};
use crate::proto::frame::FrameKind;
use crate::proto::handshake::Hello;
use crate::proto::inspect::{AdminRequest, CheckResult, Pass};
use crate::quic::is_own_interface;
use crate::task::Boxed;

#[cfg(feature = "server")]
use crate::proto::{
    audit::{AuditPage, AuditQuery},
    backup::BackupRequest,
    certificates::{CertificateRequest, TokenInfo},
    client::ClusterFingerprint,
    command::{Op, Outcome},
    migration::{MigrationOp, MigrationRefusal, MigrationStatus, Runner},
    report::Report,
    usage::{Du, Grouping, Top, TopRequest},
};
#[cfg(feature = "server")]
use serde::de::DeserializeOwned;

const LEADER_POLL: Duration = Duration::from_millis(20);
/// The "no leader" error text. It cites the recovery guide, because quorum may be lost for good.
const LEADERLESS: &str = "no leader. If a majority cannot be restored, force a new cluster: \
     see `quicraft manual recover.md#permanent-loss-of-quorum`";
const LEADER_SILENT: &str = "the leader does not respond: see `quicraft status`";
/// How long to wait for a member to respond. Allows for a heavily loaded machine.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
const STATUS: &str = "a status request";
const INSPECT: &str = "an inspect request";

/// The self-reported health of the node at one endpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EndpointHealth {
    /// The endpoint.
    pub address: String,
    /// The result of each health check, or the reason the request failed.
    pub checks: Result<Vec<CheckResult>, Error>,
}

/// A temporary token that gives a browser read access to a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UiToken {
    /// The URL of the node's HTTP port.
    pub url: String,
    /// The token for the `Authorization: Bearer` header.
    pub token: String,
    /// How long the token is valid.
    pub ttl: Duration,
    /// Whether the URL is a loopback address on what may be a different machine.
    pub is_remote: bool,
}

impl Client {
    /// Fetches the member list from the leader. [`Client::members`] may be stale.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn current_members(&self) -> Result<Vec<MemberInfo>, Error> {
        let mut last = None;
        let pending = async {
            loop {
                let hello = self.hello(Target::Leader).await?;
                if self.inner.routes.on_hello(&hello) {
                    return Ok(self.members());
                }
                last = Some(if hello.leader.is_some() { LEADER_SILENT } else { LEADERLESS });
                if let Some(leader) = hello.leader
                    && let Ok(Ok(hello)) =
                        timeout(MEMBER_TIMEOUT, self.hello(Target::Node(leader))).await
                    && self.inner.routes.on_hello(&hello)
                {
                    return Ok(self.members());
                }
                self.inner.routes.rotate();
                sleep(LEADER_POLL).await;
            }
        };
        let result = timeout(self.timeout, pending).await;
        result
            .unwrap_or(Err(Error::Timeout { may_have_happened: false, last: last.map(Into::into) }))
    }

    async fn hello(&self, to: Target) -> Result<Box<HelloReply>, Error> {
        let hello =
            |response| if let Response::Hello(hello) = response { Some(hello) } else { None };
        self.request(FrameKind::Hello, to, &Hello::OWN, "a member list request", hello).await
    }

    /// Changes the cluster's membership or leader. Returns the ID of the affected member once the
    /// change is committed, or once a leadership transfer has started.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the reason if the cluster rejects the change. [`Error::Denied`] if
    /// the certificate lacks the `admin` role. [`Error::Unknown`] or [`Error::Timeout`] if the
    /// change may or may not have been applied.
    pub async fn manage(&self, manage: &Manage) -> Result<u64, Error> {
        let response = self.send_change(FrameKind::Manage, manage).await?;
        match response.first {
            Response::Managed(id) => Ok(id),
            _ => Err(unexpected(response.node_id, "a membership change")),
        }
    }

    /// Retries an idempotent change at the leader until it gets a response.
    fn send_change<'a>(
        &'a self,
        kind: FrameKind,
        change: &'a (impl Serialize + Sync),
    ) -> Boxed<'a, Result<NodeResponse, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let encode = |body: &mut Vec<u8>| crate::proto::encode(change, body);
            let request = Request {
                exchange: Exchange::Single,
                kind,
                to: Target::Leader,
                bytes: 0,
                encode: &encode,
                bindings: [None; 2],
            };
            let mut attempts = Attempts::default();
            let pending = retry::send_with_retry(&self.inner.routes, &request, &mut attempts);
            match timeout_at(deadline, pending).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(_)) if attempts.unresolved => Err(Error::Unknown),
                Ok(Err(error)) => Err(error),
                Err(_) => Err(attempts.timeout(&self.inner.routes)),
            }
        })
    }

    /// Overrides a node's log level for the duration `time`, either for all log targets or for
    /// those that start with `target`, such as `server`.
    ///
    /// # Errors
    /// As [`Client::status`]; [`Error::Denied`] if the certificate lacks the `admin` role.
    pub async fn set_log_level(
        &self,
        node_id: u64,
        target: Option<&str>,
        level: LogLevel,
        time: Duration,
    ) -> Result<(), Error> {
        let target = target.map(str::to_owned);
        let for_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let request = AdminRequest::LogLevel { target, level, for_ms };
        let is_done =
            |response| matches!(response, Response::Managed(id) if id == node_id).then_some(());
        self.inspect(node_id, &request, "a log level change", is_done).await
    }

    /// Fetches a node's diagnostics bundle: its recent logs, its configuration, and the state of
    /// its machine. Returns the name and contents of each file.
    ///
    /// # Errors
    /// As [`Client::set_log_level`].
    pub async fn report(&self, node_id: u64) -> Result<Vec<(String, Bytes)>, Error> {
        let files =
            |response| if let Response::Report(files) = response { Some(files) } else { None };
        self.inspect(node_id, &AdminRequest::Report, "a diagnostics request", files).await
    }

    /// Fetches a node's current metrics in the Prometheus text format.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn metrics(&self, node_id: u64) -> Result<Bytes, Error> {
        self.inspect(node_id, &AdminRequest::Metrics, "a metrics request", Response::only_file)
            .await
    }

    async fn inspect<T>(
        &self,
        node_id: u64,
        request: &AdminRequest,
        what: &str,
        take: impl FnOnce(Response) -> Option<T>,
    ) -> Result<T, Error> {
        self.request(FrameKind::Inspect, Target::Node(node_id), request, what, take).await
    }

    /// Fetches the status of one node, retrying that node until the deadline.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::WrongNode`] if a different node is at its address, or
    /// [`Error::Timeout`] if it does not respond.
    pub async fn status(&self, node_id: u64) -> Result<Status, Error> {
        self.status_of(Target::Node(node_id)).await
    }

    /// Fetches the status of the node that serves this client's local reads.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn local_status(&self) -> Result<Status, Error> {
        self.status_of(Target::Any).await
    }

    /// The name of the cluster, if a connected node reports it, and the address of that node.
    #[cfg(feature = "server")]
    pub(crate) async fn cluster_name(&self) -> Option<(String, String)> {
        for link in self.inner.routes.links() {
            if let Ok(Ok(frame)) = tokio::time::timeout(self.timeout, link.ping()).await
                && let Ok(Response::Status(status)) = Response::from_frame(&frame)
            {
                return Some((status.cluster, link.address.clone()));
            }
        }
        None
    }

    fn status_of(&self, to: Target) -> Boxed<'_, Result<Status, Error>> {
        Box::pin(async move {
            let is_target =
                |status: &Status| !matches!(to, Target::Node(id) if id != status.node_id);
            let status = |response| match response {
                Response::Status(status) if is_target(&status) => Some(*status),
                _ => None,
            };
            self.request(FrameKind::Status, to, &(), STATUS, status).await
        })
    }

    /// Checks whether the node at each endpoint is ready to serve clients.
    pub async fn health(&self) -> Vec<EndpointHealth> {
        let mut pending = JoinSet::new();
        for (index, address) in self.inner.routes.endpoints().into_iter().enumerate() {
            let routes = Arc::clone(&self.inner.routes);
            let limit = self.timeout;
            pending.spawn(async move {
                let checks =
                    match inspect_once(&routes, &address, &AdminRequest::Health, limit).await {
                        Ok((_, Response::Health(checks))) => Ok(checks),
                        Ok((node_id, _)) => Err(unexpected(node_id, "a health request")),
                        Err(error) => Err(error),
                    };
                (index, EndpointHealth { address, checks })
            });
        }
        let mut all = pending.join_all().await;
        all.sort_by_key(|(index, _)| *index);
        all.into_iter().map(|(_, health)| health).collect()
    }

    /// Fetches, as JSON, the view that the node at `endpoint` has of itself and its peers.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node does not respond; other errors if its version is too old.
    pub async fn facts(&self, endpoint: &str) -> Result<Bytes, Error> {
        let pending =
            inspect_once(&self.inner.routes, endpoint, &AdminRequest::Facts, self.timeout).await;
        let (node_id, response) = pending?;
        response.only_file().ok_or_else(|| unexpected(node_id, "a node state request"))
    }

    /// Requests a token that gives a browser read access to the node at one of the endpoints.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the node has no HTTP port, [`Error::Unreachable`] if none responds.
    pub async fn ui_token(&self) -> Result<UiToken, Error> {
        let (pass, endpoint) = self.request_token(&AdminRequest::Pass).await?;
        let (host, is_remote) = browser_host(&pass.address, &endpoint);
        let is_remote = is_remote && !is_own_interface(&endpoint).await;
        let scheme = if pass.is_tls { "https" } else { "http" };
        let url = format!("{scheme}://{host}");
        let ttl = Duration::from_secs(pass.ttl_s.into());
        Ok(UiToken { url, token: pass.token, ttl, is_remote })
    }

    /// Requests a token from each endpoint in turn. Also returns the endpoint that issued it.
    async fn request_token(&self, request: &AdminRequest) -> Result<(Pass, String), Error> {
        let is_silence =
            |error: &Error| matches!(error, Error::Unreachable { .. } | Error::Timeout { .. });
        let mut last = Error::Unreachable { tried: Vec::new() };
        for address in self.inner.routes.endpoints() {
            match inspect_once(&self.inner.routes, &address, request, self.timeout).await {
                Ok((_, Response::Pass(pass))) => return Ok((pass, address)),
                Ok((node_id, _)) => return Err(unexpected(node_id, "a token request")),
                // The other nodes would deny the request too, unless they are unreachable.
                Err(error @ Error::Denied { .. }) => return Err(error),
                Err(error) if is_silence(&last) => last = error,
                // The reason that a node gave is more useful than the failure of a later endpoint.
                Err(_) => {}
            }
        }
        Err(last)
    }
}

/// Sends one `AdminRequest` request to the node at `address`, without retries.
async fn inspect_once(
    routes: &Arc<Routes>,
    address: &str,
    request: &AdminRequest,
    limit: Duration,
) -> Result<(u64, Response), Error> {
    let pending = async {
        let link = routes.link_to(address.to_owned(), None).await;
        let link = link.map_err(DialError::into_error)?;
        let response = send_once(&link, FrameKind::Inspect, request, INSPECT).await?;
        Ok((link.node_id(), response))
    };
    let timed_out = Error::Timeout { may_have_happened: false, last: None };
    timeout(limit, pending).await.unwrap_or(Err(timed_out))
}

/// Returns the `HOST:PORT` at which a browser can reach a node's HTTP listener `listens`, and
/// whether that is a loopback address although the client's `endpoint` is remote.
fn browser_host(listens: &str, endpoint: &str) -> (String, bool) {
    let endpoint = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
    let ip = endpoint.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    let is_here = endpoint == "localhost" || ip.is_ok_and(|ip| ip.is_loopback());
    match listens.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            (format!("{endpoint}:{}", address.port()), false)
        }
        Ok(address) => (listens.to_owned(), address.ip().is_loopback() && !is_here),
        Err(_) => (listens.to_owned(), false),
    }
}

/// Decodes a report that consists of one JSON file.
#[cfg(feature = "server")]
fn json_file<T: DeserializeOwned>(response: Response) -> Option<T> {
    serde_json::from_slice(&response.only_file()?).ok()
}

/// The certificate and join requests that only the command-line tool sends.
#[cfg(feature = "server")]
impl Client {
    /// Revokes the existing certificates of an owner, or an unused join token.
    pub(crate) async fn revoke(&self, request: CertificateRequest) -> Result<(), Error> {
        let done = |response| matches!(response, Response::Managed(_)).then_some(());
        let request = AdminRequest::Certificates(request);
        self.request(FrameKind::Inspect, Target::Leader, &request, "a revocation", done).await
    }

    /// Fetches the leader's report on itself.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub(crate) async fn leader_report(&self) -> Result<Report, Error> {
        self.current_members().await?;
        let to = self.hello(Target::Leader).await?.leader.map_or(Target::Leader, Target::Node);
        self.request(FrameKind::Inspect, to, &AdminRequest::Facts, INSPECT, json_file).await
    }

    /// Fetches the connected node's report on itself, which needs no quorum.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub(crate) async fn local_report(&self) -> Result<Report, Error> {
        self.request(FrameKind::Inspect, Target::Any, &AdminRequest::Facts, INSPECT, json_file)
            .await
    }

    /// Lists the unexpired join tokens.
    ///
    /// # Errors
    /// As [`Client::manage`].
    pub(crate) async fn join_tokens(&self) -> Result<Vec<TokenInfo>, Error> {
        let request = AdminRequest::Certificates(CertificateRequest::ListTokens);
        self.request(FrameKind::Inspect, Target::Leader, &request, "a token list", json_file).await
    }

    /// Reads a page of the audit log.
    ///
    /// # Errors
    /// As [`Client::manage`].
    pub(crate) async fn audit(&self, query: AuditQuery) -> Result<AuditPage, Error> {
        let request = AdminRequest::Audit(query);
        self.request(FrameKind::Inspect, Target::Leader, &request, "an audit query", json_file)
            .await
    }

    /// Sends a request whose reply is a JSON file to the leader.
    ///
    /// # Errors
    /// As [`Client::manage`].
    pub(crate) async fn query_leader<T: DeserializeOwned>(
        &self,
        request: CertificateRequest,
    ) -> Result<T, Error> {
        let request = AdminRequest::Certificates(request);
        self.request(FrameKind::Inspect, Target::Leader, &request, INSPECT, json_file).await
    }

    /// Sends a request whose reply is a JSON file to all `members` concurrently, and waits at most
    /// `limit` for them. Returns the results in the order of `members`.
    pub(crate) async fn query_members<T: DeserializeOwned>(
        &self,
        members: &[MemberInfo],
        request: &CertificateRequest,
        limit: Duration,
    ) -> Vec<Result<T, Error>> {
        let request = &AdminRequest::Certificates(request.clone());
        let queries = members.iter().map(|member| async move {
            let response = timeout(limit, self.inspect(member.id, request, INSPECT, json_file));
            response.await.unwrap_or(Err(Error::Timeout { may_have_happened: false, last: None }))
        });
        futures_util::future::join_all(queries).await
    }

    /// Sends a backup request to a member, or else to the leader, and decodes the reply.
    ///
    /// # Errors
    /// As [`Client::manage`].
    pub(crate) async fn manage_backups<T: DeserializeOwned>(
        &self,
        member: Option<u64>,
        request: BackupRequest,
    ) -> Result<T, Error> {
        let to = member.map_or(Target::Leader, Target::Node);
        let request = AdminRequest::Backup(request);
        self.request(FrameKind::Inspect, to, &request, "a backup request", json_file).await
    }

    /// Disables backups. Returns the ID of the node that has archived the last writes.
    ///
    /// # Errors
    /// As [`Client::manage`].
    pub(crate) async fn disable_backups(&self) -> Result<u64, Error> {
        let request = AdminRequest::Backup(BackupRequest::Disable);
        let NodeResponse { first, node_id, .. } =
            self.send_change(FrameKind::Inspect, &request).await?;
        json_file::<()>(first).ok_or_else(|| unexpected(node_id, "a backup request"))?;
        Ok(node_id)
    }

    /// Has any node measure the load on all members.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub(crate) async fn top(&self, request: TopRequest) -> Result<Top, Error> {
        let interval = Duration::from_millis(request.interval_ms.into());
        // The node also waits for members that do not respond.
        let client = self.with_timeout(self.timeout + interval + MEMBER_TIMEOUT);
        let request = AdminRequest::Top(request);
        client.request(FrameKind::Inspect, Target::Any, &request, "a top request", json_file).await
    }

    /// Has any node measure its data by prefix.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub(crate) async fn du(&self, grouping: Grouping) -> Result<Du, Error> {
        let request = AdminRequest::Du(grouping);
        self.request(FrameKind::Inspect, Target::Any, &request, "a du request", json_file).await
    }

    /// Renews this client's certificate. Returns the trusted CAs and the new certificate.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub(crate) async fn new_certificate(&self, public_key: Vec<u8>) -> Result<[Bytes; 2], Error> {
        let request = AdminRequest::Certificates(CertificateRequest::Renew { public_key });
        let what = "a certificate renewal request";
        let files = |response| match response {
            Response::Report(files) => {
                let files: Vec<Bytes> = files.into_iter().map(|(_, text)| text).collect();
                files.try_into().ok()
            }
            _ => None,
        };
        self.request(FrameKind::Inspect, Target::Leader, &request, what, files).await
    }

    /// Has the leader dial the joining node; see [`AdminRequest::DialBack`]. Returns a finding for
    /// each of the node's addresses.
    ///
    /// # Errors
    /// As [`Client::current_members`].
    pub(crate) async fn dial_back(
        &self,
        request: &AdminRequest,
    ) -> Result<Vec<CheckResult>, Error> {
        // Ensures that the leader is known and connected, through an endpoint if necessary.
        self.current_members().await?;
        let what = "a dial-back request";
        let findings = |response| match response {
            Response::Health(findings) => Some(findings),
            _ => None,
        };
        self.request(FrameKind::Inspect, Target::Leader, request, what, findings).await
    }

    /// Requests a join token. Returns it with the address at which it can be redeemed.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the node cannot issue certificates, [`Error::Unreachable`] if no node
    /// responds.
    pub(crate) async fn create_join_token(&self, request: &AdminRequest) -> Result<Pass, Error> {
        Ok(self.request_token(request).await?.0)
    }

    /// Dials a member once at its advertised client address, and returns that address if the member
    /// responds.
    pub(crate) async fn reachable_address(&self, id: u64) -> Option<String> {
        let member = self.members().into_iter().find(|member| member.id == id)?;
        let dialed = timeout(MEMBER_TIMEOUT, self.inner.routes.link_to_member(&member)).await;
        matches!(dialed, Ok(Ok(_))).then_some(member.client_address)
    }

    /// Adds the cause to the error of a request for which a node rejected a new connection.
    pub(crate) fn detail(&self, error: Error) -> super::DetailedError {
        let Error::Rejected { address, .. } = &error else { return error.into() };
        let dials = Vec::from_iter(self.inner.routes.dial_error(address));
        super::DetailedError { error, dials }
    }

    /// The fingerprint of the cluster, as reported by its nodes.
    pub(crate) fn cluster_fingerprint(&self) -> ClusterFingerprint {
        self.inner.routes.fingerprint()
    }
}

/// The requests of `quicraft migrate`.
#[cfg(feature = "server")]
impl Client {
    /// Fetches the state of the cluster's migration from etcd, if there has been one.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub(crate) async fn migration(&self) -> Result<Option<MigrationStatus>, Error> {
        let what = "a migration status request";
        self.request(FrameKind::Inspect, Target::Leader, &AdminRequest::Migration, what, json_file)
            .await
    }

    /// Applies a step of a migration. The inner error is the store's reason for rejecting it.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub(crate) async fn migrate(
        &self,
        runner: Runner,
        op: MigrationOp<'_>,
    ) -> Result<Result<(), MigrationRefusal>, Error> {
        let take = |response| match response {
            Response::Outcome(Outcome::Done) => Some(Ok(())),
            Response::Outcome(Outcome::MigrationRefused(refusal)) => Some(Err(refusal)),
            _ => None,
        };
        self.apply(&Op::Migrate { runner, op }, FrameKind::Write, take).await
    }

    /// The cluster's `value_max`, which also limits the size of a request.
    pub(crate) fn value_bytes_max(&self) -> Option<u64> {
        self.inner.routes.value_bytes_max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_browser_url_uses_a_reachable_host() {
        for (listens, endpoint, expected, is_remote) in [
            ("127.0.0.1:7201", "127.0.0.1:7001", "127.0.0.1:7201", false),
            ("127.0.0.1:7201", "localhost:7001", "127.0.0.1:7201", false),
            ("127.0.0.1:7201", "n1.example:7001", "127.0.0.1:7201", true),
            ("0.0.0.0:7201", "n1.example:7001", "n1.example:7201", false),
            ("[::]:7201", "[fd00::1]:7001", "[fd00::1]:7201", false),
            ("10.0.0.1:7201", "n1.example:7001", "10.0.0.1:7201", false),
        ] {
            assert_eq!(
                browser_host(listens, endpoint),
                (expected.to_owned(), is_remote),
                "{listens}"
            );
        }
    }
}
