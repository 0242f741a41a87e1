//! All nodes are killed simultaneously while clients write, and are then restarted.

use std::time::Duration;

use harness::values::incompressible;
use harness::workload::{Workload, check};
use harness::{Bootstrap, Cluster, test_native_and_etcd, test_size, until};

test_native_and_etcd! {
    no_acknowledged_write_is_lost_when_all_three_nodes_are_killed_at_once,
    a_restart_from_snapshots_and_the_wal_gives_the_same_state,
    no_acknowledged_write_is_lost_when_the_only_node_is_killed,
    no_acknowledged_write_is_lost_without_the_memory_map,
}

const MANY_KEYS: u64 = 1_000_000;

async fn kill_all_under_load(cluster: &mut Cluster) {
    let n = cluster.len();
    let writes = test_size(300, 1000);
    let mut records = Vec::new();
    let load = Workload::start(cluster, 4, MANY_KEYS, Duration::from_secs(3)).await;
    load.wait_for_total(writes).await;
    (0..n).for_each(|i| cluster.kill9(i));
    load.stop();
    records.extend(load.finish().await);
    (0..n).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    assert!(check(cluster, &records).await as u64 >= writes);
}

async fn no_acknowledged_write_is_lost_when_all_three_nodes_are_killed_at_once(mode: Bootstrap) {
    kill_all_under_load(&mut Cluster::builder().mode(mode).size(3).start().await).await;
}

async fn no_acknowledged_write_is_lost_when_the_only_node_is_killed(mode: Bootstrap) {
    kill_all_under_load(&mut Cluster::builder().mode(mode).start().await).await;
}

async fn no_acknowledged_write_is_lost_without_the_memory_map(mode: Bootstrap) {
    let builder = Cluster::builder().mode(mode).settings("log_io = \"write\"");
    kill_all_under_load(&mut builder.start().await).await;
}

async fn a_restart_from_snapshots_and_the_wal_gives_the_same_state(mode: Bootstrap) {
    let settings = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"";
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(settings).start().await;
    let client = cluster.client().await;
    let value = incompressible(200_000);
    client.put("large", &value).await.unwrap();
    until("a snapshot on every node", async || {
        let all = cluster.statuses().await;
        (all.iter().filter(|status| status.snapshot_index > 0).count() == 3).then_some(())
    })
    .await;
    kill_all_under_load(&mut cluster).await;
    assert_eq!(client.get("large").await.unwrap().unwrap().bytes, value);
}
