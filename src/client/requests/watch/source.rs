//! Performs the requests of a watch, and retries them while the cluster is unavailable.

use tokio::time::sleep;
use tracing::{Instrument, Span, debug_span};

use super::Watch;
use super::listing::{Contents, Listing};
use super::state::{Action, Event, WatchState};
use super::subscription::Subscription;
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::{Failure, Response};
use crate::client::connections::retry::Backoff;
use crate::client::requests::scan::key_after;
use crate::client::{
    ChangeKinds, Client, Consistency, Error, Revision, ScanMode, ScanRequest, unexpected,
};
use crate::proto::client::{Watch as WireWatch, WatchOption};
use crate::proto::frame::FrameKind;
use crate::proto::inspect::AdminRequest;
use crate::proto::range::End;
use crate::proto::revision_clock::may_span_restore;
use crate::task::Boxed;

/// The connection of a watch to the cluster.
#[derive(Debug)]
pub(super) struct Source {
    /// Its client is bound to the timeline of the watch's position.
    watch: Watch,
    subscription: Option<Subscription>,
    last_action: Option<Action>,
    /// Whether the last request has failed, so that the next one is delayed.
    has_failed: bool,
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
    pub(super) fn start(watch: Watch) -> Boxed<'static, Result<(Source, WatchState), Error>> {
        Box::pin(async move {
            let span = debug_span!("quicraft_watch", since = watch.settings.since);
            let mut state = WatchState::new(&watch.settings);
            let mut source = Source {
                watch: Watch { client: watch.client.bound(), ..watch },
                subscription: None,
                last_action: None,
                has_failed: false,
                backoff: Backoff::default(),
                has_warned: false,
                span: span.clone(),
            };

            while !state.has_started() {
                state.step(source.try_perform(state.action()?).instrument(span.clone()).await?);
            }
            Ok((source, state))
        })
    }

    /// Performs an action, retrying for as long as the cluster is unavailable.
    ///
    /// # Errors
    /// Only errors that failing over cannot fix.
    pub(super) async fn perform(&mut self, action: Action) -> Result<Event, Error> {
        let span = self.span.clone();
        let performed = async {
            loop {
                match self.try_perform(action).await {
                    Err(error) if error.is_retryable() => self.warn_unavailable(&error),
                    result => return result,
                }
            }
        };
        performed.instrument(span).await
    }

    async fn try_perform(&mut self, action: Action) -> Result<Event, Error> {
        let is_repeated = self.last_action.replace(action) == Some(action);
        let is_reread = is_repeated && matches!(action, Action::Read { .. });
        if is_reread {
            // The node may be lagging.
            self.watch.client.inner.routes.rotate();
        }
        if self.has_failed || is_reread {
            sleep(self.backoff.next()).await;
        }

        let result = match action {
            Action::Read { at, contents } => self.read(at, contents).await,
            Action::FindRestore { from, to } => self.find_restore(from, to).await,
            Action::Subscribe { from, kinds } => self.subscribe(from, kinds).await,
            Action::Receive => self.receive().await,
        };

        self.has_failed = matches!(result, Err(_) | Ok(Event::Disconnected));
        match result {
            Err(Error::Compacted { oldest }) if !matches!(action, Action::FindRestore { .. }) => {
                Ok(Event::Compacted { oldest })
            }
            Err(Error::ClusterReplaced { was_restored }) => {
                self.watch.client = self.watch.client.unbound().bound();
                Ok(Event::Replaced { was_restored })
            }
            result => result,
        }
    }

    fn warn_unavailable(&mut self, error: &Error) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!("the watch is waiting for the cluster: {error}");
        }
    }

    /// Scans the watched keys, and meanwhile buffers the changes of the subscription.
    async fn read(&mut self, at: Option<Revision>, contents: Contents) -> Result<Event, Error> {
        let request = ScanRequest { revision: at, ..self.scan_request() };
        let scanned = scan(&self.watch.client, request, contents);
        let read = match &mut self.subscription {
            Some(subscription) => tokio::select! {
                read = scanned => read,
                never = subscription.read_ahead() => match never {},
            },
            None => scanned.await,
        };
        match read {
            Err(Error::Invalid { .. }) if at.is_some() => Ok(Event::NodeBehind),
            read => read,
        }
    }

    /// A scan of the watched keys, addressed to the same node as the watch.
    fn scan_request(&self) -> ScanRequest {
        let keys = self.watch.settings.keys.wire();
        let to = match keys.to {
            End::One => key_after(keys.from),
            End::Before(end) => Some(end.to_vec()),
            End::Open => None,
        };
        let (consistency, node) = match self.watch.to {
            Target::Leader => (Consistency::Linearizable, None),
            Target::Any => (Consistency::Local, None),
            Target::Node(node) => (Consistency::Local, Some(node)),
        };
        ScanRequest { from: keys.from.to_vec(), to, consistency, node, ..ScanRequest::default() }
    }

    async fn find_restore(&self, from: Revision, to: Revision) -> Result<Event, Error> {
        let request = AdminRequest::LastRestore { seen: to };
        let take = |response| match response {
            Response::LastRestore(revision) => Some(revision),
            _ => None,
        };
        let Watch { client, to: target, .. } = &self.watch;
        let last = client.request(FrameKind::Inspect, *target, &request, "a watch", take).await;
        Ok(Event::RestoreFound(match last? {
            Some(revision) => revision >= from,
            // The data of release 0.1.1 has no record of its restores.
            None => may_span_restore(from, to),
        }))
    }

    async fn subscribe(
        &mut self,
        since: Option<Revision>,
        kinds: ChangeKinds,
    ) -> Result<Event, Error> {
        self.subscription = None;
        let Watch { client, settings, previous, to, has_stamps } = &self.watch;
        let wire =
            WireWatch { keys: settings.keys.wire(), from: since, previous: *previous, kinds };
        let response = if *has_stamps {
            client.send(FrameKind::Watch, *to, &(&wire, WatchOption::Stamps)).await?
        } else {
            client.send(FrameKind::Watch, *to, &wire).await?
        };

        let node_id = response.node_id;
        let Response::WatchStart { from: from @ 1.. } = response.first else {
            return Err(unexpected(node_id, "a watch"));
        };
        if let Some(since) = since.filter(|since| *since < from) {
            let what = format!("the watch skips revisions {since} to {}", from - 1);
            return Err(Error::Protocol { node_id, what });
        }
        self.subscription = response.rest.map(Subscription::new);
        Ok(Event::Subscribed { from })
    }

    /// Waits for the next message. Anything but changes ends the subscription.
    async fn receive(&mut self) -> Result<Event, Error> {
        let Some(mut subscription) = self.subscription.take() else {
            return Ok(Event::Disconnected);
        };
        let node_id = subscription.node_id();
        let reason = match subscription.next().await {
            Ok(Some(Response::Changes { until, has_more, changes })) => {
                self.subscription = Some(subscription);
                self.backoff = Backoff::default();
                self.has_warned = false;
                return Ok(Event::Changes { until, is_fragment: has_more, changes });
            }
            Ok(Some(Response::Refused(refusal))) => match Error::from_refusal(&refusal) {
                Some(error) => return Err(error),
                None => {
                    let routes = &self.watch.client.inner.routes;
                    routes.forget_leader(node_id);
                    routes.rotate();
                    "the node cannot serve watches right now".to_owned()
                }
            },
            Ok(Some(_)) => return Err(unexpected(node_id, "a watch")),
            Ok(None) => "the node ended the watch".to_owned(),
            Err(Failure::Lost(lost)) => lost.reason,
            Err(Failure::Malformed(what)) => {
                return Err(Error::Protocol { node_id, what: what.to_string() });
            }
        };
        tracing::debug!("resuming the watch on another node: {reason}");
        Ok(Event::Disconnected)
    }
}

/// Reads `contents` with a single scan, whose revision the node retains until the last row.
async fn scan(client: &Client, request: ScanRequest, contents: Contents) -> Result<Event, Error> {
    let request = match contents {
        Contents::Values { .. } => request,
        Contents::Keys => ScanRequest { mode: ScanMode::Keys, ..request },
        Contents::Nothing => ScanRequest { mode: ScanMode::Keys, limit: 0, ..request },
    };
    let mut scan = client.scan(request).await?;
    let mut listing = Listing::default();
    while let Some(row) = scan.next().await? {
        listing.push(row, contents);
        if contents == Contents::Keys && listing.keys.exceeds_limit() {
            break;
        }
    }
    Ok(Event::Read { at: scan.into_revision().await?, listing })
}
