//! Tests that an application's own work delays neither its keep-alives nor its small requests.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::fake::{Act, Cluster, LONG_TIMEOUT};
use crate::client::{Client, Lease, key};
use crate::proto::limits::{
    LARGE_BYTES, PENDING_KEEP_ALIVES_MAX, SESSION_IN_FLIGHT_MAX, SMALL_BYTES,
};

const TTL: Duration = Duration::from_secs(9);

/// Starts puts of `bytes` bytes, which are canceled when the result is dropped.
fn start_puts(client: &Client, count: usize, bytes: usize) -> JoinSet<bool> {
    let put = |client: Client| async move { client.put("bulk", vec![7; bytes]).await.is_ok() };
    (0..count).map(|_| put(client.clone())).collect()
}

/// Waits until a keep-alive has extended the lease.
async fn wait_for_renewal(lease: &Lease) {
    let before = lease.safe_until();
    while lease.safe_until() == before {
        assert!(lease.is_alive(), "the lease was lost");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_keep_alive_passes_requests_that_fill_every_queue_and_window() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let (id, ttl) = client.leases().grant(TTL).await.unwrap();
    client.put("opens a session", "").await.unwrap();
    cluster.with(|shared| shared.is_stopped = true);

    let _puts = [(100, 60_000), (40, 100_000), (1000, 100)].map(|(n, b)| start_puts(&client, n, b));
    let get = |client: Client| async move { client.get("a").await.is_ok() };
    let _gets: JoinSet<_> = (0..10_000).map(|_| get(client.clone())).collect();
    for _ in 0..3 {
        assert_eq!(client.leases().keep_alive(id).await, Ok(ttl));
    }
}

#[tokio::test]
async fn a_lost_keep_alive_is_repeated() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let (id, ttl) = client.leases().grant(TTL).await.unwrap();
    cluster.act(1, [Act::Ignore, Act::Ignore]);
    assert_eq!(client.leases().keep_alive(id).await, Ok(ttl));
}

#[tokio::test]
async fn keep_alives_beyond_the_datagram_buffers_use_the_first_stream() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let (id, ttl) = client.leases().grant(TTL).await.unwrap();
    // Only the replies to datagrams are delayed.
    cluster.with(|shared| shared.keep_alive_takes = 2 * LONG_TIMEOUT);
    let renew = |client: Client| async move { client.leases().keep_alive(id).await };
    let mut all: JoinSet<_> =
        (0..=PENDING_KEEP_ALIVES_MAX).map(|_| renew(client.clone())).collect();
    assert_eq!(all.join_next().await.unwrap().unwrap(), Ok(ttl));
}

#[tokio::test]
async fn a_late_reply_extends_the_lease_from_the_time_of_sending() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let delay = TTL * 2 / 5;
    cluster.with(|shared| shared.keep_alive_takes = delay);
    let lease = client.lease(TTL).await.unwrap();
    wait_for_renewal(&lease).await;
    assert!(lease.safe_until() <= Instant::now() + TTL - delay);
}

#[tokio::test]
async fn a_grant_that_has_waited_for_its_whole_ttl_is_renewed_before_it_is_returned() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let ttl = Duration::from_secs(3);
    cluster.with(|shared| shared.frozen = vec![1]);
    let mut granting = Box::pin(client.lease(ttl));
    assert!(timeout(ttl, &mut granting).await.is_err());
    let resumed = Instant::now();
    cluster.with(|shared| shared.frozen.clear());
    assert!(granting.await.unwrap().safe_until() >= resumed + ttl);
}

#[tokio::test]
async fn a_small_write_passes_a_bulk_write() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    cluster.with(|shared| shared.holds_bulk = true);
    let bulk = start_puts(&client, 1, SMALL_BYTES + 1);
    cluster.until(|shared| shared.own_streams == 1).await;
    client.put("small", "").await.unwrap();
    cluster.with(|shared| shared.holds_bulk = false);
    assert_eq!(bulk.join_all().await, [true]);
}

#[tokio::test]
async fn a_small_request_passes_any_number_of_bulk_requests() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    cluster.with(|shared| shared.holds_bulk = true);
    let get = |client: Client| async move { client.get([7; SMALL_BYTES + 1]).await.is_ok() };
    let _gets: JoinSet<_> = (0..10_000).map(|_| get(client.clone())).collect();
    cluster.until(|shared| shared.own_streams == 1).await;
    assert_eq!(client.with_timeout(LONG_TIMEOUT / 2).get("small").await, Ok(None));
}

#[tokio::test]
async fn only_a_node_that_knows_the_bulk_stream_gets_requests_with_results_on_it() {
    for (cluster, streams) in [(Cluster::start(1), 1), (Cluster::start_without_datagrams(), 3)] {
        let client = cluster.client().await;
        let bulk = vec![7; SMALL_BYTES + 1];
        client.put("a", &bulk).await.unwrap();
        client.put("b", &bulk).await.unwrap();
        client.txn().then(key("a").append(&*bulk).previous()).commit().await.unwrap();
        client.get(&bulk).await.unwrap();
        assert_eq!(cluster.with(|shared| shared.own_streams), streams);
    }
}

#[tokio::test]
async fn pending_bulk_writes_block_no_number_of_small_ones() {
    for (count, bytes) in [(1, LARGE_BYTES + 1), (SESSION_IN_FLIGHT_MAX, SMALL_BYTES + 1)] {
        let cluster = Cluster::start(1);
        let client = cluster.client().await;
        client.put("first", "").await.unwrap();
        cluster.act(1, vec![Act::Ignore; count]);
        let _bulk = start_puts(&client, count, bytes);
        cluster.until(|shared| shared.writes.len() > count).await;
        let small =
            start_puts(&client.with_timeout(LONG_TIMEOUT / 2), SESSION_IN_FLIGHT_MAX + 1, 1);
        assert!(small.join_all().await.into_iter().all(|is_ok| is_ok));
    }
}
