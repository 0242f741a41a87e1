//! With several API threads, a node's connections outlive a hang of its event loop.

use std::fs;

use harness::suspend::SuspendedThread;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd};
use quicraft::client::key;
use tokio::time::timeout;

test_native_and_etcd! {
    clients_and_peers_leave_a_leader_whose_event_loop_hangs,
    a_watch_leaves_a_follower_whose_event_loop_hangs,
    status_reports_a_node_whose_event_loop_hangs_as_down,
    only_several_api_threads_give_the_peers_their_own,
}

const EVENT_LOOP: &str = "quicraft";

async fn start(mode: Bootstrap) -> Cluster {
    Cluster::builder().mode(mode).size(3).settings("api_threads = 4").start().await
}

async fn clients_and_peers_leave_a_leader_whose_event_loop_hangs(mode: Bootstrap) {
    let mut cluster = start(mode).await;
    let leader = cluster.leader().await;
    let client = cluster.client().await;
    client.put("key", "old").await.unwrap();
    let mut changes = client.watch(key("key")).start().await.unwrap();

    let suspended = SuspendedThread::new(cluster.pid(leader), EVENT_LOOP);
    let revision = client.put("key", "new").await.unwrap();
    assert_eq!(client.get("key").await.unwrap().unwrap().bytes, "new");
    let change = timeout(WAIT_TIMEOUT, changes.next()).await.unwrap().unwrap();
    assert_eq!(change.revision, revision);

    drop(suspended);
    cluster.converge().await;
}

async fn a_watch_leaves_a_follower_whose_event_loop_hangs(mode: Bootstrap) {
    let mut cluster = start(mode).await;
    let follower = (cluster.leader().await + 1) % 3;
    let writer = cluster.client().await;
    // A client of the etcd port discovers no other members.
    let known = if mode == Bootstrap::EtcdFlags { 3 } else { 1 };
    let endpoints = (0..known).map(|offset| cluster.endpoint((follower + offset) % 3)).collect();
    let watcher = cluster.client_for(endpoints, WAIT_TIMEOUT).await;
    let mut changes = watcher.watch(key("key")).local(None).start().await.unwrap();

    let _suspended = SuspendedThread::new(cluster.pid(follower), EVENT_LOOP);
    let revision = writer.put("key", "value").await.unwrap();
    let change = timeout(WAIT_TIMEOUT, changes.next()).await.unwrap().unwrap();
    assert_eq!(change.revision, revision);
}

async fn status_reports_a_node_whose_event_loop_hangs_as_down(mode: Bootstrap) {
    let mut cluster = start(mode).await;
    let follower = (cluster.leader().await + 1) % 3;
    let _suspended = SuspendedThread::new(cluster.pid(follower), EVENT_LOOP);
    cluster.until_finding("voter_down").await;
}

async fn only_several_api_threads_give_the_peers_their_own(mode: Bootstrap) {
    for (threads, has_own) in [(1, false), (2, true)] {
        let mut cluster = Cluster::builder().mode(mode).size(1).prepare();
        cluster.spawn_with_settings(0, &format!("api_threads = {threads}"));
        cluster.client().await.put("key", "value").await.unwrap();

        let tasks = fs::read_dir(format!("/proc/{}/task", cluster.pid(0))).unwrap().flatten();
        let mut names = tasks.flat_map(|task| fs::read_to_string(task.path().join("comm")));
        assert_eq!(names.any(|name| name == "peer\n"), has_own, "{threads} API threads");
    }
}
