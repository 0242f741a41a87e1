//! Tests with endpoints that belong to two clusters with the same CA.

use super::fake::{Act, Cluster};
use crate::client::{Client, Error, Options};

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
    cluster.with(|shared| shared.standalone = Some(1));
    cluster.act(1, [Act::Drop]);
    client.put("key", "new").await.unwrap();
    assert_eq!(&client.get("key").await.unwrap().unwrap().bytes[..], b"new");
}
