//! A standby's connection to one client URL of an etcd member.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use http::header::HOST;
use http::{HeaderMap, HeaderValue, Request, Response, Version};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::body::Body;

use crate::api::etcd::FORWARDED;
use crate::api::etcd::messages::etcdserverpb::{self as pb, watch_request};
use crate::api::etcd_client::Connection;
use crate::api::etcd_client::grpc::{Channel, Options};
use crate::lock::Mutex;
use crate::server::{EtcdUrl, Settings};
use crate::text;
use crate::tls::{ExternalError, ExternalFiles, etcd_connector};

pub(super) type Error = Box<dyn std::error::Error + Send + Sync>;

/// The combinations of the member's CAs and certificates. etcd has no flags for calling another
/// member's client port, so each combination is tried in turn.
pub(super) struct Dialer(Vec<ExternalFiles>);

impl Dialer {
    pub(super) fn new(settings: &Settings) -> Dialer {
        let own = &settings.etcd.external;
        let peers = settings.etcd_member.as_ref().and_then(|member| member.peer_files.as_ref());
        let mut all = vec![own.clone()];
        if own.cert.is_some() {
            let peer_ca = peers.and_then(|it| it.server.ca.clone());
            for ca in [own.ca.clone(), peer_ca.or_else(|| own.cert.clone())] {
                let peer = peers.map(|it| it.client.as_ref().unwrap_or(&it.server));
                let with_ca =
                    |files: &ExternalFiles| ExternalFiles { ca: ca.clone(), ..files.clone() };
                all.extend([own].into_iter().chain(peer).map(with_ca));
            }
        }
        all.dedup();
        Dialer(all)
    }

    fn connector(
        &self,
        url: &EtcdUrl,
        choice: usize,
        protocol: &[u8],
    ) -> Result<Option<TlsConnector>, ExternalError> {
        let ExternalFiles { ca, cert, key, .. } = &self.0[choice];
        let pair = cert.as_deref().zip(key.as_deref());
        // With --auto-tls, etcd's certificates are self-signed, and no client can verify them.
        let load = || etcd_connector(ca.as_deref(), pair, cert.is_none(), &[protocol]);
        url.is_https().then(load).transpose()
    }

    async fn connect(self: &Arc<Self>, url: &EtcdUrl, choice: usize) -> Result<Link, Status> {
        let tls = self.connector(url, choice, b"h2");
        let tls = tls.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut channel = Channel::connect(&url.address, tls.as_ref(), OPTIONS).await?;
        mark(&mut channel.headers);
        let (url, dialer) = (url.clone(), Arc::clone(self));
        Ok(Link { channel, url, dialer, choice, requires_user: false })
    }
}

/// Connects to a client URL as a standby does, and checks that etcd serves it as this member.
pub(crate) async fn connect_to_member(
    settings: &Settings,
    url: &EtcdUrl,
    cluster: u64,
    member: u64,
) -> Option<Link> {
    let dialer = Arc::new(Dialer::new(settings));
    for choice in 0..if url.is_https() { dialer.0.len() } else { 1 } {
        if let Ok(link) = dialer.connect(url, choice).await
            && let Ok(header) = link.identify().await
        {
            return (header.cluster_id == cluster && header.member_id == member).then_some(link);
        }
    }
    None
}

pub(super) struct Upstream {
    url: EtcdUrl,
    cluster: u64,
    dialer: Arc<Dialer>,
    /// Set while the member serves linearizable reads.
    link: Mutex<Option<Link>>,
    /// The errors that have been logged; `None` once the member has been usable.
    logged: Mutex<Option<Vec<String>>>,
}

/// A connection that all gRPC calls to a member share.
#[derive(Clone)]
pub(crate) struct Link {
    channel: Channel,
    url: EtcdUrl,
    dialer: Arc<Dialer>,
    /// The position of the combination in `dialer` that works.
    choice: usize,
    /// Whether authentication is enabled.
    pub(super) requires_user: bool,
}

impl Upstream {
    pub(super) fn new(url: EtcdUrl, cluster: u64, dialer: Arc<Dialer>) -> Upstream {
        Upstream {
            url,
            cluster,
            dialer,
            link: Mutex::default(),
            logged: Mutex::new(Some(Vec::new())),
        }
    }

    pub(super) fn is_tls(&self) -> bool {
        self.url.is_https()
    }

    pub(super) fn link(&self) -> Option<Link> {
        self.link.lock().clone().filter(|link| !link.channel.is_closed())
    }

    /// Keeps a connection open, and checks it periodically.
    pub(super) async fn monitor(self: Arc<Self>) {
        for choice in (0..self.dialer.0.len()).cycle() {
            let Err(error) = self.run_connection(choice).await;
            self.disable(error.message());
            if !self.is_tls() || choice + 1 == self.dialer.0.len() {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    async fn run_connection(&self, choice: usize) -> Result<std::convert::Infallible, Status> {
        let link = self.dialer.connect(&self.url, choice).await?;
        let mut is_verified = false;
        loop {
            match link.read().await {
                Ok(requires_user) => {
                    if !is_verified && link.identify().await?.cluster_id != self.cluster {
                        return Err(Status::unavailable("it belongs to another cluster"));
                    }
                    is_verified = true;
                    if self.link.lock().replace(Link { requires_user, ..link.clone() }).is_none() {
                        tracing::info!("clients can be forwarded to etcd at {}", self.url);
                        *self.logged.lock() = None;
                    }
                }
                Err(status) if status.source().is_some() => return Err(status),
                Err(status) => self.disable(status.message()),
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn disable(&self, why: &str) {
        let why = text::sanitize_line(why);
        if self.link.lock().take().is_some() {
            tracing::info!("stopped forwarding clients to {}: {why}", self.url);
        } else if let Some(logged) = &mut *self.logged.lock()
            && logged.len() < LOGGED_MAX
            && !logged.contains(&why)
        {
            tracing::info!("cannot forward clients to {}: {why}", self.url);
            logged.push(why);
        }
    }
}

impl Link {
    /// Performs a linearizable read without credentials, and returns whether it requires a user.
    async fn read(&self) -> Result<bool, Status> {
        let request =
            pb::RangeRequest { key: PROBE_KEY.into(), count_only: true, ..Default::default() };
        match self.channel.call::<pb::RangeResponse>("KV/Range", &request).await {
            Ok(_) => Ok(false),
            // etcd confirms its quorum before it checks permissions.
            Err(status) if status.message().ends_with("user name is empty") => Ok(true),
            Err(status) => Err(status),
        }
    }

    /// Reads the member's IDs from a watch, whose response has a header even if access is denied.
    async fn identify(&self) -> Result<pb::ResponseHeader, Status> {
        let create = pb::WatchCreateRequest { key: PROBE_KEY.into(), ..Default::default() };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        let request = pb::WatchRequest { request_union };
        let mut responses = self.channel.stream("Watch/Watch", &request, true).await?;
        let header = responses.next::<pb::WatchResponse>().await?.and_then(|it| it.header);
        header.ok_or_else(|| Status::unavailable("it does not report its cluster ID"))
    }

    /// Returns the body of a path, whatever its status. The caller must apply a timeout.
    pub(crate) async fn get(&self, path: &str) -> Option<String> {
        let request = Request::get(path).body(Body::empty()).ok()?;
        let body = self.clone().send(request).await.ok()?.into_body();
        let body = Limited::new(body, PAGE_BYTES_MAX).collect().await.ok()?;
        String::from_utf8(body.to_bytes().into()).ok()
    }

    /// Forwards a gRPC call.
    pub(super) async fn call(self, request: Request<Body>) -> Result<Response<Incoming>, Error> {
        Ok(self.channel.send(request).await?)
    }

    /// Forwards any other request over a new HTTP/1 connection.
    pub(super) async fn send(
        self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Error> {
        let uri = request.uri().clone();
        // etcd checks the client's host name against --host-whitelist.
        let host = uri.authority().map_or(&*self.url.address, |it| it.as_str()).parse()?;
        request.headers_mut().entry(HOST).or_insert(host);
        *request.uri_mut() = uri.path_and_query().map_or("/", |it| it.as_str()).parse()?;
        *request.version_mut() = Version::HTTP_11;
        mark(request.headers_mut());
        let tls = self.dialer.connector(&self.url, self.choice, b"http/1.1")?;
        let open = Connection::open(&self.url.address, tls.as_ref());
        let connection = timeout(OPTIONS.timeout, open).await??;
        Ok(connection.send(request).await?)
    }
}

/// Marks a request as forwarded. etcd ignores the common name of the connection's certificate if a
/// call has `grpcgateway-accept`, which its JSON gateway derives from `accept`.
fn mark(headers: &mut HeaderMap) {
    let any = HeaderValue::from_static("*/*");
    headers.insert(&FORWARDED, HeaderValue::from_static("1"));
    headers.insert("grpcgateway-accept", any.clone());
    headers.insert("accept", any);
}

const PROBE_KEY: &[u8] = b"health";
const OPTIONS: Options = Options {
    timeout: Duration::from_secs(10),
    // The pings end the watches at a member that has vanished.
    ping_interval: Some(Duration::from_secs(10)),
    stream_window_bytes: 256 << 10,
    message_bytes_max: 4 << 10,
};
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const LOGGED_MAX: usize = 8;
const PAGE_BYTES_MAX: usize = 4 << 20;
