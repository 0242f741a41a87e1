//! `KV/Range`, `Put`, `DeleteRange` and `Compact`.

use bytes::Bytes;
use tonic::Status;

use super::{Call, Result, errors, keys, lease, long_reads, pb};
use crate::api::etcd::call::revision;
use crate::api::etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::api::etcd::wire::rows;
use crate::auth::{Access, Verb};
use crate::proto::client::ScanMode;
use crate::proto::command::{Op, Outcome};
use crate::proto::lease::{LeaseId, LeaseReply, LeaseRequest};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Filter, NewLease, NewValue, Select, Sort, Step, Txn};
use crate::store::{Rows, StepResult};

/// Returns a framed `RangeResponse` with the keys at the requested revision. Its header has the
/// latest revision.
pub(crate) async fn range(call: Call, request: pb::RangeRequest) -> Result<Bytes> {
    let query = store_query(&request)?;
    let accesses = [Access::range(Verb::Read, query.keys)];
    let view = call.read_view(&accesses, request.serializable).await?;
    let at = revision(&view, request.revision)?;
    let header = call.shared.header(view.at);
    let select = || view.reader.select(&query, at);
    let ranges = [query.keys];
    if call.budget.replies.is_full() {
        let bytes =
            || select().rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        if long_reads::read(&view.reader, ranges, bytes) >= LONG_BYTES {
            // Copy no rows until the response fits in the connection's memory budget.
            call.wait_for_capacity().await?;
        }
    }
    let encode = || rows::frame(header, &sort_and_limit(&request, select()));
    long_reads::read(&view.reader, ranges, encode)
}

pub(crate) async fn put(call: Call, request: pb::PutRequest) -> Result<pb::PutResponse> {
    let step = put_step(&request)?;
    if let Step::Put { key, value: NewValue::Set(value), lease: NewLease::None, previous: false } =
        step
    {
        let (header, _) = call.write(&Op::Put { key, value }).await?;
        return Ok(pb::PutResponse { header, prev_kv: None });
    }
    let txn = Txn { steps: vec![step] };
    lease::check_txn(&call, &txn).await?;
    let (txn, view, done) = match call.try_transact(txn).await? {
        Ok(done) => done,
        Err(Outcome::KeyMissing) => return Err(missing_key_error(&call, &request).await),
        Err(outcome) => return Err(errors::of_outcome(outcome)),
    };
    let results = view.reader.results(&txn, done).ok_or(errors::UNKNOWN_OUTCOME)?;
    let prev_kv = match results.first() {
        Some(StepResult::Put(previous)) => previous.as_ref().map(keys::row),
        _ => None,
    };
    Ok(pb::PutResponse { header: Some(call.shared.header(done.revision)), prev_kv })
}

/// Chooses the error for a put whose key does not exist. If the lease does not exist either, etcd
/// reports the lease (but only outside transactions).
async fn missing_key_error(call: &Call, request: &pb::PutRequest) -> Status {
    let id = LeaseId(request.lease as u64);
    if id == LeaseId::NONE {
        return errors::KEY_UNKNOWN.into();
    }
    match lease::query(call, LeaseRequest::Show { id }).await {
        Ok(LeaseReply::Lease(_)) | Err(_) => errors::KEY_UNKNOWN.into(),
        Ok(_) => errors::LEASE_UNKNOWN.into(),
    }
}

/// Converts a put request to the equivalent transaction step.
pub(crate) fn put_step(request: &pb::PutRequest) -> Result<Step<'_>> {
    keys::check(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(errors::VALUE_PROVIDED.into());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(errors::LEASE_PROVIDED.into());
    }
    let value = if request.ignore_value { NewValue::Keep } else { NewValue::Set(&request.value) };
    let lease = match request.lease {
        _ if request.ignore_lease => NewLease::Keep,
        0 => NewLease::None,
        id => NewLease::Attach(LeaseId(id as u64)),
    };
    Ok(Step::Put { key: &request.key, value, lease, previous: request.prev_kv })
}

pub(crate) async fn delete_range(
    call: Call,
    request: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse> {
    let step = delete_step(&request)?;
    if let Step::Delete { keys: KeyRange { from: key, to: End::One }, previous: false } = step {
        let (header, existed) = call.write(&Op::Delete { key }).await?;
        return Ok(pb::DeleteRangeResponse {
            header,
            deleted: existed.into(),
            prev_kvs: Vec::new(),
        });
    }
    let (txn, view, done) = call.transact(Txn { steps: vec![step] }).await?;
    let header = Some(call.shared.header(done.revision));
    let respond = || {
        let results = view.reader.results(&txn, done).ok_or(errors::UNKNOWN_OUTCOME)?;
        let (deleted, rows) = match results.into_iter().next() {
            Some(StepResult::Deleted(count, rows)) => (count as i64, rows),
            _ => (0, Vec::new()),
        };
        let prev_kvs = rows.iter().map(keys::row).collect();
        Ok(pb::DeleteRangeResponse { header, deleted, prev_kvs })
    };
    long_reads::read(&view.reader, long_reads::ranges(&txn), respond)
}

/// Converts a delete request to the equivalent transaction step.
pub(crate) fn delete_step(request: &pb::DeleteRangeRequest) -> Result<Step<'_>> {
    let keys = keys::range(&request.key, &request.range_end)?;
    Ok(Step::Delete { keys, previous: request.prev_kv })
}

/// Compacts the history. Memory is reclaimed later, even if the client asks to wait for that.
pub(crate) async fn compact(
    call: Call,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse> {
    let revision = u64::try_from(request.revision).map_err(|_| errors::COMPACTED)?;
    match call.apply(&Op::Compact { revision }).await? {
        Outcome::Done => {
            // As in etcd, the responding node has applied the compaction: it cancels a watch from
            // an older revision, and the header is at least as new as the compaction.
            call.catch_up_all().await.map_err(|_| errors::UNKNOWN_OUTCOME)?;
            Ok(pb::CompactionResponse { header: Some(call.shared.current_header()) })
        }
        outcome => Err(errors::of_outcome(outcome)),
    }
}

/// Builds the store query for a range request, ignoring the request's revision.
pub(crate) fn store_query(request: &pb::RangeRequest) -> Result<Select<'_>> {
    let (order, sort) = sort(request)?;
    let limit = match u64::try_from(request.limit) {
        Ok(0) | Err(_) => u64::MAX,
        // Read one extra row to find out whether to set the response's `more` flag.
        Ok(limit) if limits_before_sorting(request) => limit + 1,
        Ok(limit) => limit,
    };
    let mode = match (request.count_only, request.keys_only) {
        (true, _) => ScanMode::Count,
        // Sorting after the read may need the values, even with `keys_only`.
        (false, true) if !limits_before_sorting(request) => ScanMode::Keys,
        (false, _) => ScanMode::Rows,
    };
    let bounds = |least: i64, greatest: i64| {
        let greatest = if greatest == 0 { u64::MAX } else { greatest.max(0) as u64 };
        (least.max(0) as u64, greatest)
    };
    Ok(Select {
        keys: keys::range(&request.key, &request.range_end)?,
        revision: None,
        limit,
        sort: if limits_before_sorting(request) { Sort::Key } else { sort },
        reverse: order == SortOrder::Descend,
        mode,
        filter: Filter {
            revision: bounds(request.min_mod_revision, request.max_mod_revision),
            create_revision: bounds(request.min_create_revision, request.max_create_revision),
        },
    })
}

/// Builds a range response from the rows that the query of [`store_query`] returned.
pub(crate) fn range_response(
    request: &pb::RangeRequest,
    header: pb::ResponseHeader,
    found: Rows<'_>,
) -> pb::RangeResponse {
    let Rows { rows, count, more } = sort_and_limit(request, found);
    let kvs = rows.iter().map(keys::row).collect();
    pb::RangeResponse { header: Some(header), kvs, more, count: count as i64 }
}

/// Sorts and truncates the rows that the query of [`store_query`] returned, where etcd would.
pub(crate) fn sort_and_limit<'a>(request: &pb::RangeRequest, found: Rows<'a>) -> Rows<'a> {
    let Rows { mut rows, count, mut more } = found;
    if limits_before_sorting(request) {
        if let Ok((_, sort)) = sort(request) {
            rows.sort_by(|a, b| a.order(b, sort));
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        if limit > 0 {
            more |= rows.len() > limit;
            rows.truncate(limit);
        }
        if request.keys_only {
            rows.iter_mut().for_each(|row| row.value = &[]);
        }
    }
    Rows { rows, count, more }
}

/// Parses the sort order and the sort target of a range request.
pub(crate) fn sort(request: &pb::RangeRequest) -> Result<(SortOrder, Sort)> {
    let order = SortOrder::try_from(request.sort_order).map_err(|_| errors::SORT_OPTION)?;
    let target = SortTarget::try_from(request.sort_target).map_err(|_| errors::SORT_OPTION)?;
    let sort = match target {
        SortTarget::Key => Sort::Key,
        SortTarget::Version => Sort::Version,
        SortTarget::Create => Sort::CreateRevision,
        SortTarget::Mod => Sort::Revision,
        SortTarget::Value => Sort::Value,
    };
    Ok((order, sort))
}

/// Whether the limit applies before sorting. etcd sorts only the first keys if a request has a sort
/// target but no sort order, unless it also has revision filters.
fn limits_before_sorting(request: &pb::RangeRequest) -> bool {
    request.sort_order == SortOrder::None as i32
        && request.sort_target != SortTarget::Key as i32
        && request.limit > 0
        && !has_filters(request)
}

pub(crate) fn has_filters(request: &pb::RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    filters != [0; 4]
}

/// Responses of at least this size wait while the connection's response budget is exhausted.
const LONG_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::command::Revision;
    use crate::store::Row;

    fn row(key: &'static [u8], value: &'static [u8]) -> Row<'static> {
        let at = Revision(2);
        Row { key, value, revision: at, create_revision: at, version: 1, lease: 0 }
    }

    #[test]
    fn a_sort_target_without_an_order_sorts_only_the_first_keys() {
        let request = pb::RangeRequest {
            key: "a".into(),
            range_end: "\0".into(),
            limit: 2,
            sort_target: SortTarget::Value as i32,
            ..pb::RangeRequest::default()
        };
        let select = store_query(&request).unwrap();
        assert_eq!((select.sort, select.limit), (Sort::Key, 3));
        let rows = vec![row(b"a", b"3"), row(b"b", b"2"), row(b"c", b"1")];
        let found = Rows { rows, count: 9, more: true };
        let response = range_response(&request, pb::ResponseHeader::default(), found);
        let keys: Vec<_> = response.kvs.iter().map(|kv| &kv.key[..]).collect();
        assert_eq!((keys, response.more, response.count), (vec![&b"c"[..], b"b"], true, 9));
        let ordered = pb::RangeRequest { sort_order: SortOrder::Ascend as i32, ..request };
        let select = store_query(&ordered).unwrap();
        assert_eq!((select.sort, select.limit), (Sort::Value, 2));
    }

    #[test]
    fn an_unknown_order_is_rejected_and_a_zero_bound_is_unbounded() {
        let request = pb::RangeRequest { key: "a".into(), ..pb::RangeRequest::default() };
        assert_eq!(store_query(&request).unwrap().filter, Filter::ANY);
        let bounded =
            pb::RangeRequest { max_mod_revision: -1, min_mod_revision: 3, ..request.clone() };
        assert_eq!(store_query(&bounded).unwrap().filter.revision, (3, 0));
        let unknown = pb::RangeRequest { sort_order: 9, ..request };
        assert_eq!(store_query(&unknown).unwrap_err().message(), "etcdserver: invalid sort option");
    }
}
