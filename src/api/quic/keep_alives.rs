//! Serves the keep-alives that arrive in QUIC datagrams (RFC 9221).
//!
//! Datagrams need no stream, no flow-control credit and no memory for unread replies, and QUIC
//! sends them before any stream data. No other request or reply can therefore delay a keep-alive. A
//! datagram can be lost, so the client repeats it until it has the reply.
//!
//! # Invariants
//!
//! - A keep-alive that is repeated while it is pending adds no work.
//! - The first [`RESERVED_REQUESTS`] pending keep-alives of a connection are exempt from the limits
//!   on pending requests. Like all requests, each is charged until the node has responded.

use std::collections::BTreeSet;
use std::sync::Arc;

use quinn::Connection;

use super::gets::reply;
use super::load;
use super::streams::code_label;
use crate::auth::accesses;
use crate::metrics::{Op, RequestResult};
use crate::node::{Mailbox, Response};
use crate::proto;
use crate::proto::client::{Refusal, Reply};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::lease::LeaseRequest;
use crate::proto::limits::PENDING_KEEP_ALIVES_MAX;
use crate::proto::usage::Load;
use crate::quic;
use crate::server::{Caller, RequestBatch, Service, invalid};

/// Serves a connection until it is closed. `on_malformed` must close it.
pub(super) async fn serve(
    connection: &Connection,
    service: &Service,
    caller: &Caller,
    on_malformed: impl Fn(quic::Error),
) {
    let mailbox = Arc::<Mailbox>::default();
    let mut server = Server { connection, service, caller, pending: BTreeSet::new() };
    let mut is_open = true;
    while is_open || !server.pending.is_empty() {
        tokio::select! {
            biased;
            () = mailbox.notifier().notified() => server.respond(&mailbox),
            datagram = connection.read_datagram(), if is_open => {
                match datagram.map(|datagram| Frame::from_datagram(&datagram)) {
                    Ok(Ok(frame)) => server.on_request(frame, &mailbox),
                    Ok(Err(malformed)) => on_malformed(malformed.into()),
                    Err(_) => is_open = false,
                }
            }
        }
    }
}

struct Server<'a> {
    connection: &'a Connection,
    service: &'a Service,
    caller: &'a Caller,
    /// The IDs of the requests that the node has not responded to.
    pending: BTreeSet<u64>,
}

impl Server<'_> {
    fn on_request(&mut self, frame: Frame, mailbox: &Arc<Mailbox>) {
        let request_id = frame.request_id;
        if self.pending.contains(&request_id) {
            return;
        }
        let frames = [frame];
        load::count_requests(&frames, &self.caller.load, &self.service.monitoring.prefixes);
        let request = match self.admit(&frames[0]) {
            Ok(request) => request,
            Err(refusal) => return self.reply(request_id, &Reply::Refused(refusal)),
        };

        self.pending.insert(request_id);
        self.caller.account.charge_requests(1);
        let mut batch = RequestBatch::default();
        batch.add_lease(self.caller, mailbox.responder(request_id), request);
        self.service.submit(&mut batch);
    }

    fn admit(&self, frame: &Frame) -> Result<LeaseRequest, Refusal> {
        let request = proto::decode(&frame.body, "lease request");
        let (FrameKind::Lease, Ok(request @ LeaseRequest::KeepAlive { .. })) =
            (frame.kind, request)
        else {
            return Err(invalid("a datagram must contain a keep-alive"));
        };
        self.caller.authorize(&[accesses::of_lease(&request)])?;

        let pending = self.pending.len();
        let has_capacity =
            pending < PENDING_KEEP_ALIVES_MAX && self.caller.account.request_capacity() > 0;
        if pending >= RESERVED_REQUESTS && !has_capacity {
            self.service.limits.accounts.count_busy();
            return Err(Refusal::BUSY);
        }
        Ok(request)
    }

    /// Sends the node's responses.
    fn respond(&mut self, mailbox: &Mailbox) {
        let mut mail = Vec::new();
        mailbox.take(&mut mail);
        self.caller.account.release_requests(mail.len());
        for (request_id, response) in mail {
            self.pending.remove(&request_id);
            let message = match response {
                Response::Applied(outcome) => Reply::Outcome(outcome),
                Response::Refused(refusal) => {
                    // This node has authorized the request.
                    if let Refusal::Denied { role } = &refusal {
                        self.caller.record_leader_denial(role);
                    }
                    Reply::Refused(refusal)
                }
                _ => Reply::Refused(Refusal::Unknown),
            };
            self.reply(request_id, &message);
        }
    }

    fn reply(&self, request_id: u64, message: &Reply<'_>) {
        let result = match message {
            Reply::Refused(refusal) => code_label(refusal),
            _ => RequestResult::Ok,
        };
        self.service.metrics.requests.count(Op::Write, result, 1);

        let mut datagram = Vec::new();
        reply(&mut datagram, request_id, message);
        self.caller.load.add(Load::response(datagram.len()));
        // Ignore the error: the client has disconnected, or does not accept datagrams.
        let _ = self.connection.send_datagram(datagram.into());
    }
}

const RESERVED_REQUESTS: usize = 16;
