//! The HTTP/1.1 client through which `object_store` sends its requests.
//!
//! Each request has its own connection, and each response is read completely, so a truncated or
//! stalled response is retried like any other failure. The body of an error response is reduced to
//! its error code, because S3 quotes the signed request in it, including the session token.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::header::{CONTENT_RANGE, HOST, USER_AGENT};
use http::uri::Scheme;
use http::{HeaderValue, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::task::Boxed;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone, Debug)]
pub(super) struct Client {
    timeout: Duration,
    /// A file of CA certificates that replaces the system's.
    ca_bundle: Option<PathBuf>,
    allows_plaintext: bool,
    /// Created at the first HTTPS request, and shared so that TLS sessions are resumed.
    tls: Arc<OnceLock<Arc<ClientConfig>>>,
}

impl HttpConnector for Client {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_plaintext =
            options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true");
        Ok(HttpClient::new(Client { allows_plaintext, ..self.clone() }))
    }
}

impl HttpService for Client {
    fn call<'client, 'call>(
        &'client self,
        request: HttpRequest,
    ) -> Boxed<'call, std::result::Result<HttpResponse, HttpError>>
    where
        'client: 'call,
    {
        Box::pin(async move {
            let uri = request.uri().clone();
            self.send(&uri, request).await.map_err(|error| {
                let server = uri.authority().map_or("", |authority| authority.as_str());
                let reason = io::Error::other(format!("{server}: {}", root_cause(&*error)));
                // This kind is always retried, which is safe because objects are immutable.
                HttpError::new(HttpErrorKind::Request, reason)
            })
        })
    }
}

impl Client {
    pub(super) fn new(timeout: Duration, ca_bundle: Option<PathBuf>) -> Client {
        Client { timeout, ca_bundle, allows_plaintext: false, tls: Arc::default() }
    }

    async fn send(&self, uri: &Uri, mut request: HttpRequest) -> Result<HttpResponse> {
        let authority = uri.authority().ok_or("the URL has no host")?;
        let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
        if !is_tls && !self.allows_plaintext {
            return Err("this endpoint requires HTTPS".into());
        }
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        request.headers_mut().insert(HOST, HeaderValue::from_str(authority.as_str())?);
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let connect_timeout = self.timeout.min(CONNECT_TIMEOUT);
        let stream = within(connect_timeout, TcpStream::connect((host, port))).await??;
        stream.set_nodelay(true)?;
        if !is_tls {
            return self.exchange(Box::new(stream), request).await;
        }
        let name = ServerName::try_from(host.to_owned())?;
        let handshake = TlsConnector::from(self.tls()?).connect(name, stream);
        let stream = within(self.timeout, handshake).await??;
        self.exchange(Box::new(stream), request).await
    }

    async fn exchange(
        &self,
        stream: Box<dyn Stream>,
        request: HttpRequest,
    ) -> Result<HttpResponse> {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let timeout = self.transfer_timeout(request.body().content_length() as u64);
        let response = async {
            let (mut head, body) =
                within(timeout, sender.send_request(request)).await??.into_parts();
            let timeout = self.transfer_timeout(body.size_hint().lower());
            let mut body = within(timeout, self.read_body(body)).await??;
            if !head.status.is_success() {
                body = error_code(&String::from_utf8_lossy(&body)).unwrap_or_default().into();
            }
            // Some servers, such as rclone, return the requested range with status 200.
            if head.status == StatusCode::OK && head.headers.contains_key(CONTENT_RANGE) {
                head.status = StatusCode::PARTIAL_CONTENT;
            }
            Ok(HttpResponse::from_parts(head, body.into()))
        };
        // The response reports any failure of the connection.
        let drive = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            response = response => response,
            never = drive => never,
        }
    }

    async fn read_body(&self, mut body: Incoming) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(body.size_hint().lower().min(BODY_BYTES_MAX) as usize);
        while let Some(frame) = within(self.timeout, body.frame()).await? {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
            if bytes.len() as u64 > BODY_BYTES_MAX {
                return Err("the response is too large".into());
            }
        }
        Ok(bytes)
    }

    fn transfer_timeout(&self, bytes: u64) -> Duration {
        self.timeout + Duration::from_secs(bytes.min(BODY_BYTES_MAX) / BYTES_PER_SECOND_MIN)
    }

    fn tls(&self) -> Result<Arc<ClientConfig>> {
        if let Some(config) = self.tls.get() {
            return Ok(Arc::clone(config));
        }
        let found = match &self.ca_bundle {
            Some(file) => rustls_native_certs::load_certs_from_paths(Some(file), None),
            None => rustls_native_certs::load_native_certs(),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(found.certs);
        if roots.is_empty() {
            return Err(NO_ROOTS.into());
        }
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Arc::clone(self.tls.get_or_init(|| Arc::new(config))))
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> Result<T> {
    let elapsed = |_| format!("timed out after {}", humantime::format_duration(timeout)).into();
    tokio::time::timeout(timeout, future).await.map_err(elapsed)
}

/// The error code in an S3 error document, such as `AccessDenied`.
fn error_code(document: &str) -> Option<String> {
    let (code, _) = document.split_once("<Code>")?.1.split_once("</Code>")?;
    let is_code = code.len() <= 64 && code.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
    is_code.then(|| code.to_owned())
}

/// The message of the innermost source of an error.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

const AGENT: &str = concat!("quicraft/", env!("CARGO_PKG_VERSION"));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A transfer that is slower than this times out.
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// The size limit of a response, which exceeds any object that is read in one request.
const BODY_BYTES_MAX: u64 = 96 << 20;
const NO_ROOTS: &str =
    "no CA certificates found: install ca-certificates, or set AWS_CA_BUNDLE to a PEM file";
