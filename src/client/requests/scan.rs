//! Scans: streaming reads of a key range, with backpressure.

mod sorted;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use tokio::time::{Instant, sleep};

use super::pending_read::PendingRead;
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::{Replies, Response, ScanEnd};
use crate::client::connections::retry::Backoff;
use crate::client::{Client, Error, Row, ScanMode, Sort, prefix_end};
use crate::proto::client::{Consistency, Scan};
use crate::proto::frame::FrameKind;
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::txn::Filter;
use crate::task::Boxed;

/// The maximum number of consecutive resumes that yield no row before the scan fails.
const EMPTY_RESUMES_MAX: u32 = 3;

/// The range and options of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRequest {
    /// The inclusive start of the range; empty to start at the first key.
    pub from: Vec<u8>,
    /// The exclusive end of the range; `None` for no upper bound.
    pub to: Option<Vec<u8>>,
    /// The maximum number of rows.
    pub limit: u64,
    /// The sort order. For any order other than by key, the entire range is read before the first
    /// row is returned.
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
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::ScanRequest;
    ///
    /// let request = ScanRequest { limit: 100, ..ScanRequest::prefix("user/") };
    /// let mut rows = client.scan(request).await?;
    /// while let Some(row) = rows.next().await? {
    ///     println!("{:?} is {:?}", row.key, row.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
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
            let mut source = Source::new(self.bound(), request);
            let outcome = source.send().await?;
            source.into_stream(outcome).await
        })
    }

    /// Starts a scan at the revision of an earlier one of this bound client. That scan has proved
    /// the revision committed, so no node has to contact a quorum again.
    pub(super) fn continue_scan(
        &self,
        request: ScanRequest,
        revision: u64,
    ) -> Boxed<'_, Result<ScanStream, Error>> {
        Box::pin(async move {
            let mut source = Source::new(self.clone(), request);
            source.request.revision = Some(revision);
            source.request.consistency = Consistency::Local;
            let outcome = source.send_again().await?;
            source.into_stream(outcome).await
        })
    }
}

/// A stream of scanned rows, created by [`Client::scan`]. Dropping it cancels the scan.
///
/// A scan returns rows in key order, all at one revision. Only one page is held in memory at a
/// time; further rows wait in the stream's flow-control window. If the node is lost, or ends the
/// scan because the caller paused for too long, the scan resumes after its last row at the same
/// revision, possibly on another node.
#[derive(Debug)]
pub struct ScanStream {
    /// Rows that have been received but not yet returned to the caller.
    rows: VecDeque<Row>,
    end: Option<ScanEnd>,
    /// The revision of the scan, if the first reply has reported it.
    revision: Option<u64>,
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
    /// ```no_run
    /// # use quicraft::client::{Error, ScanStream};
    /// # async fn example(mut rows: ScanStream) -> Result<(), Error> {
    /// while let Some(row) = rows.next().await? {
    ///     println!("{:?} is {:?}", row.key, row.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Compacted`] if the scan has to resume at a revision that has been compacted.
    /// [`Error::ScanBroken`] if no node sends the remaining rows, or the cluster was restored or
    /// replaced.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        let was_canceled = std::mem::take(&mut self.was_canceled);
        match poll_fn(|context| self.poll_row(context)).await {
            // This timeout began in an earlier, canceled call, so retry with a fresh timeout.
            Err(Error::Timeout { .. }) if was_canceled => {
                poll_fn(|context| self.poll_row(context)).await
            }
            row => row,
        }
    }

    /// Discards the remaining rows and returns the summary of the scan.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::{ScanMode, ScanRequest};
    ///
    /// let request = ScanRequest { mode: ScanMode::Count, ..ScanRequest::prefix("user/") };
    /// let count = client.scan(request).await?.finish().await?.rows;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`ScanStream::next`].
    pub async fn finish(&mut self) -> Result<ScanEnd, Error> {
        while self.next().await?.is_some() {}
        self.end.ok_or_else(|| broken("the response has no end marker"))
    }

    /// The summary of the scan, available once [`ScanStream::next`] has returned `None`.
    pub fn end(&self) -> Option<ScanEnd> {
        self.end
    }

    /// Cancels the scan, and returns its revision.
    pub(super) async fn into_revision(mut self) -> Result<u64, Error> {
        match self.revision {
            Some(revision) => Ok(revision),
            None => Ok(self.finish().await?.revision),
        }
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
    // A key of maximum length cannot be extended, so use the first key without that prefix.
    if key.len() < KEY_BYTES_MAX { Some([key, &[0]].concat()) } else { prefix_end(key) }
}

pub(in crate::client) fn broken(reason: &str) -> Error {
    Error::ScanBroken { reason: reason.into() }
}

/// The state of a resumable scan.
#[derive(Debug)]
struct Source {
    /// It is bound to the timeline of `revision`.
    client: Client,
    to: Target,
    /// The most recent request, whose range is narrowed each time the scan resumes.
    request: ScanRequest,
    /// The row limit of the whole scan.
    limit: u64,
    /// The reply stream from the current node.
    replies: Option<Replies>,
    /// The revision of the scan, once a node has reported it.
    revision: Option<u64>,
    /// Rows that have been received but not yet passed to the `ScanStream`.
    rows: VecDeque<Row>,
    /// The key of the last row received.
    last: Option<Bytes>,
    /// The number of rows received.
    received: u64,
    /// The number of times the scan has resumed since the last row was received.
    empty_resumes: u32,
    end: Option<ScanEnd>,
}

/// Why a reply stream stopped yielding rows.
enum Interruption {
    /// The scan can be resumed on a new stream.
    Broken(String),
    /// The scan has failed permanently.
    Final(Error),
}

impl Source {
    fn new(client: Client, request: ScanRequest) -> Source {
        Source {
            client,
            to: request.destination(),
            limit: request.limit,
            request,
            replies: None,
            revision: None,
            rows: VecDeque::new(),
            last: None,
            received: 0,
            empty_resumes: 0,
            end: None,
        }
    }

    /// Returns the scan's stream, given the outcome of its first reply.
    async fn into_stream(mut self, outcome: Result<(), Interruption>) -> Result<ScanStream, Error> {
        self.resume(outcome).await?;
        Ok(ScanStream {
            rows: std::mem::take(&mut self.rows),
            end: self.end,
            revision: self.revision,
            reading: Source::reading(self),
            was_canceled: false,
            is_terminated: false,
        })
    }

    /// Wraps the next [`Source::read`] in a cancel-safe future.
    fn reading(mut source: Source) -> PendingRead<Source, ()> {
        PendingRead::new(async move {
            let read = source.read().await;
            (source, read)
        })
    }

    /// Waits for more rows or for the end of the scan.
    async fn read(&mut self) -> Result<(), Error> {
        let outcome = self.receive().await;
        self.resume(outcome).await
    }

    /// Sends the scan request and handles the first reply.
    async fn send(&mut self) -> Result<Result<(), Interruption>, Error> {
        let response = self.client.send(FrameKind::Scan, self.to, &self.request.wire()).await?;
        self.replies = response.rest;
        Ok(self.on_response(response.first))
    }

    async fn receive(&mut self) -> Result<(), Interruption> {
        let Some(replies) = &mut self.replies else {
            return Err(interrupted("an earlier read failed"));
        };
        match replies.next_within(self.client.timeout).await {
            Ok(Ok(Some(response))) => self.on_response(response),
            Ok(Ok(None)) => Err(interrupted("the response was truncated")),
            Ok(Err(failure)) => Err(interrupted(&failure.to_string())),
            Err(_) => Err(interrupted("timed out waiting for more rows")),
        }
    }

    fn on_response(&mut self, response: Response) -> Result<(), Interruption> {
        match response {
            // A node of release 0.1.4 may repeat the start with an invalid revision.
            Response::ScanStart { revision } => self.revision = self.revision.or(Some(revision)),
            Response::Rows(rows) => {
                self.received += rows.len() as u64;
                self.empty_resumes = 0;
                self.last = rows.last().map(|row| row.key.clone()).or(self.last.take());
                self.rows.extend(rows);
            }
            Response::ScanEnd(end) => {
                // The node's row count omits rows received before the scan was resumed.
                let counted = self.request.mode == ScanMode::Count;
                let rows = if counted { end.rows } else { self.received };
                self.end = Some(ScanEnd { rows, ..end });
            }
            Response::Refused(refusal) => {
                return Err(Error::from_refusal(&refusal).map_or_else(
                    || interrupted("the node aborted the scan under load"),
                    Interruption::Final,
                ));
            }
            _ => {
                let node_id = self.replies.take().map_or(0, |replies| replies.node_id());
                let what = "expected the rows of a scan".into();
                return Err(Interruption::Final(Error::Protocol { node_id, what }));
            }
        }
        Ok(())
    }

    /// Resumes the scan after its last row if the stream ended prematurely.
    async fn resume(&mut self, mut outcome: Result<(), Interruption>) -> Result<(), Error> {
        loop {
            let reason = match outcome {
                Ok(()) => return Ok(()),
                Err(Interruption::Final(error)) => return Err(error),
                Err(Interruption::Broken(reason)) => reason,
            };
            self.replies = None;
            // Without a known revision, a resumed scan would read a different state of the store.
            let Some(revision) = self.revision.filter(|_| self.empty_resumes < EMPTY_RESUMES_MAX)
            else {
                return Err(broken(&reason));
            };
            self.empty_resumes += 1;
            if !self.narrow(revision) {
                self.end = Some(ScanEnd { rows: self.received, revision, more: false });
                return Ok(());
            }
            outcome = self.send_again().await?;
        }
    }

    /// Sends the narrowed request. It was valid before, so a node that rejects it as invalid has
    /// not applied the scan's revision yet: that node has just restarted, or lags the first one.
    async fn send_again(&mut self) -> Result<Result<(), Interruption>, Error> {
        let deadline = Instant::now() + self.client.timeout;
        let mut backoff = Backoff::default();
        loop {
            match self.send().await {
                Err(Error::Invalid { reason }) if Instant::now() >= deadline => {
                    return Err(broken(&format!("the node has not caught up: {reason}")));
                }
                Err(Error::Invalid { .. }) => self.client.inner.routes.rotate(),
                Err(error @ Error::ClusterReplaced { .. }) => {
                    return Err(broken(&error.to_string()));
                }
                sent => return sent,
            }
            sleep(backoff.next()).await;
        }
    }

    /// Narrows the request to the remaining rows. Returns false if none can remain.
    fn narrow(&mut self, revision: u64) -> bool {
        let request = &mut self.request;
        request.revision = Some(revision);
        let Some(last) = self.last.take() else { return true };
        request.limit = self.limit.saturating_sub(self.received);
        if request.reverse {
            request.to = Some(last.to_vec());
            return true;
        }
        let next = key_after(&last);
        request.from = next.clone().unwrap_or_default();
        next.is_some()
    }
}

fn interrupted(reason: &str) -> Interruption {
    Interruption::Broken(reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_after_returns_the_next_valid_key() {
        assert_eq!(key_after(b"a"), Some(b"a\0".to_vec()));
        let longest = [&vec![b'k'; KEY_BYTES_MAX - 2][..], b"a\xff"].concat();
        let next = [&vec![b'k'; KEY_BYTES_MAX - 2][..], b"b"].concat();
        assert_eq!(key_after(&longest), Some(next));
        assert_eq!(key_after(&vec![0xff; KEY_BYTES_MAX]), None);
    }
}
