//! Lists a tree of keys down to a depth, with one entry for each folder of deeper keys.
//!
//! Nodes store only flat keys. The client scans a page of keys, and starts the next page after
//! the folder in which that page has ended. Pages grow while most of their keys become entries, and
//! shrink otherwise, so the cost follows the number of entries. Values are read afterwards, for
//! each run of keys between two folders, because the values inside a folder may be large.
//!
//! # Invariants
//!
//! - All requests read the revision of the first one.
//! - The range that remains to be read contains no key of a folder that has been returned.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;

use super::pending_read::PendingRead;
use super::scan::{ScanRequest, ScanStream, broken, key_after};
use crate::batch_size::LIST_PAGE_KEYS;
use crate::client::{Client, Error, Revision, Row, ScanMode, Sort, prefix_end};
use crate::task::Boxed;

const DELIMITER: u8 = b'/';
const PAGE_KEYS_MIN: u64 = 4;

/// The prefix, depth and options of [`Client::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListRequest {
    /// Only keys that start with this prefix are listed.
    pub prefix: Vec<u8>,
    /// A key with at least this many `/` after the prefix belongs to a folder. At least 1.
    pub depth: usize,
    /// Further options. The range narrows the prefix, the limit counts entries, and a folder is
    /// listed if any of its keys matches the range and the filter. The order must be by key, and
    /// the mode must not be [`ScanMode::Count`].
    pub scan: ScanRequest,
}

impl ListRequest {
    /// Lists `depth` levels below `prefix`, with values.
    pub fn new(prefix: impl Into<Vec<u8>>, depth: usize) -> ListRequest {
        ListRequest { prefix: prefix.into(), depth, scan: ScanRequest::default() }
    }

    /// The folder that contains `key`, if it is below the depth.
    fn folder_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let mut delimiters = (self.prefix.len()..key.len()).filter(|at| key[*at] == DELIMITER);
        Some(&key[..=delimiters.nth(self.depth - 1)?])
    }
}

/// An entry of [`Client::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListEntry {
    /// A key above the depth.
    Key(Row),
    /// The common prefix of one or more keys, up to and including the `/` at the depth.
    Folder(Bytes),
}

impl ListEntry {
    /// The key, or the prefix of the folder.
    pub fn name(&self) -> &[u8] {
        match self {
            ListEntry::Key(row) => &row.key,
            ListEntry::Folder(prefix) => prefix,
        }
    }
}

impl Client {
    /// Lists the keys below a prefix in byte order and at one revision, and folds deeper keys into
    /// one entry per folder, as S3's delimiter does. A folder costs about one round trip, however
    /// many keys it contains.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error, ListEntry, ListRequest};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut entries = client.list(ListRequest::new("tenants/", 1)).await?;
    /// while let Some(entry) = entries.next().await? {
    ///     match entry {
    ///         ListEntry::Key(row) => println!("{:?} is {:?}", row.key, row.value),
    ///         ListEntry::Folder(prefix) => println!("{prefix:?} has more keys"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Invalid`] for a depth of 0 or an unsupported option; otherwise as [`Client::scan`].
    pub async fn list(&self, request: ListRequest) -> Result<ListStream, Error> {
        let source = Source::start(self.bound(), request).await?;
        Ok(ListStream { revision: source.revision, reading: Some(source.reading()) })
    }
}

/// A stream of the entries of [`Client::list`]. It ends after the first error.
#[derive(Debug)]
pub struct ListStream {
    revision: Revision,
    /// `None` after an error.
    reading: Option<PendingRead<Source, Option<ListEntry>>>,
}

impl ListStream {
    /// Returns the next entry, or `None` at the end. Cancel safe.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, ListStream};
    /// # async fn example(mut entries: ListStream) -> Result<(), Error> {
    /// while let Some(entry) = entries.next().await? {
    ///     println!("{}", String::from_utf8_lossy(entry.name()));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision is compacted before the last entry has been read;
    /// otherwise as [`ScanStream::next`]. Later calls fail with [`Error::ScanBroken`].
    pub async fn next(&mut self) -> Result<Option<ListEntry>, Error> {
        poll_fn(|context| self.poll_entry(context)).await
    }

    /// The revision at which all entries are read.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    fn poll_entry(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<ListEntry>, Error>> {
        let Some(reading) = &mut self.reading else {
            return Poll::Ready(Err(broken("an earlier read failed")));
        };
        let (source, entry) = ready!(reading.poll(context));
        self.reading = entry.is_ok().then(|| source.reading());
        Poll::Ready(entry)
    }
}

/// For use with the adapters of `futures` and `tokio-stream`.
impl Stream for ListStream {
    type Item = Result<ListEntry, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.reading.is_none() {
            return Poll::Ready(None);
        }
        this.poll_entry(context).map(Result::transpose)
    }
}

#[derive(Debug)]
struct Source {
    /// It is bound to the timeline of `revision`.
    client: Client,
    /// Its range and its limit cover what remains to be read.
    request: ListRequest,
    revision: Revision,
    /// The number of keys to request for the next page.
    page_keys: u64,
    /// The entries of the current page that have not been returned, without values.
    entries: VecDeque<ListEntry>,
    /// The values of the run of keys that precedes `entries`.
    values: Option<ScanStream>,
}

impl Source {
    /// Reads the first page, which determines the revision.
    fn start(client: Client, mut request: ListRequest) -> Boxed<'static, Result<Source, Error>> {
        Box::pin(async move {
            let ListRequest { prefix, depth, scan } = &mut request;
            if *depth == 0 || scan.sort != Sort::Key || scan.mode == ScanMode::Count {
                let reason = "a listing needs a depth of at least 1, and cannot sort or count";
                return Err(Error::Invalid { reason: reason.to_owned() });
            }
            scan.from = prefix.clone().max(std::mem::take(&mut scan.from));
            scan.to = [prefix_end(prefix), scan.to.take()].into_iter().flatten().min();

            let mut source = Source {
                client,
                request,
                revision: 0,
                page_keys: PAGE_KEYS_MIN,
                entries: VecDeque::new(),
                values: None,
            };
            let page = source.client.scan(source.page_request()).await?;
            source.read_page(page).await?;
            Ok(source)
        })
    }

    /// Wraps the next [`Source::next`] in a cancel-safe future.
    fn reading(mut self) -> PendingRead<Source, Option<ListEntry>> {
        PendingRead::new(async move {
            let entry = self.next().await;
            (self, entry)
        })
    }

    async fn next(&mut self) -> Result<Option<ListEntry>, Error> {
        loop {
            if let Some(values) = &mut self.values
                && let Some(row) = values.next().await?
            {
                return Ok(Some(ListEntry::Key(row)));
            }
            self.values = None;

            match self.entries.pop_front() {
                Some(ListEntry::Key(first)) if self.request.scan.mode == ScanMode::Rows => {
                    let run = self.take_run(first.key);
                    self.values = Some(self.client.continue_scan(run, self.revision).await?);
                }
                Some(entry) => return Ok(Some(entry)),
                None if self.request.scan.limit == 0 => return Ok(None),
                None => {
                    let page = self.client.continue_scan(self.page_request(), self.revision);
                    let page = page.await?;
                    self.read_page(page).await?;
                }
            }
        }
    }

    fn page_request(&self) -> ScanRequest {
        let limit = self.page_keys.min(self.request.scan.limit);
        ScanRequest { limit, mode: ScanMode::Keys, ..self.request.scan.clone() }
    }

    /// Folds the keys of a page into entries, and narrows the request to what follows them.
    async fn read_page(&mut self, mut page: ScanStream) -> Result<(), Error> {
        while let Some(row) = page.next().await? {
            match self.request.folder_of(&row.key) {
                None => self.entries.push_back(ListEntry::Key(row)),
                Some(folder) if self.entries.back().is_some_and(|it| it.name() == folder) => {}
                Some(folder) => {
                    self.entries.push_back(ListEntry::Folder(row.key.slice_ref(folder)))
                }
            }
        }
        let end = page.finish().await?;
        self.revision = end.revision;

        // Small folders are cheaper to read through than to skip.
        let entries = self.entries.len() as u64;
        let is_dense = entries > 1 && entries * 2 * PAGE_KEYS_MIN >= end.rows;
        let page_keys = if is_dense { 2 * self.page_keys } else { PAGE_KEYS_MIN };
        self.page_keys = page_keys.min(LIST_PAGE_KEYS.get() as u64);

        let scan = &mut self.request.scan;
        let has_more = end.more && self.entries.back().is_some_and(|last| skip(scan, last));
        scan.limit = if has_more { scan.limit.saturating_sub(entries) } else { 0 };
        Ok(())
    }

    /// Removes the keys that follow `first` up to the next folder, and returns a scan of them all.
    fn take_run(&mut self, first: Bytes) -> ScanRequest {
        let mut last = first.clone();
        let is_key = |entry: &mut ListEntry| matches!(entry, ListEntry::Key(_));
        while let Some(ListEntry::Key(row)) = self.entries.pop_front_if(is_key) {
            last = row.key;
        }
        let (from, to) = (first.clone().min(last.clone()).to_vec(), key_after(&first.max(last)));
        ScanRequest { from, to, limit: u64::MAX, ..self.request.scan.clone() }
    }
}

/// Narrows the range to the keys that follow `entry`. Returns whether any can remain.
fn skip(scan: &mut ScanRequest, entry: &ListEntry) -> bool {
    if scan.reverse {
        scan.to = Some(entry.name().to_vec());
    } else {
        let next = match entry {
            ListEntry::Key(row) => key_after(&row.key),
            ListEntry::Folder(prefix) => prefix_end(prefix),
        };
        let Some(next) = next else { return false };
        scan.from = next;
    }
    scan.to.as_ref().is_none_or(|to| scan.from < *to)
}
