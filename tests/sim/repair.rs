//! Repair of corrupt WALs and snapshots from peers, over the simulated network.

use quicraft::node::{RepairRequest, RepairStatus};
use quicraft::proto::peer::{FetchEntries, FetchKeys, FetchedKeys};
use quicraft::raft::NodeId;

use crate::event::Event;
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
                    Some((to, RepairRequest::Keys(want))) => self.fetch_keys(at, to, &want),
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

    fn reaches(&self, at: usize, other: usize) -> bool {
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
    fn fetch_keys(&mut self, at: usize, to: NodeId, want: &FetchKeys) {
        let other = &self.hosts[to.0 as usize - 1];
        let running = other.process.as_ref().map(|process| process.node.read_view().reader);
        let repairing = || other.repair.as_ref()?.intact_shards().reader(want);
        let Some(reader) = running.or_else(repairing) else { return };
        let repair = self.hosts[at].repair.as_mut().expect("a repair is in progress");
        reader.export(want, |keys| {
            let is_taken = repair.on_keys(to, keys);
            assert!(
                is_taken || *keys == FetchedKeys::Unavailable,
                "n{} rejects the keys of {to}",
                at + 1
            );
            !self.rng.permille(100)
        });
    }
}
