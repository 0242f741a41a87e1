//! A cluster keeps its data when its nodes are killed. `tests/core` has more cases, in both modes.

use harness::values::incompressible;
use harness::workload::{Workload, check};
use harness::{Cluster, WAIT_TIMEOUT, until};

#[tokio::test]
async fn writes_survive_a_failover_and_a_restart_from_snapshots_and_the_wal() {
    let settings = "segment = '64KiB'\nsnapshot_after = '128KiB'";
    let mut cluster = Cluster::builder().size(3).settings(settings).start().await;
    let client = cluster.client().await;
    let value = incompressible(200_000);
    client.put("large", &value).await.unwrap();
    until("a snapshot on every node", async || {
        let all = cluster.statuses().await;
        (all.iter().filter(|status| status.snapshot_index > 0).count() == 3).then_some(())
    })
    .await;

    let leader = cluster.leader().await;
    let load = Workload::start(&cluster, 2, u64::MAX, WAIT_TIMEOUT).await;
    load.wait_for_more(10).await;
    cluster.kill9(leader);
    load.wait_for_more(10).await;
    (0..3).filter(|i| *i != leader).for_each(|i| cluster.kill9(i));
    load.stop();

    (0..3).for_each(|i| cluster.spawn(i));
    assert!(check(&mut cluster, &load.finish().await).await >= 20);
    assert_eq!(client.get("large").await.unwrap().unwrap().bytes, value);
}
