//! Tests of leases and transactions against faulty nodes.

use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::fake::{Act, Cluster};
use crate::client::{Error, Lease, key};
use crate::proto::client::Refusal;

const TTL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);

#[allow(clippy::unwrap_used, reason = "test code, though not in a test function")]
async fn wait(cluster: &Cluster, lease: &Lease, renewals: u32) {
    let renewed = async {
        while cluster.with(|shared| shared.leases[&lease.id()]) < renewals {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, renewed).await.unwrap();
}

#[tokio::test]
async fn a_lease_is_renewed_until_the_cluster_revokes_it() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let started = Instant::now();
    let lease = client.lease(TTL).await.unwrap();
    wait(&cluster, &lease, 4).await;
    assert!(started.elapsed() > TTL, "three keep-alives per TTL");
    assert!(lease.is_alive());
    cluster.with(|shared| shared.leases.clear());
    timeout(TIMEOUT, lease.lost()).await.unwrap();
    assert!(!lease.is_alive());
}

#[cfg(feature = "server")]
#[tokio::test]
async fn an_early_renewal_does_not_wait_for_the_interval() {
    let cluster = Cluster::start(1);
    let lease = cluster.client().await.lease(10 * TIMEOUT).await.unwrap();
    let granted_until = lease.safe_until();
    for renewals in 1..=3 {
        lease.renew_early();
        wait(&cluster, &lease, renewals).await;
    }
    assert!(lease.safe_until() > granted_until);
}

#[tokio::test]
async fn a_lease_is_lost_by_the_local_clock_if_no_node_responds() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let started = Instant::now();
    let lease = client.lease(TTL).await.unwrap();
    cluster.with(|shared| shared.mute.push(1));
    timeout(TIMEOUT, lease.lost()).await.unwrap();
    assert!(started.elapsed() >= TTL && !lease.is_alive());
    // The lease still exists in the cluster, but a loss that was reported must stay final.
    cluster.with(|shared| shared.mute.clear());
    assert!(timeout(TTL, lease.lost()).await.is_ok() && !lease.is_alive());
    // Dropping the lost lease revokes it, so other clients need not wait for it to expire.
    drop(lease);
    client.close().await;
    assert!(cluster.with(|shared| shared.leases.is_empty()));
}

#[tokio::test]
async fn dropping_the_last_clone_revokes_the_lease() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let lease = client.lease(TTL).await.unwrap();
    let other = lease.clone();
    drop(lease);
    wait(&cluster, &other, 1).await;
    assert!(other.is_alive());
    drop(other);
    client.close().await;
    assert!(cluster.with(|shared| shared.leases.is_empty()));
}

#[tokio::test]
async fn a_canceled_close_still_revokes_the_lease() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let lease = client.lease(TIMEOUT).await.unwrap();
    // The second write of a client opens a session first, so one poll does not send the revocation.
    tokio::select! {
        biased;
        closed = lease.close() => panic!("{closed:?}"),
        () = std::future::ready(()) => {}
    }
    client.close().await;
    assert!(cluster.with(|shared| shared.leases.is_empty()));
}

#[tokio::test]
async fn a_rejected_transaction_grants_no_lease() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let append = |ttl| client.txn().then(key("a").append("x").ttl(ttl)).commit();
    cluster.act(1, [Act::Refuse(Refusal::Invalid { reason: "too many operations".to_owned() })]);
    assert!(matches!(append(TTL).await, Err(Error::Invalid { .. })));
    assert!(matches!(append(Duration::ZERO).await, Err(Error::Invalid { .. })));
    assert!(cluster.with(|shared| shared.leases.is_empty()));
}

#[tokio::test]
async fn large_results_are_fetched_with_the_same_sequence_number() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "").await.unwrap();
    let append = || client.txn().then(key("a").append("x").previous());
    cluster.with(|shared| shared.is_large = true);
    assert_eq!(append().commit().await.unwrap().results.unwrap().len(), 1);
    // The transaction is also applied only once if the connection breaks before the response.
    cluster.act(1, [Act::ApplyAndDrop]);
    append().commit().await.unwrap();
    let value = client.get("a").await.unwrap().unwrap();
    assert_eq!(&value.bytes[..], b"xx", "each is applied once");
    cluster.with(|shared| {
        let [_, first, again, second, repeated] = shared.writes[..] else {
            panic!("{:?}", shared.writes)
        };
        assert_eq!((first, second), (again, repeated));
        assert_ne!(first, second);
        assert!(shared.own_streams > 0);
    });
}

#[tokio::test]
async fn a_transaction_may_have_happened_though_its_results_are_refused() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "").await.unwrap();
    cluster.with(|shared| shared.is_large = true);
    // The disk has become full since the transaction was applied.
    cluster.act(1, [Act::Serve, Act::Refuse(Refusal::NoSpace)]);
    let error = client.txn().then(key("a").append("x").previous()).commit().await.unwrap_err();
    assert!(error.may_have_happened(), "{error:?}");
    assert_eq!(&client.get("a").await.unwrap().unwrap().bytes[..], b"x");
}

#[tokio::test]
async fn each_page_of_the_keys_of_a_lease_is_requested_once() {
    let cluster = Cluster::start_without_datagrams();
    let client = cluster.client().await;
    let (id, _) = client.leases().grant(TTL).await.unwrap();
    for count in 0..=3 {
        let keys = Vec::from_iter((1..=count).map(|byte| vec![byte]));
        cluster.with(|shared| (shared.lease_keys, shared.lease_pages) = (keys.clone(), 0));
        assert_eq!(client.leases().keys(id).await.unwrap(), keys);
        assert_eq!(cluster.with(|shared| shared.lease_pages), keys.len().max(1));
    }
}

#[tokio::test]
async fn invalid_transactions_are_not_sent() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let put = || key("a").put("1");
    let twice = client.txn().then(put()).then(key("a").delete()).commit().await;
    assert!(matches!(twice, Err(Error::Invalid { .. })), "{twice:?}");
    let empty = client.txn().then(key("").put("1")).commit().await;
    assert!(matches!(empty, Err(Error::Invalid { .. })), "{empty:?}");
    let local = client.txn().then(put()).local(None).commit().await;
    assert!(matches!(local, Err(Error::Invalid { .. })), "{local:?}");
    let long = client.txn().then(put()).then(key("b").put(vec![0; (4 << 20) + 1])).commit().await;
    assert_eq!(long, Err(Error::TooLarge { limit: 4 << 20 }));
    let half = || vec![0; 3 << 20];
    let long = client.txn().then(key("a").put(half())).then(key("b").put(half())).commit().await;
    assert!(matches!(long, Err(Error::Invalid { .. })), "{long:?}");
    assert!(client.leases().grant(Duration::ZERO).await.is_err());
    assert!(cluster.with(|shared| shared.writes.is_empty()));
}
