//! The etcd cluster that is migrated: its flags, the choice of a member, and the requests to it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use prost::Message;
use tokio_rustls::TlsConnector;
use tonic::{Code, Status};

use super::error::{Error, Result};
use crate::api::etcd::messages::etcdserverpb::{self as pb, alarm_request, watch_request};
use crate::api::etcd_client::grpc::{Channel, Options, Responses};
use crate::cli::console::{self, Failure};
use crate::text::sanitize_line;
use crate::tls::etcd_connector;

/// The flags with which `etcdctl` would reach the source.
#[derive(Clone, Debug, Args)]
pub(super) struct SourceFlags {
    /// Client URLs of the etcd members, separated by commas
    #[arg(id = "etcd_endpoints", value_name = "ENDPOINTS", required = true, value_delimiter = ',')]
    urls: Vec<String>,
    /// CA certificate that verifies etcd
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, env = "ETCDCTL_CERT", value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, env = "ETCDCTL_KEY", value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// etcd user with the root role
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password of the etcd user
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true, requires = "user")]
    password: Option<String>,
}

/// The members of the source, and the credentials for them.
pub(super) struct Endpoints {
    /// Each member's `HOST:PORT` and TLS settings, in the order in which they are tried.
    members: Vec<(String, Option<TlsConnector>)>,
    login: Option<pb::AuthenticateRequest>,
    timeout: Duration,
}

/// An authenticated connection to one member of the source.
#[derive(Clone)]
pub(super) struct Source {
    channel: Channel,
    address: Arc<str>,
    pub(super) cluster_id: u64,
}

impl Endpoints {
    pub(super) fn new(flags: &SourceFlags, timeout: Duration) -> console::Result<Endpoints> {
        let pair = flags.cert.as_deref().zip(flags.key.as_deref());
        let connector = |ca| etcd_connector(Some(ca), pair, false, &[b"h2"]);
        let tls = flags.cacert.as_deref().map(connector).transpose().map_err(Failure::usage)?;
        let member = |url: &String| -> console::Result<_> {
            let (is_tls, address) = match url.trim().trim_end_matches('/').split_once("://") {
                Some(("https", address)) => (true, address),
                Some(("http", address)) => (false, address),
                Some(_) => (false, ""),
                None => (tls.is_some() || flags.cert.is_some(), url.trim()),
            };
            let authority = address.parse::<http::uri::Authority>().ok();
            if authority.is_none_or(|it| it.port().is_none()) || address.contains('@') {
                return Err(Failure::usage(
                    "invalid etcd endpoint: expected a URL such as https://10.0.0.1:2379",
                ));
            }
            if is_tls && tls.is_none() {
                return Err(Failure::usage(format!("add --cacert to verify {address}")));
            }
            Ok((address.to_owned(), tls.clone().filter(|_| is_tls)))
        };
        let members = flags.urls.iter().map(member).collect::<console::Result<_>>()?;
        let login = flags.user.as_deref().map(|user| {
            let split = flags.password.as_deref().map(|password| (user, password));
            let (name, password) = split.or_else(|| user.split_once(':')).ok_or_else(|| {
                Failure::usage("add the user's password with --password or ETCDCTL_PASSWORD")
            })?;
            let (name, password) = (name.to_owned(), password.to_owned());
            Ok::<_, Failure>(pb::AuthenticateRequest { name, password })
        });
        Ok(Endpoints { members, login: login.transpose()?, timeout })
    }

    /// Connects to the next member that has a quorum.
    pub(super) async fn connect(&mut self) -> Result<Source> {
        let mut causes = Vec::new();
        for _ in 0..self.members.len() {
            let connected = self.connect_first().await;
            self.members.rotate_left(1);
            match connected {
                Err(Error::Transient(cause)) => causes.push(cause),
                other => return other,
            }
        }
        Err(Error::Transient(causes.join("; ")))
    }

    async fn connect_first(&self) -> Result<Source> {
        let (address, tls) = &self.members[0];
        let error = |status| classify(address, &status);
        let options = Options {
            timeout: self.timeout,
            ping_interval: None,
            stream_window_bytes: 4 << 20,
            message_bytes_max: usize::MAX,
        };
        let connected = Channel::connect(address, tls.as_ref(), options).await;
        let mut channel = connected.map_err(error)?;
        if let Some(login) = &self.login {
            match channel.call::<pb::AuthenticateResponse>("Auth/Authenticate", login).await {
                Ok(response) => {
                    if let Ok(token) = response.token.parse() {
                        channel.headers.insert("token", token);
                    }
                }
                Err(status) if status.message().ends_with("authentication is not enabled") => {}
                Err(status) => return Err(error(status)),
            }
        }
        let mut source = Source { channel, address: address.as_str().into(), cluster_id: 0 };
        source.cluster_id = source.header().await?.cluster_id;
        Ok(source)
    }
}

/// Converts the status of a failed call to the member at `address`.
fn classify(address: &str, status: &Status) -> Error {
    let text = format!("etcd at {address}: {}", sanitize_line(status.message()));
    let is = |ending| status.message().ends_with(ending);
    match status.code() {
        Code::InvalidArgument if is("revision of auth store is old") => Error::Transient(text),
        Code::InvalidArgument if is("invalid user ID or password") => Error::refused(text),
        Code::InvalidArgument | Code::PermissionDenied => {
            Error::refused(format!("{text}: add --user with a user that has the root role"))
        }
        Code::Unimplemented => {
            Error::refused(format!("{text}: a live migration requires etcd 3.5 or later"))
        }
        _ => Error::Transient(text),
    }
}

impl Source {
    /// Converts the status of a failed call to this member.
    pub(super) fn error(&self, status: &Status) -> Error {
        classify(&self.address, status)
    }

    async fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R> {
        self.channel.call(method, request).await.map_err(|status| self.error(&status))
    }

    /// Performs a linearizable read, after which this member has applied every acknowledged write.
    async fn header(&self) -> Result<pb::ResponseHeader> {
        let request =
            pb::RangeRequest { key: FIRST_KEY.into(), count_only: true, ..Default::default() };
        let response: pb::RangeResponse = self.call("KV/Range", &request).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// The current revision, which must not be below the target's revision `copied`.
    pub(super) async fn revision_since(&self, copied: u64) -> Result<u64> {
        let revision = self.header().await?.revision.cast_unsigned();
        if revision < copied {
            return Err(Error::refused(format!(
                "etcd is at revision {revision}, but revision {copied} has been copied, so etcd \
                 was restored or replaced: migrate into a new cluster"
            )));
        }
        Ok(revision)
    }

    /// Reads at a revision that this member has applied. Returns `None` if it has been compacted.
    pub(super) async fn range(
        &self,
        revision: u64,
        request: pb::RangeRequest,
    ) -> Result<Option<pb::RangeResponse>> {
        let revision = revision.cast_signed();
        let request = pb::RangeRequest { revision, serializable: true, ..request };
        match self.channel.call("KV/Range", &request).await {
            Ok(response) => Ok(Some(response)),
            Err(status) if status.message().ends_with("has been compacted") => Ok(None),
            Err(status) => Err(self.error(&status)),
        }
    }

    /// The oldest readable revision, limited to `oldest..=newest`. etcd has no cheap request that
    /// reports it, so it is found by a binary search.
    pub(super) async fn oldest(&self, mut oldest: u64, mut newest: u64) -> Result<u64> {
        let mut probe = oldest;
        while oldest < newest {
            let request =
                pb::RangeRequest { key: FIRST_KEY.into(), count_only: true, ..Default::default() };
            match self.range(probe, request).await? {
                Some(_) => newest = probe,
                None => oldest = probe + 1,
            }
            probe = oldest.midpoint(newest);
        }
        Ok(oldest)
    }

    /// Whether authentication is enabled, and the revision of the users and roles.
    pub(super) async fn auth_state(&self) -> Result<(bool, u64)> {
        let status: pb::AuthStatusResponse =
            self.call("Auth/AuthStatus", &pb::AuthStatusRequest {}).await?;
        Ok((status.enabled, status.auth_revision.max(1)))
    }

    /// The IDs of the leases that this member has applied.
    pub(super) async fn leases(&self) -> Result<impl Iterator<Item = u64> + use<>> {
        let response: pb::LeaseLeasesResponse =
            self.call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}).await?;
        Ok(response.leases.into_iter().map(|lease| lease.id.cast_unsigned()))
    }

    /// The TTL in seconds with which a lease was granted, unless it has ended.
    pub(super) async fn lease_ttl(&self, id: u64) -> Result<Option<u64>> {
        let request = pb::LeaseTimeToLiveRequest { id: id.cast_signed(), keys: false };
        let response: pb::LeaseTimeToLiveResponse =
            self.call("Lease/LeaseTimeToLive", &request).await?;
        Ok(u64::try_from(response.granted_ttl).ok().filter(|ttl_s| *ttl_s > 0))
    }

    /// Lists, activates or deactivates CORRUPT alarms, and returns the member IDs in the response.
    pub(super) async fn alarm(
        &self,
        action: alarm_request::AlarmAction,
        member_id: u64,
    ) -> Result<Vec<u64>> {
        let alarm = pb::AlarmType::Corrupt.into();
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        let response: pb::AlarmResponse = self.call("Maintenance/Alarm", &request).await?;
        let corrupt = response.alarms.into_iter().filter(|found| found.alarm == alarm);
        Ok(corrupt.map(|found| found.member_id).collect())
    }

    /// Streams a snapshot, as `SnapshotResponse` messages.
    pub(super) async fn snapshot(&self) -> Result<Responses> {
        let opened = self.channel.stream("Maintenance/Snapshot", &pb::SnapshotRequest {}, true);
        opened.await.map_err(|status| self.error(&status))
    }

    /// Watches all keys after `revision`, as `WatchResponse` messages. Fragments are not requested,
    /// because etcd needs quadratic time to split a response.
    pub(super) async fn watch(&self, revision: u64) -> Result<Responses> {
        let create = watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: FIRST_KEY.into(),
            range_end: NO_END.into(),
            start_revision: revision.cast_signed() + 1,
            ..Default::default()
        });
        let request = pb::WatchRequest { request_union: Some(create) };
        let opened = self.channel.stream("Watch/Watch", &request, false);
        opened.await.map_err(|status| self.error(&status))
    }
}

/// The smallest key.
pub(super) const FIRST_KEY: &[u8] = &[0];
/// The `range_end` of a range without an upper bound.
pub(super) const NO_END: &[u8] = &[0];
