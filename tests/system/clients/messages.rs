//! The messages of the etcd API, and constructors for the common ones.

use bytes::Bytes;
pub(crate) use quicraft::api::etcd::messages::etcdserverpb::*;
pub(crate) use quicraft::api::etcd::messages::mvccpb::{Event, KeyValue};
use quicraft::client::{Change, Row};

use super::history::Revision;

/// The watch ID of a response for the whole stream, such as a rejection or its progress.
pub(super) const ALL_WATCHES: i64 = -1;
pub(super) const PERMISSION_DENIED: &str = "etcdserver: permission denied";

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

pub(super) fn progress_request() -> WatchRequest {
    let progress = watch_request::RequestUnion::ProgressRequest(WatchProgressRequest {});
    WatchRequest { request_union: Some(progress) }
}

/// Converts a change of a native watch. As in etcd's events, the row of a delete has version 0.
pub(super) fn event_of(change: Change) -> Event {
    let convert = |row: Row| KeyValue {
        key: row.key,
        create_revision: row.create_revision as Revision,
        mod_revision: row.revision as Revision,
        version: row.version as i64,
        value: row.value,
        ..Default::default()
    };
    let deleted = KeyValue {
        key: change.key,
        mod_revision: change.revision as Revision,
        ..Default::default()
    };
    Event {
        kv: Some(change.now.map_or(deleted, convert)),
        prev_kv: change.before.map(convert),
        ..Default::default()
    }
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
