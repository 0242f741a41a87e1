//! Replication over a high-latency link, and graceful shutdown of a single node.
//! `cargo bench --bench distance` measures throughput.

use std::time::Duration;

use crate::harness::Cluster;
use crate::harness::values::seeded;
use tokio::task::JoinSet;

const WAN_TIMEOUTS: &str = "heartbeat = \"150ms\"\nelection_timeout = \"1500ms\"";

#[tokio::test]
async fn bulk_replication_over_a_slow_link_causes_no_election() {
    let mut cluster = Cluster::builder()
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
#[tokio::test]
async fn a_single_node_stops_gracefully_and_keeps_its_data() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    assert!(cluster.term(0).await.success());
    cluster.spawn(0);
    assert_eq!(client.get("key").await.unwrap().unwrap().bytes, "value");
}
