//! The time to replace a leader that falls silent, with etcd's default timeouts.

use quicraft::raft::{Config, Event, NodeId, RoleKind, Term};

use crate::cluster::Cluster;
use crate::script::config;

const ELECTION_TICKS: u32 = 100;
/// The time between the campaigns of two voters.
const TURN_TICKS: u32 = 7;

/// A cluster whose leader is n1.
fn cluster(size: u64, has_leases: bool) -> Cluster {
    let config =
        Config { election_ticks: ELECTION_TICKS, heartbeat_ticks: 10, has_leases, ..config() };
    let mut cluster = Cluster::new(config, size);
    (2..=size).for_each(|id| tick(&mut cluster, id, ELECTION_TICKS));
    cluster.in_flight.clear();
    tick(&mut cluster, 1, 2 * ELECTION_TICKS);
    cluster.stabilize();
    assert_eq!(cluster.node(NodeId(1)).raft.role(), RoleKind::Leader);
    cluster
}

fn tick(cluster: &mut Cluster, id: u64, ticks: u32) {
    (0..ticks).for_each(|_| cluster.step(NodeId(id), Event::Tick));
}

/// Stops n1, and returns the ticks until the next term has a leader. Messages take `delay` ticks.
fn fail_over(mut cluster: Cluster, delay: u32) -> u32 {
    cluster.nodes.remove(&NodeId(1));
    let ids: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    let mut arrivals = Vec::new();
    for now in 1..=4 * ELECTION_TICKS {
        for id in &ids {
            tick(&mut cluster, id.0, 1);
            arrivals.resize(cluster.in_flight.len(), now + delay);
            while arrivals.first() == Some(&now) {
                arrivals.remove(0);
                cluster.deliver_one(|_| true);
                arrivals.resize(cluster.in_flight.len(), now + delay);
            }
        }
        if let Some(node) = cluster.nodes.values().find(|it| it.raft.role() == RoleKind::Leader) {
            assert_eq!(node.raft.hard_state().term, Term(2), "the vote was split");
            return now;
        }
    }
    panic!("no leader:\n{}", cluster.take_trace());
}

#[test]
fn a_leader_is_elected_after_one_timeout_whichever_follower_times_out_first() {
    for (size, has_leases) in [(3, false), (3, true), (5, false), (5, true)] {
        for (early, ahead) in (2..=size).flat_map(|id| [0, 1, 5, 7, 9].map(|ahead| (id, ahead))) {
            for delay in [0, 1, 5, 10] {
                let mut cluster = cluster(size, has_leases);
                tick(&mut cluster, early, ahead);
                let ticks = fail_over(cluster, delay);
                assert!(
                    (ELECTION_TICKS..=ELECTION_TICKS + 1 + 4 * delay).contains(&ticks),
                    "{ticks} ticks: {size} nodes, n{early} is {ahead} ahead, delay {delay}"
                );
            }
        }
    }
}

#[test]
fn a_first_candidate_that_is_down_costs_one_turn() {
    let mut cluster = cluster(5, false);
    cluster.nodes.remove(&NodeId(2));
    assert_eq!(fail_over(cluster, 0), ELECTION_TICKS + 1 + TURN_TICKS);
}

#[test]
fn a_first_candidate_with_a_shorter_log_costs_one_turn() {
    for size in [3, 5] {
        let mut cluster = cluster(size, false);
        cluster.cuts.insert((NodeId(1), NodeId(2)));
        cluster.step(NodeId(1), Event::Propose(vec![1]));
        cluster.stabilize();
        assert_eq!(fail_over(cluster, 0), ELECTION_TICKS + 1 + TURN_TICKS);
    }
}

#[test]
fn a_heartbeat_just_before_the_timeout_restarts_it() {
    let mut cluster = cluster(3, false);
    (2..=3).for_each(|id| tick(&mut cluster, id, ELECTION_TICKS - 1));
    tick(&mut cluster, 1, 10);
    cluster.stabilize();
    assert_eq!(fail_over(cluster, 0), ELECTION_TICKS + 1);
}
