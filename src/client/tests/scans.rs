//! Tests of scans against faulty nodes.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::fake::{Act, Cluster};
use crate::client::{Client, Error, ScanMode, ScanRequest};
use crate::proto::client::{Consistency, Refusal};

#[allow(clippy::unwrap_used, reason = "test code, though not in a test function")]
async fn all_rows(client: &Client, request: ScanRequest) -> Vec<String> {
    let mut stream = client.scan(request).await.unwrap();
    let mut rows = Vec::new();
    while let Some(row) = stream.next().await.unwrap() {
        rows.push(String::from_utf8(row.key.to_vec()).unwrap());
    }
    assert_eq!(stream.end().unwrap().rows as usize, rows.len());
    rows
}

#[tokio::test]
async fn scans_stream_pages_in_order() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    for i in 0..95 {
        client.put(format!("k{i:02}"), "v").await.unwrap();
    }
    client.put("other", "v").await.unwrap();
    let keys: Vec<_> = (0..95).map(|i| format!("k{i:02}")).collect();
    assert_eq!(all_rows(&client, ScanRequest::prefix("k")).await, keys);
    assert_eq!(all_rows(&client, ScanRequest::range("k10", "k13")).await, ["k10", "k11", "k12"]);
    let last = ScanRequest { reverse: true, limit: 2, ..ScanRequest::default() };
    assert_eq!(all_rows(&client, last).await, ["other", "k94"]);
    let count = ScanRequest { mode: ScanMode::Count, ..ScanRequest::prefix("k") };
    assert_eq!(client.scan(count).await.unwrap().finish().await.unwrap().rows, 95);
    cluster.with(|shared| shared.leader = 2);
    assert_eq!(all_rows(&client, ScanRequest::prefix("o")).await, ["other"]);
}

#[tokio::test]
async fn an_interrupted_scan_resumes_after_its_last_row_at_the_same_revision() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    for i in 0..95 {
        client.put(format!("k{i:02}"), "v").await.unwrap();
    }
    let keys: Vec<_> = (0..95).map(|i| format!("k{i:02}")).collect();
    let backwards: Vec<_> = keys.iter().rev().take(33).cloned().collect();
    let revision = cluster.with(|shared| {
        shared.pages_max = Some(2);
        shared.revision
    });
    let mut stream = client.scan(ScanRequest::default()).await.unwrap();
    assert_eq!(stream.next().await.unwrap().unwrap().key, "k00");
    // The scan resumes on a new leader.
    cluster.with(|shared| shared.leader = 2);
    client.put("z", "later").await.unwrap();
    client.delete("z").await.unwrap();
    for key in &keys[1..] {
        assert_eq!(stream.next().await.unwrap().unwrap().key, key);
    }
    let end = stream.finish().await.unwrap();
    assert_eq!((end.rows, end.revision, end.more), (95, revision, false));
    let request = cluster.with(|shared| std::mem::take(&mut shared.scans_at));
    assert_eq!(request, [&[None][..], &[Some(revision); 4]].concat());
    let last = ScanRequest { reverse: true, limit: 33, ..ScanRequest::default() };
    assert_eq!(all_rows(&client, last).await, backwards);
}

/// The caller cancels a call and does other work while the scan is failing over.
#[tokio::test]
async fn a_call_after_a_canceled_one_gets_a_fresh_timeout() {
    let cluster = Cluster::start(1);
    let limit = Duration::from_secs(3);
    let client = cluster.client().await;
    for i in 0..95 {
        client.put(format!("k{i:02}"), "v").await.unwrap();
    }
    cluster.with(|shared| shared.pages_max = Some(1));
    let mut stream = client.with_timeout(limit).scan(ScanRequest::default()).await.unwrap();
    cluster.with(|shared| shared.mute.push(1));
    let mut rows = 0;
    while let Ok(row) = timeout(limit / 5, stream.next()).await {
        assert!(row.unwrap().is_some());
        rows += 1;
    }
    sleep(limit).await;
    cluster.with(|shared| shared.mute.clear());
    assert!(stream.next().await.unwrap().is_some());
    assert_eq!(stream.finish().await.unwrap().rows, 95);
    assert!(rows < 95);
}

#[tokio::test]
async fn a_scan_that_makes_no_progress_fails() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.with(|shared| shared.pages_max = Some(0));
    let mut stream = client.scan(ScanRequest::default()).await.unwrap();
    assert!(matches!(stream.next().await, Err(Error::ScanBroken { .. })));
}

#[tokio::test]
async fn a_scan_is_a_stream() {
    use futures_core::Stream;
    use std::pin::Pin;

    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    for i in 0..25 {
        client.put(format!("k{i:02}"), "v").await.unwrap();
    }
    let mut stream = client.scan(ScanRequest::prefix("k")).await.unwrap();
    let mut keys = Vec::new();
    while let Some(row) = std::future::poll_fn(|cx| Pin::new(&mut stream).poll_next(cx)).await {
        keys.push(row.unwrap().key);
        // `poll_next` and `next` share one position.
        keys.extend(stream.next().await.unwrap().map(|row| row.key));
    }
    assert_eq!(keys, (0..25).map(|i| format!("k{i:02}")).collect::<Vec<_>>());
    assert_eq!(stream.end().unwrap().rows, 25);
}

#[tokio::test]
async fn a_local_scan_waits_until_its_restarted_node_has_caught_up() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    for i in 0..25 {
        client.put(format!("k{i:02}"), "v").await.unwrap();
    }
    cluster.with(|shared| shared.pages_max = Some(2));
    let behind = Act::Refuse(Refusal::Invalid { reason: "in the future".into() });
    cluster.act(1, std::iter::once(Act::Serve).chain(vec![behind.clone(); 5]));
    let local =
        ScanRequest { consistency: Consistency::Local, node: Some(1), ..ScanRequest::default() };
    assert_eq!(all_rows(&client, local.clone()).await.len(), 25);
    // A rejection of the first request is final.
    cluster.act(1, [behind]);
    assert!(matches!(client.scan(local).await, Err(Error::Invalid { .. })));
}
