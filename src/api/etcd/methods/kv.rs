//! `KV/Range`, `Put`, `DeleteRange` and `Compact`.

use std::borrow::Cow;
use std::sync::OnceLock;

use prost::Message;
use tonic::Status;

use super::results::{self, Encode, Steps};
use super::{Call, Result, errors, health, keys, large_responses, lease, long_reads, pb};
use crate::api::etcd::call::revision;
use crate::api::etcd::large_responses::has_space;
use crate::api::etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::api::etcd::wire::responses::{self, UnaryResponse};
use crate::api::etcd::wire::rows::{self, RANGE_ROWS, RowList, RowMessage};
use crate::auth::{Access, Verb};
use crate::batch_size::{INLINE_READ_KEYS, WHOLE_RESPONSE_BYTES};
use crate::proto::client::ScanMode;
use crate::proto::command::{Op, Outcome};
use crate::proto::lease::{LeaseId, LeaseReply, LeaseRequest};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Filter, NewLease, NewValue, Select, Sort, Step, Txn};
use crate::server::Reservation;
use crate::store::{RangeView, ReadAhead, Row, Rows, StepView, Value};

/// Returns a framed `RangeResponse` with the keys at the requested revision. Its header has the
/// latest revision.
pub(crate) async fn range(call: Call, request: pb::RangeRequest) -> Result<UnaryResponse> {
    call.count_request(&request.key, false, &request);
    // This precedes authorization, because `etcdctl` counts "permission denied" as healthy.
    if health::is_probe(&request) {
        Box::pin(health::wait_for_writes(&call)).await?;
    }
    let query = store_query(&request)?;
    let accesses = [Access::range(Verb::Read, query.keys)];
    let view = call.read_view(&accesses, request.serializable).await?;
    let at = revision(&view, request.revision)?;
    let header = call.shared.header(view.at);
    if query.keys.to == End::One && query.mode == ScanMode::Rows && query.filter == Filter::ANY {
        let row = view.reader.row(query.keys.from, at);
        let bytes = row.map_or(0, |row| row.key.len() + row.value.len());
        if !request.keys_only && bytes <= WHOLE_RESPONSE_BYTES.get() && has_space(&call, bytes) {
            let frame = rows::frame_one(header, row)?;
            call.count_response(&request.key, frame.len());
            return Ok(UnaryResponse::Whole(frame));
        }
    }
    // Boxed, so that this branch does not enlarge the future of every get.
    Box::pin(large_responses::run(request.encoded_len(), move |output| async move {
        let query = store_query(&request)?;
        let rows = view.reader.range(query.keys, at);
        let is_long = view.reader.has_many([query.keys], INLINE_READ_KEYS.get());
        let sort_bytes = sort_bytes(&request, &rows, &query);
        let mut reservation = Reservation::default();
        large_responses::reserve(&call, &mut reservation, sort_bytes).await?;
        let is_by_value = request.sort_target == SortTarget::Value as i32;
        let plain = OnceLock::new();
        let build = || match PlainValues::read(&call, &rows, &query)? {
            Some(values) => plain.get_or_init(|| values).response(header, &rows, &query),
            None => range_response(&request, header, rows, query),
        };
        let message = long_reads::run_limited(call.service(), is_long, is_by_value, build).await?;
        call.count_response(&request.key, message.bytes());
        let sort_bytes = sort_bytes + plain.get().map_or(0, |it| it.reservation.bytes());
        output.send(&call, &message, reservation, sort_bytes).await
    }))
    .await
}

/// The values of a range that is sorted by value. They are kept for the response, so that each is
/// decompressed or read from its file only once.
struct PlainValues<'a> {
    /// In the order of [`RangeView::matching`].
    values: Vec<Cow<'a, [u8]>>,
    reservation: Reservation,
}

impl<'a> PlainValues<'a> {
    /// Returns `None` unless the query sorts and returns all values, reading them is expensive, and
    /// the node has spare memory for them.
    fn read(call: &Call, rows: &RangeView<'a, 'a>, query: &Select<'_>) -> Result<Option<Self>> {
        if query.sort != Sort::Value || query.mode != ScanMode::Rows || rows.count() > query.limit {
            return Ok(None);
        }
        let (mut count, mut bytes, mut read_bytes) = (0, 0, 0);
        for row in rows.matching(query) {
            count += 1;
            bytes += size_of::<Cow<'_, [u8]>>() + row.value.len();
            read_bytes += row.value.read_bytes();
        }
        let reserve = || call.service().limits.working.try_reserve_spare(bytes);
        let Some(reservation) = (read_bytes > bytes / 2).then(reserve).flatten() else {
            return Ok(None);
        };
        let mut values = Vec::with_capacity(count);
        for read in ReadAhead::rows(|| rows.matching(query)) {
            values.push(read?.1.into_cow());
        }
        Ok(Some(PlainValues { values, reservation }))
    }

    /// Builds the `RangeResponse` for the rows and the query with which the values were read.
    fn response(
        &self,
        header: pb::ResponseHeader,
        rows: &RangeView<'a, 'a>,
        query: &Select<'_>,
    ) -> Result<RowMessage<'_>> {
        let mut sorted = Vec::with_capacity(self.values.len());
        for (row, value) in rows.matching(query).zip(&self.values) {
            sorted.push(Row { value: Value::plain(value), ..row });
        }
        Row::sort(&mut sorted, Sort::Value, query.reverse)?;
        let mut message =
            RowMessage::of(&pb::RangeResponse { header: Some(header), ..Default::default() });
        message.add_rows(RANGE_ROWS, RowList::Collected(sorted));
        message.add_fields(&pb::RangeResponse { count: rows.count() as i64, ..Default::default() });
        Ok(message)
    }
}

pub(crate) async fn put(call: Call, request: pb::PutRequest) -> Result<UnaryResponse> {
    call.count_request(&request.key, true, &request);
    if let Step::Put { key, value: NewValue::Set(value), lease: NewLease::None, previous: false } =
        put_step(&request)?
    {
        let (header, _) = call.write(&Op::Put { key, value }).await?;
        let response = pb::PutResponse { header, prev_kv: None };
        return responses::frame(&response).map(UnaryResponse::Whole);
    }
    Box::pin(large_responses::run(request.encoded_len(), move |output| async move {
        let txn = Txn { steps: vec![put_step(&request)?] };
        let reservation = results::reserve_before_write(&call, &txn, &request).await?;
        let (txn, view, done) = match call.try_transact(txn).await? {
            Ok(done) => done,
            Err(Outcome::KeyMissing) => return Err(missing_key_error(&call, &request).await),
            Err(outcome) => return Err(errors::of_outcome(outcome)),
        };
        results::send(&call, output, &txn, &request, (&view, done), reservation).await
    }))
    .await
}

impl Encode for pb::PutRequest {
    fn encode_results<'a>(
        &self,
        header: pb::ResponseHeader,
        steps: &mut Steps<'a>,
    ) -> Result<RowMessage<'a>> {
        let StepView::Put(previous) = steps.next()? else { return Err(results::mismatch()) };
        let mut message = RowMessage::of(&pb::PutResponse { header: Some(header), prev_kv: None });
        if let Some(row) = previous {
            message.add_rows(PREV_KV, RowList::Collected(vec![row]));
        }
        Ok(message)
    }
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
) -> Result<UnaryResponse> {
    call.count_request(&request.key, true, &request);
    if let Step::Delete { keys: KeyRange { from: key, to: End::One }, previous: false } =
        delete_step(&request)?
    {
        let (header, existed) = call.write(&Op::Delete { key }).await?;
        let deleted = existed.into();
        let response = pb::DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() };
        return responses::frame(&response).map(UnaryResponse::Whole);
    }
    Box::pin(large_responses::run(request.encoded_len(), move |output| async move {
        let txn = Txn { steps: vec![delete_step(&request)?] };
        let reservation = results::reserve_before_write(&call, &txn, &request).await?;
        let (txn, view, done) = call.transact(txn).await?;
        results::send(&call, output, &txn, &request, (&view, done), reservation).await
    }))
    .await
}

impl Encode for pb::DeleteRangeRequest {
    fn encode_results<'a>(
        &self,
        header: pb::ResponseHeader,
        steps: &mut Steps<'a>,
    ) -> Result<RowMessage<'a>> {
        let StepView::Deleted(rows, previous) = steps.next()? else {
            return Err(results::mismatch());
        };
        let deleted = rows.count();
        Ok(delete_response(header, deleted, previous.then_some(rows)))
    }
}

/// Builds a `DeleteRangeResponse`, with the `previous` rows if they were requested.
pub(super) fn delete_response<'a>(
    header: pb::ResponseHeader,
    deleted: u64,
    previous: Option<RangeView<'a, 'a>>,
) -> RowMessage<'a> {
    let response = pb::DeleteRangeResponse {
        header: Some(header),
        deleted: deleted as i64,
        prev_kvs: Vec::new(),
    };
    let mut message = RowMessage::of(&response);
    if let Some(rows) = previous {
        message.add_rows(PREV_KVS, RowList::All(rows));
    }
    message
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
    // As in etcd, the responding node has applied the compaction: it cancels a watch from an older
    // revision, and the header is at least as new as the compaction.
    call.apply_without_revision(&Op::Compact { revision }).await?;
    Ok(pb::CompactionResponse { header: Some(call.shared.current_header()) })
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

/// The memory that [`range_response`] needs for its rows.
fn sort_bytes(request: &pb::RangeRequest, rows: &RangeView<'_, '_>, query: &Select<'_>) -> usize {
    if is_in_key_order(request) { 0 } else { rows.select_bytes(query) }
}

/// Whether the rows can be sent as they are read from the store.
fn is_in_key_order(request: &pb::RangeRequest) -> bool {
    request.sort_target == SortTarget::Key as i32 || request.count_only
}

/// Builds a `RangeResponse` from the query that [`store_query`] returned, and the range it reads.
pub(super) fn range_response<'a>(
    request: &pb::RangeRequest,
    header: pb::ResponseHeader,
    rows: RangeView<'a, 'a>,
    query: Select<'a>,
) -> Result<RowMessage<'a>> {
    let mut message =
        RowMessage::of(&pb::RangeResponse { header: Some(header), ..Default::default() });
    let (count, more) = if is_in_key_order(request) {
        let listed = message.add_rows(RANGE_ROWS, RowList::Selected(rows.clone(), query));
        let is_limited = query.mode != ScanMode::Count && listed == query.limit;
        if query.filter == Filter::ANY {
            let count =
                if is_limited || query.mode == ScanMode::Count { rows.count() } else { listed };
            (count, is_limited && count > listed)
        } else {
            let unlimited = Select { limit: u64::MAX, ..query };
            (rows.count(), is_limited && rows.matching(&unlimited).nth(listed as usize).is_some())
        }
    } else {
        let Rows { rows, count, more } = sort_and_limit(request, rows.select(&query)?)?;
        message.add_rows(RANGE_ROWS, RowList::Collected(rows));
        (count, more)
    };
    message.add_fields(&pb::RangeResponse { more, count: count as i64, ..Default::default() });
    Ok(message)
}

/// Sorts and truncates the rows that the query of [`store_query`] returned, where etcd would.
fn sort_and_limit<'a>(request: &pb::RangeRequest, found: Rows<'a>) -> Result<Rows<'a>> {
    let Rows { mut rows, count, mut more } = found;
    if limits_before_sorting(request) {
        if let Ok((_, sort)) = sort(request) {
            Row::sort(&mut rows, sort, false)?;
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        if limit > 0 {
            more |= rows.len() > limit;
            rows.truncate(limit);
        }
        if request.keys_only {
            rows.iter_mut().for_each(|row| row.value = Default::default());
        }
    }
    Ok(Rows { rows, count, more })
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
pub(super) fn limits_before_sorting(request: &pb::RangeRequest) -> bool {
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

/// Protobuf field numbers: `PutResponse.prev_kv` and `DeleteRangeResponse.prev_kvs`.
const PREV_KV: u32 = 2;
const PREV_KVS: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::command::Revision;
    use crate::store::Row;

    fn row(key: &'static [u8], value: &'static [u8]) -> Row<'static> {
        let at = Revision(2);
        let value = Value::plain(value);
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
        let response = sort_and_limit(&request, found).unwrap();
        let keys: Vec<_> = response.rows.iter().map(|row| row.key).collect();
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
