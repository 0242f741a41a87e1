//! Delivery of requests and responses between clients and nodes.

use quicraft::node::{self, Request, RequestBody};

use crate::cell::Running;
use crate::clients::{Answer, Next};
use crate::event::Event;
use crate::forward::FORWARDED;
use crate::hostile::HOSTILE;
use crate::truth::Broken;
use crate::wan::PROBE;
use crate::world::World;

impl World {
    pub(crate) fn ask(&mut self, number: usize, request: u64) {
        let client = &mut self.clients[number];
        if request < client.first_request {
            return;
        }
        self.be_hostile(number);
        let client = &mut self.clients[number];
        if request > 0 && request == client.first_request && !client.is_idle() {
            // The previous attempt timed out.
            let next = client.time_out(self.cells.len(), self.is_calm, &mut self.rng);
            if matches!(next, Next::Rest) {
                let request = self.new_request(number);
                return self
                    .schedule(self.options.think_us, Event::Ask { client: number, request });
            }
        }
        if client.is_idle() {
            if self.is_calm && std::mem::replace(&mut client.has_asked_last, true) {
                return;
            }
            self.truth.moment += 1;
            if self.rng.coin() {
                client.born = self.truth.committed();
            }
        }
        let (keys, records) = (&self.keys, &mut self.records);
        let body = client.ask(self.truth.now(), number, keys, records, &mut self.rng);
        let (target, is_local) = (client.target, client.is_local(records));
        let body = self.anywhere(number, body);
        let request = self.new_request(number);
        if is_local {
            self.read_locally(target, (number as u64, request));
        } else if let Some(running) = &mut self.cells[target].running {
            running.ask(number as u64, request, body);
            let wait = self.rng.spread(self.options.net.delay_us);
            self.wake(target, wait);
        }
        let patience = self.rng.between(50_000, 800_000);
        self.schedule(patience, Event::Ask { client: number, request });
    }

    /// Serves a read from a node's local state, without contacting its peers.
    fn read_locally(&mut self, at: usize, to: (u64, u64)) {
        // A node bootstrapped with different members may have formed a separate cluster.
        let cell = &self.cells[at];
        if let Some(running) = cell.running.as_ref().filter(|_| !cell.is_odd) {
            self.coverage.count("response: local read");
            let ticket = running.node.read_view();
            self.answer(at, to, node::Response::ReadView(ticket));
        }
    }

    fn new_request(&mut self, client: usize) -> u64 {
        self.next_request += 1;
        self.clients[client].first_request = self.next_request;
        self.next_request
    }

    /// Routes a node's response to the sender of the request, identified by its stream ID.
    pub(crate) fn answer(
        &mut self,
        at: usize,
        (stream, request): (u64, u64),
        answer: node::Response,
    ) {
        match stream {
            u64::MAX | HOSTILE => return,
            PROBE => return self.probed = Some((self.now, answer)),
            FORWARDED.. => return self.answer_forwarded(at, stream, request, answer),
            _ => {}
        }
        if self.rng.permille(self.options.net.loss / 3) && !self.is_calm {
            self.coverage.count("response: lost in flight");
            return;
        }
        let client = stream as usize;
        let reader = self.cells[at].running.as_ref().map(|running| running.node.reader());
        let answer = self.clients[client].read(answer, &self.records, reader.as_ref());
        let wait = self.rng.spread(self.options.net.delay_us);
        self.schedule(wait, Event::Hear { client, request, answer });
    }

    pub(crate) fn hear(
        &mut self,
        number: usize,
        request: u64,
        answer: Answer,
    ) -> Result<(), Broken> {
        let client = &mut self.clients[number];
        if request < client.first_request {
            return Ok(());
        }
        self.truth.moment += 1;
        let (records, nodes) = (&mut self.records, self.cells.len());
        let next = client.hear(
            self.truth.now(),
            answer,
            records,
            nodes,
            &mut self.rng,
            &mut self.coverage,
        )?;
        if let Some((lease, until_us)) = client.promise.take() {
            self.truth.lifetimes.promise(lease, until_us)?;
        }
        let wait = match next {
            Next::Rest => self.rng.spread(self.options.think_us),
            Next::Again => self.rng.spread(20_000),
        };
        let request = self.new_request(number);
        // Use a fresh request ID, so that the next event is not mistaken for a timeout.
        self.clients[number].first_request = request + 1;
        self.next_request += 1;
        self.schedule(wait, Event::Ask { client: number, request: request + 1 });
        Ok(())
    }
}

impl Running {
    /// Queues a request for the node's next turn.
    pub(crate) fn ask(&mut self, stream: u64, request: u64, body: RequestBody) {
        let asker = self.mailboxes.entry(stream).or_default().responder(request);
        self.input.requests.push(Request { responder: asker, body });
    }

    /// Takes the responses of a turn, each with its stream ID and request ID.
    pub(crate) fn answers(&mut self) -> Vec<((u64, u64), node::Response)> {
        self.give_up_forwarded();
        let mut answers = Vec::new();
        for (&stream, mailbox) in &self.mailboxes {
            let mut mail = Vec::new();
            mailbox.take(&mut mail);
            answers.extend(mail.into_iter().map(|(request, answer)| ((stream, request), answer)));
        }
        answers
    }
}
