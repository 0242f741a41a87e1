//! `Watch/Watch`: reports key changes for many watches on one stream.
//!
//! [`Stream`] handles client requests, and reads each watch (`single_watch`) when it is notified.
//!
//! # Invariants
//!
//! - Rejecting a watch does not affect the stream or its other watches.
//! - Events are still sent after the client has half-closed the stream.
//! - A progress response follows all events up to its revision and precedes all later ones. Its
//!   revision is at least that of every response this node sent before the progress request.
//! - The fragments of a revision are consecutive: the Go client drops responses between them.
//! - A client that stops reading blocks only its own stream, and no events are read for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::single_watch::{ReadResult, SingleWatch};
use super::{Call, Requests, Responses, Result, pb};
use crate::api::etcd::messages::etcdserverpb::watch_request::RequestUnion;
use crate::proto::command::Revision;
use crate::watch::Notifier;

/// Serves a watch stream until the client disconnects or this node has no leader.
pub(crate) async fn watch(
    call: Call,
    mut requests: Requests<pb::WatchRequest>,
    responses: Responses<pb::WatchResponse>,
) -> Result<()> {
    let every = call.shared.progress;
    let mut ticks = interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let notifier = Arc::<Notifier>::default();
    let mut stream = Stream {
        call,
        responses,
        notifier: Arc::clone(&notifier),
        watches: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
    };
    let mut has_requests = true;
    loop {
        tokio::select! {
            request = requests.message(), if has_requests => match request? {
                Some(request) => stream.on_request(request).await?,
                None => has_requests = false,
            },
            numbers = notifier.notified() => stream.ready.extend(numbers.into_iter().map(|id| id as i64)),
            _ = ticks.tick() => stream.notify_progress().await,
            () = stream.responses.wait_for_capacity(), if !stream.ready.is_empty() => {
                if let Some(id) = stream.ready.pop_front() {
                    stream.read(id, None).await?;
                }
            }
        }
    }
}

/// The state of a watch stream and of all watches on it.
struct Stream {
    call: Call,
    responses: Responses<pb::WatchResponse>,
    notifier: Arc<Notifier>,
    watches: BTreeMap<i64, SingleWatch>,
    next_id: i64,
    /// The IDs of watches that may have new events. Some may have been cancelled since.
    ready: VecDeque<i64>,
}

impl Stream {
    async fn on_request(&mut self, request: pb::WatchRequest) -> Result<()> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.on_progress_request().await,
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<()> {
        // The user may have gained permissions since the stream was opened.
        self.call.recheck_auth()?;
        let id = match request.watch_id {
            0 => self.free_id(),
            id if self.watches.contains_key(&id) => {
                return self.reject("mvcc: duplicate watch ID provided on the WatchStream").await;
            }
            id => id,
        };
        let latest = self.latest()?;
        let watch = match SingleWatch::start(&self.call, &request, id, &self.notifier, latest).await
        {
            Ok(watch) => watch,
            Err(reason) => {
                if request.watch_id == 0 {
                    self.next_id = id;
                }
                return self.reject(&reason).await;
            }
        };
        let created = pb::WatchResponse { created: true, ..self.response(latest, id) };
        self.watches.insert(id, watch);
        self.ready.push_back(id);
        self.responses.send(created).await;
        Ok(())
    }

    /// Returns the next sequential watch ID, skipping IDs that the client has chosen.
    fn free_id(&mut self) -> i64 {
        loop {
            let id = self.next_id;
            self.next_id = id.wrapping_add(1).max(0);
            if !self.watches.contains_key(&id) {
                return id;
            }
        }
    }

    /// Cancels a watch. Sends no response if the watch does not exist.
    async fn cancel(&mut self, id: i64) -> Result<()> {
        if self.watches.remove(&id).is_some() {
            let canceled =
                pb::WatchResponse { canceled: true, ..self.response(self.latest()?, id) };
            self.responses.send(canceled).await;
        }
        Ok(())
    }

    /// Handles a progress request: advances all watches to the latest revision and reports it.
    /// Clients apply that revision to every watch, so nothing is sent if a watch is far behind or
    /// starts at a future revision. As with etcd, the client then repeats the request.
    async fn on_progress_request(&mut self) -> Result<()> {
        let latest = self.latest()?;
        if self.watches.values().any(|watch| watch.watching.from > latest.next()) {
            return Ok(());
        }
        let lagging = self.watches.iter().filter(|(_, watch)| watch.until < latest);
        let lagging: BTreeSet<i64> = lagging.map(|(id, _)| *id).collect();
        // These watches are read below, and are queued again if they have more events.
        self.ready.retain(|id| !lagging.contains(id));
        for id in lagging {
            self.responses.wait_for_capacity().await;
            self.read(id, Some(latest)).await?;
        }
        if !self.watches.is_empty() && self.watches.values().all(|watch| watch.until >= latest) {
            self.responses.send(self.response(latest, NO_WATCH)).await;
        }
        Ok(())
    }

    /// Sends a progress notification for each idle watch that requested them.
    async fn notify_progress(&mut self) {
        let mut idle = Vec::new();
        for (id, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.progress_notify) {
            let has_sent = std::mem::take(&mut watch.has_sent);
            let until = watch.watching.watcher.progress().filter(|_| !has_sent);
            idle.extend(until.map(|until| (*id, until)));
        }
        for (id, until) in idle {
            self.responses.send(self.response(until, id)).await;
        }
    }

    /// Reads a watch and sends its next events, up to revision `last` if given.
    async fn read(&mut self, id: i64, last: Option<Revision>) -> Result<()> {
        while self.read_batch(id, last).await? {
            self.responses.wait_for_capacity().await;
        }
        Ok(())
    }

    /// Reads one batch. Returns whether it ended within a revision, whose rest must follow next.
    async fn read_batch(&mut self, id: i64, last: Option<Revision>) -> Result<bool> {
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(false) };
        let view = self.call.read_changes()?;
        // Check after taking the view, so that no change made after a revocation is sent.
        self.call.recheck_auth()?;
        let next = watch.read(&view.reader, last.unwrap_or_else(|| view.reader.latest()));
        drop(view);
        match next {
            ReadResult::Events { events, fragment, more } => {
                let until = watch.until;
                if more && !fragment {
                    self.ready.push_back(id);
                }
                match events {
                    Some(events) => {
                        watch.has_sent = true;
                        let response =
                            pb::WatchResponse { fragment, events, ..self.response(until, id) };
                        self.responses.send(response).await;
                    }
                    // Nothing was sent, so yield explicitly to the other tasks on this thread.
                    None => yield_now().await,
                }
                Ok(fragment)
            }
            ReadResult::Compacted(oldest) => {
                self.watches.remove(&id);
                self.call.service().metrics.watches_compacted.add_shared(1);
                let response = self.response(Revision(0), id);
                let compact_revision = oldest.0 as i64;
                let ended = pb::WatchResponse { canceled: true, compact_revision, ..response };
                self.responses.send(ended).await;
                Ok(false)
            }
        }
    }

    async fn reject(&mut self, reason: &str) -> Result<()> {
        let cancel_reason = reason.to_owned();
        let response = self.response(self.latest()?, NO_WATCH);
        let refused =
            pb::WatchResponse { created: true, canceled: true, cancel_reason, ..response };
        self.responses.send(refused).await;
        Ok(())
    }

    /// The latest revision that any read on this node may have returned.
    fn latest(&self) -> Result<Revision> {
        let view = self.call.read_changes()?;
        Ok(view.reader.latest())
    }

    fn response(&self, revision: Revision, watch_id: i64) -> pb::WatchResponse {
        let header: pb::ResponseHeader = self.call.shared.header(revision);
        pb::WatchResponse { header: Some(header), watch_id, ..pb::WatchResponse::default() }
    }
}

/// The watch ID in responses that apply to no watch or to all watches.
const NO_WATCH: i64 = -1;
