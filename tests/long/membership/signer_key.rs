//! What happens to the intermediate CA's key of a removed node.
//!
//! Modes: native only, because Quicraft's CA does not exist with etcd's flags.

use std::fs;

use harness::{Bootstrap, Cluster, Printed, until, until_output};

const WARNING: &str = "may still have the intermediate CA's key";
/// The exit code of a removed node.
const REJECTED: Option<i32> = Some(76);

async fn start() -> Cluster {
    Cluster::builder().mode(Bootstrap::Tokens).size(3).start().await
}

fn has_key(cluster: &Cluster, name: &str) -> bool {
    cluster.certs_of(name).join("signer.ca.key").exists()
}

async fn run(cluster: &Cluster, line: &str) -> Printed {
    until_output(cluster.command().args(line.split(' ')), |it| it.code == Some(0)).await
}

/// Revokes a removed node, and returns whether the command and `status` both demand a CA rotation.
async fn revoke(cluster: &Cluster, name: &str) -> bool {
    let has_warned =
        run(cluster, &format!("cert revoke {name} --node")).await.stderr.contains(WARNING);
    if has_warned {
        cluster
            .until_status(&["--check"], |it| it.code == Some(4) && it.stderr.contains(WARNING))
            .await;
    } else {
        run(cluster, "status --check").await;
    }
    has_warned
}

#[tokio::test]
async fn a_removed_node_deletes_the_key_and_rejoins_only_with_a_token() {
    let mut cluster = start().await;
    assert!(run(&cluster, "member remove n3").await.stderr.contains("n3 deletes its copy"));
    assert_eq!(cluster.exit(2).await.code(), REJECTED);
    assert!(!has_key(&cluster, "n3") && has_key(&cluster, "n2"));

    let join = cluster.endpoint(0);
    cluster.spawn_with(2, &["--join", &join, "--rejoin"]);
    assert_eq!(cluster.exit(2).await.code(), REJECTED);

    let command = run(&cluster, "token node n3").await.stdout;
    cluster.spawn_with(2, &Vec::from_iter(command.split_whitespace().skip(2)));
    cluster.until_voters(3).await;
    assert!(has_key(&cluster, "n3"));

    // The report of the first deletion does not cover the new copy.
    cluster.kill9(2);
    run(&cluster, "member remove n3").await;
    assert!(revoke(&cluster, "n3").await);
}

#[tokio::test]
async fn revoking_a_leader_immediately_after_its_removal_demands_no_rotation() {
    let mut cluster = start().await;
    run(&cluster, "transfer n3").await;
    run(&cluster, "member remove n3").await;
    assert!(!revoke(&cluster, "n3").await);
    assert_eq!(cluster.exit(2).await.code(), REJECTED);
    assert!(!has_key(&cluster, "n3"));
    assert!(!revoke(&cluster, "unknown").await);
}

#[tokio::test]
async fn a_node_that_was_down_deletes_the_key_at_its_next_start() {
    for repeats_join in [false, true] {
        let mut cluster = Cluster::builder().mode(Bootstrap::Tokens).size(3).start().await;
        let unused = cluster.token().await;
        cluster.kill9(2);
        run(&cluster, "member remove n3").await;
        let flags = if repeats_join { unused } else { Vec::new() };
        cluster.spawn_with(2, &Vec::from_iter(flags.iter().map(String::as_str)));
        assert_eq!(cluster.exit(2).await.code(), REJECTED);
        assert!(!has_key(&cluster, "n3"), "{flags:?}");
        assert!(!revoke(&cluster, "n3").await);
    }
}

#[tokio::test]
async fn the_key_stays_in_a_shared_directory_and_under_a_name_that_was_added_again() {
    let mut cluster = start().await;
    cluster.kill9(2);
    run(&cluster, "member remove n3").await;
    run(&cluster, &format!("member add n3 --peer {}", cluster.peer_endpoint(2))).await;
    cluster.spawn(2);
    assert_eq!(cluster.exit(2).await.code(), REJECTED);
    assert!(has_key(&cluster, "n3"));

    run(&cluster, "member remove n3").await;
    for file in ["n2.crt", "n2.key"] {
        fs::copy(cluster.certs_of("n2").join(file), cluster.certs_of("n3").join(file)).unwrap();
    }
    cluster.spawn(2);
    assert_eq!(cluster.exit(2).await.code(), REJECTED);
    assert!(has_key(&cluster, "n3") && cluster.log(2).contains("n2 uses the same directory"));
    assert!(revoke(&cluster, "n3").await);
}

#[tokio::test]
async fn the_key_stays_if_another_cluster_with_the_same_ca_rejects_the_node() {
    let mut cluster = start().await;
    (0..3).for_each(|i| cluster.kill9(i));
    cluster.spawn_with(0, &["--force-new-cluster"]);
    cluster.until_voters(1).await;
    cluster.spawn(2);
    until("a rejection", async || cluster.log(2).contains("revoked").then_some(())).await;
    cluster.term(2).await;
    assert!(has_key(&cluster, "n3"));
    // The forced recovery has revoked the other nodes implicitly.
    run(&cluster, "status --check").await;
}

#[tokio::test]
async fn revoking_a_node_of_a_cluster_without_the_key_demands_no_rotation() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill9(2);
    run(&cluster, "member remove n3").await;
    assert!(!revoke(&cluster, "n3").await);
}
