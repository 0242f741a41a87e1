//! One watch on an etcd watch stream: its options, its events and its progress.

use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use super::{Call, errors, pb};
use crate::api::etcd::keys::{end, key_value};
use crate::api::etcd::messages::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcd::messages::mvccpb::event::EventType;
use crate::api::etcd::messages::mvccpb::{Event, KeyValue};
use crate::proto::client::{ChangeKinds, Watch};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::server::ActiveWatch;
use crate::store::{Change, Reader};
use crate::watch::Notifier;

/// One watch on an etcd watch stream.
pub(crate) struct SingleWatch {
    pub(crate) watching: ActiveWatch,
    has_previous: bool,
    /// Whether the client allows a large revision to be split into fragments.
    allows_fragments: bool,
    /// Buffered events of a revision that has been read only in part.
    buffered: Vec<Event>,
    /// The revision up to which all events have been reported.
    pub(crate) until: Revision,
    /// Whether the client requested periodic progress notifications.
    pub(crate) progress_notify: bool,
    /// Whether events were sent since the last progress notification tick.
    pub(crate) has_sent: bool,
}

/// The result of reading a watch once.
pub(crate) enum ReadResult {
    Events {
        /// The events to send; `None` if no response is due.
        events: Option<Vec<Event>>,
        /// Whether the revision is incomplete. The rest must be read immediately, or many watches
        /// could each buffer part of a large revision at once.
        fragment: bool,
        /// Whether more changes are ready. If not, the notifier signals the next change.
        more: bool,
    },
    /// The watch needs a compacted revision. Holds the oldest available revision.
    Compacted(Revision),
}

impl SingleWatch {
    /// Starts a watch that signals `notifier` with its ID. `latest` is the store's revision.
    ///
    /// # Errors
    /// The `cancel_reason` to send to the client.
    pub(crate) async fn start(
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
            until: Revision(from.0 - 1).min(latest),
            progress_notify: request.progress_notify,
            has_sent: false,
        })
    }

    /// Reads the next batch of events, up to revision `last`.
    pub(crate) fn read(&mut self, reader: &Reader, last: Revision) -> ReadResult {
        let batch = match self.watching.watcher.read(reader, last) {
            Ok(batch) => batch,
            Err(compacted) => return ReadResult::Compacted(compacted.oldest),
        };
        let events = batch.changes.iter().map(|change| event(change, self.has_previous));
        self.buffered.extend(events);
        let allows_fragments = self.allows_fragments;
        let is_partial = batch.is_fragment;
        self.until = if is_partial { Revision(batch.until.0 - 1) } else { batch.until };
        let should_send = !self.buffered.is_empty() || allows_fragments && batch.ends_fragments;
        let is_deferred = is_partial && !allows_fragments;
        let events = (should_send && !is_deferred).then(|| std::mem::take(&mut self.buffered));
        ReadResult::Events { events, fragment: is_partial, more: batch.more }
    }
}

/// Returns the key range of a watch request. An empty key means the smallest possible key.
fn keys(request: &pb::WatchCreateRequest) -> KeyRange<'_> {
    let from = if request.key.is_empty() { &[0] } else { &request.key[..] };
    KeyRange { from, to: end(&request.range_end) }
}

/// Converts a store change to an etcd event.
pub(crate) fn event(change: &Change<'_>, has_previous: bool) -> Event {
    let key = Bytes::copy_from_slice(change.key());
    let row = |found| key_value(key.clone(), found);
    let prev_kv = if has_previous { change.before().map(row) } else { None };
    let (kind, kv) = match change.now() {
        Some(now) => (EventType::Put, row(now)),
        None => {
            let mod_revision = change.revision().0 as i64;
            (EventType::Delete, KeyValue { key: key.clone(), mod_revision, ..KeyValue::default() })
        }
    };
    Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}
