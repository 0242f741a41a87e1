//! Scans: streaming reads of a key range, with backpressure.
//!
//! A scan returns rows in key order, all at one revision. Only one page is held in memory at a
//! time; further rows wait in the stream's flow-control window. If the node is lost, or ends the
//! scan because the caller paused for too long, the scan resumes after its last row at the same
//! revision, possibly on another node.

mod sorted;
mod source;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use self::source::Source;
use super::pending_read::PendingRead;
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::ScanEnd;
use crate::client::{Client, Error, Row, prefix_end};
use crate::proto::client::{Consistency, Scan, ScanMode};
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::txn::{Filter, Sort};
use crate::task::Boxed;

/// The range and options of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRequest {
    /// The inclusive start of the range; empty to start at the first key.
    pub from: Vec<u8>,
    /// The exclusive end of the range; `None` for no upper bound.
    pub to: Option<Vec<u8>>,
    /// The maximum number of rows.
    pub limit: u64,
    /// The sort order. For any order other than by key, the client reads the entire range before it
    /// returns the first row.
    pub sort: Sort,
    /// Whether to reverse the sort order.
    pub reverse: bool,
    /// Whether to return full rows, only keys, or only the count.
    pub mode: ScanMode,
    /// Whether the scan is linearizable or local (possibly stale).
    pub consistency: Consistency,
    /// The node that serves a [`Consistency::Local`] scan; `None` for any node.
    pub node: Option<u64>,
    /// The revision to read at; `None` for the current revision.
    pub revision: Option<u64>,
    /// Returns only rows whose revisions match this filter.
    pub filter: Filter,
}

impl Default for ScanRequest {
    fn default() -> ScanRequest {
        ScanRequest {
            from: Vec::new(),
            to: None,
            limit: u64::MAX,
            sort: Sort::Key,
            reverse: false,
            mode: ScanMode::Rows,
            consistency: Consistency::Linearizable,
            node: None,
            revision: None,
            filter: Filter::ANY,
        }
    }
}

impl ScanRequest {
    /// Scans all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> ScanRequest {
        let from = prefix.into();
        ScanRequest { to: prefix_end(&from), from, ..ScanRequest::default() }
    }

    /// Scans all keys from `from` (inclusive) to `to` (exclusive).
    pub fn range(from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) -> ScanRequest {
        ScanRequest { from: from.into(), to: Some(to.into()), ..ScanRequest::default() }
    }

    fn wire(&self) -> Scan<'_> {
        Scan {
            from: &self.from,
            to: self.to.as_deref().map(serde_bytes::Bytes::new),
            limit: self.limit,
            reverse: self.reverse,
            mode: self.mode,
            consistency: self.consistency,
            revision: self.revision,
            filter: self.filter,
        }
    }

    fn destination(&self) -> Target {
        match (self.consistency, self.node) {
            (Consistency::Linearizable, _) => Target::Leader,
            (Consistency::Local, Some(node)) => Target::Node(node),
            (Consistency::Local, None) => Target::Any,
        }
    }
}

impl Client {
    /// Reads a range of keys in order, all at one revision. Consume the result with
    /// [`ScanStream::next`] or as a `Stream`.
    ///
    /// # Errors
    /// As [`Client::get`], for the first page. Later errors come from [`ScanStream::next`].
    pub async fn scan(&self, request: ScanRequest) -> Result<ScanStream, Error> {
        match request.sort {
            _ if request.mode == ScanMode::Count => self.start_scan(request).await,
            Sort::Key => self.start_scan(request).await,
            _ => sorted::scan(self, request).await,
        }
    }

    /// Starts a scan in key order.
    fn start_scan(&self, request: ScanRequest) -> Boxed<'_, Result<ScanStream, Error>> {
        Box::pin(async move {
            let mut source = Source::start(self.clone(), request).await?;
            let rows = std::mem::take(&mut source.rows);
            let end = source.end;
            Ok(ScanStream {
                rows,
                end,
                reading: Source::reading(source),
                was_canceled: false,
                is_terminated: false,
            })
        })
    }
}

/// A stream of scanned rows. Dropping it cancels the scan.
#[derive(Debug)]
pub struct ScanStream {
    /// Rows that have been received but not yet returned to the caller.
    rows: VecDeque<Row>,
    end: Option<ScanEnd>,
    reading: PendingRead<Source, ()>,
    /// Set while a read is pending. If it is set when a call starts, the last call was canceled.
    was_canceled: bool,
    /// Whether an error has terminated the `Stream`.
    is_terminated: bool,
}

impl ScanStream {
    /// Returns the next row, or `None` at the end. The caller may pause between rows for as long as
    /// the scan's revision is not compacted.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the scan has to resume at a revision that has been compacted.
    /// [`Error::ScanBroken`] if no node sends the remaining rows.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        let was_canceled = std::mem::take(&mut self.was_canceled);
        match poll_fn(|context| self.poll_row(context)).await {
            // The timeout belongs to the canceled call, so this call gets a fresh one.
            Err(Error::Timeout { .. }) if was_canceled => {
                poll_fn(|context| self.poll_row(context)).await
            }
            row => row,
        }
    }

    /// Discards the remaining rows and returns the summary of the scan.
    ///
    /// # Errors
    /// As [`ScanStream::next`].
    pub async fn finish(&mut self) -> Result<ScanEnd, Error> {
        while self.next().await?.is_some() {}
        self.end.ok_or_else(|| broken("the end marker is missing"))
    }

    /// The summary of the scan, available once [`ScanStream::next`] has returned `None`.
    pub fn end(&self) -> Option<ScanEnd> {
        self.end
    }

    fn poll_row(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Row>, Error>> {
        loop {
            if let Some(row) = self.rows.pop_front() {
                return Poll::Ready(Ok(Some(row)));
            }
            if self.end.is_some() {
                return Poll::Ready(Ok(None));
            }
            self.was_canceled = true;
            let (mut source, read) = ready!(self.reading.poll(context));
            self.was_canceled = false;
            (self.rows, self.end) = (std::mem::take(&mut source.rows), source.end);
            self.reading = Source::reading(source);
            read?;
        }
    }
}

/// For use with the adapters of `futures` and `tokio-stream`. A call of `next` resolves to
/// [`ScanStream::next`], which is equivalent to `TryStreamExt::try_next`. The stream ends after the
/// first error.
impl Stream for ScanStream {
    type Item = Result<Row, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.is_terminated {
            return Poll::Ready(None);
        }
        let row = ready!(this.poll_row(context));
        this.is_terminated = row.is_err();
        Poll::Ready(row.transpose())
    }
}

/// The first valid key after `key`; `None` if there is none.
pub(in crate::client) fn key_after(key: &[u8]) -> Option<Vec<u8>> {
    // A key of maximum length cannot be extended, so its successor is the end of its prefix.
    if key.len() < KEY_BYTES_MAX { Some([key, &[0]].concat()) } else { prefix_end(key) }
}

pub(in crate::client) fn broken(reason: &str) -> Error {
    Error::ScanBroken { reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_after_returns_the_next_valid_key() {
        assert_eq!(key_after(b"a"), Some(b"a\0".to_vec()));
        let longest = [&[b'k'; KEY_BYTES_MAX - 2][..], b"a\xff"].concat();
        let next = [&[b'k'; KEY_BYTES_MAX - 2][..], b"b"].concat();
        assert_eq!(key_after(&longest), Some(next));
        assert_eq!(key_after(&[0xff; KEY_BYTES_MAX]), None);
    }
}
