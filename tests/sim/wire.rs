//! Delivers messages between nodes, using the real encoding and connection admission checks.

use std::sync::Arc;

use bytes::Bytes;
use quicraft::node::{self, Admission, PeerRejection};
use quicraft::proto;
use quicraft::proto::handshake::{TailWith, VERSIONS};
use quicraft::proto::peer::{PeerExtensions, PeerHello};
use quicraft::raft::{Body, Message, NodeId};
use quicraft::wal::Batch;

use crate::event::{Event, message_name};
use crate::host::{Process, bootstrap_config};
use crate::oracle::Violation;
use crate::world::World;

impl World {
    pub(crate) fn send(&mut self, message: &Message, batches: &[Batch]) {
        let from = message.from.0 as usize - 1;
        let to = message.to.0 as usize - 1;
        if to >= self.hosts.len() {
            // The recipient was added to the cluster but has not started yet.
            return;
        }
        let now = self.now;
        let rng = &mut self.rng;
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
        let bytes = Bytes::from(bytes);
        let hello = self.hello(message);
        let directory = self.hosts[to].directory;
        for at in arrivals {
            let hello = Arc::clone(&hello);
            let bytes = bytes.clone();
            self.schedule_at(at, Event::Deliver { to, directory, hello, bytes });
        }
    }

    /// The handshake message of the connection on which `message` is sent.
    fn hello(&self, message: &Message) -> Arc<PeerHello> {
        let host = &self.hosts[host_index(message.from)];
        let is_misconfigured = self.hosts[host_index(message.to)].is_misconfigured;
        let extensions = host.process.as_ref().map(|process| {
            let core = process.node.core();
            let committed = core.membership_at(core.hard_state().commit_index);
            PeerExtensions::new(core.promise_ms(), committed.membership.data.clone())
        });
        Arc::new(PeerHello {
            versions: VERSIONS,
            tail: TailWith(extensions.unwrap_or_default()),
            from: message.from,
            data: message.data,
            to: message.to,
            to_data: None,
            // To save time, send the initial members only if either side is misconfigured.
            bootstrap: host
                .other_bootstrap
                .clone()
                .or_else(|| is_misconfigured.then(|| bootstrap_config(&self.options))),
            peer_address: String::new(),
            client_address: String::new(),
            level: host.levels.highest,
        })
    }

    /// Delivers a message, unless the receiver's data directory was recreated since it was sent,
    /// which breaks all connections.
    pub(crate) fn deliver(
        &mut self,
        (to, directory): (usize, u64),
        hello: &PeerHello,
        bytes: &Bytes,
    ) -> Result<(), Violation> {
        if self.hosts[to].directory != directory {
            return Ok(());
        }
        let Some(process) = &mut self.hosts[to].process else { return Ok(()) };
        let decoded = node::decode_message(bytes).map_err(|error| error.to_string())?;
        let name = process.node.name_of(hello.from);
        match process.admission().authorize(hello, &name) {
            Ok(_) => {
                let (message, batch) = decoded;
                let is_response =
                    matches!(message.body, Body::HeartbeatReply { .. } | Body::Appended { .. });
                if is_response && message.term == process.node.term() {
                    process.bindings.responded_us.insert(hello.from, self.now);
                }
                let message = message.with_promise(hello.promise_ms());
                self.coverage.count(message_name(&message.body));
                process.input.messages.push((message, batch));
                process.input.levels.push((hello.from, hello.level));
                let wait = self.rng.below(100);
                self.wake(to, wait);
            }
            Err(reason) => self.refuse(hello, &reason),
        }
        Ok(())
    }

    /// Reports the reason for a refused connection to the sender, which may then stop or upgrade.
    fn refuse(&mut self, hello: &PeerHello, reason: &PeerRejection) {
        let from = hello.from.0 as usize - 1;
        self.coverage.count(match reason {
            PeerRejection::Unknown => "refused: unknown",
            PeerRejection::Outgrown => "refused: outgrown",
            PeerRejection::Removed => "refused: removed",
            PeerRejection::Fenced => "refused: fenced",
            PeerRejection::Misdirected => "refused: misdirected",
            PeerRejection::OtherData => "refused: other data directory",
            PeerRejection::BootstrapMismatch { .. } | PeerRejection::OtherRestore => {
                "refused: different initial members"
            }
            PeerRejection::Foreign => {
                let mut running = self.hosts.iter().filter_map(|host| host.process.as_ref());
                let is_removed = running.any(|it| it.node.core().membership().is_removed(hello.to));
                assert!(is_removed, "the committed bindings of two members conflict");
                "refused: removed"
            }
            PeerRejection::BelowFloor { .. } => unreachable!("both versions support the floor"),
            PeerRejection::TooOld { .. } => "refused: too old",
        });
        let is_its_own = self.hosts[from].data() == hello.data;
        match *reason {
            PeerRejection::OtherData if is_its_own => self.supersede(from),
            PeerRejection::TooOld { .. } if is_its_own => self.upgrade(from),
            _ => {}
        }
    }

    /// Handles a peer's claim that a node was superseded. The node stops, unless its own log proves
    /// that it is still the member.
    pub(crate) fn supersede(&mut self, node: usize) {
        let Some(process) = &mut self.hosts[node].process else { return };
        if !process.admission().is_bound() {
            self.coverage.count("binding: superseded node stopped");
            self.crash(node, false);
            self.hosts[node].is_superseded = true;
        }
    }
}

impl Process {
    /// The node's current admission rules for peer connections.
    pub(crate) fn admission(&mut self) -> &Admission {
        let version = self.node.members_version();
        if self.admission.as_ref().is_none_or(|(cached_at, _)| *cached_at != version) {
            self.admission = Some((version, Admission::of(&self.node)));
        }
        let (_, admission) = self.admission.as_ref().expect("set above");
        admission
    }
}

/// The member ID of the host with this index.
pub(crate) fn id_of(host: usize) -> NodeId {
    NodeId(host as u64 + 1)
}

/// The index of a node in the list of hosts.
pub(crate) fn host_index(id: NodeId) -> usize {
    id.0 as usize - 1
}
