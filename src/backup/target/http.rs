//! The HTTP/1.1 client through which `object_store` sends its requests.
//!
//! Connections are pooled. Each response is read completely and validated, so a truncated, stalled
//! or foreign response is retried like any other failure. Retries are safe because objects are
//! immutable.

use std::error::Error;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use http::header::{AUTHORIZATION, USER_AGENT};
use http::uri::Scheme;
use http::{HeaderValue, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{self, connect};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;

use super::response;
use crate::backup::options::Options;
use crate::task::Boxed;
use crate::tls::{describe, external_verifier, load_certificates};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;
type Pool = legacy::Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>;

/// The client for one server: S3, or a provider of credentials.
#[derive(Default)]
pub(super) struct Client {
    options: Options,
    /// A file of CA certificates that replaces the system's.
    ca_bundle: Option<PathBuf>,
    allows_plaintext: bool,
    /// Created at the first request, because only HTTPS needs the CA certificates.
    pool: OnceLock<Pool>,
    has_responded: AtomicBool,
    failures: AtomicUsize,
}

/// Omits the options, which hold credentials.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl HttpConnector for Client {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_plaintext =
            options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true");
        let client = Client::new(self.options.clone(), self.ca_bundle.clone());
        Ok(HttpClient::new(Client { allows_plaintext, ..client }))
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
            let failed = |kind, error: &(dyn Error + 'static)| {
                let server = request.uri().authority().map_or("", |authority| authority.as_str());
                HttpError::new(kind, io::Error::other(format!("{server}: {}", root_cause(error))))
            };
            let pool = self.pool(&request).map_err(|it| failed(HttpErrorKind::Unknown, &*it))?;
            let result = match self.send(pool, request.clone()).await {
                Ok(received) => response::validate(&request, received),
                Err(error) => Err(failed(self.classify(&request, &*error), &*error)),
            };
            match &result {
                Ok(response) if matches!(response.status().as_u16(), 408 | 429 | 500..600) => {
                    (self.options.on_retry)(&format!("HTTP {}", response.status()));
                }
                Err(error) if error.kind() == HttpErrorKind::Request => {
                    (self.options.on_retry)(&root_cause(error));
                }
                Ok(_) | Err(_) => {}
            }
            result
        })
    }
}

impl Client {
    pub(super) fn new(options: Options, ca_bundle: Option<PathBuf>) -> Client {
        Client { options, ca_bundle, ..Client::default() }
    }

    /// Decides whether `object_store` retries a request that got no response. A server that was
    /// never reached is more likely misconfigured than down, so it is not retried for minutes.
    fn classify(&self, request: &HttpRequest, error: &(dyn Error + 'static)) -> HttpErrorKind {
        let is_for_credentials = !request.headers().contains_key(AUTHORIZATION);
        let is_unreachable =
            is_for_credentials || error.downcast_ref().is_some_and(legacy::Error::is_connect);
        let is_final = is_unreachable
            && !self.has_responded.load(Ordering::Relaxed)
            && self.failures.fetch_add(1, Ordering::Relaxed) >= INITIAL_RETRIES;
        if is_final { HttpErrorKind::Unknown } else { HttpErrorKind::Request }
    }

    async fn send(&self, pool: &Pool, mut request: HttpRequest) -> Result<Response<Vec<u8>>> {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let timeout = self.transfer_timeout(request.body().content_length() as u64);
        let (head, body) = within(timeout, pool.request(request)).await??.into_parts();
        self.has_responded.store(true, Ordering::Relaxed);
        let timeout = self.transfer_timeout(body.size_hint().lower());
        let body = within(timeout, self.read_body(body)).await??;
        Ok(Response::from_parts(head, body))
    }

    async fn read_body(&self, mut body: Incoming) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(body.size_hint().lower().min(BODY_BYTES_MAX) as usize);
        while let Some(frame) = within(self.options.timeout, body.frame()).await? {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
            if bytes.len() as u64 > BODY_BYTES_MAX {
                return Err("the response is too large".into());
            }
        }
        Ok(bytes)
    }

    fn transfer_timeout(&self, bytes: u64) -> Duration {
        self.options.timeout + Duration::from_secs(bytes.min(BODY_BYTES_MAX) / BYTES_PER_SECOND_MIN)
    }

    fn pool(&self, request: &HttpRequest) -> Result<&Pool> {
        let is_tls = request.uri().scheme() == Some(&Scheme::HTTPS);
        if !is_tls && !self.allows_plaintext {
            return Err("this endpoint requires HTTPS".into());
        }
        if let Some(pool) = self.pool.get() {
            return Ok(pool);
        }
        let trusted = if is_tls { self.trusted_certificates()? } else { Vec::new() };
        let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(external_verifier(trusted))
            .with_no_client_auth();
        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let pool = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(HttpsConnector::from((tcp, tls)));
        Ok(self.pool.get_or_init(|| pool))
    }

    fn trusted_certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        if let Some(file) = &self.ca_bundle {
            return load_certificates(file)
                .map_err(|error| format!("AWS_CA_BUNDLE: {error}").into());
        }
        let system = rustls_native_certs::load_native_certs().certs;
        if system.is_empty() { Err(NO_ROOTS.into()) } else { Ok(system) }
    }
}

async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> Result<T> {
    let elapsed = |_| format!("timed out after {}", humantime::format_duration(timeout)).into();
    tokio::time::timeout(timeout, future).await.map_err(elapsed)
}

/// The message of the innermost source of an error.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    if let Some(tls) = error.downcast_ref() {
        return describe(tls);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(wrapped) => root_cause(wrapped),
        None => error.source().map_or_else(|| error.to_string(), root_cause),
    }
}

const AGENT: &str = concat!("quicraft/", env!("CARGO_PKG_VERSION"));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// S3 closes a connection that has been idle for about 20 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const INITIAL_RETRIES: usize = 5;
/// A transfer that is slower than this times out.
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// The size limit of a response, which exceeds any object that is read in one request.
const BODY_BYTES_MAX: u64 = 96 << 20;
const NO_ROOTS: &str =
    "no CA certificates found: install ca-certificates, or set AWS_CA_BUNDLE to a PEM file";
