//! Tests of a connected client whose cluster gains members, and whose members move.

use super::fake::{Cluster, LONG_TIMEOUT};
use crate::client::Client;

/// Returns a client that connected before node 3 was a member.
async fn before_a_join() -> (Cluster, Client) {
    let cluster = Cluster::start(3);
    cluster.with(|shared| shared.gone = vec![3]);
    let client = cluster.client().await;
    assert_eq!(client.status_all().await.len(), 2);
    cluster.with(|shared| shared.gone.clear());
    (cluster, client)
}

#[tokio::test]
async fn a_request_reaches_a_new_member() {
    let (_cluster, client) = before_a_join().await;
    assert_eq!(client.status(3).await.unwrap().name, "n3");
}

#[tokio::test]
async fn the_status_of_all_nodes_includes_a_new_member() {
    let (_cluster, client) = before_a_join().await;
    assert_eq!(client.status_within(LONG_TIMEOUT).await.len(), 3);
}

#[tokio::test]
async fn a_read_reaches_a_new_member_that_has_become_the_leader() {
    let (cluster, client) = before_a_join().await;
    cluster.with(|shared| shared.leader = 3);
    assert_eq!(client.get("a").await, Ok(None));
    assert_eq!(client.leader(), Some(3));
}

#[tokio::test]
async fn an_idle_client_learns_of_a_new_member() {
    let (cluster, client) = before_a_join().await;
    cluster.until(|_| client.members().len() == 3).await;
}

#[tokio::test]
async fn a_request_reaches_a_member_that_has_moved() {
    let cluster = Cluster::start(2);
    let unused = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    // Nothing listens at the old address, or another node does.
    for old in [unused, cluster.addresses[1]] {
        cluster.with(|shared| shared.address = Some(old.to_string()));
        let client = Client::connect(cluster.options(2)).await.unwrap();
        cluster.with(|shared| shared.address = None);
        assert_eq!(client.status(1).await.unwrap().name, "n1");
    }
}
