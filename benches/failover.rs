//! Measures write downtime after the leader is killed or stopped: `cargo bench --bench failover`.
//!
//! Clients write continuously to three nodes, and retry on failure. The leader receives SIGKILL or
//! SIGTERM, and the downtime lasts until the next acknowledged write. The node is then restarted.
//! `FAILOVER_KILLS` and `FAILOVER_STOPS` set the number of repetitions.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::{Cluster, WAIT_TIMEOUT, until};
use hdrhistogram::Histogram;
use quicraft::client::Client;
use tokio::task::JoinSet;

/// Number of writing clients, each with its own connection.
const CLIENTS: usize = 8;
/// Timeout of one client operation, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between two failovers, so that the restarted node can catch up.
const SETTLE_TIME: Duration = Duration::from_millis(700);

/// Results collected from all clients.
#[derive(Default)]
struct Stats {
    /// When each write was acknowledged, in order.
    acknowledged: Vec<Instant>,
    errors: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Shutdown {
    Kill,
    Stop,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut cluster = Cluster::builder().size(3).settings("segment = \"64MiB\"\n").start().await;
    let stop = Arc::new(AtomicBool::new(false));
    let stats = Arc::new(Mutex::new(Stats::default()));
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        let endpoints = (0..cluster.len()).map(|i| cluster.endpoint(i)).collect();
        let client = cluster.client_for(endpoints, TIMEOUT).await;
        tasks.spawn(write(client, number, Arc::clone(&stop), Arc::clone(&stats)));
    }
    for (shutdown, times, variable) in
        [(Shutdown::Kill, 50, "FAILOVER_KILLS"), (Shutdown::Stop, 20, "FAILOVER_STOPS")]
    {
        let times = std::env::var(variable).map_or(times, |value| value.parse().unwrap());
        let mut pauses = Histogram::<u64>::new(3).unwrap();
        for _ in 0..times {
            pauses
                .record(fail_over(&mut cluster, shutdown, &stats).await.as_micros() as u64)
                .unwrap();
        }
        let ms = |quantile| pauses.value_at_quantile(quantile) as f64 / 1000.0;
        println!(
            "{} the leader {times} times: writes resume after p50 {:.1} ms, p90 {:.1} ms, p99 \
             {:.1} ms, max {:.1} ms",
            if shutdown == Shutdown::Kill { "killed" } else { "stopped" },
            ms(0.5),
            ms(0.9),
            ms(0.99),
            ms(1.0)
        );
    }
    stop.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    cluster.converge().await;
    let stats = stats.lock().unwrap();
    println!("{} writes acknowledged, {} errors", stats.acknowledged.len(), stats.errors.len());
    stats.errors.iter().take(5).for_each(|error| println!("  {error}"));
}

/// Kills or stops the leader. Returns the longest gap between acknowledgements during the failover.
async fn fail_over(cluster: &mut Cluster, shutdown: Shutdown, stats: &Mutex<Stats>) -> Duration {
    tokio::time::sleep(SETTLE_TIME).await;
    let leader = cluster.leader().await;
    let before = stats.lock().unwrap().acknowledged.len();
    let started = Instant::now();
    match shutdown {
        Shutdown::Kill => cluster.kill9(leader),
        Shutdown::Stop => assert!(cluster.term(leader).await.success()),
    }
    let stopped = Instant::now();
    // Wait 50 ms, because an acknowledgement from the old leader may still be in flight.
    until("writes to resume after the failover", async || {
        let last = stats.lock().unwrap().acknowledged.last().copied();
        last.filter(|&last| last > stopped + Duration::from_millis(50))
    })
    .await;
    let pause = {
        let acknowledged = &stats.lock().unwrap().acknowledged;
        let around = &acknowledged[before.saturating_sub(1)..];
        let pauses = around.windows(2).filter(|pair| pair[1] > started);
        pauses.map(|pair| pair[1] - pair[0].max(started)).max().unwrap_or_default()
    };
    cluster.spawn(leader);
    until("all nodes to catch up", async || {
        let all = cluster.statuses().await;
        let behind = all.iter().map(|status| status.applied_index).min()? + 10_000
            < all.iter().map(|status| status.commit_index).max()?;
        (all.len() == cluster.len() && !behind).then_some(())
    })
    .await;
    assert!(pause < WAIT_TIMEOUT, "writes were blocked for {pause:?}");
    pause
}

async fn write(client: Client, number: usize, stop: Arc<AtomicBool>, stats: Arc<Mutex<Stats>>) {
    for seq in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("{number}/{}", seq % 1000);
        let result = client.put(key, [b'v'; 256]).await;
        let now = Instant::now();
        let mut stats = stats.lock().unwrap();
        match result {
            Ok(_) => stats.acknowledged.push(now),
            Err(error) => stats.errors.push(error.to_string()),
        }
    }
}
