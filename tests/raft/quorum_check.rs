//! The voters change only if the new quorum can commit.

use std::collections::BTreeMap;
use std::time::Duration;

use quicraft::raft::{Change, Contact, DataId, Event, NodeId, Restriction, RoleKind};

use crate::cluster::Cluster;
use crate::node::Disk;
use crate::script::config;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// More ticks than a quorum check takes.
const TIMEOUT: u32 = 210;

const FAULTS: [fn(&mut Cluster, NodeId); 3] = [crash, hang_disk, fill_disk];

fn crash(cluster: &mut Cluster, id: NodeId) {
    cluster.nodes.remove(&id);
}

fn hang_disk(cluster: &mut Cluster, id: NodeId) {
    cluster.node(id).is_manual = true;
}

fn fill_disk(cluster: &mut Cluster, id: NodeId) {
    cluster.step(N1, Event::Restrict([(id, Restriction::Unfit)].into()));
}

/// A cluster with n1 as the leader.
fn cluster(voters: u64) -> Cluster {
    let mut cluster = Cluster::new(config(), voters);
    while cluster.node(N1).raft.role() != RoleKind::Leader {
        tick(&mut cluster, 1);
    }
    cluster
}

fn tick(cluster: &mut Cluster, ticks: u32) {
    for _ in 0..ticks {
        cluster.step(N1, Event::Tick);
        cluster.stabilize();
    }
}

fn request(cluster: &mut Cluster, change: Change) {
    cluster.step(N1, Event::ChangeMembers { change, contacts: BTreeMap::new() });
    cluster.stabilize();
}

/// Adds a learner, and runs until it has all entries.
fn add(cluster: &mut Cluster, id: NodeId, manual: bool) {
    let [name, peer_address, client_address] = ["new", "new:1", "new:2"].map(str::to_owned);
    let contact = Contact { name, peer_address, client_address };
    request(cluster, Change::Add { contact, data: DataId(id.0), manual });
    cluster.start(id, Disk::new(&[].into()));
    cluster.report_membership(id);
    while cluster.node(id).raft.last_index() < cluster.node(N1).raft.last_index() {
        tick(cluster, 1);
    }
}

/// Asserts that n1 commits a write with this many voters.
fn assert_writable(cluster: &mut Cluster, voters: usize) {
    cluster.step(N1, Event::Propose(vec![10]));
    cluster.stabilize();
    let raft = &cluster.node(N1).raft;
    assert_eq!((raft.role(), raft.membership().voters.len()), (RoleKind::Leader, voters));
    assert_eq!(raft.hard_state().commit_index, raft.last_index());
}

#[test]
fn just_after_a_fault_only_the_faulty_voter_can_be_removed() {
    for fault in FAULTS {
        for removed in [N1, N2] {
            let mut cluster = cluster(3);
            fault(&mut cluster, N3);
            request(&mut cluster, Change::Remove(removed));
            tick(&mut cluster, TIMEOUT);
            assert!(cluster.take_trace().contains("the cluster would lose quorum"));
            assert_writable(&mut cluster, 3);
            request(&mut cluster, Change::Remove(N3));
            assert_writable(&mut cluster, 2);
        }
    }
}

#[test]
fn a_learner_is_not_promoted_just_after_a_fault() {
    for fault in FAULTS {
        for (voters, manual) in [(1, true), (1, false), (3, true), (3, false)] {
            let mut cluster = cluster(voters);
            let learner = NodeId(voters + 1);
            add(&mut cluster, learner, manual);
            fault(&mut cluster, learner);
            if manual {
                request(&mut cluster, Change::Promote(learner));
            }
            tick(&mut cluster, TIMEOUT);
            assert_writable(&mut cluster, voters as usize);
        }
    }
}

#[test]
fn a_removal_cancels_an_automatic_promotion_that_is_being_checked() {
    let mut cluster = cluster(1);
    add(&mut cluster, N2, false);
    hang_disk(&mut cluster, N2);
    tick(&mut cluster, 1);
    request(&mut cluster, Change::Remove(N2));
    cluster.persist(N2, usize::MAX);
    tick(&mut cluster, 1);
    assert!(cluster.node(N1).raft.membership().is_removed(N2));
}

#[test]
fn a_crash_and_a_full_disk_together_prevent_a_removal_from_five_voters() {
    let mut cluster = cluster(5);
    fill_disk(&mut cluster, N2);
    crash(&mut cluster, N3);
    request(&mut cluster, Change::Remove(NodeId(5)));
    tick(&mut cluster, TIMEOUT);
    assert!(cluster.take_trace().contains("node 2 lacks memory or disk space"));
    assert_writable(&mut cluster, 5);
}

#[test]
fn distance_breaks_a_tie_between_transferees() {
    for (near, far, restricted, expected) in
        [(N2, N3, None, N2), (N3, N2, None, N3), (N2, N3, Some(N2), N3)]
    {
        let mut cluster = cluster(3);
        tick(&mut cluster, 20);
        let round_trips = [(near, 1), (far, 200)].map(|(id, ms)| (id, Duration::from_millis(ms)));
        cluster.node(N1).raft.set_round_trips(round_trips.into());
        restricted.into_iter().for_each(|id| fill_disk(&mut cluster, id));
        cluster.step(N1, Event::Transfer(None));
        cluster.stabilize();
        assert_eq!(cluster.node(expected).raft.role(), RoleKind::Leader);
    }
}
