//! A leader without a quorum serves no linearizable reads and acknowledges no writes.

use std::time::Duration;

use harness::{Bootstrap, Cluster, test_native_and_etcd};

test_native_and_etcd! {
    a_leader_without_quorum_serves_no_read_and_acknowledges_no_write,
    a_leader_deposed_while_paused_serves_no_stale_read,
}

const SHORT: Duration = Duration::from_secs(2);

async fn a_leader_without_quorum_serves_no_read_and_acknowledges_no_write(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    client.put("key", "old").await.unwrap();
    let leader = cluster.leader().await;
    let isolated = cluster.client_for(vec![cluster.endpoint(leader)], SHORT).await;
    assert!(isolated.get("key").await.unwrap().is_some());
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    for i in &others {
        cluster.pause(*i).await;
    }
    let (read, written) = tokio::join!(isolated.get("key"), isolated.put("key", "new"));
    assert!(read.is_err(), "a read was served: {read:?}");
    assert!(written.is_err(), "a write was acknowledged: {written:?}");
    // The isolated leader still serves local reads.
    let local = isolated.get_local("key", Some(leader as u64 + 1)).await.unwrap().unwrap();
    assert_eq!(&local.bytes[..], b"old");
    for i in &others {
        cluster.resume(*i);
    }
    // The outcome of the write was unknown, so the key may have either the old or the new value.
    let now = client.get("key").await.unwrap().unwrap();
    assert!([&b"old"[..], b"new"].contains(&&now.bytes[..]));
    client.put("key", "last").await.unwrap();
    assert_eq!(&client.get("key").await.unwrap().unwrap().bytes[..], b"last");
    cluster.converge().await;
}

async fn a_leader_deposed_while_paused_serves_no_stale_read(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    client.put("key", "old").await.unwrap();
    let old = cluster.leader().await;
    let at_old = cluster.client_for(vec![cluster.endpoint(old)], SHORT).await;
    cluster.pause(old).await;
    assert_ne!(cluster.leader().await, old);
    client.put("key", "new").await.unwrap();
    // This read reaches the old leader before it can learn that it has been deposed.
    let read = tokio::spawn({
        let at_old = at_old.clone();
        async move { at_old.get("key").await }
    });
    tokio::task::yield_now().await;
    cluster.resume(old);
    if let Ok(value) = read.await.unwrap() {
        assert_eq!(&value.unwrap().bytes[..], b"new");
    }
    cluster.converge().await;
}
