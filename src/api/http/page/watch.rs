//! `/api/v1/watch`: streams key changes to the status page.
//!
//! Each change is sent exactly once. An event's `id` is the revision up to which all changes have
//! been sent, so a browser that reconnects resumes after it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Response;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::keys::{PREVIEW_BYTES, Value, value};
use super::status_cache::StatusCache;
use super::stream::{self, Disconnected, EventSender};
use super::{ApiRequest, base64url, bounds, number, write};
use crate::api::http::response::Body;
use crate::api::subscription::Subscription;
use crate::proto::client::{ChangeKinds, Refusal, Watch};
use crate::proto::range::KeyRange;
use crate::server::{Caller, Service, StreamGrant, stream_grant};
use crate::store;
use crate::task;

#[derive(Serialize)]
struct Changes {
    /// The last revision reported. A large revision may continue in the next event.
    until: u64,
    changes: Vec<Change>,
}

#[derive(Serialize)]
struct Change {
    key: String,
    revision: u64,
    /// The key's new value; `None` if the key was deleted.
    row: Option<Value>,
}

/// Starts a watch and returns its event stream.
pub(super) async fn respond(
    request: ApiRequest<'_>,
    cache: &StatusCache,
) -> Result<Response<Body>, Refusal> {
    let ApiRequest { service, caller, until, query, headers } = request;
    let (first, end) = bounds(query)?;
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
    let from = match last {
        Some(last) => Some(last.saturating_add(1)),
        None => number(query, "from_revision")?,
    };
    let permit = cache.acquire()?;
    let oldest = service.read_now(&caller, &[])?.reader.oldest().0;
    if from.is_some_and(|from| from < oldest) {
        return Err(Refusal::Compacted { oldest });
    }
    let keys = KeyRange::between(&first, end.as_deref());
    let watch = Watch { keys, from, previous: false, kinds: ChangeKinds::All };
    let grant = stream_grant(&service, &caller, until);
    let subscription = Subscription::start(&service, &caller, &watch).await?;
    let (events, response) = stream::open();
    let node = Arc::downgrade(&service);
    task::spawn(async move {
        // Stops if the browser disconnects, or if this node can no longer serve the watch.
        let _ = send_changes(subscription, &caller, &events, node, grant).await;
        drop((caller, permit));
    });
    Ok(response)
}

async fn send_changes(
    mut subscription: Subscription,
    caller: &Caller,
    events: &EventSender,
    node: Weak<Service>,
    grant: StreamGrant,
) -> Result<(), Disconnected> {
    // The watch ends if the node restarts its `Service` to repair corrupt data.
    while let Some(service) = node.upgrade().filter(|service| grant.is_valid(service)) {
        let read = subscription.read(&service, caller, |batch, _| {
            let changes: Vec<Change> = batch.changes.iter().map(change).collect::<Option<_>>()?;
            let until = (!batch.is_fragment).then_some(batch.until.0);
            let should_send = !changes.is_empty() || batch.ends_fragments;
            Some((should_send.then(|| write(&Changes { until: batch.until.0, changes })), until))
        });
        drop(service);
        let Ok(Some((json, until))) = read else { break };
        if let Some(json) = json {
            events.send("changes", until, &json).await?;
        }
        tokio::select! {
            changed = timeout_at(Instant::now() + KEEP_ALIVE_INTERVAL, subscription.changed()) => {
                if changed.is_err() {
                    let until = subscription.watching.watcher.progress();
                    events.keep_alive(until.map(|until| until.0)).await?;
                }
            }
            () = events.disconnected() => return Err(Disconnected),
        }
    }
    Ok(())
}

/// Returns `None` if the value is unreadable.
fn change(change: &store::Change<'_>) -> Option<Change> {
    let key = change.key();
    let row = change.value().map(|now| value(key, &now, PREVIEW_BYTES)).transpose().ok()?;
    Some(Change { key: base64url(key), revision: change.revision().0, row })
}

/// The keep-alive interval. Some proxies close connections that are idle for longer.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
