//! Reads under the leader lease, in a cluster whose nodes have different election timeouts.

use std::time::{Duration, Instant};

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::client::{Client, Manage};

test_native_and_etcd! {
    a_partitioned_leader_serves_no_stale_read_despite_a_long_election_timeout,
}

/// Connects a client that is pinned to node `i`.
async fn pinned_client(cluster: &Cluster, i: usize, timeout: Duration) -> Client {
    let client = cluster.client_as("client").endpoints([cluster.endpoint(i)]).pinned();
    until("a connection", async || client.clone().connect().await.ok()).await.with_timeout(timeout)
}

/// The first node is the leader, has a long election timeout, and is partitioned. The other nodes
/// elect a new leader and acknowledge a new value. After that, no read may return the old value.
async fn a_partitioned_leader_serves_no_stale_read_despite_a_long_election_timeout(
    mode: Bootstrap,
) {
    let mut cluster =
        Cluster::builder().mode(mode).size(3).settings("lease_reads = true").relay().start().await;
    for (node, election_timeout) in [(0, "9s"), (1, "300ms"), (2, "300ms")] {
        cluster.term(node).await;
        let settings = format!("heartbeat = '50ms'\nelection_timeout = '{election_timeout}'");
        cluster.spawn_with_settings(node, &settings);
        cluster.leader().await;
    }
    for round in 0..3 {
        let all = cluster.client().await;
        until("n1 is the leader", async || {
            // The transfer can fail while n1 is still catching up after the partition.
            let _ = all.manage(&Manage::Transfer { to: 1 }).await;
            (cluster.leader().await == 0).then_some(())
        })
        .await;
        let old = format!("{round} old");
        let new = format!("{round} new");
        all.put("k", old.clone()).await.unwrap();
        let reader = pinned_client(&cluster, 0, Duration::from_millis(200)).await;
        let writer = pinned_client(&cluster, 1, WAIT_TIMEOUT).await;
        let relay = cluster.relay.as_ref().unwrap();
        relay.isolate(0, true);
        let written = tokio::spawn(async move {
            writer.put("k", new).await.unwrap();
            Instant::now()
        });
        let mut last_old = Instant::now();
        // Keep reading for as long as a lease based on n1's own election timeout would last.
        let deadline = Instant::now() + Duration::from_secs(8);
        while Instant::now() < deadline {
            let started = Instant::now();
            match reader.get("k").await {
                Ok(Some(value)) if value.bytes[..] == *old.as_bytes() => last_old = started,
                Ok(other) => panic!("{other:?}"),
                // The lease has expired, and the partitioned node cannot reach a quorum.
                Err(_) if written.is_finished() => break,
                Err(_) => {}
            }
        }
        relay.isolate(0, false);
        let written = written.await.unwrap();
        let late = last_old.saturating_duration_since(written);
        assert!(late.is_zero(), "the old value was read {late:?} after the new one was written");
    }
}
