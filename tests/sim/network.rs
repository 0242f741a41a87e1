//! The simulated network, which delays, drops, duplicates and partitions messages.

use harness::rng::Rng;

use crate::coverage::Coverage;
use crate::options::Net;

pub(crate) struct Network {
    net: Net,
    /// Whether a link is down, indexed as `cut[from][to]`.
    cut: Vec<Vec<bool>>,
    /// For each link, the time until which it holds back all messages.
    clogged_until: Vec<Vec<u64>>,
    /// Whether the sender lacks the receiver's address, indexed like `cut`. Healing does not help.
    pub(crate) misaddressed: Vec<Vec<bool>>,
}

impl Network {
    pub(crate) fn new(net: Net, nodes: usize) -> Network {
        let cut = vec![vec![false; nodes]; nodes];
        let clogged_until = vec![vec![0; nodes]; nodes];
        Network { net, misaddressed: cut.clone(), cut, clogged_until }
    }

    /// The arrival times of a message: none if it is lost, several if it is duplicated.
    pub(crate) fn arrivals(
        &self,
        (from, to): (usize, usize),
        now: u64,
        rng: &mut Rng,
        coverage: &mut Coverage,
    ) -> Vec<u64> {
        if self.cut[from][to] {
            coverage.count("network: dropped by a partition");
            return Vec::new();
        }
        if self.misaddressed[from][to] {
            coverage.count("address: message sent to a former address");
            return Vec::new();
        }
        if rng.permille(self.net.loss) {
            coverage.count("network: lost");
            return Vec::new();
        }
        let earliest = now.max(self.clogged_until[from][to]);
        let delay = match self.net.distances.get(from).and_then(|row| row.get(to)) {
            Some(&distance) => distance,
            None => rng.spread(self.net.delay_us),
        };
        let mut arrivals = vec![earliest + delay];
        if rng.permille(self.net.double) {
            coverage.count("network: duplicated");
            arrivals.push(earliest + rng.spread(self.net.delay_us * 3));
        }
        if rng.permille(self.net.replay) {
            coverage.count("network: replayed");
            arrivals.push(earliest + rng.between(100_000, 2_000_000));
        }
        arrivals
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut[from][to]
    }

    pub(crate) fn heal(&mut self) {
        self.cut.iter_mut().flatten().for_each(|cut| *cut = false);
        self.clogged_until.iter_mut().flatten().for_each(|until| *until = 0);
    }

    /// Heals the network and stops all message loss, duplication and replay.
    pub(crate) fn stop_faults(&mut self) {
        self.heal();
        (self.net.loss, self.net.double, self.net.replay) = (0, 0, 0);
        self.net.delay_us = self.net.delay_us.min(2000);
    }

    /// Stops all faults, and also reordering, by giving every message the same delay.
    pub(crate) fn deliver_in_order(&mut self) {
        self.stop_faults();
        let nodes = self.cut.len();
        self.net.distances = vec![vec![self.net.delay_us; nodes]; nodes];
    }

    /// Partitions the nodes into two groups, according to `side`.
    pub(crate) fn split(&mut self, side: &[bool]) {
        for (from, row) in self.cut.iter_mut().enumerate() {
            for (to, cut) in row.iter_mut().enumerate() {
                // Nodes that have not joined yet are not partitioned from either group.
                *cut = side.get(from) != side.get(to) && from.max(to) < side.len();
            }
        }
    }

    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        self.cut[from][to] = true;
    }

    pub(crate) fn clog(&mut self, from: usize, to: usize, until: u64) {
        self.clogged_until[from][to] = until;
    }
}
