//! Member replacement: a new data directory may replace a member only if it is unresponsive.

use quicraft::raft::{Change, Contact, DataId, Event, NodeId, RoleKind};

use crate::cluster::Cluster;
use crate::script::config;
use crate::trace;

/// How long the leader waits for a response to its probe: ten election timeouts.
const PROBE_TIMEOUT: u32 = 100;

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
fn request_replacement(cluster: &mut Cluster, owner: NodeId) -> String {
    let contact = |id: NodeId, host: &str| Contact {
        name: trace::name(id),
        peer_address: format!("{host}:1"),
        client_address: format!("{host}:2"),
    };
    let contacts = (1..=3).map(|id| (NodeId(id), contact(NodeId(id), &format!("n{id}")))).collect();
    let contact = contact(owner, "copy");
    let change = Change::Replace { contact, data: Some(DataId(8)), manual: false };
    cluster.take_trace();
    cluster.step(N1, Event::ChangeMembers { change, contacts });
    let trace = cluster.take_trace();
    let result =
        trace.lines().find(|line| line.contains(" refuses: ") || line.contains(" changes "));
    result.expect("a request gets an immediate result").to_owned()
}

/// Ticks the leader, and delivers all messages.
fn tick(cluster: &mut Cluster, ticks: u32) {
    for _ in 0..ticks {
        cluster.step(N1, Event::Tick);
        cluster.stabilize();
    }
}

#[test]
fn a_responsive_member_is_not_replaced() {
    let mut cluster = cluster();
    for _ in 0..3 {
        assert!(request_replacement(&mut cluster, N3).contains("checking whether"));
        cluster.stabilize();
        let refused = request_replacement(&mut cluster, N3);
        assert!(refused.contains("cannot be replaced"), "{refused}");
    }
    let refused = request_replacement(&mut cluster, N1);
    assert!(refused.contains("cannot be replaced"), "the leader itself: {refused}");
}

#[test]
fn a_stopped_member_is_replaced_despite_earlier_responses() {
    let mut cluster = cluster();
    assert!(request_replacement(&mut cluster, N3).contains("checking whether"));
    tick(&mut cluster, PROBE_TIMEOUT);
    let stopped = cluster.nodes.remove(&N3);
    assert!(stopped.is_some());
    assert!(
        request_replacement(&mut cluster, N3).contains("checking whether"),
        "an old response is ignored"
    );
    tick(&mut cluster, PROBE_TIMEOUT - 1);
    assert!(request_replacement(&mut cluster, N3).contains("checking whether"));
    tick(&mut cluster, 1);
    assert!(request_replacement(&mut cluster, N3).contains("n1 changes n4"));
}

#[test]
fn a_member_that_sends_but_cannot_receive_is_not_replaced() {
    let mut cluster = cluster();
    cluster.cuts.insert((N1, N3));
    assert!(request_replacement(&mut cluster, N3).contains("checking whether"));
    for _ in 0..PROBE_TIMEOUT {
        tick(&mut cluster, 1);
        // n3 receives no heartbeats, so it campaigns.
        cluster.step(N3, Event::Tick);
        cluster.stabilize();
    }
    let refused = request_replacement(&mut cluster, N3);
    assert!(refused.contains("cannot be replaced"), "{refused}");
}
