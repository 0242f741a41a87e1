//! The messages of the etcd API, and constructors for the common ones.

use bytes::Bytes;
pub(crate) use quicraft::api::etcd::messages::etcdserverpb::*;
pub(crate) use quicraft::api::etcd::messages::mvccpb::{Event, KeyValue};

use super::history::Revision;

pub(super) fn revision(header: Option<ResponseHeader>) -> Revision {
    header.unwrap_or_default().revision
}

pub(super) fn list_request(prefix: &str) -> RangeRequest {
    let (key, range_end) = key_range(prefix);
    RangeRequest { key, range_end, ..Default::default() }
}

pub(super) fn watch_request(prefix: &str, options: WatchCreateRequest) -> WatchRequest {
    let (key, range_end) = key_range(prefix);
    let create = WatchCreateRequest { key, range_end, ..options };
    WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) }
}

pub(super) fn operations(
    requests: impl IntoIterator<Item = request_op::Request>,
) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

fn key_range(prefix: &str) -> (Bytes, Bytes) {
    // A key cannot be empty.
    (prefix.max("\0").to_owned().into(), format!("{prefix}\x7f").into())
}
