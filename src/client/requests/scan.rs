//! Reads a range of keys, page by page, at the caller's pace.
//!
//! **In and out:** a [`ScanRequest`] goes in. Rows come out in key order, all of one revision, then
//! the end.
//!
//! **Always:** one page at a time is held in memory. Further rows wait in the stream's flow-control
//! window. A scan goes on after its last row if its node is lost, or if the node ends it because
//! the caller paused for long. It keeps its revision, on whichever node serves it then.

mod sorted;
mod source;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use self::source::Source;
use super::reading::Reading;
use crate::client::connections::answer::ScanEnd;
use crate::client::connections::dial_error::To;
use crate::client::{Client, Error, Row, prefix_end};
use crate::proto::client::{Consistency, Scan, ScanMode};
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::txn::{Filter, Sort};
use crate::task::Boxed;

/// The rows to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRequest {
    /// First key of the range; empty means from the start.
    pub from: Vec<u8>,
    /// First key after the range; `None` means to the end.
    pub to: Option<Vec<u8>>,
    /// The greatest number of rows.
    pub limit: u64,
    /// The order of the rows. In any order but by key, the scan begins when all rows of the range
    /// were read.
    pub sort: Sort,
    /// From the last row to the first.
    pub reverse: bool,
    /// Whole rows, only keys, or only their number.
    pub mode: ScanMode,
    /// How fresh the result must be.
    pub consistency: Consistency,
    /// The node that answers a [`Consistency::Local`] scan; `None` for any.
    pub node: Option<u64>,
    /// The revision to read; `None` for the newest.
    pub revision: Option<u64>,
    /// Only rows whose revisions fit.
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
    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> ScanRequest {
        let from = prefix.into();
        ScanRequest { to: prefix_end(&from), from, ..ScanRequest::default() }
    }

    /// All keys from `from` up to `to`, which is excluded.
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

    fn destination(&self) -> To {
        match (self.consistency, self.node) {
            (Consistency::Linearizable, _) => To::Leader,
            (Consistency::Local, Some(node)) => To::Node(node),
            (Consistency::Local, None) => To::Any,
        }
    }
}

impl Client {
    /// Reads a range of keys, in order, all at one revision. The result is a `Stream` of rows, and
    /// has a method [`ScanStream::next`] as well.
    ///
    /// # Errors
    /// As [`Client::get`], for the first page. Later errors come from [`ScanStream::next`].
    pub async fn scan(&self, request: ScanRequest) -> Result<ScanStream, Error> {
        match request.sort {
            _ if request.mode == ScanMode::Count => self.begin_scan(request).await,
            Sort::Key => self.begin_scan(request).await,
            _ => sorted::scan(self, request).await,
        }
    }

    /// A scan in the order of the keys.
    fn begin_scan(&self, request: ScanRequest) -> Boxed<'_, Result<ScanStream, Error>> {
        Box::pin(async move {
            let mut source = Source::begin(self.clone(), request).await?;
            let (rows, end) = (std::mem::take(&mut source.rows), source.end);
            Ok(ScanStream {
                rows,
                end,
                reading: Source::reading(source),
                is_given_up: false,
                is_over: false,
            })
        })
    }
}

/// The rows of a scan as they arrive. Dropping it stops the scan.
#[derive(Debug)]
pub struct ScanStream {
    /// Rows that have arrived and were not taken yet.
    rows: VecDeque<Row>,
    end: Option<ScanEnd>,
    reading: Reading<Source, ()>,
    /// A read has begun. If a call finds this set, the call before was given up.
    is_given_up: bool,
    /// An error has ended the `Stream`.
    is_over: bool,
}

impl ScanStream {
    /// The next row, or `None` at the end. The caller may pause between two rows for as long as the
    /// cluster keeps the scan's revision.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the scan must continue at a revision that is gone by now.
    /// [`Error::ScanBroken`] if no node sends more rows.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        let is_taken_up = std::mem::take(&mut self.is_given_up);
        match poll_fn(|context| self.poll_row(context)).await {
            // The time of the call that was given up ran on meanwhile. This one has its own.
            Err(Error::Timeout { .. }) if is_taken_up => {
                poll_fn(|context| self.poll_row(context)).await
            }
            row => row,
        }
    }

    /// Reads to the end, and skips all rows that were not taken yet.
    ///
    /// # Errors
    /// As [`ScanStream::next`].
    pub async fn finish(&mut self) -> Result<ScanEnd, Error> {
        while self.next().await?.is_some() {}
        self.end.ok_or_else(|| broken("it has no end"))
    }

    /// The end of the scan, once [`ScanStream::next`] has returned `None`.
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
            self.is_given_up = true;
            let (mut source, read) = ready!(self.reading.poll(context));
            self.is_given_up = false;
            (self.rows, self.end) = (std::mem::take(&mut source.rows), source.end);
            self.reading = Source::reading(source);
            read?;
        }
    }
}

/// The same rows, for the adapters of `futures` and `tokio-stream`. A method call `next` uses that
/// of [`ScanStream`] itself; `try_next` of `TryStreamExt` gives the same. After an error the stream
/// has ended.
impl Stream for ScanStream {
    type Item = Result<Row, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.is_over {
            return Poll::Ready(None);
        }
        let row = ready!(this.poll_row(context));
        this.is_over = row.is_err();
        Poll::Ready(row.transpose())
    }
}

/// The first valid key after `key`; `None` if there is none.
pub(in crate::client) fn key_after(key: &[u8]) -> Option<Vec<u8>> {
    // No key is longer than a longest one, so none begins with it.
    if key.len() < KEY_BYTES_MAX { Some([key, &[0]].concat()) } else { prefix_end(key) }
}

pub(in crate::client) fn broken(reason: &str) -> Error {
    Error::ScanBroken { reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_key_comes_the_next_one_that_is_valid() {
        assert_eq!(key_after(b"a"), Some(b"a\0".to_vec()));
        let longest = [&[b'k'; KEY_BYTES_MAX - 2][..], b"a\xff"].concat();
        let next = [&[b'k'; KEY_BYTES_MAX - 2][..], b"b"].concat();
        assert_eq!(key_after(&longest), Some(next));
        assert_eq!(key_after(&[0xff; KEY_BYTES_MAX]), None);
    }
}
