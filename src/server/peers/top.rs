//! Measures the load on all members, for `quicraft top`.
//!
//! The node that receives the request sends it to its peers in a `GetReport` frame. Every member
//! measures for the requested interval, and the results are added up. Neither the event loop nor a
//! quorum is involved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quinn::SendStream;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::reports::encode;
use super::streams;
use crate::auth::{Access, Verb};
use crate::proto::client::Refusal;
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::usage::{INTERVAL_MS_MAX, INTERVAL_MS_MIN, Load, Ranking, Top, TopRequest};
use crate::raft::NodeId;
use crate::server::usage::groups;
use crate::server::{Caller, Service};
use crate::{task, text};

/// The JSON body of a request or a response between members.
#[derive(Serialize, Deserialize)]
struct Body<T> {
    top: T,
}

/// The load of one member, or the reason why it is missing.
type Measured = Result<Top, String>;

/// Measures the load on all members.
///
/// # Errors
/// If the request is invalid, or the caller may not read all keys.
pub(crate) async fn measure_cluster_load(
    service: &Arc<Service>,
    caller: &Caller,
    request: TopRequest,
) -> Result<Top, Refusal> {
    caller.authorize(&[Access::all(Verb::Monitor), Access::all(Verb::Read)])?;
    // During a WAL repair, this node does not know which clients are confined, but the other
    // members would still report their prefixes.
    if service.metadata().is_none() && !caller.allows(&[Access::all(Verb::Manage)]) {
        return Err(Refusal::BUSY);
    }
    check(&request)?;
    let own = service.node_id();
    let mut queries = JoinSet::new();
    for member in service.members() {
        let (service, request) = (Arc::clone(service), request.clone());
        queries.spawn(async move {
            let measured = if member.id == own {
                measure_load(&service, request).await
            } else {
                request_load(&service, NodeId(member.id), request).await
            };
            (member.id, member.name, measured)
        });
    }
    let mut members = queries.join_all().await;
    members.sort_by_key(|(id, ..)| *id);
    Ok(merge(members.into_iter().map(|(_, name, measured)| (name, measured)), &request))
}

/// Measures the load on this node.
async fn measure_load(service: &Service, request: TopRequest) -> Measured {
    let measurement = service.monitoring.prefixes.start(request.grouping);
    let measurement = measurement.ok_or("it is running too many measurements")?;
    let baseline = service.limits.accounts.loads.baseline();
    let started = Instant::now();
    sleep(Duration::from_millis(request.interval_ms.into())).await;
    let interval_ms = started.elapsed().as_millis() as u64;
    let mut table = measurement.finish();
    let clients = service.limits.accounts.loads.since(&baseline);
    let hub = Arc::clone(&service.watches.hub);
    // There may be tens of thousands of watches, so keep them off the event-loop thread.
    let top = task::spawn_blocking(move || {
        hub.for_each_range(|keys| table.add(keys.from, Load { watches: 1, ..Load::default() }));
        let is_estimated = table.is_estimated;
        let prefixes = table.into_ranking();
        Top { interval_ms, clients, prefixes, is_estimated, nodes: Vec::new() }
    });
    top.await.map_err(|_| "it is shutting down".to_owned())
}

async fn request_load(service: &Service, peer: NodeId, request: TopRequest) -> Measured {
    let traffic = &service.monitoring.traffic;
    let unreachable = |otherwise: &str| {
        traffic.unreachable_reason(peer).map_or_else(|| otherwise.to_owned(), |it| it.why)
    };
    let link = traffic.link(peer).ok_or_else(|| unreachable("not connected"))?;
    let limit = Duration::from_millis(request.interval_ms.into()) + RESPONSE_TIMEOUT;
    let frame = encode(FrameKind::GetReport, &Body { top: request });
    let response = timeout(limit, streams::request(&link, &frame, RESPONSE_BYTES_MAX)).await;
    let response = response.map_err(|_| unreachable("it did not respond in time"))?;
    let response = response.map_err(|error| text::sanitize_fragment(&error.to_string()))?;
    match serde_json::from_slice::<Body<Measured>>(&response.body) {
        Ok(body) => body.top,
        Err(_) => Err("its response is malformed".to_owned()),
    }
}

/// The request in a peer's `GetReport` frame, if the frame asks for the load.
pub(super) fn request_in(frame: &Frame) -> Option<TopRequest> {
    let body = serde_json::from_slice::<Body<TopRequest>>(&frame.body).ok()?;
    Some(body.top).filter(|request| check(request).is_ok())
}

/// Responds to a peer's request for this node's load.
pub(super) async fn respond(request: TopRequest, send: SendStream, service: &Arc<Service>) {
    // Do not keep the service alive for a peer that has gone away.
    let top = tokio::select! {
        top = measure_load(service, request) => top,
        _ = send.stopped() => return,
    };
    streams::respond(send, &encode(FrameKind::Report, &Body { top })).await;
}

fn check(request: &TopRequest) -> Result<(), Refusal> {
    if !(INTERVAL_MS_MIN..=INTERVAL_MS_MAX).contains(&request.interval_ms) {
        let reason = format!("the interval must be {INTERVAL_MS_MIN} to {INTERVAL_MS_MAX} ms");
        return Err(Refusal::Invalid { reason });
    }
    groups::check(&request.grouping)
}

/// Adds up the loads of the members.
fn merge(members: impl Iterator<Item = (String, Measured)>, request: &TopRequest) -> Top {
    let interval_ms = u64::from(request.interval_ms);
    let mut sum = Top { interval_ms, ..Top::default() };
    for (name, measured) in members {
        sum.nodes.push((name, measured.as_ref().err().cloned()));
        let Ok(top) = measured else { continue };
        // A stalled node measures for longer than requested. A small delay leaves counts exact.
        let is_late = top.interval_ms > interval_ms + interval_ms / 10;
        let factor = if is_late { interval_ms as f64 / top.interval_ms as f64 } else { 1.0 };
        sum.is_estimated |= top.is_estimated;
        add(&mut sum.clients, top.clients, factor);
        add(&mut sum.prefixes, top.prefixes, factor);
    }
    sum.clients.keep(request.grouping.limit.into(), Load::rank);
    sum.prefixes.keep(request.grouping.limit.into(), Load::rank);
    sum
}

fn add<K: Ord>(sum: &mut Ranking<K, Load>, more: Ranking<K, Load>, factor: f64) {
    let mut rows: BTreeMap<K, Load> = sum.rows.drain(..).collect();
    for (name, load) in more.rows {
        *rows.entry(name).or_default() += load.scaled(factor);
    }
    sum.rows.extend(rows);
    sum.other += more.other.scaled(factor);
}

/// How long a member may take to respond after the interval.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Enough for the longest names in all rows, with 4 characters of JSON for each byte.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::report::{Question, Report};
    use crate::proto::usage::Grouping;

    #[test]
    fn members_are_added_up_and_a_late_one_is_scaled_to_the_interval() {
        let requests = |requests| Load { requests, ..Load::default() };
        let member = |interval_ms, rows: [(&str, u64); 2]| {
            let rows = rows.map(|(name, count)| (name.into(), requests(count))).to_vec();
            let prefixes = Ranking { rows, other: Load::default() };
            Ok(Top { interval_ms, prefixes, ..Top::default() })
        };
        let members = [
            ("n1".to_owned(), member(1003, [("a/", 1000), ("b/", 700)])),
            ("n2".to_owned(), Err("down".to_owned())),
            ("n3".to_owned(), member(2000, [("b/", 800), ("c/", 10)])),
        ];
        let grouping = Grouping { limit: 1, ..Grouping::default() };
        let top = merge(members.into_iter(), &TopRequest { grouping, interval_ms: 1000 });
        assert_eq!(top.prefixes.rows, [(b"b/".to_vec(), requests(1100))]);
        assert_eq!(top.prefixes.other, requests(1005));
        assert_eq!(top.nodes[1], ("n2".to_owned(), Some("down".to_owned())));
    }

    #[test]
    fn an_older_version_reads_the_request_and_its_report_is_not_taken_for_a_load() {
        let request = serde_json::to_vec(&Body { top: TopRequest::default() }).unwrap();
        assert_eq!(serde_json::from_slice::<Question>(&request).unwrap(), Question::default());
        let report = serde_json::to_vec(&Report::default()).unwrap();
        assert!(serde_json::from_slice::<Body<Measured>>(&report).is_err());
    }
}
