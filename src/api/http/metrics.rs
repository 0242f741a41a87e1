//! Serves Prometheus metrics: `/metrics` with Quicraft's names, `/metrics/etcd` with etcd's.

use http::header::ACCEPT;
use http::{HeaderMap, Response, StatusCode};

use super::response::{Body, full, text};
use super::site::Site;
use crate::api::metrics::{self, Scrape};
use crate::task;

/// Serves Quicraft's own metrics, in the format that the scraper requests.
pub(super) async fn native(site: &Site, headers: &HeaderMap) -> Response<Body> {
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).map(str::to_owned);
    let activity = site.overview.activity().clone();
    let service = site.overview.service();
    respond(move || metrics::native(&activity, service.as_deref()).render(accept.as_deref())).await
}

/// Serves the metrics that etcd dashboards and alerts expect, in etcd's format.
pub(super) async fn of_etcd(site: &Site) -> Response<Body> {
    match site.overview.service() {
        Some(service) => respond(move || metrics::of_etcd(&service).render(None)).await,
        None => text(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the node {}\n", site.overview.activity()),
        ),
    }
}

/// Renders the metrics on a blocking thread, so that a hung disk cannot delay health probes.
async fn respond(make: impl FnOnce() -> Scrape + Send + 'static) -> Response<Body> {
    let Ok(page) = task::spawn_blocking(make).await else {
        return text(StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down\n");
    };
    full(StatusCode::OK, page.content_type, page.text)
}
