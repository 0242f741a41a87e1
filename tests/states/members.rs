//! Health findings for membership changes, lagging followers and WAL repair.

use std::fs;

use crate::site::Site;
use crate::table::{NO_RESERVE, State, WELL};

const TWO: &[&str] = &["healthy: All 2 nodes answer, and n1 leads. Writes stop if one fails"];

#[tokio::test]
async fn members_come_and_go() {
    let mut site = Site::prepare(2, 2, "");
    (0..2).for_each(|i| site.run(i));
    site.settle().await;
    let two = State { name: "two nodes", findings: TWO, ..WELL };
    let found = site.is(two).await;
    // The finding suggests the command that adds a third node.
    site.start_as_told(&found);
    site.is(State { name: "a third node joins", ..WELL }).await;

    let dir = site.cluster.path("");
    let add = format!("quicraft member add n4 --learner --peer {}", site.cluster.peer_endpoint(3));
    let add = format!("{add} --client {}", site.cluster.endpoint(3));
    assert!(site.type_in(&dir, &add).status.success());
    site.run_by(3, &format!("quicraft node --join {}", site.cluster.endpoint(0)));
    let four = ["healthy: All 4 nodes answer, and n1 leads. Writes go on if one fails"];
    site.is(State { name: "a learner joins", findings: &four, ..WELL }).await;
    site.cluster.kill9(3);
    let down = ["learner_down: down without a vote: n4; writes go on"];
    site.is(State { name: "the learner is down", findings: &down, ..WELL }).await;
    assert!(site.type_in(&dir, "quicraft member remove n4").status.success());
    site.is(State { name: "the learner is removed", ..WELL }).await;
    assert!(site.type_in(&dir, "quicraft member remove n3").status.success());
    site.is(State { name: "a voter is removed", ..two }).await;
    site.end();
}

#[tokio::test]
async fn a_follower_lags() {
    // Throttle the snapshot transfer, so that the test can observe the follower catching up.
    let extra = "segment = \"64KiB\"\nsnapshot_after = \"256KiB\"\ntransfer_rate = \"100KiB\"\n";
    let mut site = Site::start(3, extra).await;
    let client = site.cluster.client().await;
    site.cluster.kill9(2);
    for key in 0..50 {
        client.put(format!("key{key}"), vec![b'v'; 100_000]).await.unwrap();
    }
    site.run(2);
    let late = [
        "catching_up: n3 … and catches up, …",
        "healthy: All 3 nodes answer, and n1 leads. Writes stop if one fails",
        NO_RESERVE,
    ];
    site.is(State { name: "a follower catches up", findings: &late, ..WELL }).await;
    site.is(State { name: "the follower has caught up", ..WELL }).await;
    site.end();
}

#[tokio::test]
async fn a_log_is_repaired() {
    let mut site = Site::start(2, "segment = \"64KiB\"\n").await;
    let client = site.cluster.client().await;
    for key in 0..100 {
        client.put(format!("{key}"), vec![b'v'; 4096]).await.unwrap();
    }
    (0..2).for_each(|i| site.cluster.kill9(i));
    let log = fs::read_dir(site.machine(0).join("data/wal")).unwrap();
    let mut segments: Vec<_> = log.map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|it| it == "wal"));
    segments.sort();
    fs::remove_file(&segments[segments.len() / 2]).unwrap();
    site.run(0);
    let repairs = ["majority_down: 2 of 2 voters are down (n1 repairs its log, n2): writes wait"];
    let state = State { name: "one WAL in repair, one node down", findings: &repairs, ..WELL };
    site.is(State { put: "wait", ..state }).await;
    site.run(1);
    site.settle().await;
    site.is(State { name: "the WAL is repaired", findings: TWO, ..WELL }).await;
    site.end();
}
