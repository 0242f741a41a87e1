//! Small-scale client floods. The node keeps its memory bounded, continues to serve other clients,
//! and releases the memory after the flood. `cargo bench --bench overload` runs the same floods at
//! a large scale.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use harness::floods::{Flood, HostileClient, gets, initial_packets, memory, partial_frame, scan};
use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, FrontendStats};
use quicraft::proto::client::Reply;
use quicraft::proto::decode;
use quicraft::quic::{FrameReader, explain};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

test_native_and_etcd! {
    unread_responses_use_bounded_memory,
    unread_responses_on_many_connections_use_bounded_memory,
    unread_scans_use_bounded_memory,
    incomplete_requests_use_bounded_memory,
    a_client_that_reads_late_gets_every_response,
}

/// Maximum memory that a flood may use in addition to the node's data.
const FLOOD_BYTES_MAX: u64 = 256 << 20;
/// How long a flood lasts.
const FLOOD_DURATION: Duration = Duration::from_secs(3);
const VALUE_BYTES: usize = 1 << 20;

/// A well-behaved client that writes and reads throughout the flood.
struct NormalClient {
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl NormalClient {
    async fn start(cluster: &Cluster) -> NormalClient {
        let client = cluster.client().await;
        let rounds = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn({
            let rounds = Arc::clone(&rounds);
            let stop = Arc::clone(&stop);
            async move {
                while !stop.load(Ordering::Relaxed) {
                    let value = rounds.load(Ordering::Relaxed).to_string();
                    client.put("honest", &value).await.unwrap();
                    let read = client.get("honest").await.unwrap().unwrap();
                    assert_eq!(&read.bytes[..], value.as_bytes());
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        NormalClient { rounds, stop, task }
    }

    /// Checks that the client still makes progress, then stops it.
    async fn finish(self) {
        let before = self.rounds.load(Ordering::Relaxed);
        until("progress by the well-behaved client", async || {
            (self.rounds.load(Ordering::Relaxed) > before + 1).then_some(())
        })
        .await;
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
    }
}

/// Starts a node with large values. Returns the cluster, a client and the node's baseline memory.
async fn node_with_data(mode: Bootstrap) -> (Cluster, Client, u64) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = '4MiB'").start().await;
    let client = cluster.client().await;
    for number in 0..48 {
        client.put(&format!("long{number}"), seeded(number, VALUE_BYTES)).await.unwrap();
    }
    let baseline = memory(&cluster, 0);
    (cluster, client, baseline)
}

/// Samples the node's memory during a flood and returns the peak above the baseline.
async fn peak_memory(cluster: &Cluster, baseline: u64) -> u64 {
    let started = Instant::now();
    let mut peak = 0;
    while started.elapsed() < FLOOD_DURATION {
        peak = memory(cluster, 0).saturating_sub(baseline).max(peak);
        sleep(Duration::from_millis(50)).await;
    }
    println!("peak of {} MiB above a baseline of {} MiB", peak >> 20, baseline >> 20);
    assert!(peak < FLOOD_BYTES_MAX, "{} MiB above the baseline", peak >> 20);
    peak
}

async fn frontends(client: &Client) -> FrontendStats {
    // Retry, because an unoptimized build is slow with large values.
    until("a status response", async || {
        let node = client.status_all().await.into_iter().next()?;
        Some(node.status.ok()?.doors)
    })
    .await
}

/// Waits until the node has released the memory that the flood used.
async fn wait_for_release(cluster: &Cluster, baseline: u64, peak: u64) {
    let limit = baseline + (peak / 2).max(48 << 20);
    until("memory is released", async || (memory(cluster, 0) < limit).then_some(())).await;
}

async fn run_flood(
    mode: Bootstrap,
    connections: usize,
    streams: usize,
    requests: &[u8],
) -> FrontendStats {
    let (cluster, client, baseline) = node_with_data(mode).await;
    let normal = NormalClient::start(&cluster).await;
    let hostile = HostileClient::new(&cluster, "hostile", 0);
    let flood: Flood = hostile.flood(connections, streams, requests).await;
    let peak = peak_memory(&cluster, baseline).await;
    normal.finish().await;
    let seen = frontends(&client).await;
    drop(flood);
    wait_for_release(&cluster, baseline, peak).await;
    let is_empty = |stats: &FrontendStats| {
        stats.reply_bytes < 1 << 16 && stats.held_reads == 0 && stats.half_frame_bytes == 0
    };
    until("the queues are drained", async || Some(frontends(&client).await).filter(is_empty)).await;
    seen
}

async fn unread_responses_use_bounded_memory(mode: Bootstrap) {
    let stats = run_flood(mode, 3, 30, &gets(b"long7", 200)).await;
    assert!(stats.held_reads > 100, "{stats:?}");
    assert!(stats.reply_bytes < 32 << 20, "{stats:?}");
}

async fn unread_responses_on_many_connections_use_bounded_memory(mode: Bootstrap) {
    let stats = run_flood(mode, 100, 4, &gets(b"long7", 100)).await;
    assert!(stats.held_reads > 100, "{stats:?}");
    // This counter excludes the connections of the etcd port.
    assert!(mode == Bootstrap::EtcdFlags || stats.client.connections >= 100, "{stats:?}");
}

async fn unread_scans_use_bounded_memory(mode: Bootstrap) {
    let stats = run_flood(mode, 20, 30, &scan()).await;
    // Each connection may have one page beyond the limit of its principal.
    assert!(stats.reply_bytes < (32 + 20) << 20, "{stats:?}");
}

async fn incomplete_requests_use_bounded_memory(mode: Bootstrap) {
    let stats = run_flood(mode, 20, 30, &partial_frame(4 << 20)).await;
    assert!(stats.half_frame_bytes >= 1 << 20 && stats.half_frame_bytes < 64 << 20, "{stats:?}");
}

async fn a_client_that_reads_late_gets_every_response(mode: Bootstrap) {
    let (cluster, client, _) = node_with_data(mode).await;
    let hostile = HostileClient::new(&cluster, "late", 0);
    let mut flood = hostile.flood(1, 2, &gets(b"long7", 100)).await;
    let blocked =
        async || Some(frontends(&client).await.held_reads).filter(|&blocked| blocked > 50);
    until("reads are blocked on buffer space", blocked).await;
    // Use the second stream, because large values are not sent on the first.
    let (mut send, receive) = flood.streams.remove(1).await.unwrap();
    send.finish().unwrap();
    let mut reader = FrameReader::new(receive, 8 << 20);
    let mut frames = Vec::new();
    let (mut replies, expected) = (vec![0; 100], seeded(7, VALUE_BYTES));
    while timeout(harness::WAIT_TIMEOUT, reader.read_batch(&mut frames)).await.unwrap().unwrap() {
        for frame in frames.drain(..) {
            match decode(&frame.body, "reply").unwrap() {
                Reply::Value { value, .. } => assert!(*value == *expected),
                other => panic!("{other:?}"),
            }
            replies[frame.request_id as usize] += 1;
        }
    }
    assert_eq!(replies, vec![1; 100]);
    // The reads of the first stream are resumed independently.
    let is_drained = async || (frontends(&client).await.held_reads == 0).then_some(());
    until("no read is blocked", is_drained).await;
}

// Modes: native only, because the etcd port has its own handshakes and connection limits.
#[tokio::test]
async fn half_open_handshakes_are_limited_and_do_not_block_new_clients() {
    let (cluster, client, baseline) = node_with_data(Bootstrap::Configuration).await;
    let hostile = HostileClient::new(&cluster, "hostile", 0);
    let packets = initial_packets(&hostile, 500).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let normal = NormalClient::start(&cluster).await;
    let ports = [cluster.endpoint(0), cluster.peer_endpoint(0)];
    let mut peak = 0;
    for (number, packet) in packets.iter().enumerate() {
        for port in &ports {
            socket.send_to(packet, port).await.unwrap();
        }
        if number % 50 == 0 {
            peak = frontends(&client).await.client.half_open.max(peak);
            // A new client can still connect.
            cluster.client().await.get("honest").await.unwrap();
        }
    }
    normal.finish().await;
    let stats = frontends(&client).await;
    assert!((1..=5).contains(&peak), "{peak} half-open: {stats:?}");
    // The peer port fails handshakes for the client protocol immediately, which frees their slots.
    let peer_handled = stats.peer.retried + stats.peer.failed;
    assert!(stats.client.retried > 400 && peer_handled > 400, "{stats:?}");
    assert!(stats.peer.half_open <= 5, "{stats:?}");
    let used = memory(&cluster, 0).saturating_sub(baseline);
    assert!(used < 64 << 20, "{} MiB", used >> 20);
}

// Modes: native only, because the etcd port has its own handshakes and connection limits.
#[tokio::test]
async fn connections_are_limited_per_principal() {
    let (cluster, client, _) = node_with_data(Bootstrap::Configuration).await;
    let hostile = Arc::new(HostileClient::new(&cluster, "hostile", 0));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let hostile = Arc::clone(&hostile);
        tasks.spawn(async move {
            let mut open = Vec::new();
            for _ in 0..28 {
                open.extend(hostile.connect().await);
            }
            open
        });
    }
    let mut open: Vec<_> = tasks.join_all().await.into_iter().flatten().collect();
    let refused = async || {
        // On a busy machine, some of the concurrent handshakes have timed out.
        for _ in 0..10 {
            open.extend(hostile.connect().await);
        }
        Some(frontends(&client).await.client).filter(|port| port.refused > 0)
    };
    let port = until("a rejected connection", refused).await;
    // The count includes the connections of the well-behaved client.
    assert!((512..520).contains(&port.connections), "{port:?}");
    // A close that arrives in a handshake packet has no reason (RFC 9000 10.2.3).
    let explained = async || {
        let reasons = open.iter().filter_map(|connection| connection.close_reason());
        let mut texts = reasons.map(|reason| explain(&reason).to_string());
        texts.find(|text| text.contains("too many connections from "))
    };
    let reason = until("the reason for a rejection", explained).await;
    assert!(reason.contains("hostile?role=readonly or in total"), "{reason}");
    cluster.client().await.get("long1").await.unwrap();
}
