//! Watches: streams of the changes to a key or a range of keys.
//!
//! `state` makes the decisions, with the help of `known_keys`. `source` performs its requests,
//! which yield a `listing` or a `subscription`. `backlog` holds the changes until the caller takes
//! them.

mod backlog;
mod known_keys;
mod listing;
mod source;
mod state;
mod subscription;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use self::backlog::Backlog;
use self::source::Source;
use self::state::{Event, WatchState};
use super::pending_read::PendingRead;
use crate::client::connections::dial_error::Target;
use crate::client::data::rows::Change;
use crate::client::{ChangeKinds, Client, Error, Keys, Revision};

/// A watch builder, created by [`Client::watch`]. See [`WatchStream`] for the guarantees.
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing until `start` is called"]
pub struct Watch {
    client: Client,
    settings: Settings,
    previous: bool,
    to: Target,
    /// Whether to request the author and time of each change.
    has_stamps: bool,
}

/// The options that determine which changes a watch reports.
#[derive(Clone, Debug)]
struct Settings {
    keys: Keys,
    since: Option<Revision>,
    kinds: ChangeKinds,
    /// Whether the watch first reports the current values.
    sends_initial: bool,
    fills_gaps: bool,
}

impl Client {
    /// Watches a key or a range of keys: set any options, then call [`Watch::start`].
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::prefix;
    ///
    /// let mut changes = client.watch(prefix("config/")).start().await?;
    /// println!("{:?} has changed", changes.next().await?.key);
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, keys: impl Into<Keys>) -> Watch {
        let settings = Settings {
            keys: keys.into(),
            since: None,
            kinds: ChangeKinds::All,
            sends_initial: false,
            fills_gaps: false,
        };
        let client = self.clone();
        Watch { client, settings, previous: false, to: Target::Leader, has_stamps: false }
    }
}

impl Watch {
    /// Starts at this revision, which may be in the past or the future, instead of the next one.
    ///
    /// After a read at revision R, a watch from R + 1 reports exactly what the read did not see.
    pub fn since(mut self, revision: Revision) -> Watch {
        // A new cluster is at revision 1.
        self.settings.since = Some(revision.max(1));
        self
    }

    /// First reports each current value as a change at the revision that wrote it, and then all
    /// later changes. A single watched key that does not exist is reported as deleted. Implies
    /// [`Watch::fill_gaps`].
    ///
    /// [`WatchStream::revision`] is 0 until the last current value has been returned. All current
    /// values are held in memory at once.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error, prefix};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut cache = std::collections::BTreeMap::new();
    /// let mut changes = client.watch(prefix("config/")).with_current().start().await?;
    /// loop {
    ///     let change = match changes.next().await {
    ///         // The following changes bring the cache up to date.
    ///         Err(Error::Compacted { .. }) => continue,
    ///         change => change?,
    ///     };
    ///     match change.now {
    ///         Some(row) => cache.insert(change.key, row.value),
    ///         None => cache.remove(&change.key),
    ///     };
    /// }
    /// # }
    /// ```
    pub fn with_current(mut self) -> Watch {
        self.settings.sends_initial = true;
        self.fill_gaps()
    }

    /// If changes were missed because they have been compacted, reports their net effect, so that a
    /// cache built from the watch becomes correct again. After [`Error::Compacted`], the watch
    /// reports:
    ///
    /// - each value that was written during the gap and still existed at the oldest retained
    ///   revision
    /// - a delete for each key that existed before the gap and no longer existed at that revision;
    ///   a single watched key may be reported as deleted although it did not exist before
    /// - all other values too, if the gap contains a restore, which may have reverted them; these
    ///   changes have the oldest retained revision, and their rows an earlier one
    ///
    /// The watch then continues with the changes after the oldest retained revision. If that
    /// revision is compacted too, the gap extends to the current one. If the cluster is replaced by
    /// another one, the watch reports all its values in the same way.
    ///
    /// To find the deletes, a watch on a range reads its keys when it starts, and keeps up to
    /// 128 MiB of keys in memory. If there are more, or the revision before [`Watch::since`] is not
    /// readable, a gap results in [`Error::WatchBroken`].
    pub fn fill_gaps(mut self) -> Watch {
        self.settings.fills_gaps = true;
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
        self.settings.kinds = kinds;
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
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::key;
    ///
    /// let revision = client.put("job/7", "queued").await?;
    /// let mut changes = client.watch(key("job/7")).since(revision + 1).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty range; otherwise as [`Client::get`]. If the start revision
    /// has been compacted, the first call of [`WatchStream::next`] reports it.
    pub async fn start(self) -> Result<WatchStream, Error> {
        let (source, state) = Source::start(self).await?;
        let reading = reading(source, &state);
        Ok(WatchStream { state, reading, is_terminated: false })
    }
}

/// A stream of changes to the watched keys. Dropping it cancels the watch.
///
/// ```no_run
/// # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
/// use quicraft::client::prefix;
///
/// let mut changes = client.watch(prefix("config/")).start().await?;
/// loop {
///     let change = changes.next().await?;
///     match change.now {
///         Some(row) => println!("{:?} is {:?}", row.key, row.value),
///         None => println!("{:?} was removed", change.key),
///     }
/// }
/// # }
/// ```
///
/// A `WatchStream` reports each change exactly once, in revision order. If a connection or a node
/// is lost, the watch resumes on another node, retrying indefinitely. Changes are missed only if
/// they are compacted before the caller reads them. The caller then gets [`Error::Compacted`] and,
/// with [`Watch::fill_gaps`], the net effect of the missed changes. A watch never resumes in a
/// cluster whose revisions mean something else: it fills that gap too, or fails.
///
/// It implements `Stream`, but a call of `next` resolves to [`WatchStream::next`].
///
/// All methods are cancel safe: dropping a pending call loses no changes.
#[derive(Debug)]
pub struct WatchStream {
    state: WatchState,
    /// The action that `state` has asked for.
    reading: PendingRead<Source, Event>,
    /// Whether an error has terminated the `Stream`.
    is_terminated: bool,
}

/// A `Stream` of a watch's changes grouped by revision, created by [`WatchStream::revisions`].
#[derive(Debug)]
pub struct Revisions(WatchStream);

impl WatchStream {
    /// Waits for the next change.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, WatchStream};
    /// # async fn example(mut changes: WatchStream) -> Result<(), Error> {
    /// let change = changes.next().await?;
    /// let is_delete = change.now.is_none();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Compacted`], once, if changes were missed because they have been compacted; the
    /// next call resumes from the oldest retained revision. [`Error::WatchBroken`] is permanent.
    /// Other errors, such as [`Error::Denied`], mean that no node will serve the watch; the next
    /// call retries.
    pub async fn next(&mut self) -> Result<Change, Error> {
        poll_fn(|context| self.poll_taking(context, Backlog::take_change)).await
    }

    /// Waits for the next revision that modifies a watched key, and returns all its changes.
    ///
    /// A revision larger than 64 MiB, which only a very large delete produces, is split into
    /// several batches. [`WatchStream::revision`] stays below that revision until the last batch.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, WatchStream};
    /// # async fn example(mut changes: WatchStream) -> Result<(), Error> {
    /// for change in changes.next_revision().await? {
    ///     println!("{:?} changed at revision {}", change.key, change.revision);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`WatchStream::next`].
    pub async fn next_revision(&mut self) -> Result<Vec<Change>, Error> {
        poll_fn(|context| self.poll_taking(context, Backlog::take_revision)).await
    }

    /// Waits for the next change of a batch, or returns `None` at its end. A batch is a revision of
    /// any size, the current values, or the net effect of a gap. It may be empty, and it continues
    /// after [`Error::Compacted`].
    #[cfg(feature = "server")]
    pub(crate) async fn next_in_batch(&mut self) -> Result<Option<Change>, Error> {
        while !std::mem::take(&mut self.state.backlog.has_completed) {
            self.state.backlog.take_gap()?;
            if let Some(change) = self.state.backlog.take_change() {
                return Ok(Some(change));
            }
            poll_fn(|context| self.poll_step(context)).await?;
        }
        Ok(None)
    }

    /// Waits until changes are available or a progress notification has advanced
    /// [`WatchStream::revision`], and returns that revision.
    ///
    /// # Errors
    /// As [`WatchStream::next`].
    pub async fn progress(&mut self) -> Result<Revision, Error> {
        let before = self.revision();
        let mut is_notified = false;
        while !is_notified && self.state.backlog.is_empty() && self.revision() == before {
            is_notified = poll_fn(|context| self.poll_step(context)).await?;
        }
        self.state.backlog.take_gap()?;
        Ok(self.revision())
    }

    /// The revision up to which all changes have been returned to the caller. It does not advance
    /// while the current values or the net effect of a gap are being returned.
    pub fn revision(&self) -> Revision {
        self.state.backlog.revision()
    }

    /// Converts to a `Stream` of complete revisions; see [`WatchStream::next_revision`].
    pub fn revisions(self) -> Revisions {
        Revisions(self)
    }

    /// Reads changes from the cluster until the `take` callback can extract an item from them.
    fn poll_taking<T>(
        &mut self,
        context: &mut Context<'_>,
        take: fn(&mut Backlog) -> Option<T>,
    ) -> Poll<Result<T, Error>> {
        loop {
            self.state.backlog.take_gap()?;
            if let Some(taken) = take(&mut self.state.backlog) {
                return Poll::Ready(Ok(taken));
            }
            ready!(self.poll_step(context))?;
        }
    }

    /// Polls the current action, and starts the next. Returns whether changes or a progress
    /// notification have arrived.
    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, Error>> {
        let (source, result) = ready!(self.reading.poll(context));
        let is_notified = matches!(result, Ok(Event::Changes { .. }));
        let stepped = result.map(|event| self.state.step(event));
        self.reading = reading(source, &self.state);
        Poll::Ready(stepped.map(|()| is_notified))
    }

    /// Polls for a `Stream` item. Any error but [`Error::Compacted`] terminates the stream.
    fn poll_item<T>(
        &mut self,
        context: &mut Context<'_>,
        take: fn(&mut Backlog) -> Option<T>,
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
        self.get_mut().poll_item(context, Backlog::take_change)
    }
}

/// The stream ends after any error but [`Error::Compacted`].
impl Stream for Revisions {
    type Item = Result<Vec<Change>, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().0.poll_item(context, Backlog::take_revision)
    }
}

/// Wraps the next action in a cancel-safe future.
fn reading(mut source: Source, state: &WatchState) -> PendingRead<Source, Event> {
    let action = state.action();
    PendingRead::new(async move {
        let event = match action {
            Ok(action) => source.perform(action).await,
            Err(error) => Err(error),
        };
        (source, event)
    })
}
