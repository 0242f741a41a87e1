//! Follower side of forwarding: sends client writes, lease requests and membership changes to the
//! leader, which authorizes them (`forwarded`).
//!
//! Each [`Class`] of requests has one stream, on which the requests of a turn are sent as one
//! buffer. Responses return on the same stream, and are matched to their clients by request ID.
//! They are delivered at the end of the next turn, which applies the commit notice that accompanied
//! them, so that a client that reads its write from this node needs no ReadIndex round.
//!
//! # Invariants
//!
//! - Each write gets exactly one response. A write that could not be sent is rejected.
//! - If the stream breaks or the leader changes, pending writes get `Unknown`. Only the client's
//!   session can determine whether they were applied.
//! - Pending writes and queued bytes are bounded. Above the limits, clients get `Busy`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quinn::{Connection, RecvStream};
use serde::Serialize;

use super::links::Links;
use crate::lock::Mutex;
use crate::node::run::Notifier;
use crate::node::{Forward, Forwarded, Responder, Response};
use crate::proto::client::{Refusal, Reply};
use crate::proto::frame::{Frame, FrameKind, HEADER_BYTES, encode_header};
use crate::proto::limits::{FRAME_OVERHEAD_BYTES_MAX, KEY_BYTES_MAX};
use crate::proto::peer::ForwardKind;
use crate::proto::{self, Malformed};
use crate::quic::{self, FrameReader, FrameWriter, IdMap, PushError, WriterDriver};
use crate::raft::NodeId;
use crate::task;

/// Forwards client requests to the current leader.
pub(crate) struct Forwarder {
    streams: BTreeMap<Class, ForwardStream>,
    /// Maximum bytes queued for sending, except for one larger write. Further writes get `Busy`.
    queue_bytes_max: usize,
    responses: Arc<Responses>,
}

/// The requests that share a stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Writes,
    /// Keep-alives, lease queries and authorization checks, which must not wait behind writes.
    Queries,
    Management,
}

impl Class {
    fn of(request: &Forwarded) -> Class {
        match request {
            Forwarded::Write(_) => Class::Writes,
            Forwarded::Lease(_) | Forwarded::Authorize => Class::Queries,
            Forwarded::Manage(_) => Class::Management,
        }
    }

    fn connection(self, links: &Links, leader: NodeId) -> Option<Connection> {
        match self {
            Class::Writes | Class::Queries => links.connection(leader),
            // The leader closes its own connection to a removed member before it responds.
            Class::Management => links.own_connection(leader),
        }
    }
}

/// The leader's responses that wait for the end of a turn.
struct Responses {
    arrived: Mutex<Vec<(Responder, Response)>>,
    /// Requests a turn.
    notifier: Notifier,
}

impl Responses {
    fn take(&self) -> Vec<(Responder, Response)> {
        std::mem::take(&mut *self.arrived.lock())
    }
}

impl Forwarder {
    pub(crate) fn new(queue_bytes_max: usize, notifier: Notifier) -> Forwarder {
        let responses = Arc::new(Responses { arrived: Mutex::default(), notifier });
        Forwarder { streams: BTreeMap::new(), queue_bytes_max, responses }
    }

    /// The responses that have arrived, for the caller to deliver.
    pub(crate) fn take_responses(&self) -> Vec<(Responder, Response)> {
        self.responses.take()
    }

    /// The number of writes and lease requests that the leader has yet to respond to.
    pub(crate) fn pending(&self) -> usize {
        let streams = self.streams.iter().filter(|(class, _)| **class != Class::Management);
        streams.map(|(_, stream)| stream.open.0.lock().len()).sum()
    }

    /// Drops the streams if their target is no longer the leader.
    pub(crate) fn follow(&mut self, leader: Option<NodeId>) {
        self.streams.retain(|_, stream| Some(stream.to) == leader);
    }

    /// Sends the leader the requests that the event loop has queued for forwarding.
    pub(crate) fn send(&mut self, links: &Links, forwards: &mut Vec<Forward>) {
        self.streams
            .retain(|class, stream| !stream.is_outdated(class.connection(links, stream.to)));
        for forward in forwards.drain(..) {
            match self.stream(links, Class::of(&forward.what), forward.to) {
                Some(stream) => stream.send(forward),
                None => forward.responder.refuse(Refusal::NotLeader { leader: None }),
            }
        }
    }

    /// The stream of a class to the leader `to`, which this opens if there is a connection.
    fn stream(&mut self, links: &Links, class: Class, to: NodeId) -> Option<&mut ForwardStream> {
        if self.streams.get(&class).is_none_or(|stream| stream.to != to) {
            self.streams.remove(&class);
            let connection = class.connection(links, to)?;
            let responses = Arc::clone(&self.responses);
            let stream = ForwardStream::open(to, connection, self.queue_bytes_max, responses);
            self.streams.insert(class, stream);
        }
        self.streams.get_mut(&class)
    }
}

/// The forwarding stream to one leader.
struct ForwardStream {
    to: NodeId,
    connection: Connection,
    writer: FrameWriter,
    /// The most recently assigned request ID.
    next: u64,
    /// Reusable buffer for the frame header and client identity that precede a command.
    head: Vec<u8>,
    open: Arc<Pending>,
}

/// Responders of the pending requests, keyed by request ID.
#[derive(Default)]
struct Pending(Mutex<IdMap<Responder>>);

impl ForwardStream {
    fn open(
        to: NodeId,
        connection: Connection,
        queue_bytes_max: usize,
        responses: Arc<Responses>,
    ) -> ForwardStream {
        let (writer, driver) = FrameWriter::new(queue_bytes_max);
        let open = Arc::<Pending>::default();
        task::spawn(run(connection.clone(), driver, Arc::clone(&open), responses));
        ForwardStream { to, connection, writer, next: 0, head: Vec::new(), open }
    }

    /// Whether the stream is closed, or must follow its link to another connection. Pending
    /// requests delay a move, except from an accepted connection, which may be dead but not closed.
    fn is_outdated(&self, link: Option<Connection>) -> bool {
        let has_moved = link.is_some_and(|it| it.stable_id() != self.connection.stable_id());
        self.writer.is_closed()
            || has_moved && (self.connection.side().is_server() || self.open.0.lock().is_empty())
    }

    fn send(&mut self, forward: Forward) {
        let Forward { responder, client, what, .. } = forward;
        let (kind, body) = match what {
            Forwarded::Write(command) => (ForwardKind::Write, command),
            Forwarded::Lease(it) => (ForwardKind::Lease, encoded(&it)),
            Forwarded::Manage(it) => (ForwardKind::Manage, encoded(&it)),
            Forwarded::Authorize => (ForwardKind::Authorize, Bytes::new()),
        };
        // Hold the lock while queuing the frame, so that an early response finds its responder.
        let mut open = self.open.0.lock();
        if open.len() >= PENDING_MAX {
            return responder.refuse(Refusal::BUSY);
        }
        self.next += 1;
        self.head.clear();
        self.head.resize(HEADER_BYTES, 0);
        // The tuple after the kind is encoded like a `ForwardedClient`, without a copy.
        let client = (&*client.uri, client.issued_ms, &client.login);
        proto::encode(&(kind, client), &mut self.head);
        let body_bytes = self.head.len() - HEADER_BYTES + body.len();
        let header = encode_header(FrameKind::ForwardRequest, self.next, body_bytes);
        self.head[..HEADER_BYTES].copy_from_slice(&header);
        match self.writer.push_shared(&self.head, body) {
            Ok(()) => drop(open.insert(self.next, responder)),
            Err(PushError::Full) => responder.refuse(Refusal::BUSY),
            Err(PushError::Closed) => responder.refuse(Refusal::NotLeader { leader: None }),
        }
    }
}

impl Drop for ForwardStream {
    fn drop(&mut self) {
        self.writer.abort(0);
        self.open.abandon();
    }
}

impl Pending {
    /// Fails all pending requests with `Unknown` (outcome unknown) by dropping their responders.
    fn abandon(&self) {
        let abandoned = std::mem::take(&mut *self.0.lock());
        drop(abandoned);
    }

    /// Matches a batch of responses to their responders.
    fn resolve(&self, frames: &mut Vec<Frame>, responses: &Responses) -> Result<(), Malformed> {
        let mut open = self.0.lock();
        let mut arrived = responses.arrived.lock();
        for frame in frames.drain(..) {
            let response = decode(&frame)?;
            let responder = open.remove(&frame.request_id);
            arrived.push((responder.ok_or(Malformed("ID of a forwarded write"))?, response));
        }
        Ok(())
    }
}

/// Sends requests and reads responses until the stream ends.
async fn run(
    connection: Connection,
    driver: WriterDriver,
    open: Arc<Pending>,
    responses: Arc<Responses>,
) {
    let result = exchange(connection, driver, &open, &responses).await;
    // The stream writer is gone, so no request can be added after the pending ones are failed.
    open.abandon();
    if let Err(error) = result {
        tracing::debug!("forwarding stream to the leader failed: {error}");
    }
}

async fn exchange(
    connection: Connection,
    driver: WriterDriver,
    open: &Pending,
    responses: &Responses,
) -> Result<(), quic::Error> {
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    let (send, receive) = connection.open_bi().await.map_err(lost)?;
    tokio::select! {
        sent = driver.drive(send) => sent,
        received = read(receive, open, responses) => received,
    }
}

async fn read(
    receive: RecvStream,
    open: &Pending,
    responses: &Responses,
) -> Result<(), quic::Error> {
    // A page of a lease's keys may end with the longest key.
    let mut reader = FrameReader::new(receive, FRAME_OVERHEAD_BYTES_MAX + KEY_BYTES_MAX);
    let mut frames = Vec::new();
    while reader.read_batch(&mut frames).await? {
        let resolved = open.resolve(&mut frames, responses);
        (responses.notifier)();
        resolved?;
    }
    Ok(())
}

fn encoded(request: &impl Serialize) -> Bytes {
    let mut body = Vec::new();
    proto::encode(request, &mut body);
    body.into()
}

fn decode(frame: &Frame) -> Result<Response, Malformed> {
    let what = "response to a forwarded write";
    match proto::decode(&frame.body, what)? {
        Reply::Outcome(outcome) if frame.kind == FrameKind::Reply => Ok(Response::Applied(outcome)),
        Reply::Refused(refusal) if frame.kind == FrameKind::Reply => Ok(Response::Refused(refusal)),
        Reply::Lease(reply) if frame.kind == FrameKind::Reply => Ok(Response::Lease(reply)),
        Reply::Managed { id } if frame.kind == FrameKind::Reply => {
            Ok(Response::Managed(NodeId(id)))
        }
        _ => Err(Malformed(what)),
    }
}

/// Maximum pending requests per stream, as in the inbox. Further ones get `Busy`.
const PENDING_MAX: usize = 65_536;

#[cfg(test)]
mod tests;
