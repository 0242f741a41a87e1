//! Tests that a slow node keeps its connections, and gets no additional load.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::fake::Cluster;
use crate::client::{Builder, Client, Error};

/// Longer than the silence after which a node is avoided, and than the first round of a dial.
const STALL: Duration = Duration::from_secs(3);

fn handshakes(cluster: &Cluster, node: usize) -> u64 {
    cluster.endpoints[node - 1].stats().accepted_handshakes
}

#[tokio::test]
async fn a_request_waits_on_its_connection_while_no_other_node_responds() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    let before = handshakes(&cluster, 1);
    cluster.with(|shared| shared.frozen = vec![1, 2, 3]);
    let mut put = Box::pin(client.put("a", "1"));
    assert!(timeout(STALL, &mut put).await.is_err());
    assert!(cluster.with(|shared| shared.pings.is_empty()));

    cluster.with(|shared| shared.frozen = vec![2, 3]);
    put.await.unwrap();
    assert_eq!(handshakes(&cluster, 1), before);
    assert_eq!(cluster.with(|shared| shared.writes.len()), 1, "the write was sent once");
    client.get("a").await.unwrap();
    let pings = cluster.with(|shared| shared.pings.len());
    assert!(pings <= 4, "{pings} pings were queued at the node");
}

#[tokio::test]
async fn a_timeout_reports_the_silent_node() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await.with_timeout(STALL);
    cluster.with(|shared| shared.frozen = vec![1]);
    let last = Some(format!("{}: the node stopped responding", cluster.addresses[0]));
    let expected = Err(Error::Timeout { may_have_happened: false, last });
    // On a busy machine, the client's own pauses do not count as silence.
    for _ in 0..10 {
        if client.get("a").await == expected {
            return;
        }
    }
    panic!("no timeout has reported the node");
}

#[tokio::test]
async fn a_silent_node_is_bypassed_and_then_used_again_without_a_handshake() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    let before = handshakes(&cluster, 1);
    cluster.with(|shared| shared.frozen = vec![1]);
    // A follower forwards the write to the leader, which only this client cannot reach.
    client.put("a", "1").await.unwrap();

    cluster.with(|shared| shared.frozen.clear());
    assert!(client.get("a").await.unwrap().is_some());
    assert_eq!((client.leader(), handshakes(&cluster, 1)), (Some(1), before));
}

#[tokio::test]
async fn a_pinned_client_moves_from_a_silent_endpoint_to_another() {
    let cluster = Cluster::start(2);
    let mut options = cluster.options(1);
    options.endpoints = cluster.addresses.iter().map(ToString::to_string).collect();
    let client = Builder::from(options).pinned().connect().await.unwrap();
    for frozen in [1, 2, 1] {
        cluster.with(|shared| shared.frozen = vec![frozen]);
        client.put("a", "1").await.unwrap();
    }
}

#[tokio::test]
async fn a_node_that_has_completed_the_handshake_is_not_redialed() {
    let cluster = Cluster::start(1);
    cluster.with(|shared| shared.frozen = vec![1]);
    let mut connecting = Box::pin(Client::connect(cluster.options(1)));
    tokio::select! {
        connected = &mut connecting => panic!("{connected:?}"),
        () = cluster.until(|_| cluster.endpoints[0].open_connections() > 0) => {}
    }
    // On a busy machine, a second round may have started before the handshake was completed.
    assert!(timeout(STALL / 3, &mut connecting).await.is_err());
    let before = handshakes(&cluster, 1);
    assert!(timeout(STALL, &mut connecting).await.is_err());

    cluster.with(|shared| shared.frozen.clear());
    connecting.await.unwrap();
    assert_eq!(handshakes(&cluster, 1), before);
}

#[tokio::test]
async fn a_silent_connection_through_a_load_balancer_is_replaced() {
    let cluster = Cluster::start(2);
    let unused = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    cluster.with(|shared| shared.address = Some(unused.local_addr().unwrap().to_string()));
    let client = Builder::from(cluster.options(1)).pinned().connect().await.unwrap();
    let before = handshakes(&cluster, 1);
    cluster.with(|shared| shared.mute = vec![1]);
    let replaced = async {
        cluster.until(|_| handshakes(&cluster, 1) > before).await;
        cluster.with(|shared| shared.mute.clear());
    };
    let (put, ()) = tokio::join!(client.put("a", "1"), replaced);
    put.unwrap();
}

/// Forwards the datagrams of one client to the node at `target`.
#[allow(clippy::unwrap_used, reason = "test code, though not in a test function")]
async fn forward(socket: UdpSocket, nodes: Vec<SocketAddr>, target: Arc<AtomicUsize>) {
    let mut client = None;
    let mut buffer = vec![0; 1 << 16];
    loop {
        let (bytes, from) = socket.recv_from(&mut buffer).await.unwrap();
        let node = nodes[target.load(Ordering::Relaxed)];
        // A probe of the port has one byte, and comes from another socket.
        if !nodes.contains(&from) && bytes > 1 {
            client = Some(from);
            socket.send_to(&buffer[..bytes], node).await.unwrap();
        } else if from == node
            && let Some(client) = client
        {
            socket.send_to(&buffer[..bytes], client).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_connection_that_the_process_at_its_address_does_not_know_is_replaced() {
    let cluster = Cluster::start(2);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let target = Arc::new(AtomicUsize::new(0));
    tokio::spawn(forward(socket, cluster.addresses.clone(), Arc::clone(&target)));
    // The address is advertised, so it is not taken for a load balancer.
    cluster.with(|shared| shared.address = Some(address.clone()));
    let builder = Builder::from(cluster.options(1)).endpoints([address]);
    let client = builder.pinned().connect().await.unwrap();
    let old = client.inner.routes.links().remove(0);

    target.store(1, Ordering::Relaxed);
    client.put("a", "1").await.unwrap();
    let closed = old.ping().await.unwrap_err();
    assert_eq!(closed.reason, "the node stopped responding", "QUIC's idle timeout came first");
}
