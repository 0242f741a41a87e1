//! Repair of corrupt WALs and snapshots from peers, over the simulated network.

use quicraft::node::{RepairRequest, RepairStatus, Request, RequestBody, Responder, Transfer};
use quicraft::proto::peer::{FetchEntries, FetchRange, FetchSnapshot, FetchedKeys, SnapshotHeader};
use quicraft::raft::{Index, NodeId, Term};
use quicraft::store::Outgoing;

use crate::event::Event;
use crate::host::CLUSTER;
use crate::oracle::Violation;
use crate::world::World;

impl World {
    /// Runs one step of a repair: one request and its response, or the repair's completion.
    pub(crate) fn repair(&mut self, at: usize, epoch: u64) -> Result<(), Violation> {
        let is_alive = self.hosts[at].epoch == epoch;
        let Some(repair) = self.hosts[at].repair.as_mut().filter(|_| is_alive) else {
            return Ok(());
        };
        match repair.outcome() {
            RepairStatus::Incomplete => {
                match repair.next_request().filter(|(to, _)| self.reaches(at, to.0 as usize - 1)) {
                    Some((to, RepairRequest::Entries(want))) => self.fetch_entries(at, to, want),
                    Some((to, RepairRequest::Range(want))) => self.fetch_keys(at, to, &want),
                    Some((to, RepairRequest::Snapshot(want))) => {
                        if let Some(index) = self.fetch_snapshot(at, to.0 as usize - 1, want) {
                            self.hosts[at].repair.as_mut().expect("in repair").on_snapshot(index);
                        }
                    }
                    None => {}
                }
                let wait = self.rng.spread(2000);
                self.schedule(wait, Event::Repair { node: at, epoch });
            }
            RepairStatus::Repairable => {
                let repair = self.hosts[at].repair.take().expect("a repair is in progress");
                let is_of_snapshot = repair.is_snapshot_repair();
                self.oracle.has_fetched_shard |= is_of_snapshot;
                let opening = repair.finish();
                if opening.is_ok() {
                    self.coverage.count(match is_of_snapshot {
                        true => "repair: snapshot repaired",
                        false => "repair: WAL repaired",
                    });
                    self.hosts[at].is_corrupt = self.hosts[at].has_bad_snapshot;
                }
                let has_started = self.hosts[at].finish_start(opening, &mut self.coverage)?;
                self.started(at, has_started);
            }
            RepairStatus::Lost(_) => {
                // The node stays down. In production an operator would replace the member.
                self.coverage.count("repair: impossible");
                self.hosts[at].is_dead = true;
                self.hosts[at].repair = None;
                self.hosts[at].disk.kill();
            }
        }
        Ok(())
    }

    pub(crate) fn reaches(&self, at: usize, other: usize) -> bool {
        let is_cut = self.network.is_cut(at, other) || self.network.is_cut(other, at);
        !is_cut && self.hosts[other].paused_until <= self.now && !self.hosts[other].is_misconfigured
    }

    fn fetch_entries(&mut self, at: usize, to: NodeId, want: FetchEntries) {
        let other = &self.hosts[to.0 as usize - 1];
        let response = match (&other.process, &other.repair) {
            (Some(process), _) => process.node.fetch(&want),
            (None, Some(repair)) => repair.fetch(&want),
            (None, None) => return,
        };
        self.coverage.count(match response {
            Some(_) => "repair: entries fetched",
            None => "repair: peer lacks the entries too",
        });
        self.hosts[at].repair.as_mut().expect("in repair").on_entries(to, want, response);
    }

    /// Streams keys from a peer to a node under repair. The stream may break at any message.
    fn fetch_keys(&mut self, at: usize, to: NodeId, want: &FetchRange) {
        let other = &mut self.hosts[to.0 as usize - 1];
        let export = match (&other.process, &mut other.repair) {
            (Some(process), _) => process.node.read_view().reader.export(&want.keys),
            (None, Some(repair)) => repair.export(want),
            (None, None) => return,
        };
        let repair = self.hosts[at].repair.as_mut().expect("a repair is in progress");
        let Some(export) = export else {
            repair.on_keys(to, &FetchedKeys::Unavailable);
            return;
        };
        export.send(|keys| {
            // A peer with lost values aborts its response.
            let is_valid = repair.on_keys(to, keys) || *keys == FetchedKeys::Unavailable;
            assert!(is_valid, "n{} rejects the keys of {to}", at + 1);
            !self.rng.permille(100)
        });
    }

    /// Copies a running peer's snapshot to a node under repair. A peer whose snapshot is too old or
    /// corrupt takes a new one for the next request.
    pub(crate) fn fetch_snapshot(
        &mut self,
        at: usize,
        peer: usize,
        want: FetchSnapshot,
    ) -> Option<Index> {
        let target = self.hosts[at].snapshots();
        let process = self.hosts[peer].process.as_mut()?;
        let newest = process.node.newest_snapshot().map(|newest| newest.index);
        let Some(index) = newest.filter(|index| *index >= want.at_least) else {
            let (responder, _) = Responder::oneshot();
            let body = RequestBody::FetchSnapshot(want);
            process.input.requests.push(Request { responder, body });
            return None;
        };
        let read = Outgoing::open(&process.snapshots, index).and_then(|file| {
            let Some(file) = file else { return Ok(None) };
            let mut bytes = Vec::new();
            while (bytes.len() as u64) < file.bytes() {
                bytes.extend(file.read(bytes.len() as u64, 1 << 20)?);
            }
            Ok(Some((file.digest(), bytes)))
        });
        process.input.snapshot_is_corrupt |= read.as_ref().is_err_and(|error| error.is_lost());
        let (digest, bytes) = read.ok()??;
        let header = SnapshotHeader { term: Term(0), index, bytes: bytes.len() as u64, digest };
        let mut transfer = Transfer::start(header, None, &target).ok()?;
        transfer.add(0, &bytes).ok()?;
        let index = transfer.keep(&CLUSTER, &target).ok()?;
        self.coverage.count("repair: snapshot fetched");
        Some(index)
    }
}
