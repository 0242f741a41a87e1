//! Nodes whose logs or snapshots are damaged ask the others, over the same network.

use quicraft::node::{Outcome, Wanted};
use quicraft::proto::peer::{FetchedKeys, Want, WantKeys};
use quicraft::raft::NodeId;

use crate::event::Event;
use crate::truth::Broken;
use crate::world::World;

impl World {
    /// One step of a repair: a question and its answer, or the end.
    pub(crate) fn repair(&mut self, at: usize, life: u64) -> Result<(), Broken> {
        let is_alive = self.cells[at].life == life;
        let Some(repair) = self.cells[at].repair.as_mut().filter(|_| is_alive) else {
            return Ok(());
        };
        match repair.outcome() {
            Outcome::Wanting => {
                match repair.ask().filter(|(to, _)| self.reaches(at, to.0 as usize - 1)) {
                    Some((to, Wanted::Entries(want))) => self.fetch_entries(at, to, want),
                    Some((to, Wanted::Keys(want))) => self.fetch_keys(at, to, &want),
                    None => {}
                }
                let wait = self.rng.spread(2000);
                self.schedule(wait, Event::Repair { node: at, life });
            }
            Outcome::Mendable => {
                let repair = self.cells[at].repair.take().expect("it was just there");
                let is_of_snapshot = repair.is_of_snapshot();
                let opening = repair.mend();
                if opening.is_ok() {
                    self.coverage.count(match is_of_snapshot {
                        true => "repair: snapshot mended",
                        false => "repair: log mended",
                    });
                    self.cells[at].is_damaged = self.cells[at].has_bad_snapshot;
                }
                let has_started = self.cells[at].go_on(opening, &mut self.coverage)?;
                self.started(at, has_started);
            }
            Outcome::Lost(_) => {
                // A new member would take its place.
                self.coverage.count("repair: nobody can say what was lost");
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

    fn fetch_entries(&mut self, at: usize, to: NodeId, want: Want) {
        let other = &self.cells[to.0 as usize - 1];
        let answer = match (&other.running, &other.repair) {
            (Some(running), _) => running.node.fetch(&want),
            (None, Some(repair)) => repair.fetch(&want),
            (None, None) => return,
        };
        self.coverage.count(match answer {
            Some(_) => "repair: entries fetched",
            None => "repair: another node lacks them too",
        });
        self.cells[at].repair.as_mut().expect("it has asked").answered(to, want, answer);
    }

    /// The answer may break off at any message.
    fn fetch_keys(&mut self, at: usize, to: NodeId, want: &WantKeys) {
        let Some(other) = &self.cells[to.0 as usize - 1].running else { return };
        let reader = other.node.ticket().reader;
        let repair = self.cells[at].repair.as_mut().expect("it has asked");
        reader.export(want, |keys| {
            let is_taken = repair.answered_keys(to, keys);
            assert!(is_taken || *keys == FetchedKeys::Lack, "n{} refuses the keys of {to}", at + 1);
            !self.rng.permille(100)
        });
    }
}
