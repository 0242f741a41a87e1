//! Scans that are sorted by something other than the key.
//!
//! The client fetches every row of the range and sorts locally. With a limit, it holds at most
//! twice that many rows (or [`ROWS_MIN`]) in memory.

use std::collections::VecDeque;

use super::{ScanEnd, ScanRequest, ScanStream, broken};
use crate::client::{Client, Error, Row, ScanMode, Sort};
use crate::task::Boxed;

/// Reads all rows, and returns a stream that yields them in the requested order.
pub(super) fn scan(client: &Client, request: ScanRequest) -> Boxed<'_, Result<ScanStream, Error>> {
    Box::pin(async move {
        let ScanRequest { limit, reverse, sort, mode, .. } = request;
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let needs_values = sort == Sort::Value;
        let mode_of_all = if needs_values { ScanMode::Rows } else { mode };
        let all = ScanRequest { limit: u64::MAX, reverse: false, mode: mode_of_all, ..request };
        let mut stream = client.start_scan(all).await?;
        let mut rows = Vec::new();
        let mut count = 0;
        while let Some(row) = stream.next().await? {
            rows.push(row);
            count += 1;
            if rows.len() >= limit.saturating_mul(2).max(ROWS_MIN) {
                sort_and_truncate(&mut rows, sort, reverse, limit);
            }
        }
        sort_and_truncate(&mut rows, sort, reverse, limit);
        if needs_values && mode == ScanMode::Keys {
            rows.iter_mut().for_each(|row| row.value.clear());
        }
        let ScanEnd { revision, .. } =
            stream.end.ok_or_else(|| broken("the end marker is missing"))?;
        stream.end = Some(ScanEnd { rows: rows.len() as u64, revision, more: count > rows.len() });
        stream.rows = VecDeque::from(rows);
        Ok(stream)
    })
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

/// The minimum number of buffered rows that triggers an intermediate sort and truncation.
const ROWS_MIN: usize = 4096;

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
