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

use super::cluster::view;
use super::member::Heard;
use super::series::{self, Happened, Series};
use super::{stream, write};
use crate::api::http::answer::Body;
use crate::proto::client::Refusal;
use crate::server::{Overview, Service, StreamGrant};
use crate::task;

/// The cached cluster status, and the limits that all status pages share.
pub(in crate::api::http) struct Board {
    last: Mutex<Last>,
    /// Serializes history requests, because their responses are large.
    history: Mutex<()>,
    streams: Arc<Semaphore>,
}

#[derive(Default)]
struct Last {
    /// The cached status JSON and the time at which it was built.
    status: Option<(Instant, Bytes)>,
    heard: BTreeMap<u64, Heard>,
}

#[derive(Serialize)]
struct History {
    /// The time of the response, in Unix milliseconds.
    now_ms: u64,
    series: Vec<Series>,
    events: Vec<Happened>,
}

impl Default for Board {
    fn default() -> Board {
        let streams = Arc::new(Semaphore::new(STREAMS_MAX));
        Board { last: Mutex::default(), history: Mutex::default(), streams }
    }
}

impl Board {
    /// Returns the current cluster status as JSON.
    pub(super) async fn status(&self, service: &Arc<Service>) -> Bytes {
        let mut last = self.last.lock().await;
        if let Some((at, json)) = &last.status
            && at.elapsed() < FRESH
        {
            return json.clone();
        }
        let facts = service.collect_reports(RECENT).await;
        let now = Instant::now();
        last.heard.retain(|id, _| facts.members.iter().any(|seen| seen.member.id == *id));
        for seen in &facts.members {
            if let Ok(report) = &seen.report {
                last.heard.insert(seen.member.id, Heard { at: now, report: report.clone() });
            }
        }
        let json = write(&view(&facts, &last.heard, service.node_id(), now));
        last.status = Some((now, json.clone()));
        json
    }

    /// Returns the members' samples and events since a time in Unix milliseconds, as JSON.
    pub(super) async fn history(&self, service: &Arc<Service>, since_ms: u64) -> Bytes {
        let _turn = self.history.lock().await;
        let (told, own) = (service.collect_reports(HISTORY).await.members, service.node_id());
        let series = series::of(&told, own, since_ms);
        let mut events = series::events(&told, own);
        events.retain(|event| event.at_ms >= since_ms);
        write(&History { now_ms: series::now_ms(&told, own), series, events })
    }

    /// Acquires a permit for an event stream.
    pub(super) fn place(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.streams).try_acquire_owned().map_err(|_| Refusal::BUSY)
    }
}

/// Streams the status once per second, while the client stays connected and authorized.
pub(super) fn follow(
    right: StreamGrant,
    board: &Arc<Board>,
    overview: &Arc<Overview>,
) -> Result<Response<Body>, Refusal> {
    let place = board.place()?;
    let (events, response) = stream::open();
    let (board, overview) = (Arc::clone(board), Arc::clone(overview));
    task::spawn(async move {
        let _place = place;
        // Look the service up each time: a repair replaces it.
        while let Some(service) = overview.service().filter(|service| right.is_valid(service)) {
            let next = Instant::now() + EVERY;
            let status = board.status(&service).await;
            drop(service);
            if events.send("status", None, &status).await.is_err() {
                break;
            }
            sleep_until(next).await;
        }
    });
    Ok(response)
}

const EVERY: Duration = Duration::from_secs(1);
/// How long a cached status is reused.
const FRESH: Duration = Duration::from_millis(900);
/// The span of samples that is sent with each status. It overlaps, so that a page misses none.
const RECENT: Duration = Duration::from_secs(5);
const HISTORY: Duration = Duration::from_secs(600);
/// The maximum number of event streams: half of the HTTP port's connection limit.
const STREAMS_MAX: usize = 32;
