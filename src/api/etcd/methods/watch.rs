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
//! - Unless the client allows fragments, a large revision is one message, which is built in
//!   reserved working memory. If the node has too little, the message is streamed from the store.
//!   If it is then interrupted, the stream is closed, and the client resumes its watches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::task::coop::unconstrained;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tonic::Status;

use super::{Call, Requests, Responses, Result, errors, large_responses, pb};
use crate::api::etcd::call::StreamCatchUp;
use crate::api::etcd::messages::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcd::messages::etcdserverpb::watch_request::RequestUnion;
use crate::api::etcd::wire::framing::Batch;
use crate::api::etcd::wire::open_requests::CHUNK_BYTES;
use crate::api::etcd::wire::responses::frame_of;
use crate::api::etcd::wire::rows::RowEvent;
use crate::node::ReadView;
use crate::proto::client::{ChangeKinds, Refusal, Watch};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::proto::usage::Load;
use crate::server::{ActiveWatch, Reservation, ResponseKind, UnreadResponses, WatchOutage};
use crate::store::{Change, Reader};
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
        match stream.call.service().watch_outage() {
            // etcd would have exited.
            Some(WatchOutage::Full) => return stream.close(errors::TIMED_OUT).await,
            _ if !stream.call.requires_leader => {}
            Some(WatchOutage::Stalled) => return stream.close(errors::TIMED_OUT).await,
            Some(WatchOutage::NoLeader) => return Err(errors::NO_LEADER.into()),
            None => {}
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
            // A revision with reserved memory is completed at once, to release that memory.
            if self.watches.get(&id).is_none_or(|watch| watch.large.is_none()) {
                self.responses.wait_for_capacity().await;
            }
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
                // The watch has passed events that it could not send, and must report no progress.
                self.watches.remove(&id);
                self.close(reason).await.map(|()| false)
            }
            ReadResult::Large { revisions, events, bytes } => {
                if let Some(bytes) = working_bytes(&self.call, events, bytes) {
                    drop(view);
                    return self.reserve(id, *revisions.end(), bytes).await;
                }
                if bytes + events * EVENT_BYTES > u32::MAX as usize {
                    // No gRPC message can hold these events, so the client must list the keys.
                    drop(view);
                    self.cancel_below(id, revisions.end().next()).await;
                    return Ok(false);
                }
                self.call.shared.calls.events.add_shared(events as u64);
                self.call.count_response(watch.watching.watcher.first_key(), bytes);
                // Boxed, so that this rare case does not enlarge the future of every stream.
                Box::pin(self.send_from_store(id, view, revisions)).await.map(|()| false)
            }
            ReadResult::Events { frame, fragment, more } => {
                drop(view);
                let _reservation = watch.large.take_if(|_| !fragment);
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

    /// Reserves the memory to build a large message. Returns whether its revision can be read.
    async fn reserve(&mut self, id: i64, revision: Revision, bytes: usize) -> Result<bool> {
        loop {
            // Wait for the client first, so that no working memory is held while it is not reading.
            self.responses.wait_for_capacity().await;
            let mut reservation = Reservation::default();
            let working = &self.call.service().limits.working;
            working.reserve(&mut reservation, bytes).await.map_err(errors::of_exceeded_pool)?;
            if self.responses.has_capacity() {
                let Some(watch) = self.watches.get_mut(&id) else { return Ok(false) };
                watch.large = Some((revision, Box::new(reservation)));
                return Ok(true);
            }
        }
    }

    /// Sends a watch's events of these revisions as one message, which is encoded in chunks.
    async fn send_from_store(
        &mut self,
        id: i64,
        view: ReadView,
        revisions: RangeInclusive<Revision>,
    ) -> Result<()> {
        let (first, last) = revisions.into_inner();
        let head = self.response(last, id).encode_to_vec();
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        watch.watching.watcher.seek(last.next());
        (watch.until, watch.has_sent) = (last, true);
        self.ready.push_back(id);
        let (is_reported, has_previous) = (watch.watching.watcher.filter(), watch.has_previous);
        let oldest = watch.watching.watcher.oldest();
        let service = Arc::clone(&self.call.shared.service);
        let unread = Arc::clone(&self.call.budget.unread);
        let load = Arc::clone(&self.call.caller.load);
        let message = large_responses::run(0, move |output| async move {
            // Both passes use this iterator, so a compaction cannot remove values between them.
            let changes = view.reader.retained_changes(first, last, oldest);
            let changes = changes.ok_or(errors::RESPONSE_INTERRUPTED)?;
            let (mut length, mut read_bytes) = (head.len(), 0);
            for change in changes.clone().filter(&is_reported) {
                let event = RowEvent::of(&change, has_previous);
                length += event.bytes();
                read_bytes = event.read_bytes().max(read_bytes);
            }
            load.add(Load::response(length));
            let _memory_charge = unread.track(ResponseKind::Stream, 2 * CHUNK_BYTES + read_bytes);
            let mut chunks = output.start(length, service, false).await?;
            chunks.write(&head).await?;
            for change in changes {
                if is_reported(&change) {
                    RowEvent::of(&change, has_previous).stream(read_bytes, &mut chunks).await?;
                }
            }
            chunks.flush().await.map(|()| Bytes::new())
        });
        // Do not yield with the view: this handler is not polled while the client is not reading.
        self.responses.send_framed(unconstrained(message).await?).await;
        Ok(())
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
    /// The encoded batches of a revision that has been read only in part.
    buffered: Vec<Vec<u8>>,
    /// The large revision that is being buffered, and the memory reserved for it.
    large: Option<(Revision, Box<Reservation>)>,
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
        /// Whether the events end mid-revision. The rest of the revision must be read immediately,
        /// or many watches could each buffer part of a large revision at once.
        fragment: bool,
        /// Whether more changes can be read now. If not, the watch waits to be notified.
        more: bool,
    },
    /// Nothing was read, because the last revision of the next message is large. The message has
    /// this many events of this total size.
    Large { revisions: RangeInclusive<Revision>, events: usize, bytes: usize },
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
            buffered: Vec::new(),
            large: None,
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
        let last = self.large.as_ref().map_or(last, |(revision, _)| *revision);
        let mut batch = match self.watching.watcher.read(reader, last) {
            Ok(batch) => batch,
            Err(compacted) => return Ok(ReadResult::Compacted(compacted.oldest)),
        };
        if let Some(first) = batch.changes.first().map(Change::revision)
            && batch.is_fragment
            && !self.allows_fragments
            && self.large.is_none()
        {
            self.watching.watcher.seek(first);
            let (events, bytes) = self.watching.watcher.measure(reader, first..=batch.until);
            return Ok(ReadResult::Large { revisions: first..=batch.until, events, bytes });
        }
        if self.allows_fragments {
            self.watching.watcher.maybe_end_fragments(reader, &mut batch);
        }
        let fragment = batch.is_fragment;
        self.until = if fragment { Revision(batch.until.0 - 1) } else { batch.until };
        let frame = self.encode(call, id, &batch)?;
        self.has_sent |= frame.is_some();
        Ok(ReadResult::Events { frame, fragment, more: batch.more })
    }

    /// Builds the response that a batch completes, or buffers the batch for that response.
    fn encode(&mut self, call: &Call, id: i64, batch: &ChangeBatch<'_>) -> Result<Option<Bytes>> {
        if batch.changes.is_empty() && self.buffered.is_empty() {
            return Ok(None);
        }
        let events = batch.changes.iter().map(|change| RowEvent::of(change, self.has_previous));
        let events: Vec<_> = events.collect();
        let bytes = events.iter().map(RowEvent::bytes).sum();
        let encode = |into: &mut Vec<u8>| events.iter().try_for_each(|event| event.encode(into));
        call.shared.calls.events.add_shared(events.len() as u64);
        call.count_response(self.watching.watcher.first_key(), bytes);
        if batch.is_fragment && !self.allows_fragments {
            let mut encoded = Vec::with_capacity(bytes);
            encode(&mut encoded)?;
            self.buffered.push(encoded);
            return Ok(None);
        }
        let head = pb::WatchResponse {
            header: Some(call.shared.header(self.until)),
            watch_id: id,
            fragment: batch.is_fragment,
            ..pb::WatchResponse::default()
        };
        let earlier = std::mem::take(&mut self.buffered);
        let earlier_bytes: usize = earlier.iter().map(Vec::len).sum();
        let frame = frame_of(head.encoded_len() + earlier_bytes + bytes, |frame| {
            head.encode_raw(frame);
            earlier.into_iter().for_each(|encoded| frame.extend(encoded));
            encode(frame)
        });
        frame.map(Some)
    }
}

/// The working memory to build a message of this many events and bytes, if the node has as much.
fn working_bytes(call: &Call, events: usize, bytes: usize) -> Option<usize> {
    let json_bytes = large_responses::json_bytes(call, bytes, 2 * events);
    let bytes = events * EVENT_BYTES + 2 * bytes + json_bytes;
    (bytes <= call.service().limits.working.bytes_max()).then_some(bytes)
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
/// The memory for an event's numbers, and for a typical key in its previous version.
const EVENT_BYTES: usize = 256;
