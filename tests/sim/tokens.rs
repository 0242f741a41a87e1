//! Builds a cluster as join tokens do: n1 bootstraps alone, with a configuration that lists only
//! itself, and the other nodes join one at a time while clients write.

use crate::oracle::Violation;
use crate::world::World;

impl World {
    /// Adds the other nodes, and runs until all of them are voters. Faults start afterwards.
    pub(crate) fn join_by_tokens(&mut self) -> Result<(), Violation> {
        self.coverage.count("tokens: cluster built");
        // Busy clients would spend many times the seed's event budget on the joins.
        let think_us = std::mem::replace(&mut self.options.think_us, THINK_US);
        // A learner whose fsync outlasts the election timeout is not promoted while clients write.
        self.hosts.iter_mut().for_each(|host| host.sync_us = self.options.disk.sync_us);
        for node in 1..self.options.nodes {
            let mut next_request = self.now + self.rng.below(RETRY_US);
            self.run_until("addition", |world| {
                if world.now >= next_request && world.oracle.is_bootstrapped() {
                    next_request = world.now + RETRY_US;
                    world.keep_first_image();
                    world.request_join(node);
                }
                world.oracle.membership().is_some_and(|it| it.last_id > node as u64)
            })?;
            self.start(node)?;
        }
        self.run_until("promotion", |world| {
            let membership = world.oracle.membership();
            membership.is_some_and(|it| it.voters.len() == world.options.nodes && !it.is_joint())
        })?;
        for host in &mut self.hosts {
            host.sync_us = self.options.machine(host.id).sync_us;
        }
        // Leave the whole event budget to the faults.
        (self.events, self.options.think_us) = (0, think_us);
        Ok(())
    }

    fn run_until(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) -> Result<(), Violation> {
        let started = self.now;
        while !is_done(self) {
            if self.now > started + TIMEOUT_US {
                return Err(format!("the {what} of a joining node made no progress"));
            }
            self.step()?;
        }
        Ok(())
    }
}

/// The interval at which a joining node repeats its request.
const RETRY_US: u64 = 50_000;
/// The clients' think time while nodes join.
const THINK_US: u64 = 300_000;
const TIMEOUT_US: u64 = 60_000_000;
