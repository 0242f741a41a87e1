//! The leader is killed repeatedly while clients write.

use std::time::Duration;

use harness::workload::{Workload, check};
use harness::{Bootstrap, Cluster, test_native_and_etcd, test_size};

test_native_and_etcd! {
    no_acknowledged_write_is_lost_when_the_leader_is_killed_under_load,
    a_graceful_stop_of_the_leader_loses_nothing,
}

const CLIENTS: u64 = 8;
const KILLS: u64 = 3;

async fn no_acknowledged_write_is_lost_when_the_leader_is_killed_under_load(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let keys = test_size(800, 20_000);
    let load = Workload::start(&cluster, CLIENTS, keys / CLIENTS, Duration::from_secs(60)).await;
    for kill in 1..=KILLS {
        load.wait_for_total(keys * kill / (KILLS + 1)).await;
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
    assert_eq!(acknowledged as u64, keys);
}

async fn a_graceful_stop_of_the_leader_loses_nothing(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let keys = test_size(300, 1000);
    let load = Workload::start(&cluster, 2, keys / 2, Duration::from_secs(60)).await;
    load.wait_for_total(keys / 5).await;
    let leader = cluster.leader().await;
    let status = cluster.term(leader).await;
    assert_eq!(status, mode.exit_status(0));
    assert_ne!(cluster.leader().await, leader);
    cluster.spawn(leader);
    let records = load.finish().await;
    assert_eq!(check(&mut cluster, &records).await as u64, keys);
}
