//! Measures how floods affect well-behaved clients, the leader's memory and its heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::Cluster;
use harness::floods::{
    DatagramFlood, Flood, HostileClient, garbage, gets, initial_packets, memory, partial_frame,
    scan,
};
use harness::values::incompressible;
use hdrhistogram::Histogram;
use quicraft::client::Client;
use tokio::task::JoinSet;

/// Number of well-behaved clients. Half of them write, and half read.
const CLIENTS: usize = 32;
const LARGE_VALUE_BYTES: usize = 1 << 20;
const LARGE_KEYS: usize = 64;

/// Results of the well-behaved clients during one flood, and the leader's memory usage.
struct FloodResult {
    rate: f64,
    latencies: Histogram<u64>,
    /// Latencies of a dedicated reader. Each of its reads takes one heartbeat round.
    rounds: Histogram<u64>,
    errors: usize,
    /// Peak memory usage of the leader, excluding the store.
    memory: u64,
}

/// Runs every flood once.
pub(crate) async fn run(duration: Duration) {
    let mut cluster = Cluster::builder().size(3).settings("segment = \"64MiB\"\n").start().await;
    let client = cluster.client().await;
    for number in 0..LARGE_KEYS {
        client.put(&format!("long{number}"), incompressible(LARGE_VALUE_BYTES)).await.unwrap();
    }
    let leader = cluster.leader().await;
    let hostile = HostileClient::new(&cluster, "hostile", leader);
    let packets = initial_packets(&hostile, 1000).await;
    let send = async |connections, streams, requests: Vec<u8>| {
        hostile.flood(connections, streams, &requests).await
    };
    measure("no flood", &mut cluster, leader, duration, ()).await;
    for connections in [1, 3, 100] {
        let flood = send(connections, 30, gets(b"long7", 150)).await;
        let what = format!("{connections} connections with unread responses");
        measure(&what, &mut cluster, leader, duration, flood).await;
    }
    let flood = send(100, 30, scan()).await;
    measure("3000 unread scans", &mut cluster, leader, duration, flood).await;
    let flood = send(30, 30, partial_frame(4 << 20)).await;
    measure("900 incomplete requests", &mut cluster, leader, duration, flood).await;
    let flood: Flood = send(500, 1, gets(b"long7", 1)).await;
    measure("500 connections of one principal", &mut cluster, leader, duration, flood).await;
    // Baseline: the CPU cost of generating the flood, without a node receiving it.
    let sink = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let flood = DatagramFlood::start(&sink.local_addr().unwrap().to_string(), garbage(999));
    let flood = measure("garbage to an unread socket", &mut cluster, leader, duration, flood).await;
    println!("  {:.0} datagrams/s", flood.finish() as f64 / duration.as_secs_f64());
    for (port, address) in
        [("client", cluster.endpoint(leader)), ("peer", cluster.peer_endpoint(leader))]
    {
        for (what, datagrams) in [("garbage", garbage(999)), ("first packets", packets.clone())] {
            let flood = DatagramFlood::start(&address, datagrams);
            let what = format!("{what} on the {port} port");
            let flood = measure(&what, &mut cluster, leader, duration, flood).await;
            println!("  {:.0} datagrams/s", flood.finish() as f64 / duration.as_secs_f64());
        }
    }
    measure("no flood", &mut cluster, leader, duration, ()).await;
    let frontends = cluster.statuses().await.swap_remove(leader).doors;
    println!("  frontend statistics of the leader: {frontends:?}");
}

/// Runs well-behaved clients during `flood`, and prints their results and the leader's peak memory.
async fn measure<F>(
    what: &str,
    cluster: &mut Cluster,
    leader: usize,
    duration: Duration,
    flood: F,
) -> F {
    let term = cluster.statuses().await.iter().map(|status| status.term).max();
    let result = run_clients(cluster, leader, duration).await;
    let after = cluster.statuses().await.iter().map(|status| status.term).max();
    let ms = |latencies: &Histogram<u64>, quantile| {
        latencies.value_at_quantile(quantile) as f64 / 1000.0
    };
    println!(
        "{what}: {:.0} op/s, p50 {:.2} ms, p99 {:.2} ms, max {:.1} ms, {} errors; dedicated \
         reader p50 {:.2} ms, p99 {:.2} ms, max {:.1} ms; {} MiB excluding the store; {} new terms",
        result.rate,
        ms(&result.latencies, 0.5),
        ms(&result.latencies, 0.99),
        ms(&result.latencies, 1.0),
        result.errors,
        ms(&result.rounds, 0.5),
        ms(&result.rounds, 0.99),
        ms(&result.rounds, 1.0),
        result.memory >> 20,
        after.unwrap_or(0) - term.unwrap_or(0),
    );
    flood
}

/// Runs the well-behaved clients for `duration`, while sampling the leader's memory.
async fn run_clients(cluster: &mut Cluster, leader: usize, duration: Duration) -> FloodResult {
    let stop = Arc::new(AtomicBool::new(false));
    let client = cluster.client().await;
    let reader = cluster.client().await;
    let started = Instant::now();
    let id = leader as u64 + 1;
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        tasks.spawn(run_client(
            client.clone(),
            number % 2 == 0,
            format!("honest{number}"),
            Arc::clone(&stop),
        ));
    }
    let reader = tokio::spawn(run_client(reader, false, "honest0".to_owned(), Arc::clone(&stop)));
    let mut peak = 0;
    while started.elapsed() < duration {
        let store = cluster.statuses().await.into_iter().find(|status| status.node_id == id);
        let store = store.map_or(u64::MAX, |status| status.store_bytes);
        peak = memory(cluster, leader).saturating_sub(store).max(peak);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut latencies = super::histogram();
    let mut errors = 0;
    for (client_latencies, failures) in tasks.join_all().await {
        latencies.add(client_latencies).unwrap();
        errors += failures;
    }
    let rate = latencies.len() as f64 / started.elapsed().as_secs_f64();
    let (rounds, failures) = reader.await.unwrap();
    FloodResult { rate, latencies, rounds, errors: errors + failures, memory: peak }
}

/// Runs one well-behaved client. Returns its latencies in microseconds and its error count.
async fn run_client(
    client: Client,
    writes: bool,
    key: String,
    stop: Arc<AtomicBool>,
) -> (Histogram<u64>, usize) {
    let mut latencies = super::histogram();
    let mut errors = 0;
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        let done = match writes {
            true => client.put(&key, super::VALUE).await.map(|_| ()),
            false => client.get(&key).await.map(|_| ()),
        };
        errors += usize::from(done.is_err());
        latencies.saturating_record(started.elapsed().as_micros() as u64);
    }
    (latencies, errors)
}
