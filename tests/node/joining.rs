//! Nodes that join a running cluster.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::disk::MemDisk;
use quicraft::node::{self, Input, RequestBody};
use quicraft::proto::client::{Manage, Refusal};
use quicraft::proto::level::Levels;
use quicraft::raft::Raft;

use crate::cluster::{Cluster, TestNode};
use crate::responses::{Response, Responses};

fn core(cluster: &Cluster, node: usize) -> &Raft {
    cluster.cells[node].running.as_ref().unwrap().0.core()
}

/// A leader, and a learner that has caught up since the last tick.
fn leader_and_learner(stays: bool) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    cluster.cells.push(TestNode {
        disk: MemDisk::new(),
        dir: "n2".into(),
        running: None,
        input: Input::default(),
        responses: Responses::default(),
        has_more_work: false,
    });
    cluster.ahead_ms.push(0);
    cluster.levels.push(Levels::OWN);
    node::init_learner(&cluster.options(1)).unwrap();
    cluster.start(1);
    let [name, peer_address, client_address] = ["n2", "n2:1", "n2:2"].map(str::to_owned);
    let data = core(&cluster, 1).data().0;
    let manage = Manage::Add { name, peer_address, client_address, data, stays, rejoins: false };
    let request = cluster.send(0, RequestBody::Manage { manage, client: None });
    cluster.wait(0, request);
    let membership = core(&cluster, 0).latest_membership().clone();
    cluster.cells[1].input.reported.push(membership);
    assert!((0..100).any(|_| {
        cluster.run(1);
        core(&cluster, 1).last_index() == core(&cluster, 0).last_index()
    }));
    cluster
}

#[test]
fn a_node_that_joins_as_a_voter_serves_reads_only_once_it_can_vote() {
    let mut cluster = leader_and_learner(false);
    let requests = [cluster.send_get(1, "key"), cluster.send(1, RequestBody::Probe)];
    cluster.turns();
    for request in requests {
        let redirect = Response::Refused(Refusal::NotLeader { leader: Some(1) });
        assert_eq!(cluster.response(1, request), Some(redirect));
    }
    cluster.run(3);
    assert_eq!(cluster.get(1, "key"), Response::NotFound);
    assert_eq!(core(&cluster, 1).membership().voters.len(), 2);
}

#[test]
fn a_node_that_stays_a_learner_serves_reads() {
    assert_eq!(leader_and_learner(true).get(1, "key"), Response::NotFound);
}
