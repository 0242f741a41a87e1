//! Members whose `store_max` is smaller than the leader's.

use std::fs;

use harness::joiner::Joiner;
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, Error};

use super::members::wait_for;

test_native_and_etcd! {
    the_leader_rejects_data_that_a_voter_cannot_hold_and_names_that_voter,
    a_node_that_is_too_small_is_told_why_and_joins_once_the_data_fits,
}

const VALUE_BYTES: usize = 100_000;

/// Runs a command that must exit with code 4, and returns its error message.
fn rejection(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.cli(args);
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

async fn delete(mode: Bootstrap, client: &Client, keys: usize) {
    let mut revision = 0;
    for key in 0..keys {
        revision = client.delete(format!("key{key}")).await.unwrap().revision;
    }
    // As in etcd, the history occupies the quota until a client compacts it.
    if mode == Bootstrap::EtcdFlags {
        client.compact(revision).await.unwrap();
    }
}

async fn the_leader_rejects_data_that_a_voter_cannot_hold_and_names_that_voter(mode: Bootstrap) {
    let mut cluster =
        Cluster::builder().mode(mode).size(3).settings("election_timeout = \"1s\"\n").prepare();
    (0..2).for_each(|i| cluster.spawn(i));
    cluster.spawn_with_settings(2, "store_max = '2MiB'");
    cluster.converge().await;
    until("n1 as the leader", async || {
        cluster.cli(&["transfer", "n1"]);
        (cluster.current_leader().await == Some(0)).then_some(())
    })
    .await;
    let client = cluster.client().await;
    let mut keys = 0;
    let error = loop {
        match client.put(format!("key{keys}"), incompressible(VALUE_BYTES)).await {
            Ok(_) => keys += 1,
            Err(error) => break error,
        }
        assert!(keys <= 22, "n3 cannot hold {keys} values");
    };
    assert_eq!(error, Error::NoSpace);
    fs::write(cluster.path("value"), incompressible(VALUE_BYTES)).unwrap();
    let message = rejection(&cluster, &["put", "more", "@value"]);
    assert!(message.contains("out of space: n3's store is full"), "{message}");
    delete(mode, &client, keys).await;
    until("a successful put", async || client.put("again", incompressible(VALUE_BYTES)).await.ok())
        .await;
}

async fn a_node_that_is_too_small_is_told_why_and_joins_once_the_data_fits(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for key in 0..40 {
        client.put(format!("key{key}"), incompressible(VALUE_BYTES)).await.unwrap();
    }
    let mut n2 = Joiner::prepare(&cluster, "n2");
    n2.join("store_max = '2MiB'").await;
    let log = || fs::read_to_string(cluster.path("n2.log")).unwrap();
    let is_told = async || log().contains("this node is too small").then_some(());
    until("the explanation in the logs", is_told).await;
    let message = rejection(&cluster, &["member", "promote", "n2"]);
    assert!(message.contains("n2 is too small to be a voter"), "{message}");
    cluster.until_status(&[], |it| it.stdout.contains("n2 is too small for the data")).await;
    assert_eq!(client.status(2).await.unwrap().keys, 0);
    client
        .put("more", incompressible(VALUE_BYTES))
        .await
        .expect("a learner that is too small imposes no limit");

    delete(mode, &client, 40).await;
    wait_for(&cluster, "n2", 2, "voter").await;
    // Replaying the Raft log would overfill the store.
    until("a snapshot", async || log().contains("received the snapshot").then_some(())).await;
}
