//! Authorizes requests and batches them for the node's next turn.
//!
//! A request is added to a batch only if its caller has the required permissions.

use bytes::Bytes;

use super::caller::Caller;
use crate::auth::{Access, Verb, accesses};
use crate::node::{Request, RequestBody, Responder};
use crate::proto::client::Refusal;
use crate::proto::command::Command;
use crate::proto::lease::LeaseRequest;

/// A batch of requests that are submitted to the node together.
#[derive(Default)]
pub struct Requests {
    pub(super) requests: Vec<Request>,
    pub(super) bytes: usize,
}

impl Requests {
    /// Adds a request if the caller is authorized for these accesses, and rejects it otherwise.
    pub fn add(&mut self, caller: &Caller, accesses: &[Access<'_>], request: Request) {
        self.add_authorized(caller.authorize(accesses), request, 0);
    }

    /// Adds a client-encoded command. If `anywhere` is set, a follower forwards it to the leader.
    pub fn add_write(
        &mut self,
        caller: &Caller,
        responder: Responder,
        command: Bytes,
        anywhere: bool,
    ) {
        let authorized = authorize_command(caller, &command);
        let owner = caller.owner();
        let bytes = command.len();
        let body = if anywhere {
            RequestBody::WriteAnywhere { owner, command, client: caller.uri() }
        } else {
            RequestBody::Write { owner, command }
        };
        self.add_authorized(authorized, Request { responder, body }, bytes);
    }

    /// Adds a lease request, which is always handled by the leader. `forwarded` is set if the
    /// request came from another node.
    pub fn add_lease(
        &mut self,
        caller: &Caller,
        responder: Responder,
        request: LeaseRequest,
        forwarded: bool,
    ) {
        let access = accesses::of_lease(&request);
        let client = (!forwarded).then(|| caller.uri());
        self.add(
            caller,
            &[access],
            Request { responder, body: RequestBody::Lease { request, client } },
        );
    }

    fn add_authorized(&mut self, authorized: Result<(), Refusal>, request: Request, bytes: usize) {
        match authorized {
            Ok(()) => {
                self.bytes += bytes + REQUEST_OVERHEAD_BYTES;
                self.requests.push(request);
            }
            Err(refusal) => request.responder.refuse(refusal),
        }
    }
}

/// Checks that the caller is authorized to run this command.
fn authorize_command(caller: &Caller, command: &[u8]) -> Result<(), Refusal> {
    let decoded: Command<'_> = crate::proto::decode(command, "command")
        .map_err(|error| Refusal::Invalid { reason: error.to_string() })?;
    match decoded {
        // Fast path for single-key writes, which avoids allocating a list of accesses.
        Command::Write { ref op, .. } if let Some(key) = op.key() => {
            caller.authorize(&[Access::key(Verb::Write, key)])
        }
        _ => caller.authorize(&accesses::of_command(&decoded)),
    }
}

/// Memory used by a queued request in addition to its payload.
const REQUEST_OVERHEAD_BYTES: usize = 128;
