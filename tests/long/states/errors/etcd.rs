//! The commands that are printed to users of etcd's flags and data.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

use harness::etcd_dir::EtcdDir;
use harness::rpc::call_when_available;
use harness::{Bootstrap, Cluster, until, web};

use super::{empty_machine, suggested, until_key_on, with_a_key};

#[tokio::test]
async fn the_errors_of_commands_refer_to_etcds_flags() {
    let mut deployment = with_a_key(Bootstrap::EtcdFlags, 1).await;
    deployment.cluster.term(0).await;
    for line in ["quicraft get key --timeout 1s", "quicraft debug n1 --timeout 1s"] {
        assert!(deployment.error_of(0, line).contains("ETCDCTL_ENDPOINTS"));
    }
    let line = format!("env QUICRAFT_ETCD_ROLE=readonly {}", deployment.start_line(0));
    deployment.start_node_with(0, &line);
    until_key_on(&deployment, 0).await;
    let error = deployment.error_of(0, "quicraft put key other --timeout 20s");
    assert!(error.contains("QUICRAFT_ETCD_ROLE"), "{error}");
}

#[test]
fn a_node_that_responds_is_not_suspected_of_being_down() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!("quicraft get key --endpoints http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.1 503 \r\ncontent-length: 8\r\n\r\nstarting");
        }
    });
    let error = empty_machine().error_of(0, &line);
    assert!(error.contains("starting") && !error.contains("cluster running"), "{error}");
}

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

    let refusal = deployment.error_of(0, "quicraft migrate check --data-dir data");
    deployment.run_on(0, &format!("{} --data-dir data", suggested(&refusal, "etcd --check")));
}

#[tokio::test]
async fn the_root_role_is_granted_after_the_reset_of_a_confined_client() {
    let address = web::free_address();
    let settings = format!("etcd_listen = \"{address}\"\netcd_tls = \"off\"\n");
    let deployment = Cluster::builder().settings(&settings).deploy().await;
    deployment.until_succeeds(0, "quicraft client grant app --prefix a/").await;
    let grant = || call_when_available(address, "Auth/UserGrantRole", "user: 'app' role: 'root'");
    deployment.until_succeeds(0, &suggested(&grant().await, "client reset")).await;
    call_when_available(address, "Auth/UserAdd", "name: 'app' options: {no_password: true}").await;
    assert!(!grant().await.starts_with("error"));
}
