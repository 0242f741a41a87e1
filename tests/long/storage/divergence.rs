//! A node whose state has diverged from its peers shuts down, and the cluster stays available.

use std::sync::Arc;
use std::time::Duration;

use harness::{Bootstrap, Cluster, test_each_mode, until};
use quicraft::disk::OsDisk;
use quicraft::proto::command::{Command, Op, Principal, SessionId};
use quicraft::store::snapshot::Dir;
use quicraft::store::{Options, Pace, Store};

test_each_mode! {
    a_diverged_node_exits_and_the_cluster_stays_available,
}

/// Replaces each of the node's snapshots with a valid snapshot of a different state.
fn forge_snapshots(cluster: &Cluster, node: usize) {
    let dir = cluster.node_path(node, "snapshots");
    let dir = Dir::new(Arc::new(OsDisk), dir);
    let all = dir.list().unwrap();
    assert!(!all.is_empty(), "the node has no snapshot to replace");
    for (index, path) in all {
        let meta = dir.verify(&path).unwrap();
        let mut store = Store::new(Options::new(256 << 20, 1)).unwrap();
        while store.applied_index() < index {
            let op = Op::Put { key: b"key", value: b"false" };
            let next = store.applied_index().next();
            let command = match next.0 {
                1 => Command::OpenSession,
                seq => Command::Write { session: SessionId(1), seq, acked_below: seq, op },
            };
            store.apply(next, Principal(1), &command);
        }
        store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
    }
}

async fn a_diverged_node_exits_and_the_cluster_stays_available(mode: Bootstrap) {
    let mut cluster = Cluster::builder()
        .size(3)
        .mode(mode)
        .settings("snapshot_after = \"64KiB\"\nsegment = \"64KiB\"")
        .start()
        .await;
    let client = cluster.client().await;
    let write = async || client.put("key", vec![7; 1000]).await.unwrap();
    for _ in 0..300 {
        write().await;
    }
    // A lagging node would receive the leader's snapshot, which replaces the forged state.
    cluster.converge().await;
    until("a snapshot on every node", async || {
        let all = cluster.statuses().await;
        (all.len() == 3 && all.iter().all(|status| status.snapshot_index > 0)).then_some(())
    })
    .await;
    let diverged = (cluster.leader().await + 1) % 3;
    cluster.term(diverged).await;
    forge_snapshots(&cluster, diverged);
    let writer = client.clone();
    let load = tokio::spawn(async move {
        while writer.put("key", vec![7; 1000]).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    // After each restart, the node replays its WAL, detects the divergence and exits again.
    for _ in 0..2 {
        cluster.spawn(diverged);
        assert_eq!(cluster.exit(diverged).await, mode.exit_status(76));
        let log = cluster.log(diverged);
        assert!(log.contains("state diverged from its peers"), "{log}");
    }
    load.abort();
    assert_eq!(client.get("key").await.unwrap().unwrap().bytes, vec![7; 1000]);
    for other in (0..3).filter(|&node| node != diverged) {
        assert!(cluster.is_running(other), "n{} should still be running", other + 1);
    }
}
