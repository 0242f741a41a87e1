//! Lost value files, and their repair while a node is running.
//!
//! A frontend fails the reads of lost values. The simulated clients and watches instead receive
//! nothing from a node until it has replaced its corrupt files.

use quicraft::disk::Disk;
use quicraft::node::{Request, RequestBody, Responder, Response, ValueRepairPass, ValueRepairStep};
use quicraft::proto::peer::FetchSnapshot;
use quicraft::raft::Index;
use quicraft::store::{LostValue, Reader};
use tokio::sync::oneshot;

use crate::event::Event;
use crate::host::Host;
use crate::world::World;

#[derive(Default)]
pub(crate) struct ValueRepair {
    pass: Option<ValueRepairPass>,
    /// The response to the pass's request for a snapshot.
    saving: Option<oneshot::Receiver<Response>>,
    unavailable: u64,
}

impl Host {
    /// Whether a reader of this host's store has corrupt files.
    pub(crate) fn lacks_values(&self, reader: &Reader) -> bool {
        if self.has_bad_snapshot {
            reader.verify_files();
        }
        reader.has_corrupt_files()
    }
}

impl World {
    /// Deletes, truncates or zeroes a random selection of a node's shared files.
    pub(crate) fn lose_files(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        let permille = *self.rng.pick(&[150, 600]);
        for path in host.disk.files() {
            if path.extension().is_none_or(|it| it != "values") || !self.rng.permille(permille) {
                continue;
            }
            match self.rng.below(3) {
                // Ignore errors: the disk may be failing.
                0 => _ = host.disk.remove(&path),
                1 => host.disk.tamper(&path, |bytes| bytes.truncate(bytes.len() / 4)),
                _ => host.disk.tamper(&path, |bytes| bytes.fill(0)),
            }
            (host.is_corrupt, host.has_bad_snapshot) = (true, true);
        }
    }

    /// Zeroes the main files of a stopped node's snapshots, and their copy.
    fn lose_main_files(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        for path in host.disk.files() {
            if path.extension().is_some_and(|it| it == "snap" || it == "copy") {
                host.disk.tamper(&path, |bytes| bytes.fill(0));
                (host.is_corrupt, host.has_bad_snapshot) = (true, true);
                self.coverage.count("disk: main file lost");
            }
        }
    }

    /// Lets all nodes but one lose files, whether running or stopped. Call this on a settled
    /// cluster, in which that node has every value. Returns false if the run is not suitable.
    pub(crate) fn lose_files_on_majority(&mut self) -> bool {
        let is_unsuitable = |it: &Host| it.is_unreliable() || it.is_dead || it.is_misconfigured;
        // The remaining checks are weaker for corrupt nodes, so half of the runs are spared.
        if self.rng.coin() || self.options.changes_members || self.hosts.iter().any(is_unsuitable) {
            return false;
        }
        let intact = self.rng.below(self.hosts.len() as u64) as usize;
        for node in (0..self.hosts.len()).filter(|node| *node != intact) {
            self.coverage.count("disk: files lost on a majority");
            if self.rng.coin() {
                self.crash(node, false);
                self.schedule(1000, Event::Start { node });
                if self.rng.permille(300) {
                    self.lose_main_files(node);
                }
            }
            self.lose_files(node);
        }
        true
    }

    /// Performs one step of the repair of a node's lost values.
    pub(crate) fn repair_values(&mut self, at: usize) -> Option<()> {
        let hosts = self.hosts.len();
        let process = self.hosts[at].process.as_mut()?;
        let repair = &mut process.value_repair;
        if let Some(saving) = &mut repair.saving {
            let is_saved = matches!(saving.try_recv().ok()?, Response::Snapshot(_));
            repair.pass.take_if(|_| !is_saved);
            repair.saving = None;
        }
        let start = || ValueRepairPass::start(&process.node, hosts - 1, repair.unavailable);
        let Some(mut pass) = repair.pass.take().or_else(start) else {
            repair.unavailable = 0;
            return None;
        };
        match pass.next_step(&process.node.reader()) {
            None => return self.finish_pass(at, pass),
            Some(ValueRepairStep::Save) => {
                self.coverage.count("repair: values replaced");
                let (responder, response) = Responder::oneshot();
                let body = RequestBody::FetchSnapshot(FetchSnapshot { at_least: Index(0) });
                process.input.snapshot_is_corrupt = true;
                process.input.requests.push(Request { responder, body });
                repair.saving = Some(response);
            }
            Some(ValueRepairStep::FetchByKey(peer)) => {
                self.fetch_by_key(at, (at + 1 + peer) % hosts, pass.lost());
            }
            Some(ValueRepairStep::FetchByPosition(peer)) => {
                self.fetch_by_position(at, (at + 1 + peer) % hosts, pass.lost());
            }
        }
        self.hosts[at].process.as_mut()?.value_repair.pass = Some(pass);
        Some(())
    }

    fn fetch_by_key(&mut self, at: usize, peer: usize, lost: &[LostValue]) -> Option<()> {
        (self.reaches(at, peer) && self.rng.permille(800)).then_some(())?;
        let source = self.hosts[peer].process.as_ref()?.node.reader();
        for value in lost {
            if let Some(export) = source.clone().export(&value.want) {
                export.send(|fetched| !value.supply(fetched));
            }
        }
        Some(())
    }

    /// As in the server, only a peer that is under repair responds from its snapshot files.
    fn fetch_by_position(&mut self, at: usize, peer: usize, lost: &[LostValue]) {
        if !self.reaches(at, peer) || self.hosts[peer].repair.is_none() {
            return;
        }
        let dir = self.hosts[peer].snapshots();
        for value in lost {
            let bytes = value.position().and_then(|position| dir.read_value(position));
            if bytes.is_some_and(|bytes| value.replace(&bytes)) {
                self.coverage.count("repair: value fetched by position");
            }
        }
    }

    fn finish_pass(&mut self, at: usize, pass: ValueRepairPass) -> Option<()> {
        let (outcome, process) = (pass.finish(), self.hosts[at].process.as_mut()?);
        process.value_repair.unavailable = outcome.unavailable;
        process.input.snapshot_is_corrupt |= outcome.needs_rewrite;
        let at_least = outcome.needs_snapshot.filter(|entry| *entry > process.node.applied().0)?;
        let peer = self.rng.below(self.hosts.len() as u64) as usize;
        (peer != at && self.reaches(at, peer)).then_some(())?;
        self.fetch_snapshot(at, peer, FetchSnapshot { at_least })?;
        self.coverage.count("repair: snapshot fetched for a blocked entry");
        self.crash(at, false);
        self.restart_later(at);
        Some(())
    }
}
