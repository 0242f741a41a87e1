//! Commands that delete very many keys, next to the heartbeats and to small requests.

use std::time::Duration;

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, test_size, until};
use quicraft::client::{Client, key, prefix};
use tokio::task::JoinSet;

test_native_and_etcd! {
    a_range_delete_and_the_expiry_of_a_large_lease_cause_no_election,
}

const TTL: Duration = Duration::from_secs(10);
const TXN_KEYS: u64 = 125;
const WRITERS: u64 = 8;

/// Writes `count` keys with a new lease, which is not renewed afterwards.
async fn fill(client: &Client, folder: &'static str, count: u64, ttl: Duration) {
    let (lease, _) = client.leases().grant(ttl).await.unwrap();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        writers.spawn(async move {
            let share = count / WRITERS;
            for first in (writer * share..(writer + 1) * share).step_by(TXN_KEYS as usize) {
                let put = |number| key(format!("{folder}{number:08}")).put("").lease(lease);
                let puts = (first..first + TXN_KEYS).map(put);
                puts.fold(client.txn(), |txn, put| txn.then(put)).commit().await.unwrap();
                client.leases().keep_alive(lease).await.unwrap();
            }
        });
    }
    writers.join_all().await;
}

async fn terms(cluster: &mut Cluster) -> Vec<u64> {
    cluster.statuses().await.iter().map(|status| status.term).collect()
}

async fn a_range_delete_and_the_expiry_of_a_large_lease_cause_no_election(mode: Bootstrap) {
    let count = test_size(50_000, 1_000_000);
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await.with_timeout(WAIT_TIMEOUT);
    fill(&client, "deleted/", count, 100 * TTL).await;
    fill(&client, "expired/", count, TTL).await;
    let before = terms(&mut cluster).await;

    assert_eq!(client.delete_keys(prefix("deleted/")).await.unwrap().count, count);

    let ends = [0, count - 1].map(|number| format!("expired/{number:08}"));
    until("the lease expires", async || {
        client.put("small", "").await.unwrap();
        let both = client.txn().then(key(&*ends[0]).get()).then(key(&*ends[1]).get());
        let found = both.local(None).commit().await.unwrap();
        assert_eq!(found.rows(0).len(), found.rows(1).len(), "half of the expiry is visible");
        found.rows(0).is_empty().then_some(())
    })
    .await;
    assert_eq!(terms(&mut cluster).await, before);
}
