//! Routes each HTTP path to its handler.

use http::header::ALLOW;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::time::Instant;

use super::access::{
    Requester, authenticate, has_metrics_token, record_unauthenticated, unauthorized,
};
use super::page::{self, Endpoint, File};
use super::query::Query;
use super::response::{Body, add_security_headers, json, text};
use super::site::Site;
use super::{hosts, metrics, probe};
use crate::server::CheckInputs;

/// The endpoint that a path refers to.
enum Route<'a> {
    Livez(Option<&'a str>),
    Readyz(Option<&'a str>),
    Startupz,
    Health,
    Version,
    Metrics,
    MetricsOfEtcd,
    Whoami,
    File(File),
    Api(Endpoint),
}

impl Route<'_> {
    fn of(path: &str) -> Option<Route<'_>> {
        Some(match path {
            "/livez" => Route::Livez(None),
            "/readyz" => Route::Readyz(None),
            "/startupz" => Route::Startupz,
            "/health" => Route::Health,
            "/version" => Route::Version,
            "/metrics" | "/metrics/quicraft" => Route::Metrics,
            "/metrics/etcd" => Route::MetricsOfEtcd,
            "/api/v1/whoami" => Route::Whoami,
            _ => {
                if let Some(check) = path.strip_prefix("/livez/") {
                    Route::Livez(Some(check))
                } else if let Some(check) = path.strip_prefix("/readyz/") {
                    Route::Readyz(Some(check))
                } else if let Some(endpoint) = path.strip_prefix("/api/v1/") {
                    Route::Api(Endpoint::of(endpoint)?)
                } else {
                    Route::File(File::at(path)?)
                }
            }
        })
    }

    /// The endpoint that a path refers to on a listener for etcd's metrics and probes.
    fn on_metrics_port(path: &str) -> Option<Route<'_>> {
        match path {
            "/metrics" => Some(Route::MetricsOfEtcd),
            "/metrics/quicraft" => Some(Route::Metrics),
            _ => Route::of(path).filter(|_| is_probe(path)),
        }
    }
}

/// Handles a request. No path takes a body.
pub(crate) async fn respond<B>(
    site: &Site,
    requester: &Requester,
    request: &Request<B>,
) -> Response<Body> {
    // Load balancers check with OPTIONS by default. For a probe's path, they get its result.
    let found = if request.method() == Method::OPTIONS && !is_probe(request.uri().path()) {
        Ok(with_allow(text(StatusCode::OK, "")))
    } else if is_host_allowed(site, requester, request) {
        dispatch(site, requester, request).await
    } else {
        Err(text(StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST))
    };
    let (Ok(mut response) | Err(mut response)) = found;
    if response.status() == StatusCode::UNAUTHORIZED {
        record_unauthenticated(site, request);
    }
    add_security_headers(&mut response);
    response
}

/// Whether a path is a health probe.
pub(crate) fn is_probe(path: &str) -> bool {
    matches!(
        Route::of(path),
        Some(Route::Livez(_) | Route::Readyz(_) | Route::Startupz | Route::Health)
    )
}

/// Adds the list of supported methods to a response.
fn with_allow(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"));
    response
}

/// Whether the request's `Host` is acceptable. `/health` on the etcd port accepts any host, because
/// load balancers use arbitrary names. So does a metrics listener, which exposes no keys.
fn is_host_allowed<B>(site: &Site, requester: &Requester, request: &Request<B>) -> bool {
    let accepts_any = match requester {
        Requester::EtcdPort => request.uri().path() == "/health",
        Requester::MetricsListener | Requester::Native(_) => true,
        Requester::HttpPort(_) => false,
    };
    accepts_any || hosts::are_allowed(request, |name| site.is_own_name(name))
}

/// Calls the handler for the request's path. The error is the response to a rejected request.
async fn dispatch<B>(
    site: &Site,
    requester: &Requester,
    request: &Request<B>,
) -> Result<Response<Body>, Response<Body>> {
    let not_found = || text(StatusCode::NOT_FOUND, "404 page not found\n");
    let route = match requester {
        Requester::MetricsListener => Route::on_metrics_port(request.uri().path()),
        Requester::EtcdPort | Requester::HttpPort(_) => Route::of(request.uri().path()),
        Requester::Native(_) => Route::of(request.uri().path())
            .filter(|route| matches!(route, Route::File(_) | Route::Api(_) | Route::Whoami)),
    };
    let route = route.ok_or_else(not_found)?;
    let query = Query::of(request);
    if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method()) {
        return Err(with_allow(text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")));
    }
    if matches!(route, Route::Livez(_) | Route::Readyz(_) | Route::Health) {
        site.overview.activity().wait_for_resume().await;
    }
    Ok(match route {
        Route::Livez(only) => probe::livez(&CheckInputs::of(site.overview.activity()), only, query),
        Route::Readyz(only) if probe::is_local(only) => {
            probe::readyz(&CheckInputs::of(site.overview.activity()), only, query)
        }
        Route::Readyz(only) if !probe::needs_quorum(only, query) => {
            probe::readyz(&site.overview.local_facts().await, only, query)
        }
        Route::Readyz(only) => probe::readyz(&site.overview.facts().await, only, query),
        Route::Startupz => probe::startupz(site.overview.activity()),
        Route::Health if query.is("serializable", "true") => {
            probe::health(&site.overview.local_facts().await, query)
        }
        Route::Health => probe::health(&site.overview.facts().await, query),
        Route::Version => {
            json(StatusCode::OK, concat!("{\"quicraft\":\"", env!("CARGO_PKG_VERSION"), "\"}"))
        }
        Route::Metrics | Route::MetricsOfEtcd if !has_metrics_token(site, request) => {
            return Err(unauthorized("the node's metrics_token is required\n"));
        }
        Route::Metrics => metrics::native(site, request.headers()).await,
        Route::MetricsOfEtcd => metrics::of_etcd(site).await,
        Route::Whoami => {
            let api_request = authenticate(site, requester, request)?;
            let left = api_request.until.saturating_duration_since(Instant::now()).as_secs();
            let identity =
                json!({"name": api_request.caller.identity.name(), "seconds_left": left});
            json(StatusCode::OK, identity.to_string())
        }
        Route::File(file) => file.respond(),
        Route::Api(endpoint) => {
            let api_request = authenticate(site, requester, request)?;
            if endpoint == Endpoint::Settings {
                api_request.caller.check_identified().map_err(page::error_response)?;
            }
            let result = page::respond(endpoint, api_request, &site.cache, &site.overview).await;
            result.map_err(page::error_response)?
        }
    })
}

const UNKNOWN_HOST: &str =
    "unknown host name: use the node's IP address, or add the name to http_hosts\n";
