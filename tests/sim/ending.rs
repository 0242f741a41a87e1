//! The final phase of a run: faults stop, a quorum must make progress, and all nodes are compared.

use quicraft::raft::Index;

use crate::event::Event;
use crate::history;
use crate::minds::Mind;
use crate::truth::Broken;
use crate::world::World;
use crate::{lockers, newcomers};

impl World {
    /// Heals all faults and checks liveness: every client must get a response, and all nodes must
    /// converge on the same state.
    pub(crate) fn calm_down(&mut self) -> Result<(), Broken> {
        self.is_calm = true;
        self.network.calm();
        for node in 0..self.cells.len() {
            let cell = &mut self.cells[node];
            cell.paused_until = 0;
            cell.sync_us = self.options.disk.sync_us;
            cell.disk.set_capacity(None);
            self.options.clock_permille[node] = 1000;
            self.schedule(0, Event::Start { node });
        }
        self.finish_versions();
        self.stay_away();
        self.dismiss_removed();
        if !self.settle(LIVENESS_US, 0)? {
            return Err(format!("no progress after everything was healed: {}", self.picture()));
        }
        self.outlive_leases()?;
        self.check_watches()?;
        for cell in &self.cells {
            if let Some(running) = &cell.running {
                self.truth.check_content(cell.id, &running.node)?;
            }
        }
        Ok(())
    }

    /// Runs until the cluster has settled and all leases with a TTL of at most `ttl_s` have
    /// expired. Returns false if that takes longer than `limit_us`.
    fn settle(&mut self, limit_us: u64, ttl_s: u64) -> Result<bool, Broken> {
        let mut next_replacement = self.now;
        let deadline = self.now + limit_us;
        while !self.is_settled() || self.truth.model.state.has_lease_within(ttl_s) {
            if self.now > deadline {
                return Ok(false);
            }
            self.step()?;
            self.dismiss_removed();
            if self.now >= next_replacement {
                next_replacement = self.now + REPLACE_US;
                self.replace_lost();
            }
        }
        Ok(true)
    }

    /// Checks that all leases expire once clients stop sending keep-alives. Short leases must
    /// expire before an idle cluster has any other reason to write.
    fn outlive_leases(&mut self) -> Result<(), Broken> {
        if !self.truth.model.state.has_lease_within(u64::MAX) {
            return Ok(());
        }
        self.coverage.count("lease: outlived its client");
        for (slept_us, ttl_s) in [(4_000_000, 3), (110_000_000, u64::MAX)] {
            // A new leader resets all lease TTLs, so allow for a few elections.
            let mut tries = 0..LEADERS_MAX;
            loop {
                if tries.next().is_none() {
                    return Err(format!("leases do not expire: {}", self.picture()));
                }
                self.slept_us += slept_us;
                if self.settle(LATE_US, ttl_s)? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Permanently stops the nodes that were removed from the cluster.
    fn dismiss_removed(&mut self) {
        for node in 0..self.cells.len() {
            if !self.cells[node].is_dead && self.is_removed(node) {
                self.coverage.count("member: removed");
                self.crash(node, false);
                self.cells[node].is_dead = true;
            }
        }
    }

    /// Permanently stops a random set of nodes that the quorum does not need.
    fn stay_away(&mut self) {
        if self.options.changes_members || !self.truth.is_founded() {
            return;
        }
        let dead = self.cells.iter().filter(|cell| cell.is_damaged || cell.has_lost).count();
        let spare = ((self.cells.len() - 1) / 2).saturating_sub(dead);
        for _ in 0..self.rng.below(spare as u64 + 1) {
            let node = self.rng.below(self.cells.len() as u64) as usize;
            self.crash(node, true);
            self.cells[node].is_dead = true;
        }
    }

    /// Whether all clients have their responses, and all nodes have applied every entry.
    pub(crate) fn is_settled(&self) -> bool {
        let committed = self.truth.committed();
        let answered = |client: &crate::clients::Client| client.is_idle() && client.has_asked_last;
        self.clients.iter().all(answered)
            && self.leader().is_some()
            && self.has_due_level()
            && self.watches_are_up_to_date()
            && self.cells.iter().filter(|cell| !cell.is_dead && !cell.is_odd).all(|cell| {
                cell.running.as_ref().is_some_and(|running| {
                    let core = running.node.core();
                    let idle = running.writing.is_empty() && running.work.is_empty();
                    running.node.applied().0 == Index(committed)
                        && core.last_index() == Index(committed)
                        && core.durable_index() == Index(committed)
                        && idle
                })
            })
    }

    fn picture(&self) -> String {
        let cell = |cell: &crate::cell::Cell| match &cell.running {
            None => format!(
                "n{}: down, dead {} superseded {}",
                cell.id + 1,
                cell.is_dead,
                cell.is_unseated
            ),
            Some(running) => {
                let (core, applied) = (running.node.core(), running.node.applied().0);
                format!(
                    "n{}: {:?} {:?} applied {applied} last {} durable {} members {:?} {:?}",
                    cell.id + 1,
                    core.role(),
                    core.hard_state(),
                    core.last_index(),
                    core.durable_index(),
                    core.membership().voters,
                    core.membership().outgoing
                )
            }
        };
        let cells: Vec<_> = self.cells.iter().map(cell).collect();
        let busy = self.clients.iter().filter(|client| !client.is_idle()).count();
        format!("{}; committed {}, {busy} clients busy", cells.join("; "), self.truth.committed())
    }

    /// Checks all responses that clients received against the committed log.
    pub(crate) fn check_history(&self) -> Result<(), Broken> {
        history::check(&self.records, &self.keys, &self.truth.model)?;
        let lockers = self.clients.iter().filter_map(|client| match &client.mind {
            Mind::Locker(locker) => Some(locker),
            Mind::Plain(_) | Mind::Machine(_) => None,
        });
        lockers::check(lockers, &self.truth.model)?;
        newcomers::check(self.clients.iter().filter_map(|client| match &client.mind {
            Mind::Machine(machine) => Some(machine),
            Mind::Plain(_) | Mind::Locker(_) => None,
        }))
    }

    /// Crashes and restarts every node, and checks that it recovers the same log, term and vote.
    pub(crate) fn check_reopened(&mut self) -> Result<(), Broken> {
        for at in 0..self.cells.len() {
            let cell = &mut self.cells[at];
            let Some(running) = &cell.running else { continue };
            let picture = |node: &quicraft::node::Node| {
                let (core, applied) = (node.core(), node.applied());
                (core.hard_state(), core.last_index(), applied.0 <= core.last_index())
            };
            let before = picture(&running.node);
            cell.crash(true, false, &mut self.rng, &mut self.coverage);
            if !cell.start(&self.options, &mut self.coverage)? {
                continue;
            }
            // The restart found latent corruption, so the node is being repaired.
            let Some(running) = &cell.running else { continue };
            let after = picture(&running.node);
            let same_log = before.1 == after.1 && after.2;
            let same_vote =
                before.0.term == after.0.term && before.0.voted_for == after.0.voted_for;
            if !same_log || !same_vote {
                return Err(format!("n{}: {before:?} was recovered as {after:?}", at + 1));
            }
            self.coverage.count("check: log reopened");
        }
        Ok(())
    }
}

/// How often the simulated operator checks for members that have lost their data.
const REPLACE_US: u64 = 200_000;
/// The time within which a lease expiry must be proposed and committed.
const LATE_US: u64 = 2_000_000;
/// The number of leader changes tolerated while waiting for leases to expire.
const LEADERS_MAX: usize = 3;
/// The time after the last fault within which the cluster must settle.
const LIVENESS_US: u64 = 60_000_000;
