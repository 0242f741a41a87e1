//! `/api/v1/deleted`: the keys in the retained history that no longer exist, grouped by the
//! revision that deleted them.
//!
//! The search shares the CPU time of watches. A response ends between two revisions, and may be
//! empty although older deletions follow.

use http::Response;
use serde::Serialize;
use serde_json::json;

use super::keys::PAGE_KEY_BYTES;
use super::{ApiRequest, Authorship, as_json, base64url, bounds, number, query_permit};
use crate::api::http::response::Body;
use crate::auth::{Access, Verb};
use crate::node::ReadView;
use crate::proto::client::Refusal;
use crate::proto::range::KeyRange;
use crate::store::{Change, HistoryCursor};

/// The keys that one revision has deleted.
#[derive(Default, Serialize)]
struct Deletion {
    revision: u64,
    #[serde(flatten)]
    authorship: Authorship,
    count: u64,
    /// The first few keys.
    keys: Vec<String>,
    /// The lowest and the highest key.
    #[serde(serialize_with = "encoded")]
    first: Vec<u8>,
    #[serde(serialize_with = "encoded")]
    last: Vec<u8>,
    had_lease: bool,
    /// Whether the preceding revision has not been compacted.
    is_restorable: bool,
}

impl Deletion {
    fn key_bytes(&self) -> usize {
        self.first.len() + self.last.len() + self.keys.iter().map(String::len).sum::<usize>()
    }
}

fn encoded<S: serde::Serializer>(key: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&base64url(key))
}

pub(super) async fn respond(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let ApiRequest { service, caller, query, .. } = request;
    let (from, to) = bounds(*query)?;
    let keys = KeyRange::between(&from, to.as_deref());
    let accesses = [Access::range(Verb::Read, keys)];
    let newest = service.read_now(caller, &accesses)?.at(number(*query, "revision")?)?;
    let _permit = query_permit()?;
    let mut cursor = HistoryCursor::new(newest);
    let (mut deletions, mut pages) = (Vec::new(), 0);
    let next = loop {
        let permit = service.watch_permit().await;
        let view = service.read_now(caller, &accesses)?;
        for change in cursor.page(&view.reader, &keys, u64::MAX) {
            add(&mut deletions, &change, &view);
        }
        let is_finished = cursor.is_finished(&view.reader);
        drop(view);
        permit.end().await;
        pages += 1;
        let at = cursor.revision().0;
        if is_finished {
            break None;
        }
        let key_bytes: usize = deletions.iter().map(Deletion::key_bytes).sum();
        let is_long = pages >= PAGES_MAX || key_bytes >= PAGE_KEY_BYTES;
        if deletions.len() > DELETIONS_MAX || (is_long && at < newest.0) {
            // The next response starts this revision again.
            deletions.retain(|it| it.revision > at);
            break Some(at);
        }
    };
    Ok(as_json(&json!({"deletions": deletions, "next": next})))
}

fn add(deletions: &mut Vec<Deletion>, change: &Change<'_>, view: &ReadView) {
    let (key, revision) = (change.key(), change.revision());
    if change.value().is_some() || view.reader.get(key, view.at).is_some() {
        return;
    }
    let mut deletion =
        deletions.pop_if(|it| it.revision == revision.0).unwrap_or_else(|| Deletion {
            revision: revision.0,
            authorship: Authorship::of(view, revision),
            first: key.to_vec(),
            is_restorable: revision > view.reader.oldest(),
            ..Deletion::default()
        });
    deletion.count += 1;
    deletion.had_lease |= change.prev_value().is_some_and(|old| old.lease != 0);
    if deletion.keys.len() < KEYS_MAX {
        deletion.keys.push(base64url(key));
    }
    if key < &deletion.first[..] {
        key.clone_into(&mut deletion.first);
    }
    if key > &deletion.last[..] {
        key.clone_into(&mut deletion.last);
    }
    deletions.push(deletion);
}

/// The numbers of deletions and of history pages after which a response ends.
const DELETIONS_MAX: usize = 20;
const PAGES_MAX: usize = 256;
const KEYS_MAX: usize = 5;
