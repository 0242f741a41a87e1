//! Tests of writes that time out before they have been sent.

use std::time::Duration;

use tokio::task::JoinSet;

use super::fake::Cluster;
use crate::client::Error;

/// Writes `count` values of `bytes` bytes to a stalled node. Returns how many were reported as
/// definitely not applied, after verifying that once the node has resumed.
async fn not_done(count: usize, bytes: usize) -> usize {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("first", "").await.expect("the node responds");
    client.put("opens a session", "").await.expect("the node responds");
    cluster.with(|shared| shared.is_stopped = true);
    let hasty = client.with_timeout(Duration::from_millis(300));
    let mut writes = JoinSet::new();
    for key in 0..count {
        let (hasty, key) = (hasty.clone(), format!("key {key}"));
        writes.spawn(async move {
            // The node may still read one batch, if it was already waiting for it.
            let error = hasty.put(&key, vec![7; bytes]).await.err()?;
            assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
            (!error.may_have_happened()).then_some(key.into_bytes())
        });
    }
    let not_done: Vec<_> = writes.join_all().await.into_iter().flatten().collect();
    cluster.with(|shared| shared.is_stopped = false);
    // This write is queued after everything that is still pending on the shared stream.
    client.put("last", "").await.expect("the node responds");
    cluster.with(|shared| {
        for key in &not_done {
            assert!(!shared.store.contains_key(key), "reported as not applied: {key:?}");
        }
    });
    not_done.len()
}

#[tokio::test]
async fn a_write_that_waited_for_room_in_the_queue_is_certainly_not_done() {
    // The send queue holds 4 MiB.
    let sure = not_done(200, 60_000).await;
    assert!(sure >= 100, "{sure}");
}

#[tokio::test]
async fn a_large_write_of_which_a_part_was_sent_is_certainly_not_done() {
    assert_eq!(not_done(10, 1 << 20).await, 10);
}
