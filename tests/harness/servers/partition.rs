//! Partitions a follower from the other nodes, and heals the partition again.

use std::time::{Duration, Instant};

use quicraft::client::Client;
use tokio::time::sleep;

use crate::values::incompressible;
use crate::{Cluster, until};

/// Partitions a follower for `duration` while a client writes. Returns the time from the end of
/// the partition until the follower has a leader, and, with `catch_up`, has applied every entry.
pub async fn partition_follower(
    cluster: &mut Cluster,
    duration: Duration,
    catch_up: bool,
) -> Duration {
    let node = (cluster.leader().await + 1) % 3;
    let client = cluster.client().await;
    let relay = cluster.relay.as_ref().expect("the cluster has no relay");
    relay.isolate(node, true);
    let end = Instant::now() + duration;
    while Instant::now() < end {
        client.put("key", incompressible(20_000)).await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }
    let other = client.status(if node == 0 { 2 } else { 1 }).await.unwrap();
    let index = if catch_up { other.applied_index } else { 0 };
    relay.isolate(node, false);
    let healed = Instant::now();
    until("the follower has rejoined", async || {
        let status = client.status(node as u64 + 1).await.unwrap();
        let follows = status.leader.is_some() && status.term >= other.term;
        (follows && status.applied_index >= index).then_some(())
    })
    .await;
    healed.elapsed()
}

/// Writes large values until the future is dropped.
pub async fn write_forever(client: Client) -> ! {
    loop {
        client.put("load", incompressible(100_000)).await.unwrap();
        sleep(Duration::from_millis(5)).await;
    }
}
