//! Repair of corrupt WALs and snapshots from peers, over the simulated network.

use quicraft::node::{Outcome, RepairRequest};
use quicraft::proto::peer::{FetchEntries, FetchKeys, FetchedKeys};
use quicraft::raft::NodeId;

use crate::event::Event;
use crate::truth::Broken;
use crate::world::World;

impl World {
    /// Runs one step of a repair: one request and its response, or the repair's completion.
    pub(crate) fn repair(&mut self, at: usize, life: u64) -> Result<(), Broken> {
        let is_alive = self.cells[at].life == life;
        let Some(repair) = self.cells[at].repair.as_mut().filter(|_| is_alive) else {
            return Ok(());
        };
        match repair.outcome() {
            Outcome::Incomplete => {
                match repair.next_request().filter(|(to, _)| self.reaches(at, to.0 as usize - 1)) {
                    Some((to, RepairRequest::Entries(want))) => self.fetch_entries(at, to, want),
                    Some((to, RepairRequest::Keys(want))) => self.fetch_keys(at, to, &want),
                    None => {}
                }
                let wait = self.rng.spread(2000);
                self.schedule(wait, Event::Repair { node: at, life });
            }
            Outcome::Repairable => {
                let repair = self.cells[at].repair.take().expect("a repair is in progress");
                let is_of_snapshot = repair.is_snapshot_repair();
                let opening = repair.finish();
                if opening.is_ok() {
                    self.coverage.count(match is_of_snapshot {
                        true => "repair: snapshot repaired",
                        false => "repair: WAL repaired",
                    });
                    self.cells[at].is_damaged = self.cells[at].has_bad_snapshot;
                }
                let has_started = self.cells[at].go_on(opening, &mut self.coverage)?;
                self.started(at, has_started);
            }
            Outcome::Lost(_) => {
                // The node stays down. In production an operator would replace the member.
                self.coverage.count("repair: impossible");
                self.cells[at].is_dead = true;
                self.cells[at].repair = None;
                self.cells[at].disk.kill();
            }
        }
        Ok(())
    }

    fn reaches(&self, at: usize, other: usize) -> bool {
        let is_cut = self.network.is_cut(at, other) || self.network.is_cut(other, at);
        !is_cut && self.cells[other].paused_until <= self.now && !self.cells[other].is_odd
    }

    fn fetch_entries(&mut self, at: usize, to: NodeId, want: FetchEntries) {
        let other = &self.cells[to.0 as usize - 1];
        let answer = match (&other.running, &other.repair) {
            (Some(running), _) => running.node.fetch(&want),
            (None, Some(repair)) => repair.fetch(&want),
            (None, None) => return,
        };
        self.coverage.count(match answer {
            Some(_) => "repair: entries fetched",
            None => "repair: peer lacks the entries too",
        });
        self.cells[at].repair.as_mut().expect("in repair").on_entries(to, want, answer);
    }

    /// Streams keys from a peer to a node under repair. The stream may break at any message.
    fn fetch_keys(&mut self, at: usize, to: NodeId, want: &FetchKeys) {
        let Some(other) = &self.cells[to.0 as usize - 1].running else { return };
        let reader = other.node.read_view().reader;
        let repair = self.cells[at].repair.as_mut().expect("a repair is in progress");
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
