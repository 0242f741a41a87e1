//! Elections after the leader's process has exited. The election timeout exceeds the time for which
//! a test waits, so only an early election can succeed.
//!
//! `FAILOVER_KILLS` and `FAILOVER_RESETS` set the number of repetitions.

use std::net::TcpListener;

use harness::tcp_proxy::TcpProxy;
use harness::workload::{self, Workload};
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};

test_native_and_etcd! {
    a_killed_leader_without_a_tcp_port_is_replaced_early,
    over_tcp_a_kill_causes_an_early_election_but_a_reset_does_not,
}

/// Long enough that no leader steps down on a busy machine while the timeouts differ.
const INITIAL_TIMEOUT: &str = "election_timeout = \"2s\"";

fn repetitions(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |value| value.parse().unwrap())
}

fn spawn_with_long_timeout(cluster: &mut Cluster, node: usize) {
    cluster.spawn_with_settings(node, "election_timeout = '50s'");
}

/// Waits until every node has acknowledged a new write, and returns the leader.
async fn connected_leader(cluster: &mut Cluster) -> usize {
    cluster.client().await.put("marker", "").await.unwrap();
    let index = cluster.statuses().await.iter().map(|it| it.commit_index).max().unwrap_or(0);
    until("an acknowledgment from every follower", async || {
        let all = cluster.statuses().await;
        let leader = all.iter().find(|it| it.leader == Some(it.node_id))?;
        let followers = leader.peers.iter().filter(|it| it.match_index >= index);
        (all.len() == cluster.len() && followers.count() == cluster.len() - 1).then_some(())
    })
    .await;
    cluster.leader().await
}

/// Restarts each node with the long timeout, which would have delayed the first election.
async fn lengthen_timeouts(cluster: &mut Cluster) {
    for node in 0..cluster.len() {
        // A node that starts without this file does not vote for one election timeout.
        let file = cluster.node_path(node, "promise");
        until("the promise file", async || file.exists().then_some(())).await;
        connected_leader(cluster).await;
        cluster.kill9(node);
        cluster.leader().await;
        spawn_with_long_timeout(cluster, node);
    }
}

/// Kills the leader of an idle cluster, and then leaders under load. Every second one of those is
/// restarted immediately, as by a supervisor.
async fn kill_leaders(cluster: &mut Cluster) {
    let leader = connected_leader(cluster).await;
    cluster.kill9(leader);
    cluster.leader().await;
    spawn_with_long_timeout(cluster, leader);

    let load = Workload::start(cluster, 3, 1 << 30, WAIT_TIMEOUT).await;
    for kill in 0..repetitions("FAILOVER_KILLS", 2) {
        let leader = connected_leader(cluster).await;
        cluster.kill9(leader);
        if kill % 2 == 0 {
            load.wait_for_more(10).await;
        }
        spawn_with_long_timeout(cluster, leader);
        load.wait_for_more(10).await;
    }
    load.stop();
    workload::check(cluster, &load.finish().await).await;
}

// Modes: both, together with the next test.
#[tokio::test]
async fn five_voters_replace_a_killed_leader_early_and_lose_no_write() {
    let mut cluster =
        Cluster::builder().size(5).mode(Bootstrap::Tokens).settings(INITIAL_TIMEOUT).start().await;
    lengthen_timeouts(&mut cluster).await;
    kill_leaders(&mut cluster).await;
}

// Modes: both, together with the previous test.
#[tokio::test]
async fn members_with_etcd_flags_replace_a_killed_leader_early_and_lose_no_write() {
    let mut cluster = Cluster::builder()
        .size(3)
        .mode(Bootstrap::EtcdFlags)
        .settings(INITIAL_TIMEOUT)
        .start()
        .await;
    lengthen_timeouts(&mut cluster).await;
    kill_leaders(&mut cluster).await;
}

async fn a_killed_leader_without_a_tcp_port_is_replaced_early(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(INITIAL_TIMEOUT).prepare();
    let _taken = [0, 1, 2].map(|node| TcpListener::bind(cluster.peer_endpoint(node)).unwrap());
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.converge().await;
    lengthen_timeouts(&mut cluster).await;
    let leader = connected_leader(&mut cluster).await;
    cluster.kill9(leader);
    cluster.leader().await;
}

async fn over_tcp_a_kill_causes_an_early_election_but_a_reset_does_not(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(INITIAL_TIMEOUT).configure();
    let proxies = [0, 1, 2].map(|node| TcpProxy::start(cluster.peer_endpoint(node)));
    cluster.advertise_peers(proxies.iter().map(|proxy| proxy.address.clone()).collect());
    cluster.initialize();
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.converge().await;
    lengthen_timeouts(&mut cluster).await;
    kill_leaders(&mut cluster).await;

    let term = cluster.converge().await.term;
    for _ in 0..repetitions("FAILOVER_RESETS", 3) {
        proxies.iter().for_each(TcpProxy::reset);
        connected_leader(&mut cluster).await;
    }
    assert_eq!(cluster.converge().await.term, term);
}
