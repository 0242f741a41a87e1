//! Random combinations of links, loads and faults.
//!
//! `TRANSPORT_SEED` is the first seed, and `TRANSPORT_SEEDS` their number.

use std::time::Duration;

use harness::rng::Rng;

use super::cluster::{Cluster, run_for, simulate};
use super::member::LEADER;
use super::network::Firewall;
use super::network::link::LinkConfig;
use super::properties::ELECTION_TIMEOUT;
use crate::test_size::test_size;

#[derive(Debug)]
struct Plan {
    seed: u64,
    /// The leader's uplink, which all its connections share, with its loss and jitter.
    link: LinkConfig,
    send_buffer_bytes: u64,
    /// The followers that have power. They receive bulk data.
    living: usize,
    dead: usize,
    /// Applies to the living followers.
    firewall: Firewall,
    has_neighbor: bool,
    /// The time for which the first follower is cut off before the faults end.
    partition: Duration,
}

impl Plan {
    fn of(seed: u64) -> Plan {
        let mut rng = Rng::new(seed);
        let mut ms = |choices: &[u64]| Duration::from_millis(rng.choose(choices));
        let (queue, delay) = (ms(&[25, 50, 100, 200]), ms(&[0, 0, 5, 20, 50]));
        let (jitter, partition) = (ms(&[0, 0, 2]), ms(&[0, 300, 1650, 5000]));
        let rate = LinkConfig::new(rng.choose(&[6, 10, 16, 24]), queue);
        let loss_permille = rng.choose(&[0, 0, 0, 2, 10, 50]);
        let firewalls = [Firewall::Open, Firewall::Open, Firewall::NoUdp, Firewall::NoHandshakes];
        let firewall = rng.choose(&firewalls);
        Plan {
            seed,
            link: LinkConfig { delay, jitter, loss_permille, ..rate },
            send_buffer_bytes: rng.choose(&[65_536, 425_984, 8 << 20]),
            living: rng.choose(&[1, 1, 2]),
            dead: rng.choose(&[0, 0, 1, 3]),
            firewall,
            has_neighbor: rng.coin() && firewall != Firewall::NoHandshakes,
            partition,
        }
    }

    /// Returns the trace of all packets.
    fn run(&self) -> u64 {
        simulate(async {
            let cluster = Cluster::new(1 + self.living + self.dead, self.seed);
            let healthy = LinkConfig { jitter: Duration::ZERO, loss_permille: 0, ..self.link };
            cluster.set_leader_link(healthy);
            cluster.change(LEADER, |host| host.send_buffer_bytes = self.send_buffer_bytes);
            cluster.connect().await;

            self.impose_faults(&cluster).await;
            self.check_under_faults(&cluster).await;

            cluster.change(1, |host| host.is_connected = false);
            run_for(self.partition).await;
            for follower in cluster.followers() {
                cluster.change(follower, |host| {
                    host.is_connected = true;
                    host.is_resolved = true;
                    host.firewall = Firewall::Open;
                });
            }
            cluster.set_leader_link(healthy);
            cluster.check_recovery(&healthy).await;
            cluster.switch.state().trace
        })
    }

    async fn impose_faults(&self, cluster: &Cluster) {
        cluster.set_leader_link(self.link);
        for follower in 1..=self.living {
            cluster.change(follower, |host| host.firewall = self.firewall);
            cluster.send_entries(follower, 2 << 20);
        }
        let dead = cluster.followers().skip(self.living);
        dead.clone().for_each(|dead| cluster.change(dead, |host| host.is_connected = false));
        run_for(Duration::from_secs(5)).await;
        dead.for_each(|dead| cluster.change(dead, |host| host.is_resolved = false));
    }

    async fn check_under_faults(&self, cluster: &Cluster) {
        let neighbor = self.has_neighbor.then(|| cluster.start_neighbor(1));
        let duration = Duration::from_secs(10);
        let period = match &neighbor {
            // On a lossy link, TCP cannot use its share even if it is alone.
            Some(neighbor) if self.link.loss_permille == 0 => {
                run_for(Duration::from_secs(15)).await;
                // The shares of Cubic flows vary over several of their cycles.
                cluster.check_fairness(neighbor, &self.link, self.living, 3 * duration).await
            }
            _ => run_for(duration).await,
        };

        let is_tunneled = self.firewall == Firewall::NoUdp;
        // TCP is too slow on a lossy link to empty even a short backlog.
        let is_lossy = self.link.loss_permille > if is_tunneled { 2 } else { 10 };
        let gap_max = if is_lossy { 5 * ELECTION_TIMEOUT } else { ELECTION_TIMEOUT };
        for follower in 1..=self.living {
            assert_eq!(cluster.uses_tcp(LEADER, follower), is_tunneled);
            cluster.check_progress(follower, &period, gap_max);
            if !is_lossy {
                // The neighbor may take twice an equal share.
                let flows = self.living + 2 * usize::from(self.has_neighbor);
                cluster.check_heartbeats(follower, &period, &self.link, flows);
            }
        }
    }
}

#[test]
fn the_properties_hold_under_random_conditions() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = number("TRANSPORT_SEED", 1);
    for seed in first..first + number("TRANSPORT_SEEDS", test_size(8, 200)) {
        let plan = Plan::of(seed);
        println!("TRANSPORT_SEED={seed}: {plan:?}");
        plan.run();
    }
}

#[test]
fn a_seed_determines_every_packet() {
    let plan = Plan { firewall: Firewall::NoUdp, dead: 1, has_neighbor: false, ..Plan::of(1) };
    assert_eq!(plan.run(), plan.run());
}
