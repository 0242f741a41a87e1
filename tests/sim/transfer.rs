//! Simulates compactions, checkpoints and snapshot transfers between nodes.

use quicraft::node::{self, Output, SendResult, Transfer};
use quicraft::proto::peer::{SnapshotHeader, StateHash};
use quicraft::raft::{DataId, NodeId, Term};
use quicraft::store::{self, Outgoing, Pace, Store};

use crate::cell::{CLUSTER, Cell, STORE};
use crate::coverage::Coverage;
use crate::event::Event;
use crate::world::World;

impl World {
    /// Schedules the compaction or checkpoint that a turn requested.
    pub(crate) fn begin_checkpoint(&mut self, (node, life): (usize, u64), output: &mut Output) {
        let Some(running) = self.cells[node].alive(life) else { return };
        if let Some(job) = output.compaction.take() {
            running.compaction = Some(job);
            let wait = self.rng.spread(20_000);
            self.schedule(wait, Event::Compacted { node, life });
        } else if let Some(job) = output.checkpoint.take() {
            running.checkpoint = Some(job);
            let wait = self.rng.spread(20_000);
            self.schedule(wait, Event::Checkpointed { node, life });
        }
    }

    /// Completes the compaction of one shard of a node's store.
    pub(crate) fn compacted(&mut self, node: usize, life: u64) {
        let Some(running) = self.cells[node].alive(life) else { return };
        let Some(mut job) = running.compaction.take() else { return };
        running.spare.take().into_iter().for_each(|spare| job.compaction.reuse(spare));
        running.input.compacted.push(job.compaction.run(&Pace::default()).ok());
        self.coverage.count("compaction");
        self.wake(node, 5);
    }

    /// Completes a checkpoint by writing its snapshot file.
    pub(crate) fn checkpointed(&mut self, node: usize, life: u64) {
        let cell = &mut self.cells[node];
        let dir = cell.snapshots();
        let Some(running) = cell.alive(life) else { return };
        let Some(job) = running.checkpoint.take() else { return };
        let written = node::run::write(job, CLUSTER, &dir, &Pace::default(), &mut || ()).ok();
        if let Some(at) = &written {
            self.coverage.count("snapshot: written");
            let names = dir.names().unwrap_or_default();
            if names.iter().any(|name| name.ends_with(".values")) {
                self.coverage.count("snapshot: with shared files");
            }
            let parts = dir.list().ok().and_then(|all| {
                let (_, path) = all.into_iter().find(|(index, _)| *index == at.index)?;
                Some(Store::load(&dir, &path, STORE).ok()?.0.shards())
            });
            if parts.is_some_and(|parts| parts > 1) {
                self.coverage.count("snapshot: several shards");
            }
        }
        let running = self.cells[node].alive(life).expect("the node is still running");
        running.input.checkpoints.push(written);
        self.wake(node, 5);
    }

    /// Delivers a node's state hash to the running, reachable peers for their next turn.
    pub(crate) fn tell_state_hash(&mut self, from: usize, hash: StateHash) {
        if self.cells[from].is_odd {
            return;
        }
        let others = self.cells.iter_mut().enumerate();
        for (to, cell) in others.filter(|(to, cell)| *to != from && !cell.is_odd) {
            if let Some(running) = cell.running.as_mut().filter(|_| !self.network.is_cut(from, to))
            {
                running.input.state_hashes.push((NodeId(from as u64 + 1), hash));
            }
        }
    }

    /// Starts sending a leader's newest snapshot to a follower.
    pub(crate) fn send_snapshot(&mut self, from: usize, to: usize, life: u64) {
        let cell = &self.cells[from];
        let Some(node) = cell.running.as_ref().map(|running| &running.node) else { return };
        let id = NodeId(to as u64 + 1);
        // Only the data directory that the sender has on record may accept the snapshot.
        let meant = node.core().roster().membership_of(id).and_then(|it| it.data.get(&id).copied());
        let is_refused = meant != Some(self.cells[to].data());
        let dir = cell.snapshots();
        let newest = dir.list().ok().and_then(|all| all.into_iter().next());
        let opened = newest.map_or(Ok(None), |(index, _)| Outgoing::open(&dir, index));
        let failure = opened.as_ref().err().map_or(SendResult::Lost, unreadable);
        let file = opened.ok().flatten();
        let (term, data) = (node.term(), cell.data());
        let pieces = self.rng.between(1, 4);
        let wait = self.rng.spread(50_000);
        self.next_request += 1;
        let number = self.next_request;
        match file.filter(|_| !is_refused) {
            Some(file) => {
                let piece_bytes = (file.bytes() / pieces + 1) as usize;
                let skips = !number.is_multiple_of(4);
                let shipment =
                    Shipment { number, from, to, life, term, data, file, piece_bytes, skips };
                self.schedule(wait, Event::Piece(Box::new(shipment)));
            }
            None => self.report(wait, (from, life), to, failure),
        }
    }

    /// Delivers the next chunk of a snapshot, or fails the transfer.
    pub(crate) fn ship(&mut self, shipment: Box<Shipment>) {
        let Shipment { from, to, life, .. } = *shipment;
        let is_broken = self.cells[from].alive(life).is_none()
            || self.network.is_cut(from, to)
            || self.rng.permille(50);
        let is_changed = self.rng.permille(10);
        let Some(running) = self.cells[to].running.as_mut() else {
            return self.report(100, (from, life), to, SendResult::Lost);
        };
        let is_busy = running.sender.is_some_and(|sender| sender != shipment.number);
        if is_broken || is_busy {
            running.sender = running.sender.filter(|_| is_busy);
            return self.report(100, (from, life), to, SendResult::Lost);
        }
        match self.cells[to].take_piece(&shipment, is_changed, &mut self.coverage) {
            Some(sent) => {
                if let Some(running) = &mut self.cells[to].running {
                    running.sender = None;
                }
                self.wake(to, 5);
                self.report(100, (from, life), to, sent);
            }
            None => {
                let wait = self.rng.spread(20_000);
                self.schedule(wait, Event::Piece(shipment));
            }
        }
    }

    /// Schedules the report of a snapshot transfer's result to its sender.
    fn report(&mut self, wait: u64, (node, life): (usize, u64), to: usize, sent: SendResult) {
        self.coverage.count(match sent {
            SendResult::Arrived(_) => "snapshot: installed",
            SendResult::Corrupt => "snapshot: arrived corrupt",
            SendResult::Lost => "snapshot: failed to arrive",
        });
        self.schedule(wait, Event::SnapshotReported { node, to, sent, life });
    }
}

impl Cell {
    /// Receives the next snapshot chunk. Returns the result once the transfer is over.
    fn take_piece(
        &mut self,
        shipment: &Shipment,
        is_changed: bool,
        coverage: &mut Coverage,
    ) -> Option<SendResult> {
        let dir = self.snapshots();
        let running = self.running.as_mut()?;
        let begun = running.transfer.take();
        let begun = match running.sender.replace(shipment.number) {
            Some(_) => Ok(begun.expect("a transfer is in progress")),
            None => {
                let (index, bytes) = (shipment.file.index(), shipment.file.bytes());
                let (term, digest) = (shipment.term, shipment.file.digest());
                let begun =
                    Transfer::start(SnapshotHeader { term, index, bytes, digest }, begun, &dir);
                if begun.as_ref().is_ok_and(|begun| begun.offset() > 0) {
                    coverage.count("snapshot: transfer resumed");
                }
                begun
            }
        };
        let Ok(mut transfer) = begun else { return Some(SendResult::Lost) };
        if !transfer.is_complete() {
            if transfer.skippable().is_some_and(|bytes| !bytes.is_empty()) {
                coverage.count("snapshot: existing files skipped");
            }
            // The sender may learn late which ranges it can skip.
            let at = if shipment.skips { transfer.wanted() } else { transfer.offset() };
            let piece = shipment.file.read(at, shipment.piece_bytes);
            let mut piece = match piece {
                Ok(piece) => piece,
                Err(error) => return Some(unreadable(&error)),
            };
            // Simulate a corrupt read on the sender's disk.
            piece[0] ^= u8::from(is_changed);
            if transfer.add(at, &piece).is_err() {
                return Some(SendResult::Lost);
            }
        }
        if !transfer.is_complete() {
            running.transfer = Some(transfer);
            return None;
        }
        let sender = (NodeId(shipment.from as u64 + 1), shipment.data);
        Some(match transfer.install(sender, &CLUSTER, STORE) {
            Ok(received) => {
                let index = received.at.index;
                running.input.snapshots_received.push(received);
                SendResult::Arrived(index)
            }
            Err(why) if why.is_corruption() => SendResult::Corrupt,
            Err(_) => SendResult::Lost,
        })
    }
}

/// The result of a transfer whose sender cannot read the snapshot. A corrupt snapshot is retaken.
fn unreadable(error: &store::Error) -> SendResult {
    if matches!(error, store::Error::Corrupt { .. }) {
        SendResult::Corrupt
    } else {
        SendResult::Lost
    }
}

/// A snapshot transfer in progress between two nodes.
pub(crate) struct Shipment {
    number: u64,
    from: usize,
    to: usize,
    /// The sender's process epoch.
    life: u64,
    term: Term,
    data: DataId,
    file: Outgoing,
    piece_bytes: usize,
    skips: bool,
}
