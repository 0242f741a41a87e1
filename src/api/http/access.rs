//! Authenticates HTTP requests that read data.
//!
//! A client presents a UI token from `quicraft ui`, or a client certificate if the port uses TLS.
//! Cookies are not used. A browser may present its certificate for a cross-site request, but it
//! does not expose the response to the other site, and no path modifies anything.

use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use super::page::ApiRequest;
use super::query::Query;
use super::response::{Body, text};
use super::site::Site;
use crate::pki::Token;
use crate::proto::audit::AuditResult;
use crate::server::{Action, Caller, Remote, Service, token_holder};
use crate::tls;

/// The port on which an HTTP request arrived, and the certificate that its client presented.
pub(crate) enum Requester {
    /// A client on the etcd port. Only a UI token is accepted, because on that port a certificate
    /// may identify an etcd user with fewer permissions than its role.
    EtcdPort,
    /// A client on a listener for etcd's metrics and probes.
    MetricsListener,
    /// A client on the HTTP port, with its certificate chain (empty if it presented none).
    HttpPort(Vec<CertificateDer<'static>>),
    /// A native client that serves the status page to a local browser.
    Native(Arc<Caller>),
}

/// Authenticates a request by its UI token or client certificate.
///
/// # Errors
/// The error response, if the request has no valid credentials or the node is not serving.
pub(super) fn authenticate<'a, B>(
    site: &Site,
    requester: &Requester,
    request: &'a Request<B>,
) -> Result<ApiRequest<'a>, Response<Body>> {
    let Some(service) = site.overview.service() else {
        let reason = format!("the node {}\n", site.overview.activity());
        return Err(text(StatusCode::SERVICE_UNAVAILABLE, reason));
    };
    let admitted = match (token(request.headers()), requester) {
        (_, Requester::Native(caller)) => {
            Some((Caller::clone(caller), Instant::now() + RECHECK_INTERVAL))
        }
        (Some(token), _) => token_holder(&service, token),
        (None, Requester::HttpPort(chain)) => by_certificate(&service, chain),
        (None, Requester::EtcdPort | Requester::MetricsListener) => None,
    };
    let Some((caller, until)) = admitted else {
        return Err(unauthorized("not authenticated: run `quicraft ui` to get a new link\n"));
    };
    let caller = match request.extensions().get::<Remote>() {
        Some(remote) => caller.audited(&service, *remote),
        None => caller,
    };
    Ok(ApiRequest { service, caller, until, query: Query::of(request), headers: request.headers() })
}

/// Whether the request may read the metrics on the etcd port.
pub(crate) fn may_scrape<B>(site: &Site, request: &Request<B>) -> bool {
    has_metrics_token(site, request)
        && super::hosts::are_allowed(request, |name| site.is_own_name(name))
}

/// Whether the request has the metrics token, or none is required.
pub(super) fn has_metrics_token<B>(site: &Site, request: &Request<B>) -> bool {
    let token = token(request.headers());
    let matches = |expected: &Token| token.is_some_and(|token| expected.matches(token));
    site.metrics_token.as_ref().is_none_or(matches)
}

/// Audits a request that was rejected for its credentials. Its query may contain keys or a token.
pub(super) fn record_unauthenticated<B>(site: &Site, request: &Request<B>) {
    if let Some((service, remote)) =
        site.overview.service().zip(request.extensions().get::<Remote>())
    {
        let action = Action::denial("request", request.uri().path());
        service.auditor.attempt(*remote, action).finish(AuditResult::Denied, "not authenticated");
    }
}

/// Builds a 401 response that asks for a bearer token.
pub(super) fn unauthorized(advice: &'static str) -> Response<Body> {
    let mut refused = text(StatusCode::UNAUTHORIZED, advice);
    refused.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    refused
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// Authenticates a client by its certificate, and returns the time at which to do so again. Returns
/// `None` if the certificate has expired or been revoked since the TLS handshake.
fn by_certificate(service: &Service, chain: &[CertificateDer<'_>]) -> Option<(Caller, Instant)> {
    let certificate = tls::certificate(chain).ok()?;
    let identity = certificate.identity().ok()?.clone();
    let is_invalid = tls::revalidate(chain, &service.credentials()).is_some();
    if is_invalid || service.membership.is_fenced(&identity.who) {
        return None;
    }
    let left = tls::time_left(&certificate).min(RECHECK_INTERVAL);
    Some((service.certified_caller(certificate).ok()?, Instant::now() + left))
}

/// The interval after which a client certificate is validated again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);
