//! Health findings for membership changes, lagging followers and WAL repair.

use std::fs;
use std::time::{Duration, Instant};

use harness::states::expected::{HEALTHY, NO_TOLERANCE, State};
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_each_mode, test_native_and_etcd};

test_each_mode! {
    members_are_added_and_removed,
}
test_native_and_etcd! {
    a_wal_is_repaired,
    a_follower_lags,
}

const TWO: &[&str] = &["healthy: Healthy: 2 of 2 nodes up, leader n1. Tolerates no failures"];

async fn members_are_added_and_removed(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(2).mode(bootstrap).prepare_deployment(2).await;
    (0..2).for_each(|i| deployment.start_node(i));
    deployment.make_n1_leader().await;
    let two = State { name: "two nodes", findings: TWO, ..HEALTHY };
    let findings = deployment.expect_state(two).await;
    // The finding suggests the command that adds a third node.
    deployment.start_as_suggested(&findings);
    deployment.expect_state(State { name: "a third node joins", ..HEALTHY }).await;

    let dir = deployment.cluster.path("");
    let add =
        format!("quicraft member add n4 --learner --peer {}", deployment.cluster.peer_endpoint(3));
    let add = format!("{add} --timeout 30s --client {}", deployment.cluster.endpoint(3));
    assert!(deployment.has_etcd_flags() || deployment.exec(&dir, &add).status.success());
    let join = match bootstrap {
        Bootstrap::Configuration => {
            format!("quicraft node --join {}", deployment.cluster.endpoint(0))
        }
        Bootstrap::EtcdFlags => {
            deployment.add_member(3, "quicraft member add NAME --learner --peer URL")
        }
        Bootstrap::Tokens => deployment.printed_by("quicraft token node n4"),
    };
    deployment.start_node_with(3, &join);
    let four = ["healthy: Healthy: 4 of 4 nodes up, leader n1. Tolerates 1 failure"];
    deployment.expect_state(State { name: "a learner joins", findings: &four, ..HEALTHY }).await;
    deployment.cluster.kill9(3);
    let down = ["learner_down: non-voting members down: n4; writes succeed"];
    let findings = deployment
        .expect_state(State { name: "the learner is down", findings: &down, ..HEALTHY })
        .await;
    deployment.start_as_suggested(&findings);
    deployment
        .expect_state(State { name: "the learner is back", findings: &four, ..HEALTHY })
        .await;
    deployment.cluster.kill9(3);
    deployment.run_with_retries("quicraft member remove n4 --timeout 30s").await;
    deployment.expect_state(State { name: "the learner is removed", ..HEALTHY }).await;
    deployment.run_with_retries("quicraft member remove n3 --timeout 30s").await;
    deployment.expect_state(State { name: "a voter is removed", ..two }).await;
    deployment.finish();
}

async fn a_follower_lags(bootstrap: Bootstrap) {
    // Throttle the snapshot transfer, so that the test can observe the follower catching up.
    let extra = "segment = \"64KiB\"\nsnapshot_after = \"256KiB\"\ntransfer_rate = \"100KiB\"\n";
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).settings(extra).deploy().await;
    let client = deployment.cluster.client().await;
    deployment.leave_n3_behind(&client, 50).await;
    deployment.start_node(2);
    let lagging = ["catching_up: n3 … and is catching up …", NO_TOLERANCE];
    deployment
        .expect_state(State { name: "a follower catches up", findings: &lagging, ..HEALTHY })
        .await;
    // The throttled transfer takes up to 50 s, which exceeds the timeout of `expect_state`.
    let deadline = Instant::now() + Duration::from_secs(150);
    while !client.status(3).await.is_ok_and(|status| status.keys >= 50) {
        assert!(Instant::now() < deadline, "n3 did not catch up");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    deployment.expect_state(State { name: "the follower has caught up", ..HEALTHY }).await;
    deployment.finish();
}

async fn a_wal_is_repaired(bootstrap: Bootstrap) {
    let mut deployment =
        Cluster::builder().size(2).mode(bootstrap).settings("segment = \"64KiB\"\n").deploy().await;
    let client = deployment.cluster.client().await;
    for key in 0..100 {
        client.put(format!("{key}"), incompressible(4096)).await.unwrap();
    }
    (0..2).for_each(|i| deployment.cluster.kill9(i));
    let log = fs::read_dir(deployment.data_path(0, "wal")).unwrap();
    let mut segments: Vec<_> = log.map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|it| it == "wal"));
    segments.sort();
    fs::remove_file(&segments[segments.len() / 2]).unwrap();
    deployment.start_node(0);
    let repairs =
        ["majority_down: no quorum: 2 of 2 voters are down (n1 is repairing its data, n2); \
         writes are blocked"];
    let state = State { name: "one WAL in repair, one node down", findings: &repairs, ..HEALTHY };
    if deployment.has_etcd_flags() {
        // The node cannot read its users, so it rejects every login with the reason.
        let line = "quicraft status --timeout 2s";
        harness::until("a report of the repair", async || {
            let output = deployment.exec(&deployment.cluster.path(""), line);
            String::from_utf8_lossy(&output.stderr).contains("is repairing").then_some(())
        })
        .await;
    } else {
        deployment.expect_state(State { put: "wait", ..state }).await;
    }
    deployment.start_node(1);
    deployment.make_n1_leader().await;
    deployment.expect_state(State { name: "the WAL is repaired", findings: TWO, ..HEALTHY }).await;
    deployment.finish();
}
