//! After a restart, a node never reports a lower revision than it did before.

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use tokio::net::TcpStream;

const READ: &str = "key: \"k\" serializable: true";

/// Parses the revision from a response header.
pub(crate) fn revision(response: &str) -> u64 {
    let found = response.split_once("header{revision:").expect("no revision in the header").1;
    let end = found.find(|c: char| !c.is_ascii_digit()).unwrap();
    found[..end].parse().unwrap()
}

#[tokio::test]
async fn a_restarted_node_serves_reads_only_after_catching_up() {
    let mut cluster = Cluster::builder().size(3).settings("etcd_tls = \"off\"\n").prepare();
    let address = free_address();
    cluster.spawn_with(0, &["--etcd-listen", &address.to_string()]);
    (1..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    let connect = async || {
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
        Connection::open(address).await
    };
    let mut client = connect().await;
    for _ in 0..50 {
        client.call("KV/Put", "key: \"k\" value: \"v\"").await.unwrap();
    }
    let seen = revision(&client.call("Maintenance/Status", "").await.unwrap());
    assert_eq!(seen, 51);

    (0..3).for_each(|i| cluster.kill9(i));
    cluster.spawn_with(0, &["--etcd-listen", &address.to_string()]);
    let mut client = connect().await;
    let status = client.call("Maintenance/Status", "").await.unwrap();
    assert_eq!(status, "error 14: etcdserver: no leader\n");
    for (method, request) in [
        ("KV/Range", READ),
        ("KV/Put", "key: \"k\""),
        ("Watch/Watch", "1 create_request { key: \"k\" }"),
        ("Lease/LeaseKeepAlive", "1 ID: 1"),
        ("Election/Observe", "1 name: \"e\""),
        ("Auth/Authenticate", "name: \"root\""),
    ] {
        let response = client.call(method, request).await.unwrap();
        assert_eq!(response, "error 14: there is no connection available\n", "{method}");
    }
    cluster.spawn(1);
    let response = until("a quorum", async || {
        let response = client.call("Maintenance/Status", "").await.unwrap();
        (!response.starts_with("error 14")).then_some(response)
    });
    assert!(revision(&response.await) >= seen);
    assert!(revision(&client.call("KV/Range", READ).await.unwrap()) >= seen);

    // The node has caught up once, so it serves serializable reads even without a quorum.
    cluster.kill9(1);
    assert!(revision(&client.call("KV/Range", READ).await.unwrap()) >= seen);
}

#[tokio::test]
async fn a_restarted_node_catches_up_without_requests_and_then_serves_reads_alone() {
    let mut cluster = Cluster::builder().size(3).settings("etcd_tls = \"off\"\n").prepare();
    let addresses = [free_address(), free_address(), free_address()];
    let listen = addresses.map(|address| format!("--etcd-listen={address}"));
    (0..3).for_each(|i| cluster.spawn_with(i, &[&listen[i]]));
    let node = cluster.leader().await;
    let mut client = Connection::open(addresses[node]).await;
    until("all client URLs", async || {
        let members = client.call("Cluster/MemberList", "").await.unwrap();
        addresses.iter().all(|one| members.contains(&one.to_string())).then_some(())
    })
    .await;
    // With the URLs in its snapshot, the node has nothing to write after a restart.
    cluster.client().await.snapshot().await.unwrap().header().await.unwrap();
    cluster.kill9(node);
    cluster.spawn_with(node, &[&listen[node]]);
    cluster.leader().await;
    // Sleep instead of polling, because a request would itself make the node catch up.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    (0..3).filter(|i| *i != node).for_each(|i| cluster.kill9(i));
    let mut client = Connection::open(addresses[node]).await;
    assert_eq!(revision(&client.call("KV/Range", READ).await.unwrap()), 1);
}
