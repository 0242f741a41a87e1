//! Builds a cluster as join tokens and kubeadm do: n1 bootstraps alone, with a configuration that
//! lists only itself, and the other nodes join one at a time while clients write.

use crate::oracle::Violation;
use crate::world::World;

impl World {
    /// Adds the other nodes, and runs until all of them are voters. Faults start afterwards.
    pub(crate) fn grow(&mut self) -> Result<(), Violation> {
        self.coverage.count(if self.options.has_peer_urls() {
            "etcd: cluster grown from one member"
        } else {
            "tokens: cluster built"
        });
        let think_us = self.options.think_us;
        self.options.think_us = self.think_us_while_joining();
        for node in 1..self.options.nodes {
            let mut next_request = self.now + self.rng.below(RETRY_US);
            self.run_until("addition", |world| {
                if world.now >= next_request && world.oracle.is_bootstrapped() {
                    next_request = world.now + RETRY_US;
                    world.keep_first_image();
                    world.request_join(node, false);
                }
                world.oracle.membership().is_some_and(|it| it.last_id > node as u64)
            })?;
            self.hosts[node].is_joining = true;
            self.start(node)?;
        }
        self.run_until("promotion", |world| {
            let membership = world.oracle.membership();
            membership.is_some_and(|it| it.voters.len() == world.options.nodes && !it.is_joint())
        })?;
        // Leave the whole event budget to the faults.
        (self.events, self.options.think_us) = (0, think_us);
        self.wake_idle_clients();
        Ok(())
    }

    /// Busy clients would spend many times the seed's event budget on the joins. A slow disk also
    /// persists only one replication window per fsync, and cannot catch up if clients write more.
    fn think_us_while_joining(&self) -> u64 {
        let protocol = &self.options.protocol;
        let write_bytes = WRITE_BYTES + self.options.padding() as u64;
        let writes_per_sync = (protocol.window_bytes_max / write_bytes).clamp(1, 64);
        THINK_US.max(2 * self.clients.len() as u64 * self.slowest_sync_us() / writes_per_sync)
    }

    fn slowest_sync_us(&self) -> u64 {
        self.hosts.iter().map(|host| host.sync_us).max().unwrap_or(0)
    }

    fn run_until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.now + TIMEOUT_US + TIMEOUT_SYNCS * self.slowest_sync_us();
        while !is_done(self) {
            if self.now > deadline {
                return Err(format!(
                    "the {what} of a joining node made no progress: {}",
                    self.summary()
                ));
            }
            self.step()?;
        }
        Ok(())
    }
}

/// The interval at which a joining node repeats its request.
const RETRY_US: u64 = 50_000;
/// The clients' minimum think time while nodes join.
const THINK_US: u64 = 300_000;
/// The approximate log bytes per client request, without padding.
const WRITE_BYTES: u64 = 250;
const TIMEOUT_US: u64 = 60_000_000;
/// Extends the timeout on slow disks: up to six promotions, each with several entries to persist.
const TIMEOUT_SYNCS: u64 = 60;
