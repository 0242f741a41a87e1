//! Fetches the changes of a watch, and resumes on another node after a failure.
//!
//! [`Source::next`] is the revision to resume from. Some of its changes may have been received
//! already, because a large revision spans several messages. Every node sends the changes of a
//! revision in the same order, so duplicates are skipped by count.

use tokio::time::sleep;
use tracing::{Instrument, Span, debug_span};

use super::Watch;
use super::resync::{Gap, KnownKeys};
use crate::client::connections::response::{Failure, Replies, Response};
use crate::client::connections::retry::Backoff;
use crate::client::data::rows::Change;
use crate::client::{Error, Revision, unexpected};
use crate::proto::client::{Watch as WireWatch, WatchOption};
use crate::proto::frame::FrameKind;
use crate::task::Boxed;

/// The state of a resumable watch.
#[derive(Debug)]
pub(super) struct Source {
    watch: Watch,
    next: Revision,
    /// The number of changes of revision `next` that have been received.
    received: usize,
    /// The number of already received changes that the current node will resend.
    to_skip: usize,
    /// The reply stream from the current node.
    replies: Option<Replies>,
    /// The keys' values when the watch started, as changes that the next read returns.
    initial: Option<Vec<Change>>,
    /// An error that is deferred until the keys' initial values have been returned.
    failed: Option<Error>,
    /// Compacted revisions whose net effect has yet to be reported.
    gap: Option<Gap>,
    /// The keys reported so far, to detect missed deletes. `None` unless `fill_gaps` is set.
    known_keys: Option<KnownKeys>,
    backoff: Backoff,
    /// Whether a warning about the current outage has been logged.
    has_warned: bool,
    span: Span,
}

impl Source {
    /// Starts the watch.
    ///
    /// # Errors
    /// If no node accepts the watch within the client's timeout.
    pub(super) fn start(watch: Watch) -> Boxed<'static, Result<Source, Error>> {
        Box::pin(async move {
            let span = debug_span!("quicraft_watch", since = watch.since);
            let mut source = Source {
                next: watch.since.unwrap_or_default(),
                known_keys: watch.fills_gaps.then(|| KnownKeys::new(&watch.keys)),
                watch,
                received: 0,
                to_skip: 0,
                replies: None,
                initial: None,
                failed: None,
                gap: None,
                backoff: Backoff::default(),
                has_warned: false,
                span: span.clone(),
            };
            let started = async {
                if source.watch.sends_initial {
                    source.initial = Some(source.try_fill(Gap { from: 0, to: None }).await?);
                }
                source.send().await
            };
            match started.instrument(span).await {
                Err(error @ Error::Compacted { .. }) => source.failed = Some(error),
                started => started?,
            }
            Ok(source)
        })
    }

    /// The revision to resume from. All changes before it have been received.
    pub(super) fn next(&self) -> Revision {
        self.next
    }

    /// Waits for the next batch of changes, which is empty for a progress notification.
    ///
    /// # Errors
    /// Only errors that failing over cannot fix. The next call resumes the watch; after
    /// [`Error::Compacted`], it resumes from the oldest retained revision.
    pub(super) async fn read(&mut self) -> Result<Vec<Change>, Error> {
        let span = self.span.clone();
        let read = async {
            loop {
                if let Some(found) = self.initial.take() {
                    return Ok(found);
                }
                if let Some(error) = self.failed.take() {
                    return Err(error);
                }
                if let Some(gap) = self.gap {
                    return self.fill(gap).await;
                }
                if let Some(changes) = self.receive().await? {
                    return Ok(changes);
                }
            }
        };
        read.instrument(span).await
    }

    /// Reads the net effect of missed revisions, retrying while the cluster is unavailable.
    async fn fill(&mut self, mut gap: Gap) -> Result<Vec<Change>, Error> {
        loop {
            match self.try_fill(gap).await {
                // The revision to read was compacted too, so read at the current revision instead.
                Err(Error::Compacted { .. }) => gap.to = None,
                Err(error) if error.is_retryable() => {
                    self.warn_unavailable(&error);
                    sleep(self.backoff.next()).await;
                }
                filled => return filled,
            }
        }
    }

    /// Tries once to read the net effect of missed revisions, and advances the watch past them.
    async fn try_fill(&mut self, gap: Gap) -> Result<Vec<Change>, Error> {
        let known_keys = self.known_keys.get_or_insert_with(|| KnownKeys::new(&self.watch.keys));
        let (at, changes) = gap.read(&self.watch, known_keys).await?;
        known_keys.record(&changes);
        self.gap = None;
        self.next = at + 1;
        self.watch.since = Some(self.next);
        Ok(changes)
    }

    /// Waits for the next message, or reconnects if there is no reply stream.
    async fn receive(&mut self) -> Result<Option<Vec<Change>>, Error> {
        let Some(replies) = &mut self.replies else { return self.resume().await.map(|()| None) };
        match replies.next().await {
            Ok(Some(response)) => return self.on_response(response),
            Ok(None) => self.disconnect("the node ended the watch"),
            Err(Failure::Lost(lost)) => self.disconnect(&lost.reason),
            Err(Failure::Malformed(what)) => {
                // Drop the stream, so that the next call requests the undecodable changes again.
                let node_id = replies.node_id;
                self.replies = None;
                return Err(Error::Protocol { node_id, what: what.to_string() });
            }
        }
        Ok(None)
    }

    fn disconnect(&mut self, reason: &str) {
        tracing::debug!(next = self.next, "resuming the watch on another node: {reason}");
        self.replies = None;
    }

    /// Retries until a node accepts the watch.
    async fn resume(&mut self) -> Result<(), Error> {
        loop {
            sleep(self.backoff.next()).await;
            match self.send().await {
                Err(error) if error.is_retryable() => self.warn_unavailable(&error),
                result => return result,
            }
        }
    }

    fn warn_unavailable(&mut self, error: &Error) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!("the watch is waiting for the cluster: {error}");
        }
    }

    async fn send(&mut self) -> Result<(), Error> {
        let Watch { client, keys, since, previous, kinds, to, .. } = &self.watch;
        let wire = WireWatch {
            keys: keys.wire(),
            from: since.map(|_| self.next),
            previous: *previous,
            kinds: *kinds,
        };
        let mut response = None;
        if self.watch.has_stamps {
            let stamped = client.send(FrameKind::Watch, *to, &(&wire, WatchOption::Stamps)).await;
            // An older node rejects the option.
            response = Some(stamped).filter(|it| !matches!(it, Err(Error::Invalid { .. })));
        }
        let response = match response {
            Some(response) => response,
            None => client.send(FrameKind::Watch, *to, &wire).await,
        };
        let response = match response {
            Err(Error::Compacted { oldest }) => return Err(self.skip_to(oldest)),
            response => response?,
        };
        let node_id = response.node_id;
        let Response::WatchStart { from } = response.first else {
            return Err(unexpected(node_id, "a watch"));
        };
        if since.is_some() && from > self.next {
            let what = format!("the watch skips revisions {} to {}", self.next, from - 1);
            return Err(Error::Protocol { node_id, what });
        }
        self.next = self.next.max(from);
        self.watch.since = Some(self.next);
        self.to_skip = self.received;
        self.replies = response.rest;
        Ok(())
    }

    /// Skips to the oldest retained revision after a compaction. If `fill_gaps` is set, records the
    /// skipped revisions so that their net effect is reported first.
    fn skip_to(&mut self, oldest: Revision) -> Error {
        (self.received, self.replies) = (0, None);
        let oldest = self.next.max(oldest);
        match &self.known_keys {
            Some(_) => self.gap = Some(Gap { from: self.next, to: Some(oldest) }),
            None => self.next = oldest,
        }
        self.watch.since = Some(self.next);
        Error::Compacted { oldest }
    }

    /// Handles one message and returns its changes, without duplicates.
    fn on_response(&mut self, response: Response) -> Result<Option<Vec<Change>>, Error> {
        match response {
            Response::Changes { until, has_more, mut changes } => {
                changes.retain(|change| self.is_new(change.revision));
                self.known_keys.iter_mut().for_each(|known_keys| known_keys.record(&changes));
                if !has_more {
                    self.next = self.next.max(until.saturating_add(1));
                    (self.received, self.to_skip) = (0, 0);
                }
                (self.backoff, self.has_warned) = (Backoff::default(), false);
                Ok(Some(changes))
            }
            Response::Refused(refusal) => match Error::from_refusal(&refusal) {
                Some(Error::Compacted { oldest }) => Err(self.skip_to(oldest)),
                Some(error) => {
                    self.replies = None;
                    Err(error)
                }
                None => {
                    self.disconnect("the node cannot serve watches right now");
                    Ok(None)
                }
            },
            _ => {
                let node_id = self.replies.take().map_or(0, |replies| replies.node_id);
                Err(unexpected(node_id, "a watch"))
            }
        }
    }

    /// Records a received change. Returns false if it is a duplicate.
    fn is_new(&mut self, revision: Revision) -> bool {
        if revision > self.next {
            (self.next, self.received, self.to_skip) = (revision, 0, 0);
        }
        if revision < self.next {
            return false;
        }
        if self.to_skip > 0 {
            self.to_skip -= 1;
            return false;
        }
        self.received += 1;
        true
    }
}
