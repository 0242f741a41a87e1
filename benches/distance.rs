//! Benchmarks replication over a high-latency link: `cargo bench --bench distance`.
//!
//! A relay between the nodes simulates a round-trip time of `DISTANCE_MS` (70). For
//! `DISTANCE_SECONDS` (10), many tasks put 256 KiB values. Before and during that load, one task
//! issues linearizable reads, each of which takes one heartbeat round. The benchmark reports write
//! throughput, and heartbeat round latency with and without load. `DISTANCE_NODES` defaults to 2,
//! so that every write must cross the link to commit.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use harness::Cluster;
use harness::values::incompressible;
use hdrhistogram::Histogram;
use quicraft::client::Client;

/// Number of concurrent puts, chosen to exceed the link's bandwidth-delay product.
const TASKS: usize = 96;
const VALUE_BYTES: usize = 256 << 10;
const WARM_UP: Duration = Duration::from_secs(2);
/// Node settings: timeouts suited to the link's latency, and minimal history to save memory.
const CONFIG: &str = "heartbeat = \"150ms\"\nelection_timeout = \"1500ms\"\nhistory_revisions = 1\n\
                      segment = \"64MiB\"\nsnapshot_after = \"1GiB\"";

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Records the latency of linearizable reads until `stop` is set.
async fn record_reads(client: Client, stop: Arc<AtomicBool>) -> Histogram<u64> {
    let mut latencies = Histogram::new(3).unwrap();
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        client.get("small").await.unwrap();
        latencies.record(started.elapsed().as_micros() as u64).unwrap();
    }
    latencies
}

async fn read_latencies(client: &Client, duration: Duration) -> Histogram<u64> {
    let stop = Arc::new(AtomicBool::new(false));
    let rounds = tokio::spawn(record_reads(client.clone(), Arc::clone(&stop)));
    tokio::time::sleep(duration).await;
    stop.store(true, Ordering::Relaxed);
    rounds.await.unwrap()
}

fn show(what: &str, latencies: &Histogram<u64>) {
    let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1000.0;
    println!("{what}: p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms", ms(0.5), ms(0.99), ms(1.0));
}

fn main() {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(measure());
}

async fn measure() {
    let ms = env_number("DISTANCE_MS", 70);
    let seconds = Duration::from_secs(env_number("DISTANCE_SECONDS", 10));
    let nodes = env_number("DISTANCE_NODES", 2) as usize;
    let delay = Duration::from_micros(ms * 1000 / 2);
    let mut cluster = Cluster::builder().size(nodes).settings(CONFIG).delay(delay).start().await;
    let client = cluster.client().await;
    let reader = cluster.client().await;
    client.put("small", "value").await.unwrap();
    println!("{nodes} nodes, {ms} ms round-trip time");
    show("heartbeat rounds, idle", &read_latencies(&reader, seconds / 2).await);

    let stop = Arc::new(AtomicBool::new(false));
    let bytes = Arc::new(AtomicU64::new(0));
    let loads: Vec<_> = (0..TASKS)
        .map(|task| {
            let client = client.clone();
            let stop = Arc::clone(&stop);
            let bytes = Arc::clone(&bytes);
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    client.put(format!("key {task}"), incompressible(VALUE_BYTES)).await.unwrap();
                    bytes.fetch_add(VALUE_BYTES as u64, Ordering::Relaxed);
                }
            })
        })
        .collect();
    tokio::time::sleep(WARM_UP).await;
    let started = Instant::now();
    let before = bytes.load(Ordering::Relaxed);
    let under_load = read_latencies(&reader, seconds).await;
    let done = bytes.load(Ordering::Relaxed) - before;
    println!("put: {:.1} MB/s", done as f64 / started.elapsed().as_secs_f64() / 1e6);
    show("heartbeat rounds, under load", &under_load);
    stop.store(true, Ordering::Relaxed);
    for load in loads {
        load.await.unwrap();
    }
    cluster.converge().await;
}
