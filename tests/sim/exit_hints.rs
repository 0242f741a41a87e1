//! True and false hints that a node's process has exited.

use quicraft::raft::{ExitHint, NodeId};

use crate::world::World;

impl World {
    /// Reports the exit of `peer` to each other node with this probability.
    pub(crate) fn hint_exit(&mut self, peer: usize, permille: u32) {
        let is_running = self.hosts[peer].process.is_some();
        for node in (0..self.hosts.len()).filter(|&node| node != peer) {
            let Some(process) = &mut self.hosts[node].process else { continue };
            if !self.rng.permille(permille) {
                continue;
            }
            let distance_us = self.options.net.distances.get(node).and_then(|row| row.get(peer));
            let round_trip_ms = distance_us.map_or(0, |us| 2 * us / 1000);
            let hint = ExitHint { peer: NodeId(peer as u64 + 1), round_trip_ms };
            process.input.exit_hints.push(hint);
            self.coverage.count(if is_running { "exit hint: false" } else { "exit hint: true" });
            self.wake(node, 0);
        }
    }
}
