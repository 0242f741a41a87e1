//! Replication over a high-latency link, and graceful shutdown of a single node.
//! `cargo bench --bench distance` measures throughput.

use std::time::Duration;

use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd};
use tokio::task::JoinSet;

test_native_and_etcd! {
    bulk_replication_over_a_slow_link_causes_no_election,
    a_single_node_stops_gracefully_and_keeps_its_data,
}

const WAN_TIMEOUTS: &str = "heartbeat = \"150ms\"\nelection_timeout = \"1500ms\"";

async fn bulk_replication_over_a_slow_link_causes_no_election(mode: Bootstrap) {
    let mut cluster = Cluster::builder()
        .mode(mode)
        .size(2)
        .settings(WAN_TIMEOUTS)
        .delay(Duration::from_millis(35))
        .start()
        .await;
    let client = cluster.client().await;
    client.put("first", "0").await.unwrap();
    let term = cluster.converge().await.term;
    let mut puts = JoinSet::new();
    for number in 0..128 {
        let client = client.clone();
        puts.spawn(async move {
            client.put(format!("key {number}"), seeded(number, 256 << 10)).await.unwrap();
        });
    }
    puts.join_all().await;
    let status = cluster.converge().await;
    assert_eq!(status.keys, 129);
    // The term is unchanged because heartbeats take priority over bulk data.
    assert_eq!(status.term, term);
    for id in [1, 2] {
        let value = client.get_local("key 100", Some(id)).await.unwrap().unwrap();
        assert_eq!(value.bytes, seeded(100, 256 << 10));
    }
}

/// `cargo bench --bench recovery` checks that this shutdown skips the leadership transfer.
async fn a_single_node_stops_gracefully_and_keeps_its_data(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    assert_eq!(cluster.term(0).await, mode.exit_status(0));
    cluster.spawn(0);
    assert_eq!(client.get("key").await.unwrap().unwrap().bytes, "value");
}
