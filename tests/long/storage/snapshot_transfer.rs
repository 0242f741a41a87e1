//! Snapshot transfer to a lagging follower. A transfer resumes after a broken connection, and
//! killing either side loses no data.

use std::fs;

use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::Client;

test_native_and_etcd! {
    a_transfer_resumes_after_a_broken_connection,
    a_kill_of_either_side_during_a_transfer_loses_nothing,
}

/// Settings under which transferring a 2 MB snapshot takes about four seconds.
const SLOW: &str = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"\ntransfer_rate = \
    \"512KiB\"\nhistory_revisions = 1";
const KEYS: u64 = 500;

/// Starts three nodes and waits until a lagging follower has received part of a snapshot. Returns
/// the cluster, a client and the index of that follower.
async fn start_transfer(mode: Bootstrap) -> (Cluster, Client, usize) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(SLOW).start().await;
    let client = cluster.client().await;
    cluster.converge().await;
    let lagging = (cluster.leader().await + 1) % 3;
    cluster.kill9(lagging);
    cluster.until_inactive(lagging).await;
    for number in 0..KEYS {
        client.put(format!("key {number}"), seeded(number as usize, 4096)).await.unwrap();
    }
    // A newer snapshot must not replace the one in transfer. One is due about every 125 writes, so
    // none is pending while fewer than 100 entries follow the newest.
    until("recent snapshots on the other nodes", async || {
        client.put("key 0", seeded(0, 4096)).await.unwrap();
        let all = cluster.statuses().await;
        let done = all.iter().filter(|it| it.snapshot_index + 100 > it.last_log_index).count();
        (done == 2).then_some(())
    })
    .await;
    cluster.spawn(lagging);
    wait_for_progress(&cluster, lagging).await;
    (cluster, client, lagging)
}

async fn wait_for_progress(cluster: &Cluster, lagging: usize) {
    let path = cluster.node_path(lagging, "snapshots/incoming.values.tmp");
    until("part of the snapshot arrives", async || {
        let bytes = fs::metadata(&path).map_or(0, |file| file.len());
        (bytes > 200_000).then_some(())
    })
    .await;
}

async fn assert_caught_up(mut cluster: Cluster, client: &Client, lagging: usize) {
    assert_eq!(cluster.converge().await.keys, KEYS);
    let id = lagging as u64 + 1;
    for number in (0..KEYS).step_by(50) {
        let value = client.get_local(format!("key {number}"), Some(id)).await.unwrap().unwrap();
        assert_eq!(value.bytes, seeded(number as usize, 4096));
    }
}

async fn a_transfer_resumes_after_a_broken_connection(mode: Bootstrap) {
    let (mut cluster, client, lagging) = start_transfer(mode).await;
    let sender = cluster.leader().await;
    // Wait for the lost peer to be logged: the failed-transfer warning may be rate-limited.
    let disconnects =
        || cluster.log(sender).matches(&format!("lost connection to n{}", lagging + 1)).count();
    let before = disconnects();
    cluster.pause(lagging).await;
    until("the sender loses the connection", async || (disconnects() > before).then_some(())).await;
    cluster.resume(lagging);
    until("the transfer resumes", async || {
        // After an election, the new leader starts over with its own snapshot.
        let is_other = cluster.current_leader().await.is_some_and(|leader| leader != sender);
        (is_other || cluster.log(lagging).contains("resuming the snapshot transfer")).then_some(())
    })
    .await;
    assert_caught_up(cluster, &client, lagging).await;
}

async fn a_kill_of_either_side_during_a_transfer_loses_nothing(mode: Bootstrap) {
    let (mut cluster, client, lagging) = start_transfer(mode).await;
    cluster.kill9(lagging);
    cluster.spawn(lagging);
    // The keys arrived before the values and are not sent again, unless disk space is low.
    let disk = rustix::fs::statvfs(cluster.path("")).unwrap();
    if disk.f_bavail * disk.f_frsize > 9 << 30 {
        let resumed = async || cluster.log(lagging).contains(": already have ").then_some(());
        until("the transfer resumes", resumed).await;
    }
    wait_for_progress(&cluster, lagging).await;
    let leader = cluster.leader().await;
    cluster.kill9(leader);
    cluster.spawn(leader);
    assert_caught_up(cluster, &client, lagging).await;
}
