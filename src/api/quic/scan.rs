//! Serves scans. A scan reads the store at one revision, page by page, at the client's pace.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::gets::reply;
use super::rows;
use super::streams::Stream;
use crate::auth::{Access, Verb};
use crate::metrics::Op;
use crate::proto;
use crate::proto::client::{Refusal, Reply, Row, Scan, ScanMode};
use crate::proto::command::Revision;
use crate::proto::limits::{SCAN_PAGE_BYTES, SCAN_PAGE_ROWS_MAX};
use crate::proto::range::KeyRange;
use crate::server::Service;
use crate::store::{Range, Reader};

/// The position of a scan between two pages.
struct Place {
    /// The last key that was returned.
    after: Option<Vec<u8>>,
    rows: u64,
    is_over: bool,
    more: bool,
}

/// Decodes and runs a scan, and then closes its stream.
pub(super) async fn run(request_id: u64, scan: Vec<u8>, stream: Arc<Stream>) {
    let last = match proto::decode(&scan, "scan") {
        Ok(scan) => answer(request_id, &scan, &stream).await,
        Err(error) => Some(Reply::Refused(Refusal::Invalid { reason: error.to_string() })),
    };
    stream.finish(request_id, Op::Scan, last);
    stream.end();
}

/// Sends the pages and returns the final reply, or `None` if the client has disconnected.
async fn answer(request_id: u64, scan: &Scan<'_>, stream: &Stream) -> Option<Reply<'static>> {
    let service = &stream.service;
    let accesses = [Access::range(Verb::Read, keys(scan))];
    let ticket = service.read(&stream.caller, &accesses, scan.consistency).await;
    let (at, reader) = match ticket.and_then(|it| Ok((it.at(scan.revision)?, it.reader))) {
        Ok(ready) => ready,
        Err(refusal) => return Some(Reply::Refused(refusal)),
    };
    let mut place = Place { after: None, rows: 0, is_over: false, more: false };
    let (mut reader, mut has_begun) = (Some(reader), false);
    while !place.is_over {
        // Yield between pages, so that a scan does not delay heartbeats.
        tokio::task::yield_now().await;
        if timeout(READER_PATIENCE, stream.room(QUEUED_BYTES_MAX)).await.is_err() {
            // Drop the reader: a stalled scan must not pin memory that the store may have replaced
            // in the meantime.
            reader = None;
        }
        stream.room(QUEUED_BYTES_MAX).await.ok()?;
        let ready = match reader.take() {
            Some(reader) => reader,
            None => match read_on(service, at) {
                Ok(reader) => reader,
                Err(refusal) => return Some(Reply::Refused(refusal)),
            },
        };
        let pushed = stream.push(|buffer| {
            if !std::mem::replace(&mut has_begun, true) {
                reply(buffer, request_id, &Reply::ScanStart { revision: at.0 });
            }
            let rows = page(scan, (&ready, at), &mut place);
            if !rows.is_empty() {
                reply(buffer, request_id, &Reply::Rows(rows));
            }
        });
        pushed.ok()?;
        reader = Some(ready);
    }
    Some(Reply::ScanEnd { rows: place.rows, revision: at.0, more: place.more })
}

/// Returns a new reader for revision `at`, unless that revision has been compacted.
fn read_on(service: &Service, at: Revision) -> Result<Reader, Refusal> {
    let ticket = service.read_now()?;
    ticket.at(Some(at.0))?;
    Ok(ticket.reader)
}

fn keys<'a>(scan: &Scan<'a>) -> KeyRange<'a> {
    KeyRange::between(scan.from, scan.to.map(|to| &to[..]))
}

/// Returns the rows of the next page. A page may be empty even though more rows follow.
fn page<'r>(
    scan: &Scan<'_>,
    (reader, at): (&'r Reader, Revision),
    place: &mut Place,
) -> Vec<Row<'r>> {
    let after = place.after.take();
    let mut range = Range { reverse: scan.reverse, ..Range::of(&keys(scan)) };
    match after.as_deref() {
        Some(after) if scan.reverse => range.to = Bound::Excluded(after),
        Some(after) => range.from = Bound::Excluded(after),
        None => {}
    }
    let (mut page, mut bytes, mut scanned) = (Vec::new(), 0, 0);
    let (mut found, mut steps) = (reader.scan(range, at), PAGE_STEPS_MAX);
    place.is_over = true;
    loop {
        let row = match found.next_within(&mut steps) {
            Ok(Some(row)) => row,
            Ok(None) => break,
            Err(seen) => {
                (place.after, place.is_over) = (Some(seen.to_vec()), false);
                break;
            }
        };
        if !scan.filter.fits(row.revision.0, row.create_revision.0) {
            // Filtered rows count against the page's step limit, like deleted keys.
            place.after = Some(row.key.to_vec());
            if steps == 0 {
                place.is_over = false;
                break;
            }
            continue;
        }
        if place.rows >= scan.limit {
            place.more = true;
            break;
        }
        if scanned >= SCAN_PAGE_ROWS_MAX || bytes >= SCAN_PAGE_BYTES {
            place.is_over = false;
            break;
        }
        place.rows += 1;
        scanned += 1;
        place.after = Some(row.key.to_vec());
        let value = if scan.mode == ScanMode::Rows { row.value } else { &[] };
        if scan.mode != ScanMode::Count {
            bytes += row.key.len() + value.len() + 16;
            page.push(Row { value, ..rows::row(&row) });
        }
    }
    page
}

/// The maximum number of keys that one page visits, including deleted keys, so that a long run of
/// deleted keys cannot stall the node.
const PAGE_STEPS_MAX: usize = 4 * SCAN_PAGE_ROWS_MAX;
/// The limit on pages queued for a slow client, in bytes. At the limit, the scan pauses.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// How long a scan that is blocked on its client keeps its store reader.
const READER_PATIENCE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::client::Consistency;
    use crate::proto::command::{Command, Op, Outcome, Principal};
    use crate::proto::txn::Filter;
    use crate::raft::Index;
    use crate::store::{Options, Store};

    #[test]
    fn a_long_row_of_deleted_keys_is_passed_in_steps() {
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
            let mut place = Place { after: None, rows: 0, is_over: false, more: false };
            let mut pages = 0;
            while !place.is_over {
                page(&scan, (&reader, store.revision()), &mut place);
                pages += 1;
            }
            assert_eq!((place.rows, place.more), (1, false));
            assert!((5..10).contains(&pages), "{pages} pages");
        }
    }
}
