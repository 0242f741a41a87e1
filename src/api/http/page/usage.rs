//! `/api/v1/top` and `/api/v1/du`: the load and the data by client and by prefix.

use std::ops::AddAssign;

use http::Response;
use serde::Serialize;
use serde_json::{Value as Json, json};
use tokio::sync::Semaphore;

use super::{ApiRequest, as_json, base64url, bytes};
use crate::api::http::response::Body;
use crate::proto::client::Refusal;
use crate::proto::usage::{Grouping, Ranking, TopRequest};
use crate::server::{measure_cluster_load, measure_data};

pub(super) async fn top(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let _permit = REQUESTS.try_acquire().map_err(|_| Refusal::BUSY)?;
    let wanted = TopRequest { grouping: grouping(request)?, interval_ms: INTERVAL_MS };
    let top = measure_cluster_load(&request.service, &request.caller, wanted).await?;
    let nodes = top.nodes.iter().map(|(name, error)| json!({"name": name, "error": error}));
    Ok(as_json(&json!({
        "interval_ms": top.interval_ms,
        "estimated": top.is_estimated,
        "nodes": nodes.collect::<Vec<_>>(),
        "clients": table(&top.clients, |name| json!(name)),
        "prefixes": table(&top.prefixes, |prefix| base64url(prefix).into()),
    })))
}

pub(super) async fn du(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let _permit = REQUESTS.try_acquire().map_err(|_| Refusal::BUSY)?;
    let du = measure_data(&request.service, &request.caller, grouping(request)?).await?;
    Ok(as_json(&json!({
        "revision": du.revision,
        "may_be_stale": du.may_be_stale,
        "prefixes": table(&du.prefixes, |prefix| base64url(prefix).into()),
    })))
}

fn grouping(request: &ApiRequest<'_>) -> Result<Grouping, Refusal> {
    let prefix = bytes(request.query, "prefix")?.unwrap_or_default();
    Ok(Grouping { prefix, depth: 0, limit: ROWS })
}

fn table<K: Ord, V: AddAssign + Copy + Serialize>(
    ranking: &Ranking<K, V>,
    name: impl Fn(&K) -> Json,
) -> Json {
    let rows = ranking.rows.iter().map(|(key, value)| {
        let mut row = json!(value);
        row["name"] = name(key);
        row
    });
    json!({"rows": rows.collect::<Vec<_>>(), "other": ranking.other, "total": ranking.total()})
}

/// Limits these slow requests, so that probes find a connection and `quicraft top` can measure.
static REQUESTS: Semaphore = Semaphore::const_new(4);
const INTERVAL_MS: u32 = 2000;
const ROWS: u16 = 10;
