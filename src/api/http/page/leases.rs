//! `/api/v1/leases`: one page of leases with their keys, and the locks and elections in which they
//! take part.
//!
//! The leader lists only the leases and keys that the caller may see.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use http::Response;
use serde_json::{Value as Json, json};

use super::keys::{PAGE_KEY_BYTES, PREVIEW_BYTES, value};
use super::{ApiRequest, Authorship, as_json, base64url, invalid, query_permit};
use crate::api::http::response::Body;
use crate::auth::{Access, Verb};
use crate::node::{self, ReadView};
use crate::proto::client::Refusal;
use crate::proto::lease::{LeaseId, LeaseReply, LeaseRequest};
use crate::proto::queue::Queue;
use crate::store::{Range, Versioned};

pub(super) async fn respond(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let _permit = query_permit()?;
    let after = request.query.all("after").next().map_or(Ok(0), |id| u64::from_str_radix(id, 16));
    let after = LeaseId(after.map_err(|_| invalid("after is not a valid lease ID"))?);
    let LeaseReply::Leases { mut leases, more } =
        query(request, LeaseRequest::List { after }).await?
    else {
        return Err(Refusal::BUSY);
    };
    let has_more = more || leases.len() > LEASES_MAX;
    leases.truncate(LEASES_MAX);
    let (mut rows, mut names) = (Vec::new(), BTreeSet::new());
    let mut next = leases.last().filter(|_| has_more).map(|last| last.id.to_string());
    let mut key_bytes = 0;
    'page: for group in leases.chunks(CONCURRENT_QUERIES) {
        let wanted = group.iter().map(|it| LeaseRequest::Keys { id: it.id, after: Vec::new() });
        let replies = try_join_all(wanted.map(|it| query(request, it))).await?;
        for (lease, reply) in group.iter().zip(replies) {
            // The lease may have expired meanwhile.
            let LeaseReply::Keys { keys, .. } = reply else { continue };
            key_bytes += keys.iter().map(|key| key.len()).max().unwrap_or(0);
            let found = keys.iter().filter_map(|key| lock_name(key, lease.id));
            names.extend(found.take(LEASES_MAX - names.len()));
            let keys: Vec<_> = keys.iter().take(KEYS_MAX).map(|key| base64url(key)).collect();
            rows.push(json!({
                "id": lease.id.to_string(), "ttl_s": lease.ttl_s, "left_ms": lease.left_ms,
                "count": lease.keys, "keys": keys,
            }));
            if key_bytes >= PAGE_KEY_BYTES {
                next = Some(lease.id.to_string());
                break 'page;
            }
        }
    }
    let mut locks = Vec::new();
    for name in names {
        let queue = Queue::of(&name);
        let accesses = [Access::range(Verb::Read, queue.keys())];
        if request.caller.allows(&accesses) {
            let permit = request.service.watch_permit().await;
            let view = request.service.read_now(&request.caller, &accesses)?;
            let entries = queue_entries(&view, &name);
            // Watches must not wait while the holder's value is read from a file.
            permit.end().await;
            locks.extend(match entries {
                Some(entries) => lock(&view, &name, &entries),
                None => Some(json!({"name": base64url(&name), "holder": null})),
            });
        }
    }
    Ok(as_json(&json!({"leases": rows, "locks": locks, "next": next})))
}

async fn query(request: &ApiRequest<'_>, wanted: LeaseRequest) -> Result<LeaseReply, Refusal> {
    match request.service.lease(&request.caller, wanted).await? {
        node::Response::Lease(reply) => Ok(reply),
        _ => Err(Refusal::BUSY),
    }
}

/// The name of the lock in whose queue this key may be, whatever its version.
fn lock_name(key: &[u8], lease: LeaseId) -> Option<Vec<u8>> {
    let name = &key[..key.iter().rposition(|byte| *byte == b'/')?];
    Queue::of(name).is_waiter_key(key, lease, u64::MAX).then(|| name.to_vec())
}

/// The holder and the waiters of a lock; `None` if there are too many keys to search.
fn queue_entries<'a>(view: &'a ReadView, name: &[u8]) -> Option<Vec<(&'a [u8], Versioned<'a>)>> {
    let queue = Queue::of(name);
    let mut scan = view.reader.scan(Range::of(&queue.keys()), view.at);
    let (mut entries, mut steps) = (Vec::new(), STEPS_MAX);
    while let Some(row) = scan.next_within(&mut steps).ok()? {
        entries.push((row.key, row.versioned()));
    }
    entries.retain(|(key, it)| queue.is_waiter_key(key, LeaseId(it.lease), it.version));
    Some(entries)
}

/// Describes a lock that is held.
fn lock(view: &ReadView, name: &[u8], entries: &[(&[u8], Versioned<'_>)]) -> Option<Json> {
    let (key, holder) = entries.iter().min_by_key(|(_, it)| it.create_revision)?;
    Some(json!({
        "name": base64url(name), "holder": value(key, holder, PREVIEW_BYTES).ok(),
        "requested": Authorship::of(view, holder.create_revision), "waiters": entries.len() - 1,
    }))
}

/// The most leases, and the most locks, in one response.
const LEASES_MAX: usize = 200;
const KEYS_MAX: usize = 5;
const CONCURRENT_QUERIES: usize = 8;
/// The most keys that are visited for one lock, including deleted keys.
const STEPS_MAX: usize = 20_000;
