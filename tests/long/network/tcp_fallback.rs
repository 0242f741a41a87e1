//! The TCP listeners of the QUIC ports. `tests/privileged/blocked_udp.rs` uses a real firewall.

use harness::tcp_proxy::TcpProxy;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::pki::Credentials;
use quicraft::quic::{Connection, client_endpoint, dial_any};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

test_native_and_etcd! {
    other_protocols_are_closed_without_a_log_line,
}

const GREETING: &[u8] = b"QUICRAFT/1\r\n\r\n\0\0";

async fn send(address: &str, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

async fn until_closed(stream: &mut TcpStream) {
    let _ = tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_end(&mut Vec::new())).await.unwrap();
}

async fn round_trip(connection: &Connection) {
    let (mut send, _receive) = connection.open_bi().await.unwrap();
    send.finish().unwrap();
    send.stopped().await.unwrap();
}

// Modes: native only, because there is no QUIC client port with etcd's flags.
#[tokio::test]
async fn a_connection_outlives_its_tcp_connection_and_unauthenticated_ones() {
    let cluster = Cluster::start(1).await;
    let address = cluster.endpoint(0);
    let proxy = TcpProxy::start(address.clone());
    let credentials = Credentials::load(&cluster.path("certs"), "client").unwrap();
    let endpoint = client_endpoint().unwrap();
    let connection = dial_any(&endpoint, proxy.address.parse().unwrap(), &credentials).await;
    let connection = connection.unwrap();
    round_trip(&connection).await;
    proxy.reset();
    until("a new TCP connection", async || (proxy.accepted() > 1).then_some(())).await;
    round_trip(&connection).await;

    // An idle connection is closed by the timeout, or by newer ones.
    let before = proxy.accepted();
    until_closed(&mut send(&address, GREETING).await).await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        let mut stream = send(&address, GREETING).await;
        stream.read_exact(&mut [0; 14]).await.unwrap();
        idle.push(stream);
    }
    let files = std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(0))).unwrap().count();
    assert!(files < 250, "{files} open files");
    round_trip(&connection).await;
    assert_eq!(proxy.accepted(), before, "an authenticated connection was closed");
    assert!(cluster.cli(&["put", "k", "v", "--endpoints", &proxy.address]).status.success());
}

async fn other_protocols_are_closed_without_a_log_line(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let long_frame = [GREETING, &[0xff; 2]].concat();
    let empty_frame = [GREETING, &[0; 2]].concat();
    for bytes in [&b"GET /raft HTTP/1.1\r\n\r\n"[..], &[22, 3, 1], &long_frame, &empty_frame] {
        until_closed(&mut send(&cluster.peer_endpoint(0), bytes).await).await;
    }
    assert!(cluster.cli(&["put", "k", "v"]).status.success());
    assert!(!cluster.log(0).contains("TCP") && !cluster.log(0).contains("handshake"));
}

// Modes: native only, because there is no QUIC client port with etcd's flags.
#[tokio::test]
async fn a_node_starts_although_its_tcp_ports_are_taken() {
    let mut cluster = Cluster::builder().prepare();
    let addresses = [cluster.endpoint(0), cluster.peer_endpoint(0)];
    let _taken = addresses.map(|address| std::net::TcpListener::bind(address).unwrap());
    cluster.spawn(0);
    let warnings = || cluster.log(0).matches("This port serves only UDP").count();
    until("both warnings", async || (warnings() == 2).then_some(())).await;
    cluster.client().await.put("k", "v").await.unwrap();
}
