//! Routes each HTTP path to its handler.

use http::header::ALLOW;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::time::Instant;

use super::access::{Visitor, admit, may_scrape, refuse};
use super::answer::{Body, json, protect, text};
use super::page::{self, File, Topic};
use super::query::Query;
use super::site::Site;
use super::{health, hosts, metrics, probe};
use crate::server::Facts;

/// The endpoint that a path refers to.
enum Route<'a> {
    Livez,
    Readyz(Option<&'a str>),
    Startupz,
    Health,
    Version,
    Metrics,
    MetricsOfEtcd,
    Whoami,
    File(File),
    Api(Topic),
}

impl Route<'_> {
    fn of(path: &str) -> Option<Route<'_>> {
        Some(match path {
            "/livez" => Route::Livez,
            "/readyz" => Route::Readyz(None),
            "/startupz" => Route::Startupz,
            "/health" => Route::Health,
            "/version" => Route::Version,
            "/metrics" => Route::Metrics,
            "/metrics/etcd" if cfg!(feature = "etcd") => Route::MetricsOfEtcd,
            "/api/v1/whoami" => Route::Whoami,
            _ => {
                if let Some(check) = path.strip_prefix("/readyz/") {
                    Route::Readyz(Some(check))
                } else if let Some(topic) = path.strip_prefix("/api/v1/") {
                    Route::Api(Topic::of(topic)?)
                } else {
                    Route::File(File::at(path)?)
                }
            }
        })
    }
}

/// Handles a request. No path takes a body.
pub(crate) async fn answer<B>(
    site: &Site,
    visitor: &Visitor,
    request: &Request<B>,
) -> Response<Body> {
    let found = match is_ours(site, visitor, request) {
        true => find(site, visitor, request).await,
        false => Err(text(StatusCode::MISDIRECTED_REQUEST, NOT_OURS)),
    };
    let (Ok(mut response) | Err(mut response)) = found;
    protect(&mut response);
    response
}

/// Whether the request's `Host` is acceptable. `/health` on the etcd port accepts any host, because
/// load balancers use arbitrary names.
fn is_ours<B>(site: &Site, visitor: &Visitor, request: &Request<B>) -> bool {
    let is_for_balancers = matches!(visitor, Visitor::OfEtcd) && request.uri().path() == "/health";
    is_for_balancers || hosts::are_ours(request, |name| site.is_own_name(name))
}

/// Calls the handler for the request's path. The error is the response to a rejected request.
async fn find<B>(
    site: &Site,
    visitor: &Visitor,
    request: &Request<B>,
) -> Result<Response<Body>, Response<Body>> {
    let not_found = || text(StatusCode::NOT_FOUND, "404 page not found\n");
    let route = Route::of(request.uri().path()).ok_or_else(not_found)?;
    let query = Query::of(request);
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        let mut refused = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        refused.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return Err(refused);
    }
    Ok(match route {
        Route::Livez => probe::livez(&Facts::of(site.overview.activity()), query),
        Route::Readyz(only) if probe::is_own(only) => {
            probe::readyz(&Facts::of(site.overview.activity()), only, query)
        }
        Route::Readyz(only) => probe::readyz(&site.overview.facts().await, only, query),
        Route::Startupz => probe::startupz(site.overview.activity()),
        Route::Health => health::answer(&site.overview.facts().await, query),
        Route::Version => {
            json(StatusCode::OK, concat!("{\"quicraft\":\"", env!("CARGO_PKG_VERSION"), "\"}"))
        }
        Route::Metrics | Route::MetricsOfEtcd if !may_scrape(site, request) => {
            return Err(refuse("the node's metrics_token is required\n"));
        }
        Route::Metrics => metrics::own(site, request.headers()).await,
        #[cfg(feature = "etcd")]
        Route::MetricsOfEtcd => metrics::of_etcd(site).await,
        #[cfg(not(feature = "etcd"))]
        Route::MetricsOfEtcd => not_found(),
        Route::Whoami => {
            let ask = admit(site, visitor, request)?;
            let left = ask.until.saturating_duration_since(Instant::now()).as_secs();
            let whose = json!({"name": ask.caller.identity.name(), "seconds_left": left});
            json(StatusCode::OK, whose.to_string())
        }
        Route::File(file) => file.answer(),
        Route::Api(topic) => {
            let ask = admit(site, visitor, request)?;
            let answered = page::answer(topic, ask, &site.board, &site.overview).await;
            answered.map_err(page::refused)?
        }
    })
}

const NOT_OURS: &str =
    "unknown host name: use the node's IP address, or add the name to http_hosts\n";
