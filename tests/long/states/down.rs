//! Health findings for nodes that are down or paused, and after a leader change.

use harness::states::expected::{HEALTHY, NO_TOLERANCE, State};
use harness::{Bootstrap, Cluster, test_each_mode, until};

test_each_mode! {
    a_node_is_frozen_or_down,
    a_majority_is_down,
}

async fn a_node_is_frozen_or_down(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).deploy().await;
    deployment.expect_state(HEALTHY).await;
    let moved = ["healthy: Healthy: 3 of 3 nodes up, leader n2. Tolerates 1 failure"];
    deployment.make_leader("n2").await;
    deployment
        .expect_state(State { name: "leadership has moved", findings: &moved, ..HEALTHY })
        .await;
    deployment.make_n1_leader().await;

    deployment.pause(2).await;
    let unresponsive =
        ["voter_down: 1 of 3 voters is unreachable (n3): writes succeed", NO_TOLERANCE];
    deployment
        .expect_state(State { name: "a follower is frozen", findings: &unresponsive, ..HEALTHY })
        .await;
    deployment.resume(2);
    deployment.pause(0).await;
    let unresponsive =
        ["voter_down: 1 of 3 voters is unreachable (n1): writes succeed", NO_TOLERANCE];
    deployment
        .expect_state(State { name: "the leader is frozen", findings: &unresponsive, ..HEALTHY })
        .await;
    deployment.resume(0);
    deployment.make_n1_leader().await;

    deployment.cluster.kill9(2);
    let down = ["voter_down: 1 of 3 voters is down (n3): writes succeed", NO_TOLERANCE];
    let findings = deployment
        .expect_state(State { name: "one node is down", findings: &down, ..HEALTHY })
        .await;
    deployment.start_as_suggested(&findings);
    deployment.make_n1_leader().await;
    deployment
        .expect_state(State { name: "restarted with the suggested command", ..HEALTHY })
        .await;
    deployment.finish();
}

async fn a_majority_is_down(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).deploy().await;
    let blocked = State { put: "wait", ..HEALTHY };
    deployment.cluster.kill9(2);
    deployment.cluster.kill9(1);
    let down = ["majority_down: no quorum: 2 of 3 voters are down (n2, n3); writes are blocked"];
    deployment.expect_state(State { name: "two nodes are down", findings: &down, ..blocked }).await;
    let survivor = State { name: "only the survivor is queried", findings: &down, ..blocked };
    let findings = deployment.expect_state_via(&[0], survivor).await;
    for (command, has_flag) in [("get key", true), ("audit", false)] {
        let line = format!("quicraft {command} --timeout 1s");
        let error = until(&line, async || {
            let error = deployment.exec(&deployment.cluster.path(""), &line).stderr;
            String::from_utf8(error).ok().filter(|it| it.contains("reads are also blocked"))
        });
        assert_eq!(error.await.contains("--local"), has_flag, "{command}");
    }
    deployment.cluster.kill9(0);
    // No node is left to report the membership, so there are no findings.
    deployment.expect_state(State { name: "all nodes are down", findings: &[], ..blocked }).await;
    deployment.start_node(0);
    deployment.start_as_suggested(&findings);
    let down = ["voter_down: 1 of 3 voters is down (n3): writes succeed", NO_TOLERANCE];
    deployment.make_n1_leader().await;
    let findings = deployment
        .expect_state(State { name: "a majority is back", findings: &down, ..HEALTHY })
        .await;
    deployment.start_as_suggested(&findings);
    deployment.make_n1_leader().await;
    deployment.expect_state(State { name: "all nodes are back", ..HEALTHY }).await;
    deployment.finish();
}
