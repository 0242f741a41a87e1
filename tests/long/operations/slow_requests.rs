//! The slow-request log, and how it attributes a delay to the network, a disk or the client.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use harness::floods::{HostileClient, gets, scan};
use harness::suspend::SuspendedThread;
use harness::values::incompressible;
use harness::web::{free_address, get};
use harness::{Bootstrap, Cluster, ClusterBuilder, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::quic::FrameReader;
use tokio::time::{sleep, timeout};

test_native_and_etcd! {
    network_latency_is_reported_as_the_cause,
    a_lossy_network_is_not_blamed_on_a_disk,
    the_leader_reports_a_slow_follower_disk,
    a_disk_that_stays_slow_is_a_finding,
    a_slow_client_is_reported_as_the_cause,
    a_slow_etcd_client_is_reported_as_the_cause,
}

/// A cluster with text logs and the native threshold, unless `settings` has another threshold.
fn builder(mode: Bootstrap, settings: &str) -> ClusterBuilder {
    let threshold = if settings.contains("slow_request") { "" } else { "slow_request = '100ms'" };
    Cluster::builder().mode(mode).settings(&format!("log_format = 'text'\n{settings}{threshold}"))
}

/// Whether a line has `text`, which ends with a client's name. A hash follows an external name.
fn has_name(line: &str, text: &str) -> bool {
    [" ", "--"].iter().any(|end| line.contains(&format!("{text}{end}")))
}

/// Kills one follower and returns the other, which the leader then needs for every quorum.
async fn sole_follower(cluster: &mut Cluster) -> usize {
    cluster.converge().await;
    let leader = cluster.leader().await;
    let mut followers = (0..3).filter(|&node| node != leader);
    let needed = followers.next().unwrap();
    let killed = followers.next().unwrap();
    cluster.kill9(killed);
    needed
}

/// Writes until some node logs a line that contains all of `words`, and returns that line.
async fn write_until(cluster: &Cluster, words: &[&str]) -> String {
    let client = cluster.client().await;
    until(words[0], async || {
        client.put("customer/7", "a secret").await.unwrap();
        // Search the logs of all nodes, because the leader may change on a busy machine.
        let logs = (0..3).map(|i| cluster.log(i)).collect::<String>();
        let mut lines = logs.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        lines.next().map(str::to_owned)
    })
    .await
}

async fn network_latency_is_reported_as_the_cause(mode: Bootstrap) {
    let delay = Duration::from_millis(150);
    let timeouts = "heartbeat = \"200ms\"\nelection_timeout = \"2s\"\n";
    let cluster = builder(mode, timeouts).size(3).delay(delay).start().await;
    // Some slow requests may be attributed to the CPU, so wait for one attributed to the network.
    let words = [" WARN slow put took_ms=", " cause=network at=n"];
    let line = write_until(&cluster, &words).await;
    assert!(has_name(&line, " key=customer/7 client=client"), "{line}");
    assert!(!(0..3).any(|i| cluster.log(i).contains("a secret")));
    write_until(&cluster, &["is slow: round trips take up to"]).await;
}

async fn a_lossy_network_is_not_blamed_on_a_disk(mode: Bootstrap) {
    let extra = "slow_request = \"60ms\"\nelection_timeout = \"3s\"\n";
    let mut cluster = builder(mode, extra).size(3).relay().start().await;
    let follower = sole_follower(&mut cluster).await;
    cluster.relay.as_ref().unwrap().set_loss(30);
    let at = format!(" cause=network at=n{} ", follower + 1);
    write_until(&cluster, &[" WARN slow put took_ms=", &at]).await;
    write_until(&cluster, &["is slow: packet loss is up to ", "slow_network"]).await;
}

async fn the_leader_reports_a_slow_follower_disk(mode: Bootstrap) {
    let mut cluster = builder(mode, "election_timeout = \"3s\"\n").size(3).start().await;
    let follower = sole_follower(&mut cluster).await;
    let client = cluster.client().await;
    let name = format!("n{}", follower + 1);
    let slow = format!(" cause=disk at={name} ");
    let leader = cluster.leader().await;
    until(&slow, async || {
        // Suspend the thread that writes and fsyncs the WAL.
        let suspended = SuspendedThread::new(cluster.pid(follower), "sync");
        let writer = client.clone();
        let put = tokio::spawn(async move { writer.put("key", "value").await });
        sleep(Duration::from_millis(250)).await;
        drop(suspended);
        put.await.unwrap().unwrap();
        cluster.log(leader).contains(&slow).then_some(())
    })
    .await;
}

async fn a_disk_that_stays_slow_is_a_finding(mode: Bootstrap) {
    let cluster = builder(mode, "slow_request = '1ms'\n").size(3).start().await;
    let client = cluster.client().await;
    let value = incompressible(1 << 20);
    let logs = || (0..3).map(|i| cluster.log(i)).collect::<String>();
    until("the finding in a log", async || {
        client.put("key", &value).await.unwrap();
        logs().contains("is slow: fsyncs take up to").then_some(())
    })
    .await;
    cluster.until_finding("slow_disk").await;
    until("its end", async || logs().contains("s: slow disk (n").then_some(())).await;
}

/// Starts a node with large values. Returns the cluster and its etcd and HTTP addresses.
async fn node_with_large_values(mode: Bootstrap) -> (Cluster, SocketAddr, SocketAddr) {
    let etcd = free_address();
    let http = free_address();
    let extra = format!("etcd_listen = \"{etcd}\"\netcd_tls = \"off\"\nhttp_listen = \"{http}\"\n");
    let cluster = builder(mode, &extra).start().await;
    let client = cluster.client().await;
    for key in 0..24 {
        client.put(format!("long{key}"), incompressible(512 << 10)).await.unwrap();
    }
    (cluster, etcd, http)
}

/// Waits for a slow-request log line that blames `client`. The line may be delayed by a second.
async fn wait_for_line(cluster: &Cluster, what: &str, client: &str) {
    let client = format!(" cause=client client={client}");
    let has_line = |log: String| log.lines().any(|it| it.contains(what) && has_name(it, &client));
    until(what, async || has_line(cluster.log(0)).then_some(())).await;
}

const SLOW_SEND: &str = " WARN slow request upload took_ms=";
const SLOW_READ: &str = " WARN slow response download took_ms=";
/// A client delay far above `slow_request`, because a busy machine also delays the node.
const PAUSE: Duration = Duration::from_secs(1);

async fn a_slow_client_is_reported_as_the_cause(mode: Bootstrap) {
    let (cluster, _, http) = node_with_large_values(mode).await;
    let connection = HostileClient::new(&cluster, "sloth", 0).connect().await.unwrap();
    let (mut send, receive) = connection.open_bi().await.unwrap();
    let request = gets(b"key", 1);
    send.write_all(&request[..9]).await.unwrap();
    sleep(PAUSE).await;
    send.write_all(&request[9..]).await.unwrap();
    let mut frames = Vec::new();
    FrameReader::new(receive, 1 << 20).read_batch(&mut frames).await.unwrap();
    wait_for_line(&cluster, SLOW_SEND, "sloth").await;
    assert!(!cluster.log(0).contains(SLOW_READ));

    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(&scan()).await.unwrap();
    send.finish().unwrap();
    // The node fills the client's flow-control window and then blocks.
    sleep(PAUSE).await;
    let mut reader = FrameReader::new(receive, 8 << 20);
    while timeout(WAIT_TIMEOUT, reader.read_batch(&mut frames)).await.unwrap().unwrap() {
        frames.clear();
    }
    wait_for_line(&cluster, SLOW_READ, "sloth").await;
    let path = if mode == Bootstrap::EtcdFlags { "/metrics/quicraft" } else { "/metrics" };
    let page = get(http, path).unwrap().body;
    let counted = page.lines().find_map(|line| {
        line.strip_prefix("quicraft_slow_requests_total{cause=\"client\"} ")?.parse().ok()
    });
    assert!(counted.is_some_and(|count: u64| count >= 2), "{counted:?}");
}

async fn a_slow_etcd_client_is_reported_as_the_cause(mode: Bootstrap) {
    let (cluster, etcd, _) = node_with_large_values(mode).await;
    let post = |path: &str, body: &str| {
        let bytes = body.len();
        let trailer = "connection: close\r\n\r\n";
        format!(
            "POST /v3/kv/{path} HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n{trailer}{body}"
        )
    };
    // The range covers all keys from `l`: 12 MiB, or 16 MiB in base64.
    for (request, pauses_after) in [
        (post("put", r#"{"key":"YQ==","value":"Yg=="}"#), 20),
        (post("range", r#"{"key":"bA==","range_end":"AA=="}"#), 0),
    ] {
        let mut stream = TcpStream::connect(etcd).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let (head, tail) = request.split_at(request.len() - pauses_after);
        stream.write_all(head.as_bytes()).unwrap();
        sleep(PAUSE).await;
        stream.write_all(tail.as_bytes()).unwrap();
        // Wait for the first byte of the response.
        while let Err(error) = stream.peek(&mut [0]) {
            assert_eq!(error.kind(), std::io::ErrorKind::Interrupted);
        }
        sleep(PAUSE).await;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).unwrap();
        assert!(reply.starts_with(b"HTTP/1.1 200 "), "{:?}", &reply[..reply.len().min(200)]);
    }
    wait_for_line(&cluster, SLOW_SEND, "anybody").await;
    wait_for_line(&cluster, SLOW_READ, "anybody").await;
}
