//! Clients that keep running while their cluster is rebuilt or restored, with the same certificates
//! and addresses.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, Error, ScanRequest, WatchStream, prefix};
use tokio::time::timeout;

test_native_and_etcd! {
    a_write_that_a_rebuilt_cluster_acknowledges_is_stored,
    watches_resynchronize_or_fail_at_a_rebuilt_cluster,
    watches_resynchronize_or_fail_after_a_restore_that_reuses_revisions,
    a_range_watch_reports_the_deletion_of_a_key_from_before_its_start,
    a_watch_follows_a_restored_cluster_that_is_rebuilt,
    a_lock_is_lost_and_an_observer_continues_after_a_restore,
}

const TIMEOUT: Duration = Duration::from_secs(60);

type Copy = BTreeMap<Vec<u8>, Vec<u8>>;

async fn wipe(cluster: &mut Cluster) {
    for node in 0..cluster.len() {
        cluster.term(node).await;
    }
    for node in 0..cluster.len() {
        fs::remove_dir_all(cluster.path(&format!("data/n{}", node + 1))).unwrap();
    }
}

async fn rebuild(cluster: &mut Cluster) {
    wipe(cluster).await;
    cluster.initialize();
    (0..cluster.len()).for_each(|node| cluster.spawn(node));
    cluster.converge().await;
}

fn save(cluster: &Cluster) {
    assert!(cluster.cli(&["snapshot", "save", "cluster.snap"]).status.success());
}

async fn restore(cluster: &mut Cluster, flags: &[&str]) {
    wipe(cluster).await;
    assert!(cluster.restore(0, "cluster.snap", flags).status.success());
    cluster.spawn(0);
    cluster.converge().await;
}

async fn put_many(client: &Client, name: &str, count: usize) {
    for number in 0..count {
        client.put(format!("k/{name}{number}"), name).await.unwrap();
    }
}

/// Applies changes until the copy equals the keys. Returns the number of gaps that were reported.
async fn follow(changes: &mut WatchStream, copy: &mut Copy, client: &Client) -> usize {
    let last = client.put("k/last", "").await.unwrap();
    let mut gaps = 0;
    // The revision of a replaced cluster may have been higher.
    while changes.revision() != last {
        match timeout(TIMEOUT, changes.next()).await.unwrap() {
            Err(Error::Compacted { .. }) => gaps += 1,
            change => {
                let change = change.unwrap();
                match change.now {
                    Some(row) => copy.insert(change.key.to_vec(), row.value.to_vec()),
                    None => copy.remove(&change.key[..]),
                };
            }
        }
    }

    let mut rows = client.scan(ScanRequest::prefix("k/")).await.unwrap();
    let mut stored = Copy::new();
    while let Some(row) = rows.next().await.unwrap() {
        stored.insert(row.key.to_vec(), row.value.to_vec());
    }
    assert_eq!(*copy, stored);
    gaps
}

async fn assert_broken(changes: &mut WatchStream) {
    let next = timeout(TIMEOUT, changes.next()).await.unwrap();
    assert!(matches!(next, Err(Error::WatchBroken { .. })), "{next:?}");
}

async fn a_write_that_a_rebuilt_cluster_acknowledges_is_stored(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    rebuild(&mut cluster).await;
    let old = cluster.client().await;
    put_many(&old, "old", 3).await;

    // The same steps usually give the new client the same session ID.
    rebuild(&mut cluster).await;
    let new = cluster.client().await;
    put_many(&new, "new", 4).await;
    until("the old client has reconnected", async || old.get("k/new0").await.ok()?).await;

    put_many(&old, "later", 6).await;
    put_many(&new, "last", 1).await;
    assert_ne!(old.session(), new.session());
    let mut rows = new.scan(ScanRequest::prefix("k/later")).await.unwrap();
    assert_eq!(rows.finish().await.unwrap().rows, 6);
}

async fn watches_resynchronize_or_fail_at_a_rebuilt_cluster(mode: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
    let client = cluster.client().await;
    let mut current = client.watch(prefix("k/")).with_current().start().await.unwrap();
    let mut copy = Copy::new();

    // The first new cluster stays below the position of the watches, and the second passes it.
    put_many(&client, "a", 10).await;
    follow(&mut current, &mut copy, &client).await;
    for (name, count) in [("b", 3), ("c", 20)] {
        let mut plain = client.watch(prefix("k/")).start().await.unwrap();
        rebuild(&mut cluster).await;
        let writer = cluster.client().await;
        put_many(&writer, name, count).await;

        assert_eq!(follow(&mut current, &mut copy, &writer).await, 1);
        assert_broken(&mut plain).await;
    }
}

async fn watches_resynchronize_or_fail_after_a_restore_that_reuses_revisions(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    put_many(&client, "saved", 2).await;
    save(&cluster);
    put_many(&client, "lost", 10).await;
    let mut current = client.watch(prefix("k/")).with_current().start().await.unwrap();
    assert_eq!(current.revision(), 0, "the current values have not been returned");
    let mut copy = Copy::new();
    follow(&mut current, &mut copy, &client).await;
    let mut plain = client.watch(prefix("k/")).start().await.unwrap();

    restore(&mut cluster, &["--skip-revisions", "1"]).await;
    let writer = cluster.client().await;
    put_many(&writer, "new", 20).await;
    assert_eq!(follow(&mut current, &mut copy, &writer).await, 1);
    assert_broken(&mut plain).await;
}

async fn a_range_watch_reports_the_deletion_of_a_key_from_before_its_start(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    save(&cluster);
    client.put("k/young", "").await.unwrap();
    let mut changes = client.watch(prefix("k/")).fill_gaps().start().await.unwrap();
    let mut copy = Copy::from([(b"k/young".to_vec(), Vec::new())]);

    restore(&mut cluster, &["--skip-revisions", "100"]).await;
    assert_eq!(follow(&mut changes, &mut copy, &cluster.client().await).await, 1);
}

async fn a_watch_follows_a_restored_cluster_that_is_rebuilt(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    save(&cluster);
    restore(&mut cluster, &[]).await;
    let client = cluster.client().await;
    put_many(&client, "restored", 3).await;
    let mut changes = client.watch(prefix("k/")).with_current().start().await.unwrap();
    let mut copy = Copy::new();
    follow(&mut changes, &mut copy, &client).await;

    rebuild(&mut cluster).await;
    assert_eq!(follow(&mut changes, &mut copy, &cluster.client().await).await, 1);
}

async fn a_lock_is_lost_and_an_observer_continues_after_a_restore(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await.with_lock_ttl(10 * TIMEOUT);
    let lock = client.lock("lock").await.unwrap();
    save(&cluster);
    put_many(&client, "lost", 10).await;
    let _first = client.elect("election", "first").await.unwrap();
    let mut observer = client.observe("election");
    assert_eq!(observer.next().await.unwrap().value, "first");

    restore(&mut cluster, &["--skip-revisions", "1"]).await;
    timeout(TIMEOUT, lock.lost()).await.unwrap();
    let _second = cluster.client().await.elect("election", "second").await.unwrap();
    assert_eq!(timeout(TIMEOUT, observer.next()).await.unwrap().unwrap().value, "second");
}
