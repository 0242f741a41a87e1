//! Leader side of forwarding: handles the requests that a follower forwards (`forward`).
//!
//! Requests that arrive together are submitted as one batch, and the responses of a turn are sent
//! as one buffer.
//!
//! The client's identity determines a write's permissions and owns its session; the follower's own
//! identity cannot write. Its role is checked here, and its certificate and etcd user by the node.
//!
//! Pending writes and unread responses are charged to the follower. At its
//! limits, it gets `Busy` or its stream is not read. The stream is closed if the follower reads no
//! responses for [`TIMEOUT`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quinn::SendStream;
use serde::Deserialize;
use tokio::time::timeout;

use super::streams::Frames;
use crate::auth::{Access, Verb};
use crate::node::{Mailbox, Origin, Request, RequestBody, Response};
use crate::proto::client::{Manage, Refusal, Reply};
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::proto::lease::LeaseRequest;
use crate::proto::peer::{ForwardKind, ForwardedClient};
use crate::proto::{self, Malformed, STREAM_REPLIES_UNREAD};
use crate::quic::{FrameWriter, PushError};
use crate::raft::NodeId;
use crate::server::service::caller::Authentication;
use crate::server::{Account, Caller, Encoder, RequestBatch, Service};

/// Handles forwarded requests until the stream ends or `is_allowed` no longer authorizes the peer.
pub(crate) async fn receive(
    first: Frame,
    mut frames: Frames,
    send: SendStream,
    from: &str,
    service: &Service,
    is_allowed: impl Fn() -> bool,
) {
    let account = service.limits.accounts.of(&format!("forwarded by {from}"));
    let (writer, driver) = FrameWriter::metered(QUEUE_BYTES_MAX, Arc::clone(&account.replies));
    let mut writing = std::pin::pin!(driver.drive(send));
    let mut inbound = Inbound {
        service,
        from,
        account: &account,
        mailbox: Arc::default(),
        callers: HashMap::new(),
        requests: RequestBatch::default(),
        open: 0,
    };
    let mut batch = vec![first];
    let mut responses = Vec::new();
    inbound.submit(&mut batch);
    let mut is_read = true;
    let mut is_written = true;
    // Pending writes count against the follower's quota until done, even if the stream closes.
    while is_read || inbound.open > 0 {
        let has_capacity =
            writer.available_bytes(RESPONSE_BYTES_MAX) > 0 && !account.replies.is_full();
        let capacity = async {
            writer.wait_for_capacity(RESPONSE_BYTES_MAX).await;
            account.replies.wait_for_capacity().await;
        };
        tokio::select! {
            biased;
            () = inbound.mailbox.notifier().notified() => inbound.respond(&mut responses, &writer),
            read = frames.next_batch(&mut batch), if is_read && has_capacity => {
                is_read = read.is_ok_and(|is_open| is_open) && is_allowed();
                if is_read {
                    inbound.submit(&mut batch);
                }
            }
            _ = &mut writing, if is_written => (is_read, is_written) = (false, false),
            found = timeout(TIMEOUT, capacity), if is_read && !has_capacity => if found.is_err() {
                service.limits.accounts.count_unread_stream();
                writer.abort(STREAM_REPLIES_UNREAD);
            },
        }
    }
    writer.close();
    if is_written {
        // Ignore errors: the follower may have disconnected.
        let _ = writing.await;
    }
}

enum ClientRequest<'a> {
    /// An encoded command.
    Write(&'a [u8]),
    /// A lease query or keep-alive.
    Lease(LeaseRequest),
    /// A membership change or leadership transfer.
    Manage(Manage),
    /// A check that the client has not been revoked.
    Authorize,
}

/// The state of one incoming forwarding stream.
struct Inbound<'a> {
    service: &'a Service,
    /// The follower's name.
    from: &'a str,
    /// The account of the forwarding node.
    account: &'a Account,
    mailbox: Arc<Mailbox>,
    /// Cache of recent callers, keyed by their encoding in the frame.
    callers: HashMap<Vec<u8>, Caller>,
    requests: RequestBatch,
    /// Number of requests awaiting a response.
    open: usize,
}

impl Inbound<'_> {
    /// Submits the requests in these frames to the node.
    fn submit(&mut self, frames: &mut Vec<Frame>) {
        let capacity = self.account.request_capacity();
        self.open += frames.len();
        self.account.charge_requests(frames.len());
        for (index, frame) in frames.drain(..).enumerate() {
            let responder = self.mailbox.responder(frame.request_id);
            if index >= capacity {
                self.service.limits.accounts.count_busy();
                responder.refuse(Refusal::BUSY);
                continue;
            }
            if frame.kind.is_obsolete_forward() {
                responder.refuse(Refusal::BUSY);
                continue;
            }
            match self.decode(&frame) {
                Ok((client, ClientRequest::Write(command))) => {
                    let command = frame.body.slice_ref(command);
                    let caller = &self.callers[client];
                    self.requests.add_write(caller, responder, command, Encoder::Node, false);
                }
                Ok((client, ClientRequest::Lease(request))) => {
                    self.requests.add_lease(&self.callers[client], responder, request);
                }
                Ok((client, ClientRequest::Manage(manage))) => {
                    let caller = &self.callers[client];
                    let body = RequestBody::Manage { manage, client: Some(caller.client()) };
                    let accesses = [Access::all(Verb::Manage)];
                    self.requests.add(caller, &accesses, Request { responder, body });
                }
                Ok((client, ClientRequest::Authorize)) => {
                    let caller = &self.callers[client];
                    let body = RequestBody::Authorize(caller.client());
                    self.requests.add(caller, &[], Request { responder, body });
                }
                Err(reason) => {
                    let from = self.from;
                    let text = format!("{from} forwarded an invalid request: {reason}");
                    let refusals = &self.service.limits.gates.peer.refusals;
                    refusals.warn(&format!("{from}: forward"), text);
                    responder.refuse(Refusal::Invalid { reason });
                }
            }
        }
        self.service.submit(&mut self.requests);
    }

    /// Decodes a frame into the encoded client and its request, and adds the client to `callers`.
    fn decode<'a>(&mut self, frame: &'a Frame) -> Result<(&'a [u8], ClientRequest<'a>), String> {
        let malformed = |error: Malformed| error.to_string();
        if frame.kind != FrameKind::ForwardRequest {
            return Err(format!("unexpected frame kind {:?}", frame.kind));
        }
        let (kind, body) = take(&frame.body).map_err(malformed)?;
        let (ForwardedClient { uri, issued_ms, login }, rest) = take(body).map_err(malformed)?;
        let how = Authentication { issued_ms, login, origin: Origin::Forwarded, confined_at: None };
        let request = match kind {
            ForwardKind::Write => ClientRequest::Write(rest),
            ForwardKind::Lease => {
                ClientRequest::Lease(proto::decode(rest, "lease request").map_err(malformed)?)
            }
            ForwardKind::Manage => {
                ClientRequest::Manage(proto::decode(rest, "membership change").map_err(malformed)?)
            }
            ForwardKind::Authorize => ClientRequest::Authorize,
        };
        let client = &body[..body.len() - rest.len()];
        if !self.callers.contains_key(client) {
            let caller = self.service.remote_caller(uri, how).ok_or("invalid identity")?;
            if caller.identity.is_node() {
                return Err("a node may forward client requests only, not its own".to_owned());
            }
            if client.len() > CLIENT_BYTES_MAX {
                return Err("the client's identity is too long".to_owned());
            }
            if self.callers.len() >= CALLERS_MAX {
                self.callers.clear();
            }
            self.callers.insert(client.to_owned(), caller);
        }
        Ok((client, request))
    }

    /// Sends the node's responses back to the follower.
    fn respond(&mut self, responses: &mut Vec<(u64, Response)>, writer: &FrameWriter) {
        self.mailbox.take(responses);
        let pushed = writer.push(|buffer| {
            for (number, response) in &*responses {
                let reply = match response {
                    Response::Applied(outcome) => Reply::Outcome(*outcome),
                    Response::Refused(refusal) => Reply::Refused(refusal.clone()),
                    Response::Lease(reply) => Reply::Lease(reply.clone()),
                    Response::Managed(NodeId(id)) => Reply::Managed { id: *id },
                    other => unreachable!("unexpected response to a forwarded request: {other:?}"),
                };
                encode_frame(buffer, FrameKind::Reply, *number, |body| {
                    proto::encode(&reply, body);
                });
            }
        });
        if pushed == Err(PushError::Full) {
            writer.abort(STREAM_REPLIES_UNREAD);
        }
        self.open -= responses.len();
        self.account.release_requests(responses.len());
        responses.clear();
    }
}

/// Decodes a value from the start of `bytes`, and returns the rest.
fn take<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Malformed> {
    postcard::take_from_bytes(bytes).map_err(|_| Malformed("forwarded request"))
}

/// Unsent response bytes above which the stream is no longer read.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Hard limit on unsent response bytes, including for requests already read. Closes the stream.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// How long a follower may go without reading pending responses.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of cached callers per stream.
const CALLERS_MAX: usize = 1024;
/// Maximum size of a client's identity and etcd user, which bounds the cache of callers.
const CLIENT_BYTES_MAX: usize = 16 << 10;
