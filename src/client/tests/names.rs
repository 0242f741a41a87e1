//! Tests of connecting: host names, addresses, certificates and timeouts.

use std::time::Duration;

use super::fake::{Cluster, LONG_TIMEOUT};
use crate::client::{Client, Credentials, Error};

#[tokio::test]
async fn certificates_may_come_from_memory_and_endpoints_by_name() {
    let cluster = Cluster::start(1);
    let read = |file: &str| std::fs::read(cluster.dir.path().join(file)).unwrap();
    let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(read);
    let credentials = Credentials::from_pem(ca, certificate, key).unwrap();
    let client = Client::builder().credentials(credentials).timeout(LONG_TIMEOUT);
    let port = cluster.addresses[0].port();
    for host in ["https://localhost", "quicraft://127.0.0.1", "two.test"] {
        let client = client.clone().endpoints([format!("{host}:{port}")]).connect().await.unwrap();
        client.put("a", "1").await.unwrap();
    }
    let error = client.endpoints(["0.0.0.0:7001"]).connect().await.unwrap_err();
    assert!(matches!(error, Error::Endpoint { .. }), "{error:?}");
}

#[tokio::test]
async fn a_hung_lookup_is_bounded_by_the_timeout() {
    let cluster = Cluster::start(1);
    let mut options = cluster.options(1);
    options.endpoints = vec!["hangs.test:7001".to_owned()];
    options.timeout = Duration::from_millis(300);
    let error = Client::connect(options.clone()).await.unwrap_err();
    let tried = vec![("hangs.test:7001".to_owned(), "the DNS lookup timed out".to_owned())];
    assert_eq!(error, Error::Unreachable { tried });
    options.endpoints.push(cluster.addresses[0].to_string());
    options.timeout = LONG_TIMEOUT;
    let client = Client::connect(options).await.unwrap();
    client.put("a", "1").await.unwrap();
}

#[tokio::test]
async fn a_slow_node_is_awaited_until_the_timeout() {
    let cluster = Cluster::start(1);
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let mut options = cluster.options(1);
    options.endpoints = vec![address.to_string()];
    let connecting = tokio::spawn(Client::connect(options));
    // Leave the address unresponsive for longer than one dial round.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!connecting.is_finished());
    drop(socket);
    let credentials = Credentials::load(cluster.dir.path(), "n1").unwrap();
    let kind = crate::quic::PortKind::Client;
    let late = crate::quic::server_endpoint(kind, address, &credentials, None, &Default::default());
    cluster.serve(1, late.unwrap());
    connecting.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_leader_with_an_unreachable_address_is_reached_through_the_endpoint() {
    let cluster = Cluster::start(1);
    let nowhere = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    nowhere.set_nonblocking(true).unwrap();
    let address = nowhere.local_addr().unwrap().to_string();
    cluster.with(|shared| shared.address = Some(address));
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    assert!(client.get("a").await.unwrap().is_some());
    assert!(nowhere.recv(&mut [0; 1]).is_err(), "the existing connection is reused");
}
