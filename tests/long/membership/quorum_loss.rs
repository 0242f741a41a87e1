//! Permanent loss of quorum: which data the surviving node can still serve, export and recover.

use std::fs;
use std::time::Duration;

use harness::workload::{Workload, check};
use harness::{Bootstrap, Cluster, test_each_mode, until};

test_each_mode! {
    a_new_cluster_gets_every_acknowledged_write_from_the_last_node,
    a_cleanly_stopped_node_knows_its_commit_index_without_quorum,
}

const SHORT: Duration = Duration::from_secs(2);

/// Returns the key count that `scan --local` reports on node `i`, and the command's standard error.
async fn local_count(cluster: &Cluster, i: usize) -> (u64, String) {
    let endpoint = cluster.endpoint(i);
    let scan = ["scan", "--local", "--count", "--endpoints", &endpoint];
    let scan = async || Some(cluster.cli(&scan)).filter(|output| output.status.success());
    let output = until("a response from the surviving node", scan).await;
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout).trim().parse().unwrap(), text(output.stderr))
}

async fn a_new_cluster_gets_every_acknowledged_write_from_the_last_node(mode: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
    let client = cluster.client().await;
    let before = client.put("before", "").await.unwrap();
    // With one node down, every acknowledged write is on the disks of both remaining nodes.
    cluster.kill9(0);
    let work = Workload::start(&cluster, 8, 5000, SHORT).await;
    work.wait_for_more(1000).await;
    cluster.kill9(1);
    cluster.kill9(2);
    work.stop();
    let records = work.finish().await;

    for _ in 0..2 {
        cluster.spawn(2);
        let (count, warning) = local_count(&cluster, 2).await;
        let has_hint = warning.contains("has no leader") && warning.contains("--force-new-cluster");
        assert!(count > 500 && (warning.is_empty() || has_hint), "{count} keys, {warning}");
        let salvage = ["log", "salvage", "data/n3", "--keys", "early.json"];
        let refused = cluster.cli(&salvage);
        assert_eq!(refused.status.code(), Some(4), "the node is still running: {refused:?}");
        cluster.kill9(2);
    }
    let saved = cluster.cli(&["log", "salvage", "data/n3", "--keys", "left.json"]);
    assert!(saved.status.success(), "{saved:?}");
    assert!(!cluster.path("early.json").exists());

    let mut new = Cluster::builder().size(3).mode(mode).start().await;
    fs::copy(cluster.path("left.json"), new.path("left.json")).unwrap();
    let imported = new.cli(&["import", "left.json", "--timeout", "30s"]);
    assert!(imported.status.success(), "{imported:?}");
    assert!(check(&mut new, &records).await >= 1000);

    // The survivor also continues on its own, and the client that was connected follows it.
    cluster.spawn_with(2, &["--force-new-cluster"]);
    let written = until("a write", async || client.put("after", "").await.ok()).await;
    assert!(written > before + 1_000_000_000, "{written}");
    let [forced, imported] = [&cluster, &new].map(|it| {
        assert!(it.cli(&["export", "all.json", "--timeout", "30s"]).status.success());
        fs::read_to_string(it.path("all.json")).unwrap().lines().count()
    });
    assert_eq!(forced, imported + 1);
}

async fn a_cleanly_stopped_node_knows_its_commit_index_without_quorum(mode: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
    let client = cluster.client().await;
    for key in 0..300 {
        client.put(format!("k/{key}"), "v").await.unwrap();
    }
    cluster.converge().await;
    for i in 0..3 {
        assert_eq!(cluster.term(i).await, mode.exit_status(0));
    }
    for i in 0..3 {
        cluster.spawn(i);
        // Compare only the key count: a leader elected during shutdown may have appended an entry.
        assert_eq!(local_count(&cluster, i).await.0, 300, "n{}", i + 1);
        cluster.kill9(i);
    }
}
