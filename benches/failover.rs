//! Measures write downtime after the leader is killed or stopped: `cargo bench --bench failover`.
//!
//! Clients write continuously to three nodes, and retry on failure. The leader receives SIGKILL or
//! SIGTERM, and the downtime lasts until the next acknowledged write. The node is then restarted.
//! `FAILOVER_KILLS` and `FAILOVER_STOPS` set the number of repetitions.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::{Cluster, PATIENCE, until};
use hdrhistogram::Histogram;
use quicraft::client::Client;
use tokio::task::JoinSet;

/// Number of writing clients, each with its own connection.
const CLIENTS: usize = 8;
/// Timeout of one client operation, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between two failovers, so that the restarted node can catch up.
const CALM: Duration = Duration::from_millis(700);

/// Results collected from all clients.
#[derive(Default)]
struct Seen {
    /// When each write was acknowledged, in order.
    acknowledged: Vec<Instant>,
    errors: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    Kill,
    Stop,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut cluster = Cluster::start_with(3, "segment = \"64MiB\"\n").await;
    let stop = Arc::new(AtomicBool::new(false));
    let seen = Arc::new(Mutex::new(Seen::default()));
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        let endpoints = (0..cluster.len()).map(|i| cluster.endpoint(i)).collect();
        let client = cluster.client_of(endpoints, TIMEOUT).await;
        tasks.spawn(write(client, number, Arc::clone(&stop), Arc::clone(&seen)));
    }
    for (end, times, variable) in
        [(End::Kill, 50, "FAILOVER_KILLS"), (End::Stop, 20, "FAILOVER_STOPS")]
    {
        let times = std::env::var(variable).map_or(times, |value| value.parse().unwrap());
        let mut pauses = Histogram::<u64>::new(3).unwrap();
        for _ in 0..times {
            pauses.record(once(&mut cluster, end, &seen).await.as_micros() as u64).unwrap();
        }
        let ms = |quantile| pauses.value_at_quantile(quantile) as f64 / 1000.0;
        println!(
            "{} the leader {times} times: writes resume after p50 {:.1} ms, p90 {:.1} ms, p99 \
             {:.1} ms, max {:.1} ms",
            if end == End::Kill { "killed" } else { "stopped" },
            ms(0.5),
            ms(0.9),
            ms(0.99),
            ms(1.0)
        );
    }
    stop.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    cluster.converge().await;
    let seen = seen.lock().unwrap();
    println!("{} writes acknowledged, {} errors", seen.acknowledged.len(), seen.errors.len());
    seen.errors.iter().take(5).for_each(|error| println!("  {error}"));
}

/// Kills or stops the leader. Returns the longest gap between acknowledgements during the failover.
async fn once(cluster: &mut Cluster, end: End, seen: &Mutex<Seen>) -> Duration {
    tokio::time::sleep(CALM).await;
    let leader = cluster.leader().await;
    let before = seen.lock().unwrap().acknowledged.len();
    let begun = Instant::now();
    match end {
        End::Kill => cluster.kill9(leader),
        End::Stop => assert!(cluster.term(leader).await.success()),
    }
    let over = Instant::now();
    // Wait 50 ms, because an acknowledgement from the old leader may still be in flight.
    until("writes to resume after the failover", async || {
        let last = seen.lock().unwrap().acknowledged.last().copied();
        last.filter(|&last| last > over + Duration::from_millis(50))
    })
    .await;
    let pause = {
        let acknowledged = &seen.lock().unwrap().acknowledged;
        let around = &acknowledged[before.saturating_sub(1)..];
        let pauses = around.windows(2).filter(|pair| pair[1] > begun);
        pauses.map(|pair| pair[1] - pair[0].max(begun)).max().unwrap_or_default()
    };
    cluster.spawn(leader);
    until("all nodes to catch up", async || {
        let all = cluster.statuses().await;
        let behind = all.iter().map(|status| status.applied_index).min()? + 10_000
            < all.iter().map(|status| status.commit_index).max()?;
        (all.len() == cluster.len() && !behind).then_some(())
    })
    .await;
    assert!(pause < PATIENCE, "writes were blocked for {pause:?}");
    pause
}

async fn write(client: Client, number: usize, stop: Arc<AtomicBool>, seen: Arc<Mutex<Seen>>) {
    for turn in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("{number}/{}", turn % 1000);
        let result = client.put(key, [b'v'; 256]).await;
        let now = Instant::now();
        let mut seen = seen.lock().unwrap();
        match result {
            Ok(_) => seen.acknowledged.push(now),
            Err(error) => seen.errors.push(error.to_string()),
        }
    }
}
