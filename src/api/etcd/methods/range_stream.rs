//! `KV/RangeStream`: streams a large range in chunks, all read at the same revision.

use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Call, Requests, Responses, Result, errors, kv, long_reads, pb};
use crate::api::etcd::call::revision;
use crate::api::etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::api::etcd::wire::rows::{RANGE_ROWS, RowList, RowMessage};
use crate::auth::{Access, Verb};
use crate::batch_size::{INLINE_READ_KEYS, RANGE_STREAM_BYTES};
use crate::proto::client::ScanMode;
use crate::proto::command::Revision;
use crate::proto::txn::Sort;
use crate::store::{Range, ReadAhead, Reader, Row, Value};
use crate::task;

/// Streams the keys. Only the last chunk carries the header, `count` and `more`.
pub(crate) async fn range_stream(
    call: Call,
    mut requests: Requests<pb::RangeRequest>,
    responses: Responses<pb::RangeStreamResponse>,
) -> Result<()> {
    let mut request = requests.only().await?;
    call.count_request(&request.key, false, &request);
    let property = check(&request)?;
    request.sort_target = SortTarget::Key as i32;
    let query = kv::store_query(&request)?;
    let accesses = [Access::range(Verb::Read, query.keys)];
    let view = call.read_view(&accesses, request.serializable).await?;
    let at = revision(&view, request.revision)?;
    let latest = view.at;
    let mut reader = view.reader;
    if !responses.has_capacity() {
        reader = wait_for_client(&call, responses.wait_for_capacity(), reader, at).await?;
    }
    let mut last = Vec::new();
    let mut left = if query.mode == ScanMode::Count { 0 } else { query.limit };
    loop {
        let mut page = Vec::new();
        let mut bytes = 0;
        // The last rows are always sent in the final chunk, which carries the response header.
        let is_finished = {
            let mut range = Range::of(&query.keys);
            if !last.is_empty() {
                range.from = Bound::Excluded(&last);
            }
            let mut rows = reader.scan(range, at);
            let bytes_max = RANGE_STREAM_BYTES.get();
            while bytes < bytes_max
                && left > 0
                && let Some(mut row) = rows.next()
            {
                if query.mode == ScanMode::Keys && property != Sort::Value {
                    row.value = Default::default();
                }
                bytes += row.key.len() + row.value.len() + ROW_BYTES;
                left -= 1;
                page.push(row);
            }
            left == 0 || rows.next().is_none()
        };
        call.count_response(&request.key, bytes);
        if is_finished {
            let count = || reader.range(query.keys, at).count();
            let is_long = reader.has_many([query.keys], INLINE_READ_KEYS.get());
            let count = long_reads::run_limited(call.service(), is_long, false, count).await;
            let summary = pb::RangeResponse {
                header: Some(call.shared.header(latest)),
                kvs: Vec::new(),
                more: query.mode != ScanMode::Count && count > query.limit,
                count: count as i64,
            };
            let chunk = encode(summary, page, property, query.mode)?;
            responses.send_encoded(Ok(chunk)).await;
            return Ok(());
        }
        last = page.last().map_or_else(Vec::new, |row| row.key.to_vec());
        let chunk = encode(pb::RangeResponse::default(), page, property, query.mode)?;
        let sending = async {
            responses.send_encoded(Ok(chunk)).await;
            responses.wait_for_capacity().await;
        };
        reader = wait_for_client(&call, sending, reader, at).await?;
    }
}

/// Awaits `waiting`, and returns a reader for the next chunk. If the client stalls, the reader is
/// dropped and reacquired later, so that it does not keep obsolete store memory allocated.
async fn wait_for_client(
    call: &Call,
    waiting: impl Future<Output = ()>,
    reader: Reader,
    at: Revision,
) -> Result<Reader> {
    let (sending, sent) = oneshot::channel::<()>();
    // The timeout needs a separate task: this one is not polled while the client is stalled.
    let holder = task::spawn(async move {
        let is_soon = timeout(READER_TIMEOUT, sent).await.is_ok();
        is_soon.then_some(reader)
    });
    waiting.await;
    drop(sending);
    if let Ok(Some(reader)) = holder.await
        && !call.service().must_release_reader(true)
    {
        return Ok(reader);
    }
    call.service().reopen_reader(at).map_err(errors::of_read)
}

/// Rejects unsupported options, and returns the field by which each chunk is sorted.
fn check(request: &pb::RangeRequest) -> Result<Sort> {
    let refused = |what: &str| {
        Err(Status::new(Code::Unimplemented, format!("RangeStream does not support {what}")))
    };
    match kv::sort(request)? {
        (SortOrder::None, _) | (SortOrder::Ascend, Sort::Key) if kv::has_filters(request) => {
            refused("revision filters")
        }
        (SortOrder::None, property) | (SortOrder::Ascend, property @ Sort::Key) => Ok(property),
        (SortOrder::Ascend | SortOrder::Descend, _) => refused("custom sort orders"),
    }
}

/// Encodes a chunk, and sorts its rows if the request has a sort target but no sort order. As in
/// etcd, the chunks themselves are in key order.
fn encode(
    mut fields: pb::RangeResponse,
    mut rows: Vec<Row<'_>>,
    property: Sort,
    mode: ScanMode,
) -> Result<Bytes> {
    match property {
        Sort::Key => {}
        Sort::Version => rows.sort_by_key(|row| row.version),
        Sort::CreateRevision => rows.sort_by_key(|row| row.create_revision),
        Sort::Revision => rows.sort_by_key(|row| row.revision),
        Sort::Value => {
            let mut read =
                ReadAhead::rows(|| rows.iter().copied()).collect::<Result<Vec<_>, _>>()?;
            read.sort_by(|(_, a), (_, b)| <[u8]>::cmp(a, b));
            rows = read.into_iter().map(|(row, _)| row).collect();
        }
    }
    if mode == ScanMode::Keys {
        rows.iter_mut().for_each(|row| row.value = Value::default());
    }
    let head = pb::RangeResponse { header: fields.header.take(), ..pb::RangeResponse::default() };
    let mut chunk = RowMessage::of(&head);
    chunk.add_rows(RANGE_ROWS, RowList::Collected(rows));
    chunk.add_fields(&fields);
    let mut response = RowMessage::default();
    response.add_message(RANGE_RESPONSE, chunk);
    response.frame()
}

/// The protobuf field number of `RangeStreamResponse.range_response`.
const RANGE_RESPONSE: u32 = 1;
/// How long a stream that is blocked on its client keeps its read view.
const READER_TIMEOUT: Duration = Duration::from_secs(1);
/// The approximate size of a row's revisions and length prefixes.
const ROW_BYTES: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ascending_key_order_is_supported() {
        let of = |order: SortOrder, target: SortTarget| {
            let sort_order = order.into();
            let sort_target = target.into();
            check(&pb::RangeRequest { sort_order, sort_target, ..pb::RangeRequest::default() })
                .is_ok()
        };
        assert!(of(SortOrder::None, SortTarget::Key) && of(SortOrder::Ascend, SortTarget::Key));
        assert!(of(SortOrder::None, SortTarget::Mod), "each chunk is sorted separately");
        assert!(!of(SortOrder::Descend, SortTarget::Key));
        assert!(!of(SortOrder::Ascend, SortTarget::Mod));
    }
}
