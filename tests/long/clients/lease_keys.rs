//! The list of a lease's keys, which can have many pages.

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use quicraft::batch_size::LEASE_PAGE_ITEMS;
use quicraft::client::{Client, Error, LeaseId, key, prefix};
use tokio::task::JoinSet;

test_native_and_etcd! {
    the_keys_of_a_lease_are_listed_at_one_revision,
}

const KEYS: usize = 5 * LEASE_PAGE_ITEMS.full();

/// Attaches the keys to the lease, and returns them in order.
async fn attach(client: &Client, lease: LeaseId) -> Vec<String> {
    let names: Vec<_> = (0..KEYS).map(|number| format!("many/{number:05}")).collect();
    for batch in names.chunks(125) {
        let puts = batch.iter().map(|name| key(&**name).put("").lease(lease));
        puts.fold(client.txn(), |txn, put| txn.then(put)).commit().await.unwrap();
    }
    names
}

/// Moves the lease between the first and the last key of the list, in one transaction each time.
async fn keep_moving(client: Client, lease: LeaseId) {
    for [from, to] in [["a", "z"], ["z", "a"]].into_iter().cycle() {
        let txn = client.txn().then(key(from).delete()).then(key(to).put("").lease(lease));
        txn.commit().await.unwrap();
    }
}

async fn the_keys_of_a_lease_are_listed_at_one_revision(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    let follower = (cluster.leader().await + 1) % 3;
    let pinned = cluster.client_as("client").endpoints([cluster.endpoint(follower)]).pinned();
    let pinned = pinned.connect().await.unwrap();
    let (lease, _) = client.leases().grant(std::time::Duration::from_hours(1)).await.unwrap();
    let names = attach(&client, lease).await;
    assert_eq!(pinned.leases().keys(lease).await.unwrap(), names);

    client.write("a").lease(lease).put("").await.unwrap();
    let mut moving = JoinSet::from_iter([keep_moving(client.clone(), lease)]);
    for reader in [&client, &pinned].repeat(15) {
        assert_eq!(reader.leases().keys(lease).await.unwrap().len(), KEYS + 1);
    }
    moving.shutdown().await;

    client.delete_keys(prefix("many/")).await.unwrap();
    assert_eq!(pinned.leases().keys(lease).await.unwrap().len(), 1);
    client.leases().revoke(lease).await.unwrap();
    assert_eq!(pinned.leases().keys(lease).await, Err(Error::LeaseUnknown));
}
