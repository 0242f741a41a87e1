//! A client that can reach a member of the quorum keeps its leases and completes its small
//! requests, whatever else its application does.

use std::net::SocketAddr;
use std::slice::from_ref;
use std::time::Duration;

use harness::ports::free_port;
use harness::slow_link::{Shape, SlowLink};
use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, Lease, ScanRequest, key, prefix};
use quicraft::proto::client::{Consistency, Query};
use quicraft::proto::encode;
use quicraft::proto::frame::FrameKind;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{Select, Step, Txn};
use quicraft::quic::PortKind;
use tokio::task::JoinSet;

use crate::network::malformed_frames::{exchange, frame};

test_native_and_etcd! {
    unread_scans_at_a_small_node_block_no_other_request,
    unread_watches_at_a_small_node_block_no_other_request,
    bulk_puts_on_a_narrow_link_block_no_small_request,
    bulk_gets_on_a_narrow_link_block_no_small_request,
    bulk_queries_on_a_narrow_link_block_no_small_request,
    a_flood_of_bulk_transactions_blocks_no_small_request,
    large_results_block_no_bulk_request,
    unread_results_on_a_dedicated_stream_do_not_close_the_connection,
    a_lease_outlasts_the_isolation_of_its_member,
}

const SMALL_NODE: &str = "memory_max = '256MiB'";
const TTL: Duration = Duration::from_secs(10);
/// Shorter than the time after which a node resets an unread stream in any case, and than the time
/// that the bulk work needs on the narrow link.
const TIMEOUT: Duration = Duration::from_secs(20);
const NARROW: Shape = Shape {
    bits_per_s: 2_000_000,
    queue: Duration::from_millis(100),
    rtt: Duration::from_millis(10),
    blocks_udp: false,
};

/// Waits until keep-alives have extended all leases.
async fn wait_for_renewal(leases: &[Lease]) {
    let before = Vec::from_iter(leases.iter().map(Lease::safe_until));
    until("a renewal", async || {
        assert!(leases.iter().all(Lease::is_alive), "a lease was lost");
        leases.iter().zip(&before).all(|(lease, it)| lease.safe_until() > *it).then_some(())
    })
    .await;
}

/// Makes small requests of each kind, including those that need a new stream.
async fn make_small_requests(client: &Client) {
    let client = client.with_timeout(TIMEOUT);
    let mut changes = client.watch(key("small")).start().await.unwrap();
    let revision = client.put("small", "value").await.unwrap();
    assert_eq!(client.get("small").await.unwrap().unwrap().revision, revision);
    assert_eq!(changes.next().await.unwrap().revision, revision);
    let mut rows = client.scan(ScanRequest::prefix("small")).await.unwrap();
    assert_eq!(rows.finish().await.unwrap().rows, 1);
}

async fn unread_scans_at_a_small_node_block_no_other_request(mode: Bootstrap) {
    const ROWS: usize = 40;
    let cluster = Cluster::builder().mode(mode).settings(SMALL_NODE).start().await;
    let client = cluster.client().await;
    for row in 0..ROWS {
        client.put(format!("row/{row:02}"), seeded(row, 20_000)).await.unwrap();
    }
    client.put("large", seeded(0, 100_000)).await.unwrap();
    let lease = client.lease(TTL).await.unwrap();

    // These are more streams than a connection starts with.
    let mut unread = Vec::new();
    for _ in 0..60 {
        unread.push(client.with_timeout(TIMEOUT).scan(ScanRequest::prefix("row/")).await.unwrap());
    }
    make_small_requests(&client).await;
    assert!(client.with_timeout(TIMEOUT).get("large").await.unwrap().is_some());
    wait_for_renewal(&[lease]).await;
    assert_eq!(client.status_all().await[0].status.as_ref().unwrap().doors.not_taken, 0);
    assert_eq!(unread[0].finish().await.unwrap().rows, ROWS as u64);
}

async fn unread_watches_at_a_small_node_block_no_other_request(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings(SMALL_NODE).start().await;
    let client = cluster.client().await;
    let lease = client.lease(TTL).await.unwrap();

    // Their events exceed the node's memory for unread replies.
    let mut unread = Vec::new();
    for number in 0..16 {
        let name = format!("large/{number:02}");
        let changes = client.with_timeout(TIMEOUT).watch(prefix(&*name)).start().await.unwrap();
        let put = client.with_timeout(TIMEOUT).put(name, seeded(number, 1_500_000)).await;
        unread.push((changes, put.unwrap()));
    }
    make_small_requests(&client).await;
    wait_for_renewal(&[lease]).await;
    for (mut changes, revision) in unread {
        assert_eq!(changes.next().await.unwrap().revision, revision);
    }
}

/// Starts a node, and returns a client that reaches it over a link which is fast at first.
async fn behind_a_link(mode: Bootstrap, settings: &str) -> (Cluster, SlowLink, Client) {
    let cluster = Cluster::builder().mode(mode).settings(settings).start().await;
    let (front, node) = (free_port(), cluster.endpoint(0).parse::<SocketAddr>().unwrap().port());
    let link = SlowLink::start(&[(front, node)]);
    let builder = cluster.client_as("client").endpoints([format!("127.0.0.1:{front}")]);
    let client = builder.pinned().connect().await.unwrap();
    (cluster, link, client)
}

/// Checks the lease and small requests while bulk work that takes minutes is in progress.
async fn check_beside<T: 'static>(mut bulk: JoinSet<T>, client: &Client, lease: &Lease) {
    for _ in 0..3 {
        wait_for_renewal(from_ref(lease)).await;
        let client = client.with_timeout(TIMEOUT);
        let revision = client.put("small", "value").await.unwrap();
        assert_eq!(client.get("small").await.unwrap().unwrap().revision, revision);
    }
    while bulk.try_join_next().is_some() {}
    assert!(!bulk.is_empty(), "the bulk work has ended");
}

async fn bulk_puts_on_a_narrow_link_block_no_small_request(mode: Bootstrap) {
    let (_cluster, link, client) = behind_a_link(mode, SMALL_NODE).await;
    let lease = client.lease(TTL).await.unwrap();
    link.set(NARROW);
    let put =
        |client: Client, bytes| async move { drop(client.put("bulk", seeded(1, bytes)).await) };
    let sizes = [50_000; 400].into_iter().chain([100_000; 100]);
    check_beside(sizes.map(|bytes| put(client.clone(), bytes)).collect(), &client, &lease).await;
}

async fn bulk_gets_on_a_narrow_link_block_no_small_request(mode: Bootstrap) {
    let (_cluster, link, client) = behind_a_link(mode, SMALL_NODE).await;
    client.put("medium", seeded(1, 50_000)).await.unwrap();
    client.put("large", seeded(1, 100_000)).await.unwrap();
    let lease = client.lease(TTL).await.unwrap();
    link.set(NARROW);
    let get = |client: Client, key| async move { drop(client.get(key).await) };
    let keys = ["medium"; 400].into_iter().chain(["large"; 100]);
    check_beside(keys.map(|key| get(client.clone(), key)).collect(), &client, &lease).await;
}

async fn bulk_queries_on_a_narrow_link_block_no_small_request(mode: Bootstrap) {
    let (_cluster, link, client) = behind_a_link(mode, SMALL_NODE).await;
    let value = seeded(1, 50_000);
    client.put("medium", &value).await.unwrap();
    let query = |client: Client| async move {
        let found = client.txn().then(key("medium").get()).commit().await;
        found.map(|found| found.rows(0)[0].value.clone())
    };
    let all: JoinSet<_> = (0..100).map(|_| query(client.clone())).collect();
    assert!(all.join_all().await.into_iter().all(|found| found.unwrap() == value));

    let lease = client.lease(TTL).await.unwrap();
    link.set(NARROW);
    check_beside((0..400).map(|_| query(client.clone())).collect(), &client, &lease).await;
}

async fn a_flood_of_bulk_transactions_blocks_no_small_request(mode: Bootstrap) {
    let (_cluster, link, client) = behind_a_link(mode, SMALL_NODE).await;
    client.put("medium", seeded(1, 50_000)).await.unwrap();
    let transact = |client: Client, writes: bool| async move {
        let bulk = key(seeded(2, 2000));
        let txn = client.txn().then(key("medium").get());
        let txn = if writes { txn.then(bulk.put("")) } else { txn.then(bulk.get()) };
        txn.commit().await.map(drop)
    };
    let flood = |count| (0..count).map(|number| transact(client.clone(), number % 4 == 0));
    assert!(JoinSet::from_iter(flood(500)).join_all().await.iter().all(Result::is_ok));

    let lease = client.lease(TTL).await.unwrap();
    link.set(NARROW);
    check_beside(flood(10_000).collect(), &client, &lease).await;
}

async fn large_results_block_no_bulk_request(mode: Bootstrap) {
    let (_cluster, link, client) = behind_a_link(mode, "memory_max = '16GiB'").await;
    let names = Vec::from_iter((0..100).map(|number| format!("one of many rows/{number:02}")));
    for name in &names {
        client.put(name, seeded(1, 120_000)).await.unwrap();
    }
    link.set(NARROW);
    let query =
        names.iter().fold(quicraft::client::Txn::new(), |txn, name| txn.then(key(&**name).get()));
    let puts = async {
        for _ in 0..10 {
            client.with_timeout(TIMEOUT).put("bulk", seeded(2, 2000)).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        found = client.transact(&query) => panic!("the query has ended: {:?}", found.map(drop)),
        () = puts => {}
    }
}

/// The results exceed what a node queues for one stream.
async fn unread_results_on_a_dedicated_stream_do_not_close_the_connection(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("memory_max = '16GiB'").start().await;
    let client = cluster.client().await;
    for number in 0..10 {
        client.put(format!("row/{number}"), seeded(number, 1_450_000)).await.unwrap();
    }
    let txn = Txn { steps: vec![Step::Select(Select::all(KeyRange::between(b"row/", None)))] };
    let mut query = Vec::new();
    encode(&Query { consistency: Consistency::Local, txn }, &mut query);

    let connection = cluster.connect(0, PortKind::Client, "client").await;
    let status = frame(FrameKind::Status, b"");
    assert_eq!(exchange(&connection, &status).await.len(), 1);
    let results = exchange(&connection, &frame(FrameKind::Query, &query).repeat(4)).await;
    assert!(results[0].body.len() > 14_000_000);
    assert_eq!(exchange(&connection, &status).await.len(), 1, "the connection was closed");
}

/// Each member is isolated in turn, from its peers but not from the clients. So each client loses
/// its member once, and the leader is among them.
async fn a_lease_outlasts_the_isolation_of_its_member(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).relay().start().await;
    let mut leases = vec![cluster.client().await.lease(TTL).await.unwrap()];
    for first in 0..3 {
        let endpoints = [0, 1, 2].map(|offset| cluster.endpoint((first + offset) % 3));
        let client = cluster.client_as("client").endpoints(endpoints).pinned().connect().await;
        leases.push(client.unwrap().lease(TTL).await.unwrap());
    }

    let leader = cluster.leader().await;
    for member in [0, 1, 2].map(|offset| (leader + offset) % 3) {
        cluster.relay.as_ref().unwrap().isolate(member, true);
        // The second renewal was sent after the isolation.
        wait_for_renewal(&leases).await;
        wait_for_renewal(&leases).await;
        cluster.relay.as_ref().unwrap().isolate(member, false);
        cluster.converge().await;
    }
}
