//! `--init-or-join`: nodes that an orchestrator always starts with the same arguments.
//!
//! Modes: native only, because this is a flag of `quicraft node`.

use std::fs;

use harness::isolated_init::init_isolated;
use harness::joiner::run_until_exit;
use harness::{Cluster, until};

const ARGS: &[&str] = &["--init-or-join"];

#[tokio::test]
async fn the_same_arguments_bootstrap_restart_and_rejoin() {
    let mut cluster = Cluster::builder().size(3).configure();
    (0..3).for_each(|i| cluster.spawn_with(i, ARGS));
    let leader = cluster.leader().await;
    let client = cluster.client().await;
    client.put("key", "1").await.unwrap();

    let follower = (leader + 1) % 3;
    // Log lines are written asynchronously, so SIGKILL can discard them.
    wait_for_line(&cluster, follower, "is bootstrapping a new cluster").await;
    cluster.kill9(follower);
    cluster.spawn_with(follower, ARGS);
    cluster.converge().await;

    cluster.kill9(follower);
    fs::remove_dir_all(cluster.path(&format!("data/n{}", follower + 1))).unwrap();
    cluster.spawn_with(follower, ARGS);
    // The replacement member gets the first unused ID, which is 4.
    until("the new member has the key", async || {
        let client = cluster.client().await;
        client.get_local("key", Some(4)).await.ok().flatten()
    })
    .await;
    wait_for_line(&cluster, follower, "joined the cluster as member 4").await;
    let log = cluster.log(follower);
    assert_eq!(log.matches("is bootstrapping a new cluster").count(), 1, "{log}");
}

#[tokio::test]
async fn a_node_wiped_during_a_full_outage_rejoins_once_its_peers_are_back() {
    let mut cluster = Cluster::builder().size(3).configure();
    (0..3).for_each(|i| cluster.spawn_with(i, ARGS));
    cluster.leader().await;
    cluster.client().await.put("key", "1").await.unwrap();
    cluster.converge().await;
    wait_for_line(&cluster, 0, "is bootstrapping a new cluster").await;

    (0..3).for_each(|i| cluster.kill9(i));
    fs::remove_dir_all(cluster.path("data/n1")).unwrap();
    cluster.spawn_with(0, ARGS);
    until("a second bootstrap", async || {
        (cluster.log(0).matches("is bootstrapping a new cluster").count() == 2).then_some(())
    })
    .await;
    (1..3).for_each(|i| cluster.spawn_with(i, ARGS));
    cluster.leader().await;
    until("the new member has the key", async || {
        let client = cluster.client().await;
        client.get_local("key", Some(4)).await.ok().flatten()
    })
    .await;
}

/// A node that bootstrapped without reaching its peers must join their cluster as a new member.
#[tokio::test]
async fn a_node_that_bootstraps_too_late_joins_as_a_new_member() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.converge().await;
    cluster.kill9(follower);
    fs::remove_dir_all(cluster.path(&format!("data/n{}", follower + 1))).unwrap();
    init_isolated(&cluster, follower);
    cluster.spawn_with(follower, ARGS);
    wait_for_line(&cluster, follower, "joined the cluster as member 4").await;
}

/// When a cluster grows, the new node bootstraps with a longer member list than the original one.
#[tokio::test]
async fn a_node_that_bootstraps_with_a_longer_member_list_joins_as_a_new_member() {
    let mut cluster = Cluster::builder().size(2).configure();
    let both = fs::read_to_string(cluster.path("n1.toml")).unwrap();
    let only_n1 = &both[..both.find("\n[[members]]\nid = 2").unwrap()];
    fs::write(cluster.path("n1.toml"), only_n1).unwrap();
    assert!(cluster.node_command(1).arg("--init").status().unwrap().success());
    (0..2).for_each(|i| cluster.spawn_with(i, ARGS));
    wait_for_line(&cluster, 1, "joined the cluster as member 2").await;
}

/// If the node started, its clients would write to a separate single-node cluster.
#[tokio::test]
async fn an_additional_node_that_lists_only_itself_refuses_to_start() {
    let cluster = Cluster::builder().size(2).configure();
    let both = fs::read_to_string(cluster.path("n2.toml")).unwrap();
    let (settings, members) = both.split_once("\n[[members]]\n").unwrap();
    let (_, only_n2) = members.split_once("\n[[members]]\n").unwrap();
    fs::write(cluster.path("n2.toml"), format!("{settings}\n[[members]]\n{only_n2}")).unwrap();
    let output = run_until_exit(cluster.node_command(1).args(ARGS));
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(!cluster.path("data/n2").exists());
}

async fn wait_for_line(cluster: &Cluster, i: usize, line: &str) {
    until(line, async || cluster.log(i).contains(line).then_some(())).await;
}
