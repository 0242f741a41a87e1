//! Recovery times: `cargo bench --bench recovery`, on an idle machine.
//!
//! Measures how soon a follower rejoins after a network partition, without and with load, and how
//! soon a single node stops. The benchmark fails if a median exceeds its limit.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

use std::time::{Duration, Instant};

use harness::Cluster;
use harness::partition::{partition_follower, write_forever};

const REJOIN_MAX: Duration = Duration::from_millis(500);
/// A node that waited for a leadership transfer would take a second.
const STOP_MAX: Duration = Duration::from_millis(900);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut cluster = Cluster::builder().size(3).relay().start().await;
    let times = partitions(&mut cluster, &[2500, 2500, 2500, 1500, 3500], true).await;
    report("catch up after a partition", times, REJOIN_MAX);
    let load = write_forever(cluster.client().await);
    let times = tokio::select! {
        never = load => never,
        times = partitions(&mut cluster, &[1000, 2500, 2000], false) => times,
    };
    report("rejoin after a partition under load", times, REJOIN_MAX);
    drop(cluster);
    report("graceful stop of a single node", stops().await, STOP_MAX);
}

async fn partitions(cluster: &mut Cluster, durations_ms: &[u64], catch_up: bool) -> Vec<Duration> {
    let mut times = Vec::new();
    for &ms in durations_ms {
        times.push(partition_follower(cluster, Duration::from_millis(ms), catch_up).await);
        // Let the reconnection backoff of the previous round expire.
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }
    times
}

async fn stops() -> Vec<Duration> {
    let mut cluster = Cluster::start(1).await;
    let mut times = Vec::new();
    for _ in 0..3 {
        let start = Instant::now();
        assert!(cluster.term(0).await.success());
        times.push(start.elapsed());
        cluster.spawn(0);
        cluster.leader().await;
    }
    times
}

fn report(what: &str, mut times: Vec<Duration>, limit: Duration) {
    times.sort();
    let median = times[times.len() / 2];
    println!("{what}: median {median:.0?} of {times:.0?}");
    assert!(median <= limit, "{what}: the median exceeds {limit:?}");
}
