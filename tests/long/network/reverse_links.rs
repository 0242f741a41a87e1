//! A follower sends on the connection that its leader has dialed.

use harness::tcp_proxy::TcpProxy;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::Manage;

test_native_and_etcd! {
    a_follower_uses_the_connection_of_its_leader_and_can_still_remove_itself,
}

async fn a_follower_uses_the_connection_of_its_leader_and_can_still_remove_itself(mode: Bootstrap) {
    let builder = Cluster::builder().mode(mode).size(3).settings("election_timeout = \"3s\"");
    let mut cluster = builder.configure();
    let proxies = [0, 1, 2].map(|node| TcpProxy::start(cluster.peer_endpoint(node)));
    cluster.advertise_peers(proxies.iter().map(|proxy| proxy.address.clone()).collect());
    cluster.initialize();
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.converge().await;
    let leader = cluster.leader().await;
    let node = (leader + 1) % 3;
    let follower = cluster.client_as("client").endpoints([cluster.endpoint(node)]);
    let follower = follower.pinned().connect().await.unwrap();

    let mut value = vec![0; 50_000];
    until("a write that bypasses the leader's proxy", async || {
        aws_lc_rs::rand::fill(&mut value).unwrap();
        let before = proxies[leader].inbound_bytes();
        follower.put("key", value.clone()).await.unwrap();
        (proxies[leader].inbound_bytes() - before < value.len() / 2).then_some(())
    })
    .await;

    let id = node as u64 + 1;
    follower.manage(&Manage::Remove { id }).await.unwrap();
}
