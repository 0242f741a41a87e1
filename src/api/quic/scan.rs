//! Serves scans. A scan reads the store at one revision, page by page, at the client's pace.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::gets::reply;
use super::read_ahead::read_ahead;
use super::rows;
use super::streams::Stream;
use crate::auth::{Access, Verb};
use crate::batch_size::{SCAN_PAGE_BYTES, SCAN_PAGE_ROWS, SCAN_PAGE_STEPS};
use crate::metrics::Op;
use crate::proto;
use crate::proto::client::{Reply, Scan, ScanMode};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::proto::txn::Filter;
use crate::server::{Service, WorkClass, invalid};
use crate::store::{Range, ReadAhead, Reader, Row, Value};

/// The position of a scan between two pages.
struct Cursor {
    /// The last key that was returned.
    after: Option<Vec<u8>>,
    rows: u64,
    is_finished: bool,
    more: bool,
}

/// Decodes and runs a scan, and then closes its stream.
pub(super) async fn run(request_id: u64, scan: Vec<u8>, stream: Arc<Stream>) {
    let last = match proto::decode(&scan, "scan") {
        Ok(scan) => respond(request_id, &scan, &stream).await,
        Err(error) => Some(Reply::Refused(invalid(error))),
    };
    stream.finish(request_id, Op::Scan, last);
    stream.end();
}

/// Sends the pages and returns the final reply, or `None` if the client has disconnected.
async fn respond(request_id: u64, scan: &Scan<'_>, stream: &Stream) -> Option<Reply<'static>> {
    let service = &stream.service;
    let accesses = [Access::range(Verb::Read, keys(scan))];
    let view = service.read(&stream.caller, &accesses, scan.consistency).await;
    let (at, reader) = match view.and_then(|it| Ok((it.at(scan.revision)?, it.reader))) {
        Ok(ready) => ready,
        Err(refusal) => return Some(Reply::Refused(refusal)),
    };
    if is_long_count(scan, &reader) {
        let start = Reply::ScanStart { revision: at.0 };
        stream.push(|buffer| reply(buffer, request_id, &start)).ok()?;
        return count(scan, service, reader, at).await;
    }
    let mut cursor = Cursor { after: None, rows: 0, is_finished: false, more: false };
    let mut reader = Some(reader);
    let mut has_started = false;
    while !cursor.is_finished {
        // Yield between pages, so that a scan does not delay heartbeats.
        tokio::task::yield_now().await;
        let waited = timeout(READER_TIMEOUT, stream.wait_for_capacity(QUEUED_BYTES_MAX)).await;
        if waited.is_err() || service.must_release_reader(true) {
            // Drop the store reader, so that the scan does not keep obsolete store memory
            // allocated.
            reader = None;
        }
        stream.wait_for_capacity(QUEUED_BYTES_MAX).await.ok()?;
        let ready = match reader.take() {
            Some(reader) => reader,
            None => match service.reopen_reader(at) {
                Ok(reader) => reader,
                Err(refusal) => return Some(Reply::Refused(refusal)),
            },
        };
        let rows = page(scan, &ready, at, &mut cursor);
        let reads = ReadAhead::start(rows.iter().map(|row| row.value));
        let (loaded, _permit) = read_ahead(service, reads).await;
        let rows = match rows.iter().map(|it| rows::row(it, &loaded)).collect::<Result<Vec<_>, _>>()
        {
            Ok(rows) => rows,
            Err(error) => return Some(Reply::Refused(error.into())),
        };
        let pushed = stream.push_for(scan.from, |buffer| {
            if !std::mem::replace(&mut has_started, true) {
                reply(buffer, request_id, &Reply::ScanStart { revision: at.0 });
            }
            if !rows.is_empty() {
                reply(buffer, request_id, &Reply::Rows(rows));
            }
        });
        pushed.ok()?;
        reader = Some(ready);
    }
    Some(Reply::ScanEnd { rows: cursor.rows, revision: at.0, more: cursor.more })
}

/// Whether the scan only counts keys, and would need several pages for them.
fn is_long_count(scan: &Scan<'_>, reader: &Reader) -> bool {
    scan.mode == ScanMode::Count
        && scan.filter == Filter::ANY
        && scan.limit > SCAN_PAGE_STEPS.get() as u64
        && reader.has_many([keys(scan)], SCAN_PAGE_STEPS.get())
}

/// Counts the keys with the store's count index, and returns the final reply, or `None` if the node
/// is shutting down. Runs on a blocking thread, because the first count of a range walks its keys.
async fn count(
    scan: &Scan<'_>,
    service: &Service,
    reader: Reader,
    at: Revision,
) -> Option<Reply<'static>> {
    let acquire = || service.limits.slow_work.acquire(WorkClass::LongRead);
    let (permit, reader) = if let Ok(permit) = timeout(READER_TIMEOUT, acquire()).await {
        (permit, reader)
    } else {
        drop(reader);
        let permit = acquire().await;
        match service.reopen_reader(at) {
            Ok(reader) => (permit, reader),
            Err(refusal) => return Some(Reply::Refused(refusal)),
        }
    };
    let (from, to) = (scan.from.to_vec(), scan.to.map(|to| to.to_vec()));
    let count = move || reader.range(KeyRange::between(&from, to.as_deref()), at).count();
    let count = permit.spawn(count).await?;
    Some(Reply::ScanEnd { rows: count.min(scan.limit), revision: at.0, more: count > scan.limit })
}

fn keys<'a>(scan: &Scan<'a>) -> KeyRange<'a> {
    KeyRange::between(scan.from, scan.to.map(|to| &to[..]))
}

/// Returns the rows of the next page. A page may be empty even though more rows follow.
fn page<'r>(
    scan: &Scan<'_>,
    reader: &'r Reader,
    at: Revision,
    cursor: &mut Cursor,
) -> Vec<Row<'r>> {
    let after = cursor.after.take();
    let mut range = Range { reverse: scan.reverse, ..Range::of(&keys(scan)) };
    match after.as_deref() {
        Some(after) if scan.reverse => range.to = Bound::Excluded(after),
        Some(after) => range.from = Bound::Excluded(after),
        None => {}
    }

    let mut page = Vec::new();
    let mut bytes = 0;
    let mut scanned = 0;
    let (rows_max, bytes_max) = (SCAN_PAGE_ROWS.get(), SCAN_PAGE_BYTES.get());
    let mut found = reader.scan(range, at);
    let mut steps = SCAN_PAGE_STEPS.get();
    let mut last = None;
    cursor.is_finished = loop {
        let row = match found.next_within(&mut steps) {
            Ok(Some(row)) => row,
            Ok(None) => break true,
            Err(seen) => {
                last = Some(seen);
                break false;
            }
        };
        if !scan.filter.matches(row.revision.0, row.create_revision.0) {
            // Filtered-out rows count toward the limit on keys visited per page.
            last = Some(row.key);
            if steps == 0 {
                break false;
            }
            continue;
        }
        if cursor.rows >= scan.limit {
            cursor.more = true;
            break true;
        }
        if scanned >= rows_max || bytes >= bytes_max {
            break false;
        }

        cursor.rows += 1;
        scanned += 1;
        last = Some(row.key);
        let value = if scan.mode == ScanMode::Rows { row.value } else { Value::default() };
        if scan.mode != ScanMode::Count {
            bytes += row.key.len() + value.len() + 16;
            page.push(Row { value, ..row });
        }
    };

    cursor.after = last.map(<[u8]>::to_vec);
    page
}

/// The limit on pages queued for a slow client, in bytes. At the limit, the scan pauses.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// How long a scan that is blocked on its client keeps its store reader.
const READER_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::client::Consistency;
    use crate::proto::command::{Command, Op, Outcome, Principal};
    use crate::raft::Index;
    use crate::store::{Options, Store};

    #[test]
    fn a_long_run_of_deleted_keys_is_skipped_in_steps() {
        let options = Options::new(64 << 20, 1);
        let mut store = Store::new(options).expect("memory for the store is available");
        let session = match store.apply(Index(1), Principal(1), &Command::OpenSession) {
            Outcome::SessionOpened(session) => session,
            other => panic!("{other:?}"),
        };
        let mut seq = 0;
        let mut write = |op: Op<'_>| {
            seq += 1;
            let command = Command::Write { session, seq, acked_below: seq, op };
            let index = store.applied_index().next();
            store.apply(index, Principal(1), &command);
        };
        let keys: Vec<String> = (0..20_000).map(|number| format!("{number:05}")).collect();
        for key in &keys {
            write(Op::Put { key: key.as_bytes(), value: b"v" });
            if key != "10000" {
                write(Op::Delete { key: key.as_bytes() });
            }
        }
        for reverse in [false, true] {
            let scan = Scan {
                from: b"",
                to: None,
                limit: u64::MAX,
                reverse,
                mode: ScanMode::Count,
                consistency: Consistency::Local,
                revision: None,
                filter: Filter::ANY,
            };
            let reader = store.reader();
            let mut cursor = Cursor { after: None, rows: 0, is_finished: false, more: false };
            let mut pages = 0;
            while !cursor.is_finished {
                page(&scan, &reader, store.revision(), &mut cursor);
                pages += 1;
            }
            assert_eq!((cursor.rows, cursor.more), (1, false));
            assert!((5..10).contains(&pages), "{pages} pages");
        }
    }
}
