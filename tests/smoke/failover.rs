//! The leader is killed repeatedly while clients write.

use std::time::Duration;

use crate::harness;
use crate::harness::Cluster;
use crate::harness::workload::{Workload, check};

const CLIENTS: u64 = 8;
const KEYS: u64 = if harness::IS_OPTIMIZED { 20_000 } else { 800 };
const KILLS: u64 = 3;

#[tokio::test]
async fn no_acknowledged_write_is_lost_when_the_leader_is_killed_under_load() {
    let mut cluster = Cluster::start(3).await;
    let load = Workload::start(&cluster, CLIENTS, KEYS / CLIENTS, Duration::from_secs(60)).await;
    for kill in 1..=KILLS {
        load.wait_for_total(KEYS * kill / (KILLS + 1)).await;
        let leader = cluster.leader().await;
        cluster.kill9(leader);
        let next = cluster.leader().await;
        assert_ne!(leader, next);
        cluster.spawn(leader);
        harness::until("the killed node is back", async || {
            (cluster.statuses().await.len() == 3).then_some(())
        })
        .await;
    }
    let records = load.finish().await;
    let acknowledged = check(&mut cluster, &records).await;
    // Clients retry across leader changes, so with a one-minute timeout no write fails.
    assert_eq!(acknowledged as u64, KEYS);
}

#[tokio::test]
async fn a_graceful_stop_of_the_leader_loses_nothing_and_exits_with_0() {
    let mut cluster = Cluster::start(3).await;
    let keys = if harness::IS_OPTIMIZED { 1000 } else { 300 };
    let load = Workload::start(&cluster, 2, keys / 2, Duration::from_secs(60)).await;
    load.wait_for_total(keys / 5).await;
    let leader = cluster.leader().await;
    let status = cluster.term(leader).await;
    assert_eq!(status.code(), Some(0), "{status}");
    assert_ne!(cluster.leader().await, leader);
    cluster.spawn(leader);
    let records = load.finish().await;
    assert_eq!(check(&mut cluster, &records).await as u64, keys);
}
