//! Caches the cluster status for all open status pages.
//!
//! Members are polled at most once per second, however many pages are open, and only while one is.
//! The number of event streams is limited, so that connections remain available for probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use serde::Serialize;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use super::cluster::{LastReport, view};
use super::series::{self, ClusterEvent, Series};
use super::{stream, write};
use crate::api::http::response::Body;
use crate::auth::{Access, Verb};
use crate::proto::client::Refusal;
use crate::server::{Caller, Overview, Service, StreamGrant, collect_reports};
use crate::task;

/// The cached cluster status, and the limits that all status pages share.
pub(in crate::api::http) struct StatusCache {
    last: Mutex<Cached>,
    /// Serializes history requests, because their responses are large.
    history: Mutex<()>,
    streams: Arc<Semaphore>,
}

#[derive(Default)]
struct Cached {
    /// The cached status JSON and the time at which it was built.
    status: Option<(Instant, Bytes)>,
    reports: BTreeMap<u64, LastReport>,
}

#[derive(Serialize)]
struct History {
    /// The time of the response, in Unix milliseconds.
    now_ms: u64,
    series: Vec<Series>,
    events: Vec<ClusterEvent>,
}

impl Default for StatusCache {
    fn default() -> StatusCache {
        let streams = Arc::new(Semaphore::new(STREAMS_MAX));
        StatusCache { last: Mutex::default(), history: Mutex::default(), streams }
    }
}

impl StatusCache {
    /// Returns the current cluster status as JSON.
    pub(super) async fn status(&self, service: &Arc<Service>) -> Bytes {
        let mut last = self.last.lock().await;
        if let Some((at, json)) = &last.status
            && at.elapsed() < CACHE_TTL
        {
            return json.clone();
        }
        let facts = collect_reports(service, RECENT).await;
        let now = Instant::now();
        last.reports.retain(|id, _| facts.members.iter().any(|seen| seen.member.id == *id));
        for seen in &facts.members {
            if let Ok(report) = &seen.report {
                last.reports.insert(seen.member.id, LastReport { at: now, report: report.clone() });
            }
        }
        let json = write(&view(&facts, &last.reports, service.node_id(), now));
        last.status = Some((now, json.clone()));
        json
    }

    /// Returns the members' samples and events of the last `period` since `since_ms`, as JSON.
    pub(super) async fn history(
        &self,
        service: &Arc<Service>,
        period: Duration,
        since_ms: u64,
    ) -> Bytes {
        let _guard = self.history.lock().await;
        let reports = collect_reports(service, period).await.members;
        let own = service.node_id();
        let series = series::of(&reports, own, since_ms);
        let mut events = series::events(&reports, own);
        events.retain(|event| event.at_ms >= since_ms);
        write(&History { now_ms: series::now_ms(&reports, own), series, events })
    }

    /// Acquires a permit for an event stream.
    pub(super) fn acquire(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.streams).try_acquire_owned().map_err(|_| Refusal::BUSY)
    }
}

/// Streams the status once per second, while the client stays connected and authorized.
pub(super) fn follow(
    right: StreamGrant,
    caller: Caller,
    cache: &Arc<StatusCache>,
    overview: &Arc<Overview>,
) -> Result<Response<Body>, Refusal> {
    let permit = cache.acquire()?;
    let (events, response) = stream::open();
    let cache = Arc::clone(cache);
    let overview = Arc::clone(overview);
    task::spawn(async move {
        let _permit = permit;
        // Fetch the node's `Service` each time: it is replaced when the node repairs its data.
        while let Some(service) = overview.service().filter(|service| right.is_valid(service)) {
            // The client may have been confined since it opened the stream.
            if !caller.allows(&[Access::all(Verb::Monitor)]) {
                break;
            }
            let next = Instant::now() + STATUS_INTERVAL;
            let status = cache.status(&service).await;
            drop(service);
            if events.send("status", None, &status).await.is_err() {
                break;
            }
            sleep_until(next).await;
        }
    });
    Ok(response)
}

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a cached status is reused.
const CACHE_TTL: Duration = Duration::from_millis(900);
/// How much history each status update includes. Updates overlap, so that no sample is lost.
const RECENT: Duration = Duration::from_secs(5);
/// The maximum number of event streams: half of the HTTP port's connection limit.
const STREAMS_MAX: usize = 32;
