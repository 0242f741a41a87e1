//! Linearizable reads of `/kv`: one value, or a page of the keys with a prefix.

use std::ops::Bound;

use http::{Response, StatusCode};
use http_body_util::Full;
use serde_json::json;
use tonic::body::Body;

use super::PATH;
use super::request::{Condition, Page, encode};
use super::response::{self, Error, Result, json_row, push_json};
use crate::api::etcd::call::Call;
use crate::api::etcd::large_responses::wait_for_space;
use crate::api::etcd::{errors, long_reads};
use crate::auth::{Access, Verb};
use crate::batch_size::{INLINE_READ_KEYS, KV_PAGE_BYTES, KV_PAGE_STEPS};
use crate::node::ReadView;
use crate::proto::command::Revision;
use crate::proto::range::{KeyRange, prefix_end};
use crate::store::Range;

pub(super) async fn get(
    call: &Call,
    key: &[u8],
    revision: Option<u64>,
    condition: Option<Condition>,
) -> Result<Response<Body>> {
    call.count_request(key, false, &());
    let view = call.read_view(&[Access::key(Verb::Read, key)], false).await?;
    let at = readable(&view, revision)?;
    if let Some(found) = view.reader.get(key, at) {
        match condition.filter(|condition| !condition.holds(found.revision.0)) {
            Some(Condition { must_match: true, .. }) => {
                return Ok(response::precondition_failed(at));
            }
            Some(_) => {
                let response = response::at(at, StatusCode::NOT_MODIFIED, Body::empty());
                return Ok(response::with_tag(response, found.revision));
            }
            None => {}
        }
    }
    let bytes = view.reader.get(key, at).map_or(0, |found| found.value.len());
    wait_for_space(call, bytes, false).await?;
    response::of_value(call, key, view.reader.get(key, at), at)
}

pub(super) async fn list(call: &Call, page: &Page) -> Result<Response<Body>> {
    call.count_request(&page.prefix, false, &());
    let end = prefix_end(&page.prefix);
    let all = KeyRange::between(&page.prefix, end.as_deref());
    let view = call.read_view(&[Access::range(Verb::Read, all)], false).await?;
    let at = readable(&view, page.revision)?;

    wait_for_space(call, KV_PAGE_BYTES.get(), false).await?;
    let keys = KeyRange::between(&page.from, end.as_deref());
    let is_long = view.reader.has_many([keys], INLINE_READ_KEYS.get());
    let build = || page_json(&view, at, page, end.as_deref());
    let body = long_reads::run_limited(call.service(), is_long, false, build).await?;
    let body = response::counted(call, &page.prefix, body);
    Ok(response::at(at, StatusCode::OK, Body::new(Full::new(body))))
}

/// The revision to read, which is the latest unless one is `wanted`.
fn readable(view: &ReadView, wanted: Option<u64>) -> Result<Revision> {
    match wanted.map_or(view.at, Revision) {
        at if at > view.at => Err(errors::FUTURE_REVISION.into()),
        at if at < view.reader.oldest() => Err(Error::compacted(view.reader.oldest())),
        at => Ok(at),
    }
}

fn page_json(view: &ReadView, at: Revision, page: &Page, end: Option<&[u8]>) -> Result<Vec<u8>> {
    let to = end.map_or(Bound::Unbounded, Bound::Excluded);
    let mut scan =
        view.reader.scan(Range { from: Bound::Included(&page.from), to, reverse: false }, at);
    let mut body = format!("{{\"revision\":{},\"rows\":[", at.0).into_bytes();
    let mut steps = KV_PAGE_STEPS.get();
    let mut count = 0;
    let next = loop {
        let row = match scan.next_within(&mut steps) {
            Ok(Some(row)) => row,
            Ok(None) => break None,
            Err(visited) => break Some([visited, &[0]].concat()),
        };
        if count == page.limit || (count > 0 && body.len() >= KV_PAGE_BYTES.get()) {
            break Some(row.key.to_vec());
        }
        if count > 0 {
            body.push(b',');
        }
        push_json(&mut body, &json_row(row.key, &row.versioned(), &row.value.read()?));
        count += 1;
    };

    let Page { prefix, limit, .. } = page;
    let url = |from: Vec<u8>| {
        format!(
            "{PATH}?prefix={}&from={}&rev={}&limit={limit}",
            encode(prefix),
            encode(&from),
            at.0
        )
    };
    body.extend_from_slice(format!("],\"next\":{}}}\n", json!(next.map(url))).as_bytes());
    Ok(body)
}
