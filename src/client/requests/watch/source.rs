//! Fetches the changes of a watch, and resumes on another node after a failure.
//!
//! [`Source::next`] is the revision to resume from. Some of its changes may have been received
//! already, because a large revision spans several messages. Every node sends the changes of a
//! revision in the same order, so duplicates are skipped by count.

use tokio::time::sleep;
use tracing::{Instrument, Span, debug_span};

use super::Watch;
use super::state::{Gap, Told};
use crate::client::connections::answer::Answer;
use crate::client::connections::replies::{Failure, Replies};
use crate::client::connections::retry::Backoff;
use crate::client::data::rows::Change;
use crate::client::{Error, Revision, unexpected};
use crate::proto::client::Watch as WireWatch;
use crate::proto::frame::FrameKind;
use crate::task::Boxed;

/// The state of a resumable watch.
#[derive(Debug)]
pub(super) struct Source {
    watch: Watch,
    next: Revision,
    /// The number of changes of revision `next` that have been received.
    arrived: usize,
    /// The number of already received changes that the current node will resend.
    again: usize,
    /// The reply stream from the current node.
    replies: Option<Replies>,
    /// The initial values, as changes, for the next read to return.
    found: Option<Vec<Change>>,
    /// An error for a read to return after the initial values.
    failed: Option<Error>,
    /// Compacted revisions whose net effect has yet to be reported.
    gap: Option<Gap>,
    /// The keys reported to the caller. `None` unless the watch fills gaps.
    told: Option<Told>,
    backoff: Backoff,
    /// Whether a warning about the current outage has been logged.
    is_told: bool,
    span: Span,
}

impl Source {
    /// Starts the watch.
    ///
    /// # Errors
    /// If no node accepts the watch within the client's timeout.
    pub(super) fn begin(watch: Watch) -> Boxed<'static, Result<Source, Error>> {
        Box::pin(async move {
            let span = debug_span!("quicraft_watch", since = watch.since);
            let mut source = Source {
                next: watch.since.unwrap_or_default(),
                told: watch.fills_gaps.then(|| Told::new(&watch.keys)),
                watch,
                arrived: 0,
                again: 0,
                replies: None,
                found: None,
                failed: None,
                gap: None,
                backoff: Backoff::default(),
                is_told: false,
                span: span.clone(),
            };
            let begun = async {
                if source.watch.has_present {
                    source.found = Some(source.cross(Gap { from: 0, to: None }).await?);
                }
                source.ask().await
            };
            match begun.instrument(span).await {
                Err(error @ Error::Compacted { .. }) => source.failed = Some(error),
                begun => begun?,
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
                if let Some(found) = self.found.take() {
                    return Ok(found);
                }
                if let Some(error) = self.failed.take() {
                    return Err(error);
                }
                if let Some(gap) = self.gap {
                    return self.fill(gap).await;
                }
                if let Some(changes) = self.listen().await? {
                    return Ok(changes);
                }
            }
        };
        read.instrument(span).await
    }

    /// Reads the net effect of a gap, retrying while the cluster is unavailable.
    async fn fill(&mut self, mut gap: Gap) -> Result<Vec<Change>, Error> {
        loop {
            match self.cross(gap).await {
                // Compaction has advanced again. Use the current revision, which is kept longest.
                Err(Error::Compacted { .. }) => gap.to = None,
                Err(error) if error.is_retryable() => {
                    self.wait_for_the_cluster(&error);
                    sleep(self.backoff.next()).await;
                }
                crossed => return crossed,
            }
        }
    }

    /// Makes one attempt to read the net effect of a gap, and moves the watch past the gap.
    async fn cross(&mut self, gap: Gap) -> Result<Vec<Change>, Error> {
        let told = self.told.get_or_insert_with(|| Told::new(&self.watch.keys));
        let (at, changes) = gap.read(&self.watch, told).await?;
        told.hear(&changes);
        self.gap = None;
        self.next = at + 1;
        self.watch.since = Some(self.next);
        Ok(changes)
    }

    /// Waits for the next message, or reconnects if there is no reply stream.
    async fn listen(&mut self) -> Result<Option<Vec<Change>>, Error> {
        let Some(replies) = &mut self.replies else { return self.go_on().await.map(|()| None) };
        match replies.next().await {
            Ok(Some(answer)) => return self.take_in(answer),
            Ok(None) => self.leave("the node ended the watch"),
            Err(Failure::Lost(lost)) => self.leave(&lost.reason),
            Err(Failure::Malformed(what)) => {
                // The message is lost. The next call requests its changes again.
                let node_id = replies.node_id;
                self.replies = None;
                return Err(Error::Protocol { node_id, what: what.to_string() });
            }
        }
        Ok(None)
    }

    fn leave(&mut self, reason: &str) {
        tracing::debug!(next = self.next, "resuming the watch on another node: {reason}");
        self.replies = None;
    }

    /// Retries until a node accepts the watch.
    async fn go_on(&mut self) -> Result<(), Error> {
        loop {
            sleep(self.backoff.next()).await;
            match self.ask().await {
                Err(error) if error.is_retryable() => self.wait_for_the_cluster(&error),
                asked => return asked,
            }
        }
    }

    fn wait_for_the_cluster(&mut self, error: &Error) {
        if !std::mem::replace(&mut self.is_told, true) {
            tracing::warn!("the watch is waiting for the cluster: {error}");
        }
    }

    async fn ask(&mut self) -> Result<(), Error> {
        let Watch { client, keys, since, previous, kinds, to, .. } = &self.watch;
        let wire = WireWatch {
            keys: keys.wire(),
            from: since.map(|_| self.next),
            previous: *previous,
            kinds: *kinds,
        };
        let answered = match client.ask(FrameKind::Watch, *to, &wire).await {
            Err(Error::Compacted { oldest }) => return Err(self.skip_to(oldest)),
            answered => answered?,
        };
        let node_id = answered.node_id;
        let Answer::WatchBegins { from } = answered.first else {
            return Err(unexpected(node_id, "a watch"));
        };
        if since.is_some() && from > self.next {
            let what = format!("the watch skips revisions {} to {}", self.next, from - 1);
            return Err(Error::Protocol { node_id, what });
        }
        self.next = self.next.max(from);
        self.watch.since = Some(self.next);
        self.again = self.arrived;
        self.replies = answered.rest;
        Ok(())
    }

    /// Skips to the oldest retained revision after a compaction. If the watch fills gaps, records
    /// the gap so that its net effect is reported first.
    fn skip_to(&mut self, oldest: Revision) -> Error {
        (self.arrived, self.replies) = (0, None);
        let oldest = self.next.max(oldest);
        match &self.told {
            Some(_) => self.gap = Some(Gap { from: self.next, to: Some(oldest) }),
            None => self.next = oldest,
        }
        self.watch.since = Some(self.next);
        Error::Compacted { oldest }
    }

    /// Handles one message and returns its changes, without duplicates.
    fn take_in(&mut self, answer: Answer) -> Result<Option<Vec<Change>>, Error> {
        match answer {
            Answer::Changes { until, goes_on, mut changes } => {
                changes.retain(|change| self.is_new(change.revision));
                self.told.iter_mut().for_each(|told| told.hear(&changes));
                if !goes_on {
                    self.next = self.next.max(until.saturating_add(1));
                    (self.arrived, self.again) = (0, 0);
                }
                (self.backoff, self.is_told) = (Backoff::default(), false);
                Ok(Some(changes))
            }
            Answer::Refused(refusal) => match Error::from_refusal(&refusal) {
                Some(Error::Compacted { oldest }) => Err(self.skip_to(oldest)),
                Some(error) => {
                    self.replies = None;
                    Err(error)
                }
                None => {
                    self.leave("the node cannot serve watches right now");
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
            (self.next, self.arrived, self.again) = (revision, 0, 0);
        }
        if revision < self.next {
            return false;
        }
        if self.again > 0 {
            self.again -= 1;
            return false;
        }
        self.arrived += 1;
        true
    }
}
