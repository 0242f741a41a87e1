//! `/api/v1/watch`: streams key changes to the status page.
//!
//! Each change is sent exactly once. An event's `id` is the revision up to which all changes have
//! been sent, so a browser that reconnects resumes after it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Response;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::board::Board;
use super::keys::{PREVIEW_BYTES, Value, value};
use super::stream::{self, Events, Gone};
use super::{Ask, base64url, bytes, number, write};
use crate::api::http::answer::Body;
use crate::api::subscription::Subscription;
use crate::proto::client::{ChangeKinds, Refusal, Watch};
use crate::proto::range::{KeyRange, prefix_end};
use crate::server::{Service, StreamGrant};
use crate::store;
use crate::task;

#[derive(Serialize)]
struct Changes {
    /// The revision up to which all changes have been sent, unless the next event continues it.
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
pub(super) async fn answer(ask: Ask<'_>, board: &Board) -> Result<Response<Body>, Refusal> {
    let Ask { service, caller, until, query, headers } = ask;
    let prefix = bytes(query, "prefix")?.unwrap_or_default();
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
    let from = match last {
        Some(last) => Some(last.saturating_add(1)),
        None => number(query, "from_revision")?,
    };
    let place = board.place()?;
    let oldest = service.read_now()?.reader.oldest().0;
    if from.is_some_and(|from| from < oldest) {
        return Err(Refusal::Compacted { oldest });
    }
    let end = prefix_end(&prefix);
    let keys = KeyRange::between(&prefix, end.as_deref());
    let watch = Watch { keys, from, previous: false, kinds: ChangeKinds::All };
    let right = service.stream_grant(&caller, until);
    let subscription = Subscription::begin(&service, &caller, &watch).await?;
    let (events, response) = stream::open();
    let node = Arc::downgrade(&service);
    task::spawn(async move {
        // Stops if the browser disconnects, or if this node can no longer serve the watch.
        let _ = tell(subscription, &events, (node, right)).await;
        drop((caller, place));
    });
    Ok(response)
}

async fn tell(
    mut subscription: Subscription,
    events: &Events,
    (node, right): (Weak<Service>, StreamGrant),
) -> Result<(), Gone> {
    // A repair replaces the service, which ends the watch.
    while let Some(service) = node.upgrade().filter(|service| right.is_valid(service)) {
        let told = subscription.read(&service, |news| {
            let changes: Vec<Change> = news.changes.iter().map(change).collect();
            let until = (!news.is_fragment).then_some(news.until.0);
            let is_told = !changes.is_empty() || news.ends_fragments;
            (is_told.then(|| write(&Changes { until: news.until.0, changes })), until)
        });
        drop(service);
        let Ok((json, until)) = told else { break };
        if let Some(json) = json {
            events.send("changes", until, &json).await?;
        }
        tokio::select! {
            changed = timeout_at(Instant::now() + REST, subscription.changed()) => {
                if changed.is_err() {
                    let until = subscription.watching.watcher.progress();
                    events.rest(until.map(|until| until.0)).await?;
                }
            }
            () = events.gone() => return Err(Gone),
        }
    }
    Ok(())
}

fn change(change: &store::Change<'_>) -> Change {
    let key = change.key();
    let row = change.now().map(|now| value(key, &now, PREVIEW_BYTES));
    Change { key: base64url(key), revision: change.revision().0, row }
}

/// The keep-alive interval. Some proxies close connections that are idle for longer.
const REST: Duration = Duration::from_secs(15);
