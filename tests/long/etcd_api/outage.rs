//! A node that cannot serve a request rejects it, so that its client can try another member.

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use tokio::net::TcpStream;

#[tokio::test]
async fn a_node_that_has_lost_its_leader_rejects_reads_instead_of_timing_out() {
    let mut cluster = Cluster::builder().size(3).settings("etcd_tls = \"off\"\n").prepare();
    let address = free_address();
    cluster.spawn_with(0, &["--etcd-listen", &address.to_string()]);
    (1..3).for_each(|i| cluster.spawn(i));
    until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    let mut client = Connection::open(address).await;
    let mut read = async || client.call("KV/Range", "key: \"k\"").await.unwrap();
    until("a successful read", async || read().await.contains("header{").then_some(())).await;

    (1..3).for_each(|i| cluster.kill9(i));
    let rejection = "error 14: there is no connection available\n";
    until("a rejected read", async || (read().await == rejection).then_some(())).await;
}
