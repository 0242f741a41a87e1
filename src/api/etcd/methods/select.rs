//! Converts the sort order, limit and filters of an etcd range request to a store query.

use super::{Result, errors, keys, pb};
use crate::api::etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::client::ScanMode;
use crate::proto::txn::{Filter, Select, Sort};
use crate::store::Rows;

/// Builds the store query for a range request, ignoring the request's revision.
pub(crate) fn of(request: &pb::RangeRequest) -> Result<Select<'_>> {
    let (order, sort) = sort(request)?;
    let limit = match u64::try_from(request.limit) {
        Ok(0) | Err(_) => u64::MAX,
        // Read one extra row to determine `more`.
        Ok(limit) if is_sorted_late(request) => limit + 1,
        Ok(limit) => limit,
    };
    let mode = match (request.count_only, request.keys_only) {
        (true, _) => ScanMode::Count,
        // Sorting after the read may need the values, even with `keys_only`.
        (false, true) if !is_sorted_late(request) => ScanMode::Keys,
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
        sort: if is_sorted_late(request) { Sort::Key } else { sort },
        reverse: order == SortOrder::Descend,
        mode,
        filter: Filter {
            revision: bounds(request.min_mod_revision, request.max_mod_revision),
            create_revision: bounds(request.min_create_revision, request.max_create_revision),
        },
    })
}

/// Builds a range response from the rows that the query of [`of`] returned.
pub(crate) fn response(
    request: &pb::RangeRequest,
    header: pb::ResponseHeader,
    found: Rows<'_>,
) -> pb::RangeResponse {
    let Rows { rows, count, more } = arrange(request, found);
    let kvs = rows.iter().map(keys::row).collect();
    pb::RangeResponse { header: Some(header), kvs, more, count: count as i64 }
}

/// Sorts and truncates the rows that the query of [`of`] returned, where etcd would.
pub(crate) fn arrange<'a>(request: &pb::RangeRequest, found: Rows<'a>) -> Rows<'a> {
    let Rows { mut rows, count, mut more } = found;
    if is_sorted_late(request) {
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
fn is_sorted_late(request: &pb::RangeRequest) -> bool {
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
        let select = of(&request).unwrap();
        assert_eq!((select.sort, select.limit), (Sort::Key, 3));
        let rows = vec![row(b"a", b"3"), row(b"b", b"2"), row(b"c", b"1")];
        let found = Rows { rows, count: 9, more: true };
        let response = response(&request, pb::ResponseHeader::default(), found);
        let keys: Vec<_> = response.kvs.iter().map(|kv| &kv.key[..]).collect();
        assert_eq!((keys, response.more, response.count), (vec![&b"c"[..], b"b"], true, 9));
        let ordered = pb::RangeRequest { sort_order: SortOrder::Ascend as i32, ..request };
        let select = of(&ordered).unwrap();
        assert_eq!((select.sort, select.limit), (Sort::Value, 2));
    }

    #[test]
    fn an_unknown_order_is_rejected_and_a_zero_bound_is_unbounded() {
        let request = pb::RangeRequest { key: "a".into(), ..pb::RangeRequest::default() };
        assert_eq!(of(&request).unwrap().filter, Filter::ANY);
        let bounded =
            pb::RangeRequest { max_mod_revision: -1, min_mod_revision: 3, ..request.clone() };
        assert_eq!(of(&bounded).unwrap().filter.revision, (3, 0));
        let unknown = pb::RangeRequest { sort_order: 9, ..request };
        assert_eq!(of(&unknown).unwrap_err().message(), "etcdserver: invalid sort option");
    }
}
