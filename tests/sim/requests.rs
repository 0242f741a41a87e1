//! Delivery of requests and responses between clients and nodes.

use quicraft::node::{self, Request, RequestBody};

use crate::clients::{Next, Reply};
use crate::event::Event;
use crate::forward::FORWARDED;
use crate::host::Process;
use crate::hostile::HOSTILE;
use crate::oracle::Violation;
use crate::wan::PROBE;
use crate::world::World;

impl World {
    pub(crate) fn client_send(&mut self, number: usize, request: u64) {
        let client = &mut self.clients[number];
        if request < client.first_request {
            return;
        }
        self.maybe_send_hostile(number);
        self.maybe_exercise_revocation();
        let client = &mut self.clients[number];
        if request > 0 && request == client.first_request && !client.is_idle() {
            // The previous attempt timed out.
            let next = client.time_out(self.hosts.len(), self.is_healed, &mut self.rng);
            if matches!(next, Next::Pause) {
                let request = self.new_request(number);
                return self.schedule(
                    self.options.think_us,
                    Event::ClientSend { client: number, request },
                );
            }
        }
        if client.is_idle() {
            if self.is_healed && std::mem::replace(&mut client.has_sent_last, true) {
                return;
            }
            self.oracle.moment += 1;
            if self.rng.coin() {
                client.born = self.oracle.committed();
            }
        }
        let keys = &self.keys;
        let records = &mut self.records;
        let mut body = client.next_request(self.oracle.now(), number, keys, records, &mut self.rng);
        let target = client.target;
        let is_local = client.is_local(records);
        self.maybe_add_dictionary(target);
        self.compress(target, &mut body);
        let body = self.anywhere(number, body);
        let request = self.new_request(number);
        if is_local {
            self.read_locally(target, (number as u64, request));
        } else if let Some(process) = &mut self.hosts[target].process {
            process.submit(number as u64, request, body);
            let wait = self.rng.spread(self.options.net.delay_us);
            self.wake(target, wait);
        }
        let timeout = self.rng.between(50_000, 800_000);
        self.schedule(timeout, Event::ClientSend { client: number, request });
    }

    /// Serves a read from a node's local state, without contacting its peers.
    fn read_locally(&mut self, at: usize, to: (u64, u64)) {
        // A node bootstrapped with different members may have formed a separate cluster.
        let host = &self.hosts[at];
        if let Some(process) = host.process.as_ref().filter(|_| !host.is_misconfigured) {
            self.coverage.count("response: local read");
            let view = process.node.read_view();
            self.respond(at, to, node::Response::ReadView(view));
        }
    }

    /// Ends the pause of every client that has no request in flight.
    pub(crate) fn wake_idle_clients(&mut self) {
        for client in 0..self.clients.len() {
            if self.clients[client].is_idle() {
                let request = self.new_request(client);
                self.schedule(1000, Event::ClientSend { client, request });
            }
        }
    }

    fn new_request(&mut self, client: usize) -> u64 {
        self.next_request += 1;
        self.clients[client].first_request = self.next_request;
        self.next_request
    }

    /// Routes a node's response to the sender of the request, identified by its stream ID.
    pub(crate) fn respond(
        &mut self,
        at: usize,
        (stream, request): (u64, u64),
        response: node::Response,
    ) {
        match stream {
            u64::MAX | HOSTILE => return,
            PROBE => return self.probed = Some((self.now, response)),
            FORWARDED.. => return self.respond_forwarded(at, stream, request, response),
            _ => {}
        }
        if self.rng.permille(self.options.net.loss / 3) && !self.is_healed {
            self.coverage.count("response: lost in flight");
            return;
        }
        let client = stream as usize;
        let reader = self.hosts[at].process.as_ref().map(|process| process.node.reader());
        let view = if let node::Response::ReadView(view) = &response { Some(view) } else { None };
        let mut readers = reader.iter().chain(view.map(|view| &view.reader));
        if readers.any(|reader| self.hosts[at].lacks_values(reader)) {
            return;
        }
        let response = self.clients[client].read(response, &self.records, reader.as_ref());
        let wait = self.rng.spread(self.options.net.delay_us);
        self.schedule(wait, Event::ClientReceive { client, request, response });
    }

    pub(crate) fn on_reply(
        &mut self,
        number: usize,
        request: u64,
        response: Reply,
    ) -> Result<(), Violation> {
        let client = &mut self.clients[number];
        if request < client.first_request {
            return Ok(());
        }
        self.oracle.moment += 1;
        let records = &mut self.records;
        let nodes = self.hosts.len();
        let next = client.on_reply(
            self.oracle.now(),
            response,
            records,
            nodes,
            &mut self.rng,
            &mut self.coverage,
        )?;
        if let Some((lease, until_us)) = client.promise.take() {
            self.oracle.lifetimes.promise(lease, until_us)?;
        }
        let wait = match next {
            Next::Pause => self.rng.spread(self.options.think_us),
            Next::Retry => self.rng.spread(20_000),
        };
        let request = self.new_request(number);
        // Use a fresh request ID, so that the next event is not mistaken for a timeout.
        self.clients[number].first_request = request + 1;
        self.next_request += 1;
        self.schedule(wait, Event::ClientSend { client: number, request: request + 1 });
        Ok(())
    }
}

impl Process {
    /// Queues a request for the node's next turn.
    pub(crate) fn submit(&mut self, stream: u64, request: u64, body: RequestBody) {
        let responder = self.mailboxes.entry(stream).or_default().responder(request);
        self.input.requests.push(Request { responder, body });
    }

    /// Takes the responses of a turn, each with its stream ID and request ID.
    pub(crate) fn take_responses(&mut self) -> Vec<((u64, u64), node::Response)> {
        self.abandon_forwarded();
        let mut responses = Vec::new();
        for (&stream, mailbox) in &self.mailboxes {
            let mut mail = Vec::new();
            mailbox.take(&mut mail);
            responses
                .extend(mail.into_iter().map(|(request, response)| ((stream, request), response)));
        }
        responses
    }
}
