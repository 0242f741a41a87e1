//! A follower rejoins after a network partition. `cargo bench --bench recovery` measures how fast.

use std::time::Duration;

use crate::harness::Cluster;
use crate::harness::partition::{partition_follower, write_forever};

#[tokio::test]
async fn a_follower_catches_up_after_each_partition() {
    let mut cluster = Cluster::start_behind_relay(3, "", Duration::ZERO).await;
    for ms in [2500, 1500, 3500] {
        partition_follower(&mut cluster, Duration::from_millis(ms), true).await;
    }
    cluster.converge().await;
}

#[tokio::test]
async fn a_follower_rejoins_after_a_partition_under_load() {
    let mut cluster = Cluster::start_behind_relay(3, "", Duration::ZERO).await;
    let load = write_forever(cluster.client().await);
    let partitions = async {
        for ms in [1000, 2500] {
            partition_follower(&mut cluster, Duration::from_millis(ms), false).await;
        }
    };
    tokio::select! {
        _ = load => {}
        () = partitions => {}
    }
}
