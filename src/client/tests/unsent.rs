//! Tests of writes that time out before they have been sent.

use std::time::Duration;

use tokio::task::JoinSet;

use super::fake::Cluster;
use crate::client::Error;

/// Writes `count` values of `bytes` bytes to a stalled node. Returns how many writes were reported
/// as definitely not applied, after resuming the node and checking that their keys are absent.
async fn count_unapplied(count: usize, bytes: usize) -> usize {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("first", "").await.expect("the node responds");
    client.put("opens a session", "").await.expect("the node responds");
    cluster.with(|shared| shared.is_stopped = true);
    let short_timeout = client.with_timeout(Duration::from_millis(300));
    let mut writes = JoinSet::new();
    for key in 0..count {
        let short_timeout = short_timeout.clone();
        let key = format!("key {key}");
        writes.spawn(async move {
            // A write may succeed, because the node can finish a read begun before it stalled.
            let error = short_timeout.put(&key, vec![7; bytes]).await.err()?;
            assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
            (!error.may_have_happened()).then_some(key.into_bytes())
        });
    }
    let unapplied: Vec<_> = writes.join_all().await.into_iter().flatten().collect();
    cluster.with(|shared| shared.is_stopped = false);
    // This write is queued after everything that is still pending on the bulk stream.
    client.put("last", [7; 60_000]).await.expect("the node responds");
    cluster.with(|shared| {
        for key in &unapplied {
            assert!(!shared.store.contains_key(key), "reported as not applied: {key:?}");
        }
    });
    unapplied.len()
}

#[tokio::test]
async fn a_write_that_times_out_on_a_full_queue_is_not_applied() {
    // The send queue holds 4 MiB.
    let sure = count_unapplied(200, 60_000).await;
    assert!(sure >= 100, "{sure}");
}

#[tokio::test]
async fn a_partially_sent_write_is_not_applied() {
    assert_eq!(count_unapplied(10, 1 << 20).await, 10);
}
