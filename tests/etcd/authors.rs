//! Revisions that are written through the etcd port have an author on every node.

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use tokio::net::TcpStream;

/// Repeats a request until it succeeds, or finds that an earlier attempt has.
async fn call(connection: &mut Connection, method: &str, request: &str) {
    until(method, async || {
        let response = connection.call(method, request).await.unwrap();
        (!response.starts_with("error") || response.contains("already exists")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_write_through_any_node_records_its_etcd_user() {
    let mut cluster = Cluster::builder().size(3).prepare();
    let addresses = [free_address(), free_address(), free_address()];
    for (i, address) in addresses.iter().enumerate() {
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string(), "--etcd-tls", "off"]);
    }
    cluster.converge().await;
    let mut connections = Vec::new();
    for address in addresses {
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
        connections.push(Connection::open(address).await);
    }
    for (method, request) in [
        ("KV/Put", "key: \"k\" value: \"open\""),
        ("Auth/UserAdd", "name: \"root\" password: \"r\""),
        ("Auth/UserGrantRole", "user: \"root\" role: \"root\""),
    ] {
        call(&mut connections[0], method, request).await;
    }
    // A repetition would be rejected if an attempt with an unknown outcome has succeeded.
    until("authentication", async || {
        connections[0].call("Auth/AuthEnable", "").await.unwrap();
        let response = connections[0].call("KV/Range", "key: \"k\"").await.unwrap();
        response.contains("user name is empty").then_some(())
    })
    .await;
    // At least two of the three puts are forwarded.
    for (i, connection) in connections.iter_mut().enumerate() {
        call(connection, "Auth/Authenticate", "name: \"root\" password: \"r\"").await;
        call(connection, "KV/Put", &format!("key: \"k\" value: \"{i}\"")).await;
    }
    for i in 0..3 {
        let printed = until("the history", async || {
            let output = cluster.cli(&["history", "k", "--endpoints", &cluster.endpoint(i)]);
            output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
        })
        .await;
        let mut lines: Vec<&str> =
            printed.lines().map(|line| line.splitn(3, '\t').last().unwrap()).collect();
        lines.dedup();
        let by_root = |value| format!("(no certificate) as root\tput\tk\t{value}");
        let anonymous = "(no certificate)\tput\tk\topen".to_owned();
        assert_eq!(lines, [by_root(2), by_root(1), by_root(0), anonymous]);
    }
}
