//! Member replacement: a new data directory may replace a member only if it is unresponsive.

use quicraft::raft::{Change, Contact, DataId, Event, NodeId, RoleKind};

use crate::cluster::Cluster;
use crate::script::config;
use crate::trace;

/// How long the leader waits for a response to its probe: ten election timeouts.
const PATIENCE: u32 = 100;

const N1: NodeId = NodeId(1);
const N3: NodeId = NodeId(3);

/// Three nodes, with n1 as the leader.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(config(), 3);
    while cluster.node(N1).raft.role() == RoleKind::Follower {
        cluster.step(N1, Event::Tick);
    }
    cluster.stabilize();
    assert_eq!(cluster.node(N1).raft.role(), RoleKind::Leader);
    cluster
}

/// Asks the leader to replace `owner` with a new data directory. Returns the resulting trace line.
fn ask(cluster: &mut Cluster, owner: NodeId) -> String {
    let contact = |id: NodeId, host: &str| Contact {
        name: trace::name(id),
        peer_address: format!("{host}:1"),
        client_address: format!("{host}:2"),
    };
    let contacts = (1..=3).map(|id| (NodeId(id), contact(NodeId(id), &format!("n{id}")))).collect();
    let (contact, data) = (contact(owner, "copy"), DataId(8));
    let change = Change::Add { contact, data, manual: false, rejoins: true };
    cluster.take_trace();
    cluster.step(N1, Event::ChangeMembers { change, contacts });
    let trace = cluster.take_trace();
    let answer =
        trace.lines().find(|line| line.contains(" refuses: ") || line.contains(" changes "));
    answer.expect("a request gets an immediate result").to_owned()
}

/// Ticks the leader, and delivers all messages.
fn pass(cluster: &mut Cluster, ticks: u32) {
    for _ in 0..ticks {
        cluster.step(N1, Event::Tick);
        cluster.stabilize();
    }
}

#[test]
fn a_member_that_answers_keeps_its_place() {
    let mut cluster = cluster();
    for _ in 0..3 {
        assert!(ask(&mut cluster, N3).contains("checking whether"));
        cluster.stabilize();
        let refused = ask(&mut cluster, N3);
        assert!(refused.contains("cannot be replaced"), "{refused}");
    }
    let refused = ask(&mut cluster, N1);
    assert!(refused.contains("cannot be replaced"), "the leader itself: {refused}");
}

#[test]
fn a_member_that_has_ended_is_replaced_whatever_it_answered_before() {
    let mut cluster = cluster();
    assert!(ask(&mut cluster, N3).contains("checking whether"));
    pass(&mut cluster, PATIENCE);
    let ended = cluster.nodes.remove(&N3);
    assert!(ended.is_some());
    assert!(ask(&mut cluster, N3).contains("checking whether"), "an old response is ignored");
    pass(&mut cluster, PATIENCE - 1);
    assert!(ask(&mut cluster, N3).contains("checking whether"));
    pass(&mut cluster, 1);
    assert!(ask(&mut cluster, N3).contains("n1 changes n4"));
}

#[test]
fn a_member_that_is_heard_and_hears_nothing_keeps_its_place() {
    let mut cluster = cluster();
    cluster.cuts.insert((N1, N3));
    assert!(ask(&mut cluster, N3).contains("checking whether"));
    for _ in 0..PATIENCE {
        pass(&mut cluster, 1);
        // n3 receives no heartbeats, so it campaigns.
        cluster.step(N3, Event::Tick);
        cluster.stabilize();
    }
    let refused = ask(&mut cluster, N3);
    assert!(refused.contains("cannot be replaced"), "{refused}");
}
