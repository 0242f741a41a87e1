//! Benchmarks the cluster under floods and at twice its capacity: `cargo bench --bench overload`.
//!
//! The first phase runs each flood for `FLOOD_SECONDS` (5): unread responses, unread scans,
//! incomplete requests, unfinished handshakes and garbage datagrams. It reports the throughput of
//! well-behaved clients, the leader's memory excluding the store, and the number of new terms.
//! `OVERLOAD_ROUNDS=0` stops after this phase.
//!
//! The second phase warms up until the history is full, so that compaction is part of the load. It
//! then alternates two loads `OVERLOAD_ROUNDS` (3) times, for `OVERLOAD_SECONDS` (8) each: a closed
//! loop with the client count that gave the best throughput, and an open loop at twice that
//! throughput. The open loop keeps at most 20,000 writes in flight and drops the excess unsent.
//! Finally, the benchmark checks that no acknowledged write was lost.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

#[path = "overload/floods.rs"]
mod floods;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::Cluster;
use hdrhistogram::Histogram;
use quicraft::client::{Client, ScanRequest};
use tokio::task::JoinSet;

const CONNECTIONS: usize = 16;
/// Client counts to try in the closed loop.
const CLIENT_COUNTS: [usize; 3] = [256, 1000, 4000];
/// Maximum number of in-flight writes in the open loop.
const IN_FLIGHT_MAX: usize = 20_000;
const WARM_UP: Duration = Duration::from_secs(6);
const VALUE: [u8; 256] = [7; 256];
const KEYS: u64 = 100_000;

/// Results collected from all clients.
#[derive(Default)]
struct Stats {
    next: AtomicU64,
    /// The newest acknowledged revision of each key.
    newest: Mutex<HashMap<String, u64>>,
    latencies: Mutex<Option<Histogram<u64>>>,
    errors: Mutex<Vec<String>>,
}

impl Stats {
    async fn put(&self, client: &Client) {
        let key = key(self.next.fetch_add(1, Ordering::Relaxed) % KEYS);
        let started = Instant::now();
        match client.put(&key, VALUE).await {
            Ok(revision) => {
                let micros = started.elapsed().as_micros() as u64;
                let mut newest = self.newest.lock().unwrap();
                let newest = newest.entry(key).or_default();
                *newest = revision.max(*newest);
                let mut latencies = self.latencies.lock().unwrap();
                latencies.get_or_insert_with(histogram).saturating_record(micros);
            }
            Err(error) => self.errors.lock().unwrap().push(error.to_string()),
        }
    }

    /// Prints and resets the results of one run. Returns its throughput.
    fn report(&self, what: &str, elapsed: Duration, memory: &str) -> f64 {
        let latencies = self.latencies.lock().unwrap().take().unwrap_or_else(histogram);
        let errors = std::mem::take(&mut *self.errors.lock().unwrap());
        let rate = latencies.len() as f64 / elapsed.as_secs_f64();
        let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1000.0;
        println!(
            "{what}: {rate:.0} acknowledged/s, p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms, {} \
             errors; memory per node (MiB) {memory}",
            ms(0.5),
            ms(0.99),
            ms(1.0),
            errors.len()
        );
        errors.iter().take(3).for_each(|error| println!("  {error}"));
        rate
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).unwrap()
}

fn key(number: u64) -> String {
    // Fixed-length keys, scattered over the key space.
    format!("{:016x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let setting = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |value| value.parse().unwrap())
    };
    let rounds = setting("OVERLOAD_ROUNDS", 3);
    let duration = Duration::from_secs(setting("OVERLOAD_SECONDS", 8));
    floods::run(Duration::from_secs(setting("FLOOD_SECONDS", 5))).await;
    if rounds == 0 {
        return;
    }
    let mut cluster = Cluster::builder().size(3).settings("segment = \"64MiB\"\n").start().await;
    let endpoints: Vec<_> = (0..cluster.len()).map(|i| cluster.endpoint(i)).collect();
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(cluster.client_for(endpoints.clone(), Duration::from_secs(20)).await);
    }
    let stats = Arc::new(Stats::default());
    let mut best = (0.0, 0);
    for clients in CLIENT_COUNTS {
        let elapsed = closed_loop(clients, WARM_UP, &connections, &stats).await;
        let rate =
            stats.report(&format!("closed loop, {clients} clients"), elapsed, &memory(&cluster));
        best = if rate > best.0 { (rate, clients) } else { best };
    }
    let rate = 2.0 * best.0;
    let clients = best.1;
    let mut rates = Vec::new();
    for _ in 0..rounds {
        let elapsed = closed_loop(clients, duration, &connections, &stats).await;
        let best =
            stats.report(&format!("closed loop, {clients} clients"), elapsed, &memory(&cluster));
        let (dropped, elapsed) = open_loop(rate, duration, &connections, &stats).await;
        let achieved =
            stats.report(&format!("open loop, {rate:.0} writes/s"), elapsed, &memory(&cluster));
        println!("  {:.2} of closed-loop throughput; {dropped} dropped unsent", achieved / best);
        rates.push((best, achieved));
    }
    let sum = |of: fn(&(f64, f64)) -> f64| rates.iter().map(of).sum::<f64>();
    println!(
        "overall {:.2} of closed-loop throughput",
        sum(|rates| rates.1) / sum(|rates| rates.0)
    );
    cluster.converge().await;
    let stored = revisions(&connections[0]).await;
    let newest = std::mem::take(&mut *stats.newest.lock().unwrap());
    let is_lost = |(key, revision): &(&String, &u64)| stored.get(*key) < Some(*revision);
    let lost = newest.iter().filter(is_lost).count();
    println!("{} keys, {lost} older than their last acknowledged write", newest.len());
    assert_eq!(lost, 0, "acknowledged writes were lost");
}

/// Runs a closed loop: each client sends its next write when the previous one completes.
async fn closed_loop(
    clients: usize,
    duration: Duration,
    connections: &[Client],
    stats: &Arc<Stats>,
) -> Duration {
    let started = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let client = connections[client % CONNECTIONS].clone();
        let stats = Arc::clone(stats);
        let stop = Arc::clone(&stop);
        tasks.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                stats.put(&client).await;
            }
        });
    }
    tokio::time::sleep(duration).await;
    stop.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    started.elapsed()
}

/// Runs an open loop: writes are scheduled at `rate`, and dropped if no task is free to send them.
/// Returns the number of dropped writes, and the time until all other writes completed.
async fn open_loop(
    rate: f64,
    duration: Duration,
    connections: &[Client],
    stats: &Arc<Stats>,
) -> (u64, Duration) {
    let started = Instant::now();
    let next = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for task in 0..IN_FLIGHT_MAX {
        let client = connections[task % CONNECTIONS].clone();
        let stats = Arc::clone(stats);
        let next = Arc::clone(&next);
        tasks.spawn(async move {
            let mut dropped = 0;
            loop {
                // Overdue writes that no task was free to send are counted as dropped.
                let due = (started.elapsed().as_secs_f64() * rate) as u64;
                let seq = next.fetch_max(due, Ordering::Relaxed);
                dropped += due.saturating_sub(seq);
                let seq = next.fetch_add(1, Ordering::Relaxed);
                let at = Duration::from_secs_f64(seq as f64 / rate);
                if at >= duration {
                    return dropped;
                }
                tokio::time::sleep_until((started + at).into()).await;
                stats.put(&client).await;
            }
        });
    }
    let dropped = tasks.join_all().await.iter().sum();
    (dropped, started.elapsed())
}

/// Returns the current revision of each key.
async fn revisions(client: &Client) -> HashMap<String, u64> {
    let mut scan = client.scan(ScanRequest::default()).await.unwrap();
    let mut revisions = HashMap::new();
    while let Some(row) = scan.next().await.unwrap() {
        revisions.insert(String::from_utf8_lossy(&row.key).into_owned(), row.revision);
    }
    revisions
}

/// Formats the anonymous resident memory of each node, in MiB.
fn memory(cluster: &Cluster) -> String {
    let rss_mib = |i| {
        let text = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(i))).unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    };
    let all: Vec<u64> = (0..cluster.len()).map(rss_mib).collect();
    format!("{all:?}")
}
