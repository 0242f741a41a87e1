//! Followers that need a snapshot because the entries they missed have been compacted.

use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};

test_native_and_etcd! {
    a_follower_that_missed_compacted_entries_catches_up_by_snapshot,
    a_node_whose_directory_was_wiped_refuses_to_start,
}

const SMALL_LOG: &str = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"";

/// Returns a node other than the leader.
async fn follower(cluster: &mut Cluster) -> usize {
    (cluster.leader().await + 1) % cluster.len()
}

async fn a_follower_that_missed_compacted_entries_catches_up_by_snapshot(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(SMALL_LOG).start().await;
    let client = cluster.client().await;
    client.put("before", "1").await.unwrap();
    let missing = cluster.converge().await.last_log_index;
    let down = follower(&mut cluster).await;
    cluster.kill9(down);
    for k in 0..400 {
        client.put(format!("key/{k:04}"), seeded(k, 4096)).await.unwrap();
    }
    client.delete("before").await.unwrap();
    until("a snapshot on all running nodes", async || {
        let all = cluster.statuses().await;
        let done = all.len() == 2 && all.iter().all(|status| status.snapshot_index > missing);
        done.then_some(())
    })
    .await;
    cluster.spawn(down);
    let status = cluster.converge().await;
    assert_eq!(status.keys, 400);
    let id = down as u64 + 1;
    let local = client.get_local("key/0399", Some(id)).await.unwrap().unwrap();
    assert_eq!(local.bytes, seeded(399, 4096));
    assert!(client.get_local("before", Some(id)).await.unwrap().is_none());
}

/// If the current store and the received one together exceed `store_max`, the follower restarts
/// from the received snapshot.
// Modes: native only, because with etcd's flags, a full store rejects writes instead of compacting
// its history.
#[tokio::test]
async fn a_follower_without_memory_for_two_stores_discards_the_old_one() {
    let extra = format!("{SMALL_LOG}\nstore_max = \"8MiB\"\nhistory_revisions = 1");
    let mut cluster = Cluster::builder().size(3).settings(&extra).start().await;
    let client = cluster.client().await;
    let value = |round: usize, number: usize| seeded(1000 * round + number, 16 << 10);
    let key = |number: usize| format!("key/{number:04}");
    for number in 0..300 {
        client.put(key(number), value(1, number)).await.unwrap();
    }
    let missing = cluster.converge().await.last_log_index;
    let lagging = follower(&mut cluster).await;
    cluster.pause(lagging).await;
    cluster.until_inactive(lagging).await;
    for number in 0..300 {
        client.put(key(number), value(2, number)).await.unwrap();
    }
    until("a snapshot on the other nodes", async || {
        let all = cluster.statuses().await;
        (all.iter().filter(|status| status.snapshot_index > missing).count() == 2).then_some(())
    })
    .await;
    cluster.resume(lagging);
    until("the follower restarts", async || {
        cluster.log(lagging).contains("restarting to load the snapshot").then_some(())
    })
    .await;
    assert_eq!(cluster.converge().await.keys, 300);
    for number in (0..300).step_by(30) {
        let id = Some(lagging as u64 + 1);
        let found = client.get_local(key(number), id).await.unwrap().unwrap();
        assert!(found.bytes[..] == value(2, number), "key {number}");
    }
}

async fn a_node_whose_directory_was_wiped_refuses_to_start(mode: Bootstrap) {
    let mut cluster =
        Cluster::builder().mode(mode).size(3).settings("log_format = 'text'").start().await;
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.converge().await;
    let wiped = follower(&mut cluster).await;
    cluster.kill9(wiped);
    std::fs::remove_dir_all(cluster.path(&format!("data/n{}", wiped + 1))).unwrap();
    cluster.spawn(wiped);
    let status = cluster.exit(wiped).await;
    assert_eq!(status.code(), Some(1), "{status}");
    let log = cluster.log(wiped);
    let last = log.lines().last().unwrap_or_default();
    assert!(last.starts_with("error: "), "{log}");
    // The other nodes stay available and keep the data.
    client.put("b", "2").await.unwrap();
    assert_eq!(&client.get("a").await.unwrap().unwrap().bytes[..], b"1");
}
