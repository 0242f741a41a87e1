//! The commands that are printed to users of etcd's flags and data.

use std::net::SocketAddr;

use super::{empty_machine, suggested};
use crate::harness::etcd_dir::EtcdDir;
use crate::harness::{until, web};

#[tokio::test]
async fn the_data_of_etcd_is_taken_over() {
    let mut deployment = empty_machine();
    EtcdDir::stopped().write(&deployment.node_dir(0).join("data"));
    let error = deployment.error_of(0, "quicraft node --init-or-join");
    let takeover = suggested(&error, "etcd --data-dir");
    let unknown = deployment.error_of(0, &format!("{takeover} --unknown"));
    deployment.run_on(0, &suggested(&unknown, "etcd --help"));

    // The variables only replace etcd's default ports.
    let [client, peer] = [deployment.cluster.endpoint(0), deployment.cluster.peer_endpoint(0)];
    deployment.env.extend([
        ("ETCD_LISTEN_CLIENT_URLS".to_owned(), format!("http://{client}")),
        ("ETCD_ADVERTISE_CLIENT_URLS".to_owned(), format!("http://{client}")),
        ("ETCD_LISTEN_PEER_URLS".to_owned(), format!("http://{peer}")),
    ]);
    deployment.start_node_with(0, &takeover);
    let address: SocketAddr = client.parse().unwrap();
    let get = "POST /v3/kv/range HTTP/1.1\r\nhost: etcd\r\nconnection: close\r\n\
        content-length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    let response = until(get, async || web::send(address, get).filter(|it| it.code == 200)).await;
    assert!(response.body.contains("\"kvs\""), "{response:?}");
}
