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

use super::single_watch::{Next, One};
use super::{Answers, Call, Requests, Result, pb};
use crate::api::etcd::messages::etcdserverpb::watch_request::RequestUnion;
use crate::proto::command::Revision;
use crate::watch::Notifier;

/// Serves a watch stream until the client disconnects or this node has no leader.
pub(crate) async fn watch(
    call: Call,
    mut requests: Requests<pb::WatchRequest>,
    answers: Answers<pb::WatchResponse>,
) -> Result<()> {
    let every = call.shared.progress;
    let mut ticks = interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let bell = Arc::<Notifier>::default();
    let mut stream = Stream {
        call,
        answers,
        bell: Arc::clone(&bell),
        watches: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
    };
    let mut is_asked_on = true;
    loop {
        tokio::select! {
            request = requests.message(), if is_asked_on => match request? {
                Some(request) => stream.take(request).await?,
                None => is_asked_on = false,
            },
            numbers = bell.notified() => stream.ready.extend(numbers.into_iter().map(|id| id as i64)),
            _ = ticks.tick() => stream.tell_progress().await,
            () = stream.answers.room(), if !stream.ready.is_empty() => {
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
    answers: Answers<pb::WatchResponse>,
    bell: Arc<Notifier>,
    watches: BTreeMap<i64, One>,
    next_id: i64,
    /// The IDs of watches that may have new events. Some may have been cancelled since.
    ready: VecDeque<i64>,
}

impl Stream {
    async fn take(&mut self, request: pb::WatchRequest) -> Result<()> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.ask_progress().await,
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<()> {
        // The user may have gained permissions since the stream was opened.
        self.call.check_again()?;
        let id = match request.watch_id {
            0 => self.free_id(),
            id if self.watches.contains_key(&id) => {
                return self.refuse("mvcc: duplicate watch ID provided on the WatchStream").await;
            }
            id => id,
        };
        let latest = self.latest()?;
        let one = match One::begin(&self.call, &request, id, &self.bell, latest).await {
            Ok(one) => one,
            Err(reason) => {
                if request.watch_id == 0 {
                    self.next_id = id;
                }
                return self.refuse(&reason).await;
            }
        };
        let created = pb::WatchResponse { created: true, ..self.answer(latest, id) };
        self.watches.insert(id, one);
        self.ready.push_back(id);
        self.answers.send(created).await;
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
            let canceled = pb::WatchResponse { canceled: true, ..self.answer(self.latest()?, id) };
            self.answers.send(canceled).await;
        }
        Ok(())
    }

    /// Handles a progress request: advances all watches to the latest revision and reports it.
    /// Clients apply that revision to every watch, so nothing is sent if a watch is far behind or
    /// starts at a future revision. As with etcd, the client then repeats the request.
    async fn ask_progress(&mut self) -> Result<()> {
        let latest = self.latest()?;
        if self.watches.values().any(|one| one.watching.from > latest.next()) {
            return Ok(());
        }
        let behind = self.watches.iter().filter(|(_, one)| one.until < latest);
        let behind: BTreeSet<i64> = behind.map(|(id, _)| *id).collect();
        // These watches are read below, and are queued again if they have more events.
        self.ready.retain(|id| !behind.contains(id));
        for id in behind {
            self.answers.room().await;
            self.read(id, Some(latest)).await?;
        }
        if !self.watches.is_empty() && self.watches.values().all(|one| one.until >= latest) {
            self.answers.send(self.answer(latest, NO_WATCH)).await;
        }
        Ok(())
    }

    /// Sends a progress notification for each idle watch that requested them.
    async fn tell_progress(&mut self) {
        let mut silent = Vec::new();
        for (id, one) in self.watches.iter_mut().filter(|(_, one)| one.tells_progress) {
            let has_told = std::mem::take(&mut one.has_told);
            let until = one.watching.watcher.progress().filter(|_| !has_told);
            silent.extend(until.map(|until| (*id, until)));
        }
        for (id, until) in silent {
            self.answers.send(self.answer(until, id)).await;
        }
    }

    /// Reads a watch and sends its next events, up to revision `last` if given.
    async fn read(&mut self, id: i64, last: Option<Revision>) -> Result<()> {
        while self.read_part(id, last).await? {
            self.answers.room().await;
        }
        Ok(())
    }

    /// Reads one batch. Returns whether it ended within a revision, whose rest must follow next.
    async fn read_part(&mut self, id: i64, last: Option<Revision>) -> Result<bool> {
        let Some(one) = self.watches.get_mut(&id) else { return Ok(false) };
        let ticket = self.call.read_changes()?;
        // Check after taking the view, so that no change made after a revocation is sent.
        self.call.check_again()?;
        let next = one.read(&ticket.reader, last.unwrap_or_else(|| ticket.reader.latest()));
        drop(ticket);
        match next {
            Next::Events { events, fragment, more } => {
                let until = one.until;
                if more && !fragment {
                    self.ready.push_back(id);
                }
                match events {
                    Some(events) => {
                        one.has_told = true;
                        let answer =
                            pb::WatchResponse { fragment, events, ..self.answer(until, id) };
                        self.answers.send(answer).await;
                    }
                    // Nothing was sent, so yield explicitly to the other tasks on this thread.
                    None => yield_now().await,
                }
                Ok(fragment)
            }
            Next::Compacted(oldest) => {
                self.watches.remove(&id);
                self.call.service().metrics.watches_compacted.add_shared(1);
                let answer = self.answer(Revision(0), id);
                let compact_revision = oldest.0 as i64;
                let ended = pb::WatchResponse { canceled: true, compact_revision, ..answer };
                self.answers.send(ended).await;
                Ok(false)
            }
        }
    }

    async fn refuse(&mut self, reason: &str) -> Result<()> {
        let cancel_reason = reason.to_owned();
        let answer = self.answer(self.latest()?, NO_WATCH);
        let refused = pb::WatchResponse { created: true, canceled: true, cancel_reason, ..answer };
        self.answers.send(refused).await;
        Ok(())
    }

    /// The latest revision that any read on this node may have returned.
    fn latest(&self) -> Result<Revision> {
        let ticket = self.call.read_changes()?;
        Ok(ticket.reader.latest())
    }

    fn answer(&self, revision: Revision, watch_id: i64) -> pb::WatchResponse {
        let header: pb::ResponseHeader = self.call.shared.header(revision);
        pb::WatchResponse { header: Some(header), watch_id, ..pb::WatchResponse::default() }
    }
}

/// The watch ID in responses that apply to no watch or to all watches.
const NO_WATCH: i64 = -1;
