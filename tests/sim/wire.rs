//! Delivers messages between nodes, using the real encoding and connection admission checks.

use std::sync::Arc;

use bytes::Bytes;
use quicraft::node::{self, Admission, PeerRejection};
use quicraft::proto;
use quicraft::proto::command::Level;
use quicraft::proto::greeting::{TailWith, VERSIONS};
use quicraft::proto::peer::{LeasePromise, PeerHello};
use quicraft::raft::{Body, Message, NodeId};
use quicraft::wal::Batch;

use crate::cell::{Running, founding};
use crate::event::{Event, message_name};
use crate::truth::Broken;
use crate::world::World;

impl World {
    pub(crate) fn send(&mut self, message: &Message, batches: &[Batch]) {
        let (from, to) = (message.from.0 as usize - 1, message.to.0 as usize - 1);
        if to >= self.cells.len() {
            // The recipient was added to the cluster but has not started yet.
            return;
        }
        let (now, rng) = (self.now, &mut self.rng);
        let arrivals = self.network.arrivals((from, to), now, rng, &mut self.coverage);
        if arrivals.is_empty() {
            return;
        }
        // Use the real wire encoding, as separate processes would.
        let mut bytes = Vec::new();
        proto::peer::encode_message(message, &mut bytes);
        for batch in batches {
            bytes.extend_from_slice(&batch.bytes());
        }
        self.note(u64::from(crc32fast::hash(&bytes)));
        let (bytes, hello) = (Bytes::from(bytes), self.hello(message));
        let directory = self.cells[to].directory;
        for at in arrivals {
            let (hello, bytes) = (Arc::clone(&hello), bytes.clone());
            self.schedule_at(at, Event::Deliver { to, directory, hello, bytes });
        }
    }

    /// The handshake message of the connection on which `message` is sent.
    fn hello(&self, message: &Message) -> Arc<PeerHello> {
        let cell = &self.cells[place(message.from)];
        let is_odd = self.cells[place(message.to)].is_odd;
        // An older version sends no lease promise.
        let is_old = self.options.is_rolling && cell.levels.highest == Level::FIRST;
        let promise_ms = cell.running.as_ref().filter(|_| !is_old);
        let promise_ms = promise_ms.map_or(0, |running| running.node.core().promise_ms());
        Arc::new(PeerHello {
            versions: VERSIONS,
            tail: TailWith(LeasePromise::of(promise_ms)),
            from: message.from,
            data: message.data,
            to: message.to,
            to_data: None,
            // To save time, send the initial members only if either side is misconfigured.
            bootstrap: cell
                .other_founding
                .clone()
                .or_else(|| is_odd.then(|| founding(&self.options))),
            peer_address: String::new(),
            client_address: String::new(),
            level: cell.levels.highest,
        })
    }

    /// Delivers a message, unless the receiver's data directory was recreated since it was sent,
    /// which breaks all connections.
    pub(crate) fn deliver(
        &mut self,
        (to, directory): (usize, u64),
        hello: &PeerHello,
        bytes: &Bytes,
    ) -> Result<(), Broken> {
        if self.cells[to].directory != directory {
            return Ok(());
        }
        let Some(running) = &mut self.cells[to].running else { return Ok(()) };
        let decoded = node::decode_message(bytes).map_err(|error| error.to_string())?;
        let name = running.node.name_of(hello.from);
        match running.admission().authorize(hello, &name) {
            Ok(_) => {
                let (message, batch) = decoded;
                let is_answer =
                    matches!(message.body, Body::HeartbeatReply { .. } | Body::Appended { .. });
                if is_answer && message.term == running.node.term() {
                    running.places.answered_us.insert(hello.from, self.now);
                }
                let message = message.with_promise(hello.promise_ms());
                self.coverage.count(message_name(&message.body));
                running.input.messages.push((message, batch));
                running.input.levels.push((hello.from, hello.level));
                let wait = self.rng.below(100);
                self.wake(to, wait);
            }
            Err(stranger) => self.refuse(hello, &stranger),
        }
        Ok(())
    }

    /// Reports the reason for a refused connection to the sender, which may then stop or upgrade.
    fn refuse(&mut self, hello: &PeerHello, stranger: &PeerRejection) {
        let from = hello.from.0 as usize - 1;
        self.coverage.count(match stranger {
            PeerRejection::Unknown => "refused: unknown",
            PeerRejection::Removed => "refused: removed",
            PeerRejection::Fenced => "refused: fenced",
            PeerRejection::Misdirected => "refused: misdirected",
            PeerRejection::OtherData => "refused: other data directory",
            PeerRejection::BootstrapMismatch { .. } => "refused: different initial members",
            PeerRejection::TooOld { .. } => "refused: too old",
        });
        let is_its_own = self.cells[from].data() == hello.data;
        match *stranger {
            PeerRejection::OtherData if is_its_own => self.unseat(from),
            PeerRejection::TooOld { .. } if is_its_own => self.renew(from),
            _ => {}
        }
    }

    /// Handles a peer's claim that a node was superseded. The node stops, unless its own log proves
    /// that it is still the member.
    pub(crate) fn unseat(&mut self, node: usize) {
        let Some(running) = &mut self.cells[node].running else { return };
        if !running.admission().is_bound() {
            self.coverage.count("binding: superseded node stopped");
            self.crash(node, false);
            self.cells[node].is_unseated = true;
        }
    }
}

impl Running {
    /// The node's current admission rules for peer connections.
    pub(crate) fn admission(&mut self) -> &Admission {
        let version = self.node.members_version();
        if self.admission.as_ref().is_none_or(|(made_at, _)| *made_at != version) {
            self.admission = Some((version, Admission::of(&self.node)));
        }
        let (_, admission) = self.admission.as_ref().expect("set above");
        admission
    }
}

/// The index of a node in the list of hosts.
pub(crate) fn place(id: NodeId) -> usize {
    id.0 as usize - 1
}
