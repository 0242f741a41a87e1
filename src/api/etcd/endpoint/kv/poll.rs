//! The long poll of `/kv`: waits for the first change after a revision.
//!
//! A response covers whole revisions. For a key, it is the state after the first change. For a
//! prefix, it lists the changes of one or more revisions, and a large revision is streamed.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Response, StatusCode};
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;
use serde::Serialize;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use tonic::body::Body;

use super::request::{Poll, Target};
use super::response::{self, Error, Result, json_row, push_json};
use crate::api::etcd::call::Call;
use crate::api::etcd::errors;
use crate::api::etcd::large_responses::wait_for_space;
use crate::auth::{Access, Verb};
use crate::batch_size::WATCH_BATCH_BYTES;
use crate::node::ReadView;
use crate::proto::client::{ChangeKinds, Watch};
use crate::proto::command::Revision;
use crate::proto::json::{JsonBytes, JsonRow};
use crate::server::{ActiveWatch, WatchOutage};
use crate::store::Change;
use crate::watch::{ChangeBatch, Notifier};

pub(super) async fn run(mut call: Call, poll: Poll) -> Result<Response<Body>> {
    let deadline = Instant::now() + poll.wait;
    let keys = poll.target.range();
    call.count_request(keys.from, false, &());
    // A later revision belongs to another cluster, and a wait for it would miss changes.
    if poll.after > call.read_view(&[Access::range(Verb::Read, keys)], false).await?.at.0 {
        return Err(errors::FUTURE_REVISION.into());
    }
    let notifier = Arc::<Notifier>::default();
    let watch =
        Watch { keys, from: Some(poll.after + 1), previous: false, kinds: ChangeKinds::All };
    let watching = call.service().watch(&call.caller, &watch, Arc::clone(&notifier), 0).await;
    let watching = watching.map_err(errors::of_read)?;
    call.is_stream = true;

    let mut reader = ChangeReader { call, watching, is_first: true };
    let mut has_timed_out = false;
    loop {
        let step = reader.step(&poll.target, has_timed_out).await?;
        match step {
            Step::Response(response) => return Ok(response),
            Step::Changes { start, until, is_complete } => {
                return Ok(reader.into_response(start, until, is_complete));
            }
            Step::More => yield_now().await,
            Step::Idle => tokio::select! {
                _ = notifier.notified() => {}
                () = sleep_until(deadline) => has_timed_out = true,
                _ = reader.call.budget.closing.wait() => has_timed_out = true,
            },
        }
    }
}

enum Step {
    Response(Response<Body>),
    /// The start of the list of a prefix's changes.
    Changes {
        start: Vec<u8>,
        until: Revision,
        is_complete: bool,
    },
    /// No change was found, and the history has more revisions to search.
    More,
    Idle,
}

struct ChangeReader {
    call: Call,
    watching: ActiveWatch,
    /// Whether the list has no change yet.
    is_first: bool,
}

/// A change as `watch -o json` prints it, without its author and time.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum JsonChange<'a> {
    Put(JsonRow<'a>),
    Del { key: JsonBytes<'a>, revision: u64 },
}

impl ChangeReader {
    async fn step(&mut self, target: &Target, has_timed_out: bool) -> Result<Step> {
        let view = self.authorized_view().await?;
        let batch = self.read(&view, view.at)?;
        let first = batch.changes.first();
        if first.is_none() && batch.more {
            return Ok(Step::More);
        }
        if first.is_none() {
            // The client should repeat the request at another member.
            match self.call.service().watch_outage() {
                Some(WatchOutage::NoLeader) => return Err(errors::NO_LEADER.into()),
                Some(_) => return Err(errors::TIMED_OUT.into()),
                None if !has_timed_out => return Ok(Step::Idle),
                None => {}
            }
        }

        let until = batch.until;
        Ok(match (target, first) {
            (Target::Key(key), Some(change)) => Step::Response(response::of_value(
                &self.call,
                key,
                change.value(),
                change.revision(),
            )?),
            (Target::Key(_), None) => {
                Step::Response(response::at(until, StatusCode::NOT_MODIFIED, Body::empty()))
            }
            (Target::Prefix { .. }, _) => {
                let mut start = format!("{{\"revision\":{},\"changes\":[", until.0).into_bytes();
                self.push_changes(&mut start, &batch.changes)?;
                Step::Changes { start, until, is_complete: !batch.is_fragment }
            }
        })
    }

    /// The latest state, if the client may still read the keys in it.
    async fn authorized_view(&mut self) -> Result<ReadView> {
        wait_for_space(&self.call, WATCH_BATCH_BYTES.get(), false).await?;
        let view = self.call.service().published_view().ok_or(errors::STOPPED)?;
        self.call.refresh_auth_at(&view.metadata)?;
        self.watching.authorize(&self.call.caller, &view).map_err(errors::of_read)?;
        Ok(view)
    }

    fn read<'a>(&mut self, view: &'a ReadView, last: Revision) -> Result<ChangeBatch<'a>> {
        self.watching.watcher.read(&view.reader, last).map_err(|it| Error::compacted(it.oldest))
    }

    fn push_changes(&mut self, body: &mut Vec<u8>, changes: &[Change<'_>]) -> Result<()> {
        for change in changes {
            if !std::mem::take(&mut self.is_first) {
                body.push(b',');
            }
            let key = change.key();
            match change.value() {
                Some(now) => {
                    push_json(body, &JsonChange::Put(json_row(key, &now, &now.value.read()?)));
                }
                None => {
                    let revision = change.revision().0;
                    push_json(body, &JsonChange::Del { key: JsonBytes(key), revision });
                }
            }
        }
        Ok(())
    }

    /// Sends the list that `start` begins. If the rest of revision `until` cannot be read, the
    /// response is aborted.
    fn into_response(self, start: Vec<u8>, until: Revision, is_complete: bool) -> Response<Body> {
        let first = self.finish_part(start, is_complete);
        if is_complete {
            return response::at(until, StatusCode::OK, Body::new(Full::new(first)));
        }
        let rest = stream::try_unfold(Some(self), move |reader| async move {
            let Some(mut reader) = reader else { return Ok(None) };
            let (part, is_last) = reader.next_part(until).await.map_err(Error::into_status)?;
            Ok::<_, Status>(Some((part, (!is_last).then_some(reader))))
        });
        let frames = stream::iter([Ok(first)]).chain(rest).map_ok(Frame::data);
        response::at(until, StatusCode::OK, Body::new(StreamBody::new(frames)))
    }

    /// The next changes of revision `until`, and whether they are its last.
    async fn next_part(&mut self, until: Revision) -> Result<(Bytes, bool)> {
        let mut part = Vec::new();
        loop {
            yield_now().await;
            let view = self.authorized_view().await?;
            let batch = self.read(&view, until)?;
            self.push_changes(&mut part, &batch.changes)?;
            if !part.is_empty() || !batch.is_fragment {
                return Ok((self.finish_part(part, !batch.is_fragment), !batch.is_fragment));
            }
        }
    }

    fn finish_part(&self, mut part: Vec<u8>, is_last: bool) -> Bytes {
        if is_last {
            part.extend_from_slice(b"]}\n");
        }
        response::counted(&self.call, self.watching.watcher.first_key(), part)
    }
}
