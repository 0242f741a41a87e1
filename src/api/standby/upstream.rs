//! A standby's connection to one client URL of an etcd member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, TE};
use http::{HeaderValue, Request, Response, Version};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::etcd::FORWARDED;
use crate::api::etcd::messages::etcdserverpb::WatchResponse;
use crate::lock::Mutex;
use crate::quic::connect_tcp;
use crate::server::{EtcdUrl, Settings};
use crate::tls::{self, ExternalFiles};
use crate::{task, text};

pub(super) type Error = Box<dyn std::error::Error + Send + Sync>;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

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

    async fn dial(
        &self,
        url: &EtcdUrl,
        choice: usize,
        protocol: &[u8],
    ) -> Result<TokioIo<Box<dyn Stream>>, Error> {
        let tcp = timeout(CONNECT_TIMEOUT, connect_tcp(&url.address)).await??;
        tcp.set_nodelay(true)?;
        if !url.is_https() {
            return Ok(TokioIo::new(Box::new(tcp)));
        }
        let ExternalFiles { ca, cert, key, .. } = &self.0[choice];
        // With --auto-tls, etcd's certificates are self-signed, and no client can verify them.
        let mut config =
            tls::etcd_client(ca.as_deref(), cert.as_deref().zip(key.as_deref()), cert.is_none())?;
        config.alpn_protocols = vec![protocol.to_vec()];
        let name = ServerName::try_from(url.host().to_owned())?;
        let handshake = TlsConnector::from(Arc::new(config)).connect(name, tcp);
        Ok(TokioIo::new(Box::new(timeout(CONNECT_TIMEOUT, handshake).await??)))
    }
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
pub(super) struct Link {
    sender: http2::SendRequest<Body>,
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
        self.link.lock().clone().filter(|link| !link.sender.is_closed())
    }

    /// Keeps a connection open, and checks it periodically.
    pub(super) async fn monitor(self: Arc<Self>) {
        for choice in (0..self.dialer.0.len()).cycle() {
            let Err(error) = self.run_connection(choice).await;
            let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
            self.disable(&format!("{error}{cause}"));
            if !self.is_tls() || choice + 1 == self.dialer.0.len() {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    async fn run_connection(&self, choice: usize) -> Result<std::convert::Infallible, Error> {
        let stream = self.dialer.dial(&self.url, choice, b"h2").await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        // The pings end the watches at a member that has vanished.
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(CHECK_TIMEOUT)
            .keep_alive_timeout(CONNECT_TIMEOUT);
        builder.initial_stream_window_size(STREAM_WINDOW_BYTES);
        builder.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) = timeout(CONNECT_TIMEOUT, builder.handshake(stream)).await??;
        // The task ends with the last call, and the calls report its error.
        task::spawn(connection);
        let (url, dialer) = (self.url.clone(), Arc::clone(&self.dialer));
        let link = Link { sender, url, dialer, choice, requires_user: false };
        let mut is_verified = false;
        loop {
            let status = timeout(CHECK_TIMEOUT, link.clone().read()).await??;
            // etcd confirms its quorum before it checks permissions.
            let requires_user = status.message().ends_with("user name is empty");
            if requires_user || status.code() == Code::Ok {
                if !is_verified
                    && timeout(CHECK_TIMEOUT, link.clone().cluster_id()).await?? != self.cluster
                {
                    return Err("it belongs to another cluster".into());
                }
                is_verified = true;
                if self.link.lock().replace(Link { requires_user, ..link.clone() }).is_none() {
                    tracing::info!("clients can be forwarded to etcd at {}", self.url);
                    *self.logged.lock() = None;
                }
            } else {
                self.disable(status.message());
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
    /// Performs a linearizable read without credentials.
    async fn read(self) -> Result<Status, Error> {
        let (head, body) = self.probe("/etcdserverpb.KV/Range", COUNT_REQUEST).await?.into_parts();
        let body = body.collect().await?;
        let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
        Ok(status.ok_or("it does not serve gRPC")?)
    }

    /// Reads the cluster ID from a watch, whose response has a header even if access is denied.
    async fn cluster_id(self) -> Result<u64, Error> {
        let mut body = self.probe("/etcdserverpb.Watch/Watch", WATCH_REQUEST).await?.into_body();
        let mut received = Vec::new();
        while let Some(frame) = body.frame().await {
            received.extend(frame?.into_data().unwrap_or_default());
            if let Some((&[_, length @ ..], rest)) = received.split_first_chunk::<5>()
                && let Some(message) = rest.get(..u32::from_be_bytes(length) as usize)
            {
                return Ok(WatchResponse::decode(message)?.header.unwrap_or_default().cluster_id);
            }
        }
        Err("it does not report its cluster ID".into())
    }

    async fn probe(
        self,
        path: &str,
        frame: &'static [u8],
    ) -> Result<Response<Limited<Incoming>>, Error> {
        let request = Request::post(path)
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .header("hasleader", "true")
            .body(Body::new(Full::new(Bytes::from_static(frame))))?;
        Ok(self.call(request).await?.map(|body| Limited::new(body, RESPONSE_BYTES_MAX)))
    }

    /// Forwards a gRPC call.
    pub(super) async fn call(
        mut self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Error> {
        *request.uri_mut() = format!("{}{}", self.url, request.uri().path()).parse()?;
        Ok(self.sender.send_request(marked(request)).await?)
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
        let stream = self.dialer.dial(&self.url, self.choice, b"http/1.1").await?;
        let (mut sender, connection) = http1::handshake(stream).await?;
        task::spawn(connection);
        Ok(sender.send_request(marked(request)).await?)
    }
}

/// Marks a request as forwarded. etcd ignores the common name of the connection's certificate if a
/// call has `grpcgateway-accept`, which its JSON gateway derives from `accept`.
fn marked(mut request: Request<Body>) -> Request<Body> {
    let (headers, any) = (request.headers_mut(), HeaderValue::from_static("*/*"));
    headers.insert(&FORWARDED, HeaderValue::from_static("1"));
    headers.insert("grpcgateway-accept", any.clone());
    headers.insert("accept", any);
    request
}

/// A gRPC frame with a `RangeRequest` that counts the key `health`.
const COUNT_REQUEST: &[u8] = b"\0\0\0\0\x0a\x0a\x06health\x48\x01";
/// A gRPC frame with a `WatchRequest` for the same key.
const WATCH_REQUEST: &[u8] = b"\0\0\0\0\x0a\x0a\x08\x0a\x06health";
const RESPONSE_BYTES_MAX: usize = 4 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Large enough that clients which do not read their responses block no other client.
const CONNECTION_WINDOW_BYTES: u32 = 256 << 20;
const LOGGED_MAX: usize = 8;
