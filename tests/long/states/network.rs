//! Health findings for partitions between the nodes. Clients can still reach every node.

use harness::states::expected::{HEALTHY, NO_TOLERANCE, State};
use harness::{Bootstrap, Cluster, test_native_and_etcd};

test_native_and_etcd! {
    the_network_is_partitioned,
}

async fn the_network_is_partitioned(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).relay().deploy().await;
    // A client learns from n3 itself that n3 is partitioned. The other nodes only see that n3 is
    // unreachable, and n3 knows nothing about them.
    let client_view =
        ["cut_off: n3 cannot reach any other member: writes succeed without n3", NO_TOLERANCE];
    let peer_view = ["voter_down: 1 of 3 voters is unreachable (n3): writes succeed", NO_TOLERANCE];
    let isolated_view =
        ["cut_off: n3 cannot reach any other member: writes are blocked, or succeed without n3"];
    let overrides: [(usize, &str, &[&str]); 3] =
        [(0, "succeed", &peer_view), (1, "succeed", &peer_view), (2, "wait", &isolated_view)];
    let partitioned = State { findings: &client_view, overrides: &overrides, ..HEALTHY };

    deployment.relay().isolate(2, true);
    deployment.expect_state(State { name: "a follower is partitioned", ..partitioned }).await;
    let mut alone = State { name: "only the partitioned node is queried", ..partitioned };
    if deployment.has_etcd_flags() {
        // As with etcdctl, the credentials are sent only to the given endpoints.
        (alone.put, alone.findings) = ("wait", &isolated_view);
    }
    deployment.expect_state_via(&[2], alone).await;
    deployment.relay().isolate(2, false);
    deployment.make_n1_leader().await;

    (0..2).for_each(|other| deployment.relay().cut(other, 2, true));
    deployment.expect_state(State { name: "a follower cannot receive", ..partitioned }).await;
    (0..2).for_each(|other| deployment.relay().cut(other, 2, false));
    deployment.make_n1_leader().await;

    (0..2).for_each(|other| deployment.relay().cut(2, other, true));
    deployment.expect_state(State { name: "a follower cannot send", ..partitioned }).await;
    (0..2).for_each(|other| deployment.relay().cut(2, other, false));
    deployment.make_n1_leader().await;

    (0..3).for_each(|i| deployment.relay().isolate(i, true));
    let none = [
        "link_down: n1 and n2 are running but not connected: writes are blocked",
        "link_down: n1 and n3 are running but not connected: writes are blocked",
        "link_down: n2 and n3 are running but not connected: writes are blocked",
        "no_leader: no leader has a quorum: writes are blocked",
    ];
    let isolated_view = [1, 2, 3].map(|i| {
        let effect = format!("writes are blocked, or succeed without n{i}");
        format!("cut_off: n{i} cannot reach any other member: {effect}")
    });
    let isolated_view = isolated_view.each_ref().map(|line| [&**line]);
    let overrides: [(usize, &str, &[&str]); 3] =
        [0, 1, 2].map(|i| (i, "wait", &isolated_view[i][..]));
    let state = State {
        name: "all nodes are isolated",
        put: "wait",
        findings: &none,
        overrides: &overrides,
    };
    deployment.expect_state(state).await;
    (0..3).for_each(|i| deployment.relay().isolate(i, false));
    deployment.make_n1_leader().await;
    deployment.expect_state(State { name: "the partition is healed", ..HEALTHY }).await;
    deployment.finish();
}
