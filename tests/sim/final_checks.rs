//! The final phase of a run: faults stop, a quorum must make progress, and all nodes are compared.

use quicraft::raft::Index;

use crate::event::Event;
use crate::history;
use crate::oracle::Violation;
use crate::workloads::Workload;
use crate::world::World;
use crate::{joiners, lockers};

impl World {
    /// Heals all faults and checks liveness: every client must get a response, and all nodes must
    /// converge on the same state.
    pub(crate) fn heal_and_settle(&mut self) -> Result<(), Violation> {
        self.is_healed = true;
        self.network.stop_faults();
        for node in 0..self.hosts.len() {
            let host = &mut self.hosts[node];
            host.paused_until = 0;
            host.sync_us = self.options.disk.sync_us;
            host.disk.set_capacity(None);
            self.options.clock_permille[node] = 1000;
            self.schedule(0, Event::Start { node });
        }
        self.finish_versions();
        self.stop_spare_nodes();
        self.dismiss_removed();
        if !self.settle(LIVENESS_US, 0)? {
            return Err(format!("no progress after everything was healed: {}", self.summary()));
        }
        if self.lose_files_on_majority() && !self.settle(LIVENESS_US, 0)? {
            return Err(format!("lost files were not repaired: {}", self.summary()));
        }
        self.outlive_leases()?;
        self.check_watches()?;
        for host in &self.hosts {
            if let Some(process) = &host.process {
                self.oracle.check_content(host.id, &process.node)?;
                if self.has_compressed_file(host.id) {
                    self.coverage.count(if self.options.has_peer_urls() {
                        "eviction: compressed value checked, with etcd's flags"
                    } else {
                        "eviction: compressed value checked"
                    });
                }
            }
        }
        (0..self.hosts.len()).try_for_each(|at| self.check_all_stamps(at))
    }

    /// Runs until the cluster has settled and all leases with a TTL of at most `ttl_s` have
    /// expired. Returns false if that takes longer than `limit_us`.
    fn settle(&mut self, limit_us: u64, ttl_s: u64) -> Result<bool, Violation> {
        let mut next_replacement = self.now;
        let deadline = self.now + limit_us;
        while !self.is_settled() || self.oracle.model.state.has_lease_within(ttl_s) {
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
    fn outlive_leases(&mut self) -> Result<(), Violation> {
        if !self.oracle.model.state.has_lease_within(u64::MAX) {
            return Ok(());
        }
        self.coverage.count("lease: outlived its client");
        // Entries that waited during the faults still postpone the expiries.
        let leader = self.leader().and_then(|leader| self.hosts[leader].process.as_ref());
        self.slept_us += leader.map_or(0, |process| process.node.lease_delay_ms() * 1000);
        for (slept_us, ttl_s) in [(4_000_000, 3), (110_000_000, u64::MAX)] {
            // A new leader resets all lease TTLs, so allow for a few elections.
            let mut tries = 0..LEADERS_MAX;
            loop {
                if tries.next().is_none() {
                    return Err(format!("leases do not expire: {}", self.summary()));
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
        for node in 0..self.hosts.len() {
            if !self.hosts[node].is_dead && self.is_removed(node) {
                self.coverage.count("member: removed");
                self.crash(node, false);
                self.hosts[node].is_dead = true;
            }
        }
    }

    /// Permanently stops a random set of nodes that the quorum does not need.
    fn stop_spare_nodes(&mut self) {
        if self.options.changes_members || !self.oracle.is_bootstrapped() {
            return;
        }
        let dead = self.hosts.iter().filter(|host| host.is_unreliable()).count();
        let spare = ((self.hosts.len() - 1) / 2).saturating_sub(dead);
        for _ in 0..self.rng.below(spare as u64 + 1) {
            let node = self.rng.below(self.hosts.len() as u64) as usize;
            self.crash(node, true);
            self.hosts[node].is_dead = true;
        }
    }

    /// Whether all clients have their responses, and all nodes have applied every entry.
    pub(crate) fn is_settled(&self) -> bool {
        let committed = self.oracle.committed();
        let responded = |client: &crate::clients::Client| client.is_idle() && client.has_sent_last;
        self.clients.iter().all(responded)
            && self.leader().is_some()
            && !self.hosts.iter().any(|host| host.is_added_again)
            && self.has_due_level()
            && self.has_committed_moves()
            && self.watches_are_up_to_date()
            && self.hosts.iter().filter(|host| !host.is_dead && !host.is_misconfigured).all(
                |host| {
                    host.process.as_ref().is_some_and(|process| {
                        let core = process.node.core();
                        let idle = process.writing.is_empty() && process.work.is_empty();
                        process.node.applied().0 == Index(committed)
                            && core.last_index() == Index(committed)
                            && core.durable_index() == Index(committed)
                            && idle
                            && !host.lacks_values(&process.node.reader())
                    })
                },
            )
    }

    pub(crate) fn summary(&self) -> String {
        let host = |host: &crate::host::Host| match &host.process {
            None => format!(
                "n{}: down, dead {} superseded {}",
                host.id + 1,
                host.is_dead,
                host.is_superseded
            ),
            Some(process) => {
                let core = process.node.core();
                let applied = process.node.applied().0;
                format!(
                    "n{}: {:?} {:?} applied {applied} last {} durable {} members {:?} {:?} \
                     learners {:?} restricted {:?} disk full {} store bytes {}",
                    host.id + 1,
                    core.role(),
                    core.hard_state(),
                    core.last_index(),
                    core.durable_index(),
                    core.membership().voters,
                    core.membership().outgoing,
                    core.membership().learners.keys(),
                    core.restrictions(),
                    process.node.stats().is_disk_full,
                    process.node.status().store_bytes
                )
            }
        };
        let hosts: Vec<_> = self.hosts.iter().map(host).collect();
        let busy = self.clients.iter().filter(|client| !client.is_idle()).count();
        format!("{}; committed {}, {busy} clients busy", hosts.join("; "), self.oracle.committed())
    }

    /// Checks all responses that clients received against the committed log.
    pub(crate) fn check_history(&self) -> Result<(), Violation> {
        history::check(&self.records, &self.keys, &self.oracle.model)?;
        let lockers = self.clients.iter().filter_map(|client| match &client.workload {
            Workload::Locker(locker) => Some(locker),
            Workload::RandomWorkload(_) | Workload::JoinWorkload(_) => None,
        });
        lockers::check(lockers, &self.oracle.model)?;
        joiners::check(self.clients.iter().filter_map(|client| match &client.workload {
            Workload::JoinWorkload(machine) => Some(machine),
            Workload::RandomWorkload(_) | Workload::Locker(_) => None,
        }))
    }

    /// Crashes and restarts every node, and checks that it recovers the same log, term and vote.
    pub(crate) fn check_reopened(&mut self) -> Result<(), Violation> {
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            let Some(process) = &host.process else { continue };
            let summary = |node: &quicraft::node::Node| {
                let core = node.core();
                let applied = node.applied();
                (core.hard_state(), core.last_index(), applied.0 <= core.last_index())
            };
            let before = summary(&process.node);
            host.crash(true, false, &mut self.rng, &mut self.coverage);
            if !host.start(&self.options, &mut self.coverage)? {
                continue;
            }
            // The restart found latent corruption, so the node is being repaired.
            let Some(process) = &host.process else { continue };
            let after = summary(&process.node);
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
