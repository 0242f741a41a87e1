//! In every mode, a relay carries all peer traffic, so that a test can partition the cluster.

use harness::{Bootstrap, Cluster, test_each_mode, until};

test_each_mode! {
    a_partitioned_leader_is_replaced,
}

async fn a_partitioned_leader_is_replaced(bootstrap: Bootstrap) {
    let options = Cluster::builder().size(3).mode(bootstrap).settings("segment = \"64KiB\"");
    let mut cluster = options.relay().start().await;
    let old = cluster.leader().await;
    cluster.relay.as_ref().unwrap().isolate(old, true);
    until("a new leader", async || cluster.current_leader().await.filter(|new| *new != old)).await;
    cluster.until_inactive(old).await;
    cluster.relay.as_ref().unwrap().isolate(old, false);
    cluster.client().await.put("key", "value").await.unwrap();
    cluster.converge().await;
}
