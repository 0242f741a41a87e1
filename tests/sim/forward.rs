//! Forwarding of writes to the leader. The stream between two nodes is reliable until it breaks.
//! When the leader changes, all outstanding writes get the response `Unknown`, as in the real
//! server's forwarder.

use std::sync::Arc;

use quicraft::node::{ClientIdentity, Forward, Forwarded, Origin, RequestBody, Response};
use quicraft::raft::NodeId;

use crate::clients::identity;
use crate::event::Event;
use crate::host::Process;
use crate::world::World;

impl World {
    /// Randomly allows a request to be forwarded to the leader by whichever node receives it.
    pub(crate) fn anywhere(&mut self, client: usize, body: RequestBody) -> RequestBody {
        match body {
            RequestBody::Write { client, command } if self.rng.permille(400) => {
                RequestBody::WriteAnywhere { client, command }
            }
            RequestBody::Lease { request, .. } if self.rng.permille(400) => {
                RequestBody::Lease { request, client: Some(identity(client)) }
            }
            body => body,
        }
    }

    /// Sends a node's forwarded requests to the leader.
    pub(crate) fn forward(&mut self, from: usize, forwards: Vec<Forward>) {
        for Forward { to, responder, client, what, .. } in forwards {
            self.coverage.count("forward: write forwarded");
            self.next_request += 1;
            let number = self.next_request;
            let to_node = to.0 as usize - 1;
            if let Some(process) = &mut self.hosts[from].process {
                process.forwarded.insert(number, (to, responder));
            }
            let client =
                Arc::new(ClientIdentity { origin: Origin::Forwarded, ..(*client).clone() });
            let body = match what {
                Forwarded::Write(command) => RequestBody::Write { client, command },
                Forwarded::Lease(request) => RequestBody::Lease { request, client: Some(client) },
                Forwarded::Manage(manage) => RequestBody::Manage { manage, client: Some(client) },
                Forwarded::Authorize => RequestBody::Authorize(client),
            };
            if let Some(at) = self.arrival(from, to_node) {
                self.schedule_at(at, Event::Forwarded { from, to: to_node, number, body });
            }
        }
    }

    /// Delivers a forwarded request to its target node.
    pub(crate) fn take_forwarded(
        &mut self,
        (from, to): (usize, usize),
        number: u64,
        body: RequestBody,
    ) {
        if let Some(process) = &mut self.hosts[to].process {
            process.submit(FORWARDED + from as u64, number, body);
            self.wake(to, 10);
        }
    }

    /// Sends the leader's response back to the forwarding node.
    pub(crate) fn respond_forwarded(
        &mut self,
        at: usize,
        stream: u64,
        number: u64,
        response: Response,
    ) {
        let node = (stream - FORWARDED) as usize;
        if let Some(at) = self.arrival(at, node) {
            self.schedule_at(at, Event::ForwardResponse { node, number, response });
        }
    }

    /// Relays the leader's response to the client, unless the request was abandoned.
    pub(crate) fn relay_response(&mut self, node: usize, number: u64, response: Response) {
        let Some(process) = &mut self.hosts[node].process else { return };
        if let Some((_, responder)) = process.forwarded.remove(&number) {
            self.coverage.count("forward: response relayed");
            responder.respond(response);
            // Already checked in the leader's turn, against the membership at that time.
            for (to, response) in process.take_responses() {
                self.respond(node, to, response);
            }
        }
    }

    /// The arrival time of a message on a forwarding stream. `None` if it is lost.
    fn arrival(&mut self, from: usize, to: usize) -> Option<u64> {
        let link = (from, to);
        let times = self.network.arrivals(link, self.now, &mut self.rng, &mut self.coverage);
        times.first().copied()
    }
}

impl Process {
    /// Abandons the writes forwarded to a former leader, whose outcome is now unknown.
    pub(crate) fn abandon_forwarded(&mut self) {
        let leader: Option<NodeId> = self.node.leader();
        self.forwarded.retain(|_, (to, _)| Some(*to) == leader);
    }
}

/// The base stream ID for forwarded requests. The forwarding node's index is added to it.
pub(crate) const FORWARDED: u64 = 1 << 40;
