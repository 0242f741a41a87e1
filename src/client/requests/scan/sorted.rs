//! Scans in another order than by key.
//!
//! The client fetches every row of the range, and holds at most twice the limit (or
//! [`SORT_BUFFER_ROWS`]) in memory. If the range is long, it first asks a node for the result.

use super::{ScanRequest, ScanStream, Source, broken};
use crate::batch_size::SORT_BUFFER_ROWS;
use crate::client::connections::response::ScanEnd;
use crate::client::data::steps::StepResult;
use crate::client::{Client, Error, Row, ScanMode, Sort, Txn, from_key, range};
use crate::task::Boxed;

/// Returns a stream that yields the rows in the requested order.
pub(super) fn scan(client: &Client, request: ScanRequest) -> Boxed<'_, Result<ScanStream, Error>> {
    Box::pin(async move {
        let (rows, end) = sort(client, &request).await?;
        let source = Source::new(client.clone(), request);
        let (rows, revision) = (rows.into(), Some(end.revision));
        Source { rows, revision, end: Some(end), ..source }.into_stream(Ok(())).await
    })
}

async fn sort(client: &Client, request: &ScanRequest) -> Result<(Vec<Row>, ScanEnd), Error> {
    let ScanRequest { limit, reverse, sort, mode, .. } = *request;
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let needs_values = sort == Sort::Value;
    let mode_of_all = if needs_values { ScanMode::Rows } else { mode };
    let all = ScanRequest { limit: u64::MAX, reverse: false, mode: mode_of_all, ..request.clone() };

    let mut stream = client.start_scan(all).await?;
    let mut rows = Vec::new();
    let mut count = 0;
    while let Some(row) = stream.next().await? {
        rows.push(row);
        count += 1;
        let is_long = count == SORT_BUFFER_ROWS.get() && limit < count;
        if is_long && let Some(sorted) = sort_at_node(client, request).await {
            return Ok(sorted);
        }
        if rows.len() >= limit.saturating_mul(2).max(SORT_BUFFER_ROWS.get()) {
            sort_and_truncate(&mut rows, sort, reverse, limit);
        }
    }
    sort_and_truncate(&mut rows, sort, reverse, limit);
    if needs_values && mode == ScanMode::Keys {
        rows.iter_mut().for_each(|row| row.value.clear());
    }

    let ScanEnd { revision, .. } =
        stream.end.ok_or_else(|| broken("the response has no end marker"))?;
    let end = ScanEnd { rows: rows.len() as u64, revision, more: count > rows.len() };
    Ok((rows, end))
}

/// Returns `None` unless the rows arrive in one response, and within one timeout.
async fn sort_at_node(client: &Client, request: &ScanRequest) -> Option<(Vec<Row>, ScanEnd)> {
    let keys = match request.to.clone() {
        Some(to) => range(request.from.clone(), to),
        None => from_key(request.from.clone()),
    };
    let mut read = keys.get().limit(request.limit).sort(request.sort).mode(request.mode);
    read.select.reverse = request.reverse;
    read.select.revision = request.revision;
    read.select.filter = request.filter;

    let found = client.query_flat(&Txn::new().then(read), request.destination()).await.ok()?;
    let StepResult::Rows { rows, more, .. } = found.results?.pop()? else { return None };
    let revision = request.revision.unwrap_or(found.revision);
    let end = ScanEnd { rows: rows.len() as u64, revision, more };
    Some((rows, end))
}

/// Sorts the rows, breaking ties by key, and truncates them to `limit`.
fn sort_and_truncate(rows: &mut Vec<Row>, sort: Sort, reverse: bool, limit: usize) {
    rows.sort_unstable_by(|a, b| {
        let order = match sort {
            Sort::Key => a.key.cmp(&b.key),
            Sort::Version => a.version.cmp(&b.version),
            Sort::CreateRevision => a.create_revision.cmp(&b.create_revision),
            Sort::Revision => a.revision.cmp(&b.revision),
            Sort::Value => a.value.cmp(&b.value),
        };
        let order = if reverse { order.reverse() } else { order };
        order.then_with(|| a.key.cmp(&b.key))
    });
    rows.truncate(limit);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::LeaseId;

    #[test]
    fn rows_are_sorted_with_ties_broken_by_key() {
        let row = |(key, version): &(&'static str, u64)| Row {
            key: (*key).into(),
            value: "".into(),
            revision: 1,
            create_revision: 1,
            version: *version,
            lease: LeaseId::NONE,
        };
        let sorted = |reverse, limit| {
            let mut rows: Vec<Row> = [("b", 2), ("c", 1), ("a", 2)].iter().map(row).collect();
            sort_and_truncate(&mut rows, Sort::Version, reverse, limit);
            rows.into_iter().map(|row| row.key).collect::<Vec<_>>()
        };
        assert_eq!(sorted(false, 9), ["c", "a", "b"]);
        assert_eq!(sorted(true, 9), ["a", "b", "c"]);
        assert_eq!(sorted(false, 2), ["c", "a"]);
    }
}
