//! Watches: streams of the changes to a key or a range of keys.
//!
//! ```no_run
//! # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
//! use quicraft::client::prefix;
//!
//! let mut changes = client.watch(prefix("config/")).start().await?;
//! loop {
//!     let change = changes.next().await?;
//!     match change.now {
//!         Some(row) => println!("{:?} is {:?}", row.key, row.value),
//!         None => println!("{:?} was removed", change.key),
//!     }
//! }
//! # }
//! ```
//!
//! A [`WatchStream`] reports each change exactly once, in revision order. If a connection or a node
//! is lost, the watch resumes on another node, retrying indefinitely. Changes are missed only if
//! they are compacted before the caller reads them. The caller then gets [`Error::Compacted`] and,
//! with [`Watch::fill_gaps`], the net effect of the missed changes.
//!
//! `source` tracks progress and handles failover. `resync` computes the net effect of a gap.

mod resync;
mod source;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use self::source::Source;
use super::pending_read::PendingRead;
use crate::client::connections::dial_error::Target;
use crate::client::data::rows::Change;
use crate::client::{ChangeKinds, Client, Error, Keys, Revision};

/// The size above which a revision is returned in batches. Transactions are much smaller.
const REVISION_BYTES_MAX: usize = 64 << 20;

/// A watch builder, created by [`Client::watch`].
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing until `start` is called"]
pub struct Watch {
    client: Client,
    keys: Keys,
    since: Option<Revision>,
    previous: bool,
    kinds: ChangeKinds,
    to: Target,
    /// Whether the watch first reports the current values.
    sends_initial: bool,
    fills_gaps: bool,
    /// Whether to request the author and time of each change.
    has_stamps: bool,
}

impl Client {
    /// Watches a key or a range of keys: set any options, then call [`Watch::start`].
    pub fn watch(&self, keys: impl Into<Keys>) -> Watch {
        Watch {
            client: self.clone(),
            keys: keys.into(),
            since: None,
            previous: false,
            kinds: ChangeKinds::All,
            to: Target::Leader,
            sends_initial: false,
            fills_gaps: false,
            has_stamps: false,
        }
    }
}

impl Watch {
    /// Starts at this revision, which may be in the past or the future, instead of the next one.
    ///
    /// After a read at revision R, a watch from R + 1 reports exactly what the read did not see.
    pub fn since(mut self, revision: Revision) -> Watch {
        // A new cluster is at revision 1.
        self.since = Some(revision.max(1));
        self
    }

    /// First reports each current value as a change at the revision that wrote it, and then all
    /// later changes. A single watched key that does not exist is reported as deleted. Implies
    /// [`Watch::fill_gaps`].
    ///
    /// All current values are held in memory at once.
    pub fn with_current(mut self) -> Watch {
        self.sends_initial = true;
        self.fill_gaps()
    }

    /// If changes were missed because they have been compacted, reports their net effect, so that a
    /// cache built from the watch becomes correct again. After [`Error::Compacted`], the watch
    /// reports:
    ///
    /// - each value that was written during the gap and still existed at the oldest retained
    ///   revision
    /// - a delete for each key that no longer existed at that revision, if the watch had reported
    ///   the key before or it is the only watched key
    /// - all other values too, if the gap contains a restore, which may have reverted them; these
    ///   changes have the oldest retained revision, and their rows an earlier one
    ///
    /// The watch then continues with the changes after the oldest retained revision.
    pub fn fill_gaps(mut self) -> Watch {
        self.fills_gaps = true;
        self
    }

    /// Includes the previous value in each change.
    pub fn previous(mut self) -> Watch {
        self.previous = true;
        self
    }

    /// Includes the author and time in each change, if the node's version supports that.
    #[cfg(feature = "server")]
    pub(crate) fn stamps(mut self) -> Watch {
        self.has_stamps = true;
        self
    }

    /// Reports only changes of these kinds.
    pub fn kinds(mut self, kinds: ChangeKinds) -> Watch {
        self.kinds = kinds;
        self
    }

    /// Watches on `node`, or on any node, to take load off the leader. The watch reports the same
    /// changes, possibly slightly later.
    pub fn local(mut self, node: Option<u64>) -> Watch {
        self.to = node.map_or(Target::Any, Target::Node);
        self
    }

    /// Starts the watch. By default it reports all changes made after this call returns.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty range; otherwise as [`Client::get`]. If the start revision
    /// has been compacted, the first call of [`WatchStream::next`] reports it.
    pub async fn start(self) -> Result<WatchStream, Error> {
        Ok(WatchStream::new(Source::start(self).await?))
    }
}

/// A stream of changes to the watched keys. Dropping it cancels the watch.
///
/// It implements `Stream`, but a call of `next` resolves to [`WatchStream::next`].
///
/// All methods are cancel safe: dropping a pending call loses no changes.
#[derive(Debug)]
pub struct WatchStream {
    /// Changes that have been received but not yet returned to the caller.
    buffered: VecDeque<Change>,
    /// The first revision whose changes have not all been received.
    next: Revision,
    reading: PendingRead<Source, Vec<Change>>,
    /// Whether an error has terminated the `Stream`.
    is_terminated: bool,
}

/// A `Stream` of a watch's changes grouped by revision, created by [`WatchStream::revisions`].
#[derive(Debug)]
pub struct Revisions(WatchStream);

impl WatchStream {
    fn new(source: Source) -> WatchStream {
        let next = source.next();
        WatchStream {
            buffered: VecDeque::new(),
            next,
            reading: reading(source),
            is_terminated: false,
        }
    }

    /// Waits for the next change.
    ///
    /// # Errors
    /// [`Error::Compacted`], once, if changes were missed because they have been compacted; the
    /// next call resumes from the oldest retained revision. Other errors, such as
    /// [`Error::Denied`], mean that no node will serve the watch; the next call retries.
    pub async fn next(&mut self) -> Result<Change, Error> {
        poll_fn(|context| self.poll_taking(context, WatchStream::take_change)).await
    }

    /// Waits for the next revision that modifies a watched key, and returns all its changes.
    ///
    /// A revision larger than 64 MiB, which only a very large delete produces, is split into
    /// several batches. [`WatchStream::revision`] stays below that revision until the last batch.
    ///
    /// # Errors
    /// As [`WatchStream::next`].
    pub async fn next_revision(&mut self) -> Result<Vec<Change>, Error> {
        poll_fn(|context| self.poll_taking(context, WatchStream::take_revision)).await
    }

    /// Waits until changes are available or a progress notification has advanced
    /// [`WatchStream::revision`], and returns that revision.
    ///
    /// # Errors
    /// As [`WatchStream::next`].
    pub async fn progress(&mut self) -> Result<Revision, Error> {
        if self.buffered.is_empty() {
            poll_fn(|context| self.poll_read(context)).await?;
        }
        Ok(self.revision())
    }

    /// The revision up to which all changes have been returned to the caller.
    pub fn revision(&self) -> Revision {
        let next = self.buffered.front().map_or(self.next, |change| change.revision);
        next.saturating_sub(1)
    }

    /// Converts to a `Stream` of complete revisions; see [`WatchStream::next_revision`].
    pub fn revisions(self) -> Revisions {
        Revisions(self)
    }

    /// Reads changes from the cluster until the `take` callback can extract an item from them.
    fn poll_taking<T>(
        &mut self,
        context: &mut Context<'_>,
        take: fn(&mut WatchStream) -> Option<T>,
    ) -> Poll<Result<T, Error>> {
        loop {
            if let Some(taken) = take(self) {
                return Poll::Ready(Ok(taken));
            }
            ready!(self.poll_read(context))?;
        }
    }

    fn take_change(&mut self) -> Option<Change> {
        self.buffered.pop_front()
    }

    /// Takes the changes of the first buffered revision, once it is complete or too large.
    fn take_revision(&mut self) -> Option<Vec<Change>> {
        let revision = self.buffered.front()?.revision;
        let count = self.buffered.partition_point(|change| change.revision == revision);
        let is_complete = revision < self.next || count < self.buffered.len();
        let is_long = || self.buffered.iter().map(bytes).sum::<usize>() >= REVISION_BYTES_MAX;
        (is_complete || is_long()).then(|| self.buffered.drain(..count).collect())
    }

    /// Polls for the watch's next batch of changes, or for a progress notification.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let (source, read) = ready!(self.reading.poll(context));
        self.next = source.next();
        self.reading = reading(source);
        self.buffered.extend(read?);
        Poll::Ready(Ok(()))
    }

    /// Polls for a `Stream` item. Any error but [`Error::Compacted`] terminates the stream.
    fn poll_item<T>(
        &mut self,
        context: &mut Context<'_>,
        take: fn(&mut WatchStream) -> Option<T>,
    ) -> Poll<Option<Result<T, Error>>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        let item = ready!(self.poll_taking(context, take));
        self.is_terminated =
            matches!(&item, Err(error) if !matches!(error, Error::Compacted { .. }));
        Poll::Ready(Some(item))
    }
}

/// For use with the adapters of `futures` and `tokio-stream`. The stream ends after any error but
/// [`Error::Compacted`].
impl Stream for WatchStream {
    type Item = Result<Change, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_item(context, WatchStream::take_change)
    }
}

/// The stream ends after any error but [`Error::Compacted`].
impl Stream for Revisions {
    type Item = Result<Vec<Change>, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().0.poll_item(context, WatchStream::take_revision)
    }
}

/// Wraps the next [`Source::read`] in a cancel-safe future.
fn reading(mut source: Source) -> PendingRead<Source, Vec<Change>> {
    PendingRead::new(async move {
        let read = source.read().await;
        (source, read)
    })
}

/// A lower estimate of the memory that a change uses.
fn bytes(change: &Change) -> usize {
    let rows = [&change.now, &change.before].into_iter().flatten();
    size_of::<Change>() + change.key.len() + rows.map(|row| row.value.len()).sum::<usize>()
}
