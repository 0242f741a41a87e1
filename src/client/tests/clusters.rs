//! Tests with two clusters that have the same CA: side by side, and one after the other.

use std::time::Duration;

use tokio::time::timeout;

use super::fake::{Act, Cluster, LONG_TIMEOUT};
use crate::client::{Client, Error, Options, ScanRequest, prefix};

/// Options with these nodes as endpoints.
fn options(cluster: &Cluster, nodes: &[usize]) -> Options {
    let endpoints = nodes.iter().map(|node| cluster.addresses[node - 1].to_string()).collect();
    Options { endpoints, ..cluster.options(1) }
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_an_error_and_get_no_write() {
    let cluster = Cluster::start(3);
    cluster.with(|shared| (shared.standalone, shared.gone) = (Some(3), vec![3]));
    for endpoints in [&[1, 3][..], &[3, 1], &[2, 3, 1]] {
        let error = Client::connect(options(&cluster, endpoints)).await.unwrap_err();
        assert!(matches!(error, Error::OtherCluster { .. }), "{error:?}");
        let text = error.to_string();
        assert!(text.contains("n1, n2") && text.contains("n3"), "{text}");
    }
    assert!(cluster.with(|shared| shared.writes.is_empty()));
}

/// One endpoint is a one-node cluster, but the other cluster lists its address and so is chosen.
#[tokio::test]
async fn a_standalone_member_gets_no_write_even_if_it_responds_first() {
    let cluster = Cluster::start(3);
    cluster.with(|shared| shared.standalone = Some(3));
    for round in 0..20 {
        let endpoints = [[1, 2, 3], [3, 2, 1]][round % 2];
        let client = Client::connect(options(&cluster, &endpoints)).await.unwrap();
        client.put("key", "value").await.unwrap();
        assert_eq!(client.members().len(), 3);
    }
    assert!(cluster.with(|shared| shared.writes.iter().all(|write| write.0 == 1)));
}

#[tokio::test]
async fn a_client_whose_leader_is_lost_does_not_move_to_another_cluster() {
    let cluster = Cluster::start(3);
    let client = Client::connect(options(&cluster, &[1, 2, 3])).await.unwrap();
    client.put("key", "value").await.unwrap();
    cluster.with(|shared| (shared.standalone, shared.leader) = (Some(3), 2));
    cluster.act(1, [Act::Drop]);
    for _ in 0..20 {
        client.put("key", "value").await.unwrap();
    }
    assert!(cluster.with(|shared| shared.writes.iter().all(|write| write.0 != 3)));
}

/// The cluster is rebuilt from scratch while the client keeps running.
#[tokio::test]
async fn a_cluster_that_replaces_the_old_one_is_used() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    replace(&cluster, &client).await;
    client.put("key", "new").await.unwrap();
    assert_eq!(&client.get("key").await.unwrap().unwrap().bytes[..], b"new");
}

/// Gives the only node another cluster's identity, and lets the client find out. The node keeps its
/// data, so that it would accept whatever the client remembers.
#[allow(clippy::unwrap_used, reason = "test code, though not in a test function")]
async fn replace(cluster: &Cluster, client: &Client) {
    cluster.with(|shared| shared.standalone = Some(1));
    cluster.act(1, [Act::Drop]);
    client.get("key").await.unwrap();
}

#[tokio::test]
async fn a_session_is_neither_used_nor_closed_in_another_cluster() {
    for writes_again in [false, true] {
        let cluster = Cluster::start(1);
        let client = cluster.client().await;
        client.put("key", "without a session").await.unwrap();
        client.put("key", "in a session").await.unwrap();
        let old = client.session().unwrap();

        replace(&cluster, &client).await;
        if writes_again {
            client.put("key", "new").await.unwrap();
            assert_ne!(cluster.with(|shared| shared.writes.last().unwrap().1), old);
        }
        client.close().await;
        assert_eq!(cluster.with(|shared| shared.sessions.clone()), [old]);
    }
}

#[tokio::test]
async fn a_write_that_the_replaced_cluster_may_have_applied_has_an_unknown_outcome() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("key", "without a session").await.unwrap();
    client.put("key", "in a session").await.unwrap();

    cluster.with(|shared| shared.standalone = Some(1));
    cluster.act(1, [Act::ApplyAndDrop]);
    assert_eq!(client.put("key", "unresolved").await, Err(Error::Unknown));
    client.put("key", "new").await.unwrap();
}

#[tokio::test]
async fn a_lease_is_lost_in_another_cluster() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let lease = client.lease(Duration::from_secs(2)).await.unwrap();
    replace(&cluster, &client).await;
    timeout(LONG_TIMEOUT, lease.lost()).await.unwrap();
}

#[tokio::test]
async fn a_watch_does_not_resume_in_another_cluster() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let mut changes = client.watch(prefix("")).start().await.unwrap();
    replace(&cluster, &client).await;
    cluster.with(|shared| shared.history.changes = vec![(2, "foreign".to_owned())]);
    for _ in 0..2 {
        assert!(matches!(changes.next().await, Err(Error::WatchBroken { .. })));
    }
}

#[tokio::test]
async fn a_scan_does_not_resume_in_another_cluster() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    for number in 0..100 {
        client.put(format!("{number:02}"), "value").await.unwrap();
    }
    cluster.with(|shared| shared.pages_max = Some(1));
    let mut rows = client.scan(ScanRequest::default()).await.unwrap();
    replace(&cluster, &client).await;
    assert!(matches!(rows.finish().await, Err(Error::ScanBroken { .. })));
}
