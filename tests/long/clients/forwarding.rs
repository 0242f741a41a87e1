//! Clients that use only one node, because the other nodes are unreachable or the client is pinned.
//! Any node serves their reads and writes, even during leader changes.

use std::fs;
use std::time::Duration;

use harness::workload::{Workload, check};
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Builder, Manage};

test_native_and_etcd! {
    any_node_serves_any_request,
    pinned_clients_write_exactly_once_across_leader_changes,
    pinned_clients_wait_for_a_partitioned_follower,
}

const NODES: usize = 3;

async fn any_node_serves_any_request(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(NODES).prepare();
    // A client of the etcd port dials only its endpoints. Others must not find the other nodes.
    for i in (0..NODES).filter(|_| mode != Bootstrap::EtcdFlags) {
        let path = cluster.path(&format!("n{}.toml", i + 1));
        let mut text = fs::read_to_string(&path).unwrap();
        for j in 0..NODES {
            let real = cluster.endpoint(j);
            let bogus = format!("127.0.0.1:{}", j + 1);
            text = text.replace(&format!("\nclient = {real:?}"), &format!("\nclient = {bogus:?}"));
        }
        fs::write(&path, text).unwrap();
    }
    (0..NODES).for_each(|i| cluster.spawn(i));
    let mut clients = Vec::new();
    for i in 0..NODES {
        let client = cluster.client_as("client").endpoints([cluster.endpoint(i)]);
        clients.push(until("a connection", async || client.clone().connect().await.ok()).await);
    }
    for client in &clients {
        client.append("each", "x").await.unwrap();
        client.put("long", vec![1; 200_000]).await.unwrap();
    }
    for client in &clients {
        assert_eq!(&client.get("each").await.unwrap().unwrap().bytes[..], b"xxx");
        assert_eq!(client.get("long").await.unwrap().unwrap().bytes.len(), 200_000);
        assert!(client.delete("each").await.unwrap().existed);
        client.put("each", "xxx").await.unwrap();
    }
    // A follower passes on the leader's rejection unchanged.
    let too_long = clients.iter().map(|client| client.put("k", vec![0; (4 << 20) + 1]));
    for refused in too_long {
        assert!(matches!(refused.await, Err(quicraft::client::Error::TooLarge { .. })));
    }
}

fn pinned(cluster: &Cluster, i: usize) -> Builder {
    cluster.client_as("client").endpoints([cluster.endpoint(i)]).pinned()
}

/// Starts a workload whose clients are each pinned to one of `nodes`.
async fn pinned_workload(cluster: &Cluster, nodes: &[usize]) -> Workload {
    let mut clients = Vec::new();
    for &i in nodes {
        for _ in 0..CLIENTS_PER_NODE {
            clients.push(pinned(cluster, i).connect().await.unwrap());
        }
    }
    Workload::with_clients(clients, u64::MAX)
}

async fn stop_and_check(mut cluster: Cluster, load: Workload) {
    load.stop();
    let records = load.finish().await;
    assert!(check(&mut cluster, &records).await > 0);
}

async fn pinned_clients_write_exactly_once_across_leader_changes(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let load = pinned_workload(&cluster, &[0, 1, 2]).await;
    load.wait_for_more(300).await;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let to = (leader + 1) % 3;
        let transfer = Manage::Transfer { to: to as u64 + 1 };
        let admin = cluster.client().await;
        until("the transfer", async || {
            // The leader rejects or aborts a transfer to a follower that is slow at this moment.
            let _ = admin.manage(&transfer).await;
            (cluster.leader().await == to).then_some(())
        })
        .await;
        load.wait_for_more(300).await;
    }
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.kill9(leader);
        cluster.leader().await;
        load.wait_for_more(100).await;
        cluster.spawn(leader);
        load.wait_for_more(300).await;
    }
    stop_and_check(cluster, load).await;
}

async fn pinned_clients_wait_for_a_partitioned_follower(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).relay().start().await;
    let leader = cluster.leader().await;
    let isolated = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let load = pinned_workload(&cluster, &[isolated, other]).await;
    load.wait_for_more(200).await;
    for outage in [Duration::from_millis(200), Duration::from_secs(2)] {
        cluster.relay.as_ref().unwrap().isolate(isolated, true);
        tokio::time::sleep(outage).await;
        // Clients pinned to the other follower still make progress.
        load.wait_for_more(100).await;
        if outage > Duration::from_secs(1) {
            // A pinned client does not fail over, although it knows of healthy nodes.
            let client = pinned(&cluster, isolated).connect().await.unwrap();
            let client = client.with_timeout(Duration::from_secs(1));
            assert!(client.put("nowhere", "1").await.is_err());
            assert!(client.get("nowhere").await.is_err());
        }
        cluster.relay.as_ref().unwrap().isolate(isolated, false);
        load.wait_for_more(200).await;
    }
    stop_and_check(cluster, load).await;
}

const CLIENTS_PER_NODE: usize = 4;
