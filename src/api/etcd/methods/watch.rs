//! `Watch/Watch`: reports key changes for many watches on one stream.
//!
//! [`Stream`] handles client requests, and reads each watch when it is notified.
//!
//! # Invariants
//!
//! - Rejecting a watch does not affect the stream or its other watches. Lack of memory closes the
//!   stream instead, because clients resume a closed stream, but never a rejected watch.
//! - Some clients never resume a watch, so a stream stays open wherever etcd's would, unless its
//!   login is withdrawn. A watch that loses its permission is canceled alone.
//! - As in etcd, progress is reported only on request, and no fragment is empty: applications read
//!   the first event of a response without checking that there is one.
//! - Events are still sent after the client has half-closed the stream.
//! - A progress response follows all events up to its revision and precedes all later ones. Its
//!   revision is at least that of every response this node sent before the progress request.
//! - The fragments of a revision are consecutive: the Go client drops responses between them.
//! - A client that stops reading blocks only its own stream, and no events are read for it.
//! - Unless the client allows fragments, a revision is one message (`large_revision`).

mod large_revision;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tonic::Status;

use self::large_revision::Events;
use super::{Call, Requests, Responses, Result, errors, pb};
use crate::api::etcd::call::StreamCatchUp;
use crate::api::etcd::messages::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcd::messages::etcdserverpb::watch_request::RequestUnion;
use crate::api::etcd::stream_outage;
use crate::api::etcd::wire::framing::Batch;
use crate::api::etcd::wire::responses::{frame_length, frame_of};
use crate::api::etcd::wire::rows::RowEvent;
use crate::node::ReadView;
use crate::proto::client::{ChangeKinds, Refusal, Watch};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::proto::usage::Load;
use crate::server::{ActiveWatch, UnreadResponses};
use crate::store::Reader;
use crate::task::Boxed;
use crate::watch::{ChangeBatch, Notifier};

/// Serves a watch stream until the client disconnects or must resume its watches elsewhere.
pub(crate) async fn watch(
    call: Call,
    mut requests: Requests<pb::WatchRequest>,
    responses: Responses<pb::WatchResponse>,
) -> Result<()> {
    let every = call.shared.progress;
    let mut ticks = interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let notifier = Arc::<Notifier>::default();
    let connection = Arc::clone(&call.budget);
    let mut stream = Stream {
        call,
        responses,
        notifier: Arc::clone(&notifier),
        watches: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
        deferred: VecDeque::new(),
        catch_up: StreamCatchUp::default(),
    };
    let mut has_requests = true;
    loop {
        if let Some(reason) = stream_outage::of_watches(&stream.call) {
            return stream.close(reason).await;
        }
        tokio::select! {
            _ = connection.closing.wait() => return stream.close(errors::STOPPED).await,
            batch = requests.batch(stream.call.caller.stream_memory()), if has_requests => {
                match batch? {
                    // Boxed, so that an idle stream does not retain the memory of this future.
                    Some(batch) => Box::pin(stream.on_batch(batch)).await?,
                    None => has_requests = false,
                }
            }
            numbers = notifier.notified() => {
                stream.ready.extend(numbers.into_iter().map(|id| id as i64));
            }
            _ = ticks.tick() => stream.notify_progress().await,
            () = stream.responses.wait_for_capacity(), if !stream.deferred.is_empty() => {
                if let Some(id) = stream.deferred.pop_front() {
                    stream.read(id, None).await?;
                }
            }
            () = stream.responses.wait_until_consumed(), if !stream.ready.is_empty() => {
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
    /// Boxed, because sequential IDs leave the nodes of the tree half empty.
    watches: BTreeMap<i64, Box<SingleWatch>>,
    next_id: i64,
    /// The IDs of watches that may have new events. Some may have been cancelled since.
    ready: VecDeque<i64>,
    /// The IDs of watches whose next events are not small, and wait for memory.
    deferred: VecDeque<i64>,
    catch_up: StreamCatchUp,
}

impl Stream {
    /// Returns the error that closes the stream. Watches that requested progress notifications get
    /// a final one, because their last event may have been compacted when they resume.
    fn close(&self, reason: impl Into<Status>) -> Boxed<'_, Result<()>> {
        let reason = reason.into();
        // Boxed, so that closing does not enlarge the future of every stream.
        Box::pin(async move {
            for (id, watch) in self.watches.iter().filter(|(_, watch)| watch.progress_notify) {
                let ActiveWatch { watcher, from, .. } = &watch.watching;
                let next = watcher.next_revision();
                // A client would take the response for the last fragment of an incomplete revision.
                if next > *from && !watcher.is_mid_revision() {
                    self.responses.send(self.response(Revision(next.0 - 1), *id)).await;
                }
            }
            Err(reason)
        })
    }

    async fn on_batch(&mut self, mut batch: Batch<pb::WatchRequest>) -> Result<()> {
        let first = batch.requests.iter().position(needs_current_revision);
        for (index, request) in batch.requests.drain(..).enumerate() {
            if first == Some(index) {
                self.catch_up.run(&self.call).await;
            }
            self.on_request(request).await?;
        }
        Ok(())
    }

    async fn on_request(&mut self, request: pb::WatchRequest) -> Result<()> {
        self.call.caller.load.add(Load::request(false, request.encoded_len()));
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let admitted = wait_for_memory(&self.call).await;
                if let Err(reason) = admitted.and_then(|()| self.call.refresh_auth()) {
                    return self.close(reason).await;
                }
                self.create(request).await
            }
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.on_progress_request().await,
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<()> {
        self.call.count_request(&request.key, false, &request);
        if !self.call.refresh_token() {
            return self.reject(&errors::as_text(&errors::INVALID_TOKEN.into())).await;
        }
        let id = match request.watch_id {
            0 => self.free_id(),
            id if self.watches.contains_key(&id) => {
                return self.reject("mvcc: duplicate watch ID provided on the WatchStream").await;
            }
            id => id,
        };
        let (oldest, latest) = self.view().map(|it| (it.reader.oldest(), it.at))?;
        let mut watch =
            match SingleWatch::start(&self.call, &request, id, &self.notifier, latest).await {
                Ok(watch) => watch,
                Err(reason) => {
                    if request.watch_id == 0 {
                        self.next_id = id;
                    }
                    return self.reject(&reason).await;
                }
            };
        watch.watching.watcher.ignore_compactions_after(oldest);
        let created = pb::WatchResponse { created: true, ..self.response(latest, id) };
        self.watches.insert(id, Box::new(watch));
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
        // Remove lagging watches from the queues: reading them below requeues them if needed.
        self.ready.retain(|id| !lagging.contains(id));
        self.deferred.retain(|id| !lagging.contains(id));
        for id in lagging {
            self.responses.wait_until_consumed().await;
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
    async fn read(&mut self, id: i64, mut last: Option<Revision>) -> Result<()> {
        if !self.responses.has_capacity()
            && let Some(watch) = self.watches.get(&id)
        {
            let reader = self.view()?.reader;
            let at = last.unwrap_or(reader.revision());
            last = watch.watching.watcher.last_within(&reader, at, UnreadResponses::SMALL_BYTES);
            if last.is_none() {
                self.deferred.push_back(id);
                return Ok(());
            }
        }
        while self.read_batch(id, last).await? {
            self.responses.wait_for_capacity().await;
        }
        Ok(())
    }

    /// Reads one batch. Returns true if it ends mid-revision, so the rest must be sent next.
    async fn read_batch(&mut self, id: i64, last: Option<Revision>) -> Result<bool> {
        let view = self.view()?;
        // Use the view's permissions, so that no event after a revocation is sent.
        if let Err(reason) = self.call.refresh_auth_at(&view.metadata) {
            drop(view);
            return self.close(reason).await.map(|()| false);
        }
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(false) };
        if let Err(refusal) = watch.watching.authorize(&self.call.caller, &view) {
            let latest = view.at;
            drop(view);
            if matches!(refusal, Refusal::NotLeader { .. }) {
                // The client may have access on a new connection, where it resumes its watches.
                return self.close(errors::PERMISSIONS_CHANGED).await.map(|()| false);
            }
            self.watches.remove(&id);
            let cancel_reason = errors::as_text(&errors::of_read(refusal));
            let response = self.response(latest, id);
            let canceled = pb::WatchResponse { canceled: true, cancel_reason, ..response };
            self.responses.send(canceled).await;
            return Ok(false);
        }
        let last = last.unwrap_or(view.at);
        let result = watch.read(&self.call, id, &view.reader, last);
        match result.unwrap_or_else(ReadResult::Failed) {
            ReadResult::Failed(reason) => {
                drop(view);
                self.close_after_failure(id, reason).await.map(|()| false)
            }
            ReadResult::Large(revisions) => {
                // Boxed, so that this rare case does not enlarge the future of every stream.
                Box::pin(self.send_large(id, view, revisions)).await.map(|()| false)
            }
            ReadResult::Events { frame, fragment, more } => {
                drop(view);
                if more && !fragment {
                    self.ready.push_back(id);
                }
                match frame {
                    Some(frame) => self.responses.send_encoded(Ok(frame)).await,
                    // Nothing was sent, so yield explicitly to the other tasks on this thread.
                    None => yield_now().await,
                }
                Ok(fragment)
            }
            ReadResult::Compacted(oldest) => {
                drop(view);
                self.cancel_below(id, oldest).await;
                Ok(false)
            }
        }
    }

    /// Sends a watch's events of these revisions, which it has passed, as one message.
    async fn send_large(
        &mut self,
        id: i64,
        view: ReadView,
        revisions: RangeInclusive<Revision>,
    ) -> Result<()> {
        let last = *revisions.end();
        let head = self.response(last, id);
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        let watcher = &watch.watching.watcher;
        let events = Events {
            reader: view.reader,
            revisions,
            oldest: watcher.oldest(),
            filter: watcher.filter().clone(),
            has_previous: watch.has_previous,
        };
        let size = events.measure();
        if frame_length(head.encoded_len() + size.bytes).is_err() {
            // No gRPC message can hold these events, so the client must list the keys.
            drop(events);
            self.cancel_below(id, last.next()).await;
            return Ok(());
        }

        self.call.shared.calls.events.add_shared(size.count as u64);
        self.call.count_response(watcher.first_key(), size.bytes);
        watch.until = last;
        watch.has_sent = true;
        self.ready.push_back(id);
        match events.send(&self.call, &self.responses, head, size).await {
            Ok(()) => Ok(()),
            Err(reason) => self.close_after_failure(id, reason).await,
        }
    }

    /// Closes the stream, because a watch has passed events that it could not send.
    async fn close_after_failure(&mut self, id: i64, reason: Status) -> Result<()> {
        // The watch must report no progress.
        self.watches.remove(&id);
        self.close(reason).await
    }

    /// Cancels a watch because the revisions before `oldest` cannot be reported.
    async fn cancel_below(&mut self, id: i64, oldest: Revision) {
        self.watches.remove(&id);
        self.call.service().metrics.watches_compacted.add_shared(1);
        let response = self.response(Revision(0), id);
        let compact_revision = oldest.0 as i64;
        let ended = pb::WatchResponse { canceled: true, compact_revision, ..response };
        self.responses.send(ended).await;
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
        Ok(self.view()?.at)
    }

    fn view(&self) -> Result<ReadView> {
        self.call.service().published_view().ok_or_else(|| errors::STOPPED.into())
    }

    fn response(&self, revision: Revision, watch_id: i64) -> pb::WatchResponse {
        let header: pb::ResponseHeader = self.call.shared.header(revision);
        pb::WatchResponse { header: Some(header), watch_id, ..pb::WatchResponse::default() }
    }
}

/// One watch on an etcd watch stream.
struct SingleWatch {
    watching: ActiveWatch,
    has_previous: bool,
    /// Whether the client allows a large revision to be split into fragments.
    allows_fragments: bool,
    /// The revision up to which all events have been reported.
    until: Revision,
    /// Whether the client requested periodic progress notifications.
    progress_notify: bool,
    /// Whether events were sent since the last progress notification tick.
    has_sent: bool,
}

/// The result of reading a watch once.
enum ReadResult {
    Events {
        /// The response to send, if one is due.
        frame: Option<Bytes>,
        /// Whether the events end mid-revision. The rest of the revision must be sent next.
        fragment: bool,
        /// Whether more changes can be read now. If not, the watch waits to be notified.
        more: bool,
    },
    /// The watch has passed these revisions without reading all events of the last one.
    Large(RangeInclusive<Revision>),
    /// The watch needs a compacted revision. Holds the oldest available revision.
    Compacted(Revision),
    /// A value could not be read.
    Failed(Status),
}

impl SingleWatch {
    /// Starts a watch that signals `notifier` with its ID. `latest` is the store's revision.
    ///
    /// # Errors
    /// The `cancel_reason` to send to the client.
    async fn start(
        call: &Call,
        request: &pb::WatchCreateRequest,
        id: i64,
        notifier: &Arc<Notifier>,
        latest: Revision,
    ) -> Result<SingleWatch, String> {
        if let Err(status) = &call.user {
            return Err(errors::as_text(status));
        }
        let from = match u64::try_from(request.start_revision) {
            Ok(0) => latest.next(),
            Ok(from) => Revision(from),
            Err(_) => return Err(Status::from(errors::COMPACTED).message().to_owned()),
        };
        let keys = keys(request);
        if keys.is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        let has = |filter: FilterType| request.filters.contains(&filter.into());
        let kinds = match (has(FilterType::Noput), has(FilterType::Nodelete)) {
            (false, false) => ChangeKinds::All,
            (false, true) => ChangeKinds::Puts,
            (true, false) => ChangeKinds::Deletes,
            (true, true) => ChangeKinds::None,
        };
        let watch = Watch { keys, from: Some(from.0), previous: request.prev_kv, kinds };
        let started =
            call.service().watch(&call.caller, &watch, Arc::clone(notifier), id as u64).await;
        let watching = started.map_err(|refusal| errors::as_text(&errors::of_read(refusal)))?;
        Ok(SingleWatch {
            watching,
            has_previous: request.prev_kv,
            allows_fragments: request.fragment,
            until: Revision(from.0 - 1).min(latest),
            progress_notify: request.progress_notify,
            has_sent: false,
        })
    }

    /// Reads the next batch of events, up to revision `last`.
    fn read(
        &mut self,
        call: &Call,
        id: i64,
        reader: &Reader,
        last: Revision,
    ) -> Result<ReadResult> {
        let mut batch = match self.watching.watcher.read(reader, last) {
            Ok(batch) => batch,
            Err(compacted) => return Ok(ReadResult::Compacted(compacted.oldest)),
        };
        if self.allows_fragments {
            self.watching.watcher.maybe_end_fragments(reader, &mut batch);
        } else if batch.is_fragment {
            let first = batch.changes.first().expect("a revision's first fragment has a change");
            self.watching.watcher.skip_fragments();
            return Ok(ReadResult::Large(first.revision()..=batch.until));
        }
        let fragment = batch.is_fragment;
        self.until = if fragment { Revision(batch.until.0 - 1) } else { batch.until };
        let frame = self.encode(call, id, &batch)?;
        self.has_sent |= frame.is_some();
        Ok(ReadResult::Events { frame, fragment, more: batch.more })
    }

    /// Builds the response for a batch, unless it has no events.
    fn encode(&self, call: &Call, id: i64, batch: &ChangeBatch<'_>) -> Result<Option<Bytes>> {
        if batch.changes.is_empty() {
            return Ok(None);
        }
        let events = batch.changes.iter().map(|change| RowEvent::of(change, self.has_previous));
        let events: Vec<_> = events.collect();
        let bytes = events.iter().map(RowEvent::bytes).sum();
        call.shared.calls.events.add_shared(events.len() as u64);
        call.count_response(self.watching.watcher.first_key(), bytes);

        let head = pb::WatchResponse {
            header: Some(call.shared.header(self.until)),
            watch_id: id,
            fragment: batch.is_fragment,
            ..pb::WatchResponse::default()
        };
        let frame = frame_of(head.encoded_len() + bytes, |frame| {
            head.encode_raw(frame);
            events.iter().try_for_each(|event| event.encode(frame))
        });
        frame.map(Some)
    }
}

/// Whether a request creates a watch that starts after the revision in its response.
fn needs_current_revision(request: &pb::WatchRequest) -> bool {
    let Some(RequestUnion::CreateRequest(create)) = &request.request_union else { return false };
    create.start_revision == 0
}

/// Returns the key range of a watch request. An empty key means the smallest possible key.
fn keys(request: &pb::WatchCreateRequest) -> KeyRange<'_> {
    let from = if request.key.is_empty() { &[0] } else { &request.key[..] };
    KeyRange::from_etcd(from, &request.range_end)
}

/// Waits briefly for the memory of a new watch. The delay also paces a client's retries.
async fn wait_for_memory(call: &Call) -> Result<()> {
    let memory = &call.service().limits.accounts.etcd;
    let Some(own) = &call.caller.watch_memory else { return Ok(()) };
    for _ in 0..MEMORY_CHECKS {
        if memory.has_capacity_for_watch(call.caller.account.client_bytes(), own) {
            return Ok(());
        }
        sleep(MEMORY_CHECK_INTERVAL).await;
    }
    memory.on_memory_rejection();
    Err(errors::TOO_MANY_WATCHES.into())
}

const MEMORY_CHECKS: usize = 10;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The watch ID in responses that apply to no watch or to all watches.
const NO_WATCH: i64 = -1;
