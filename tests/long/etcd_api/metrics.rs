//! The metrics that existing etcd dashboards and alerts query.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The name, type and labels of each metric. Alerts and panels filter and aggregate by the labels.
const REQUIRED: &[(&str, &str, &[&str])] = &[
    ("etcd_server_has_leader", "gauge", &[]),
    ("etcd_server_is_leader", "gauge", &[]),
    ("etcd_server_is_learner", "gauge", &[]),
    ("etcd_server_leader_changes_seen_total", "counter", &[]),
    ("etcd_server_proposals_failed_total", "counter", &[]),
    ("etcd_server_proposals_pending", "gauge", &[]),
    ("etcd_server_proposals_committed_total", "gauge", &[]),
    ("etcd_server_proposals_applied_total", "gauge", &[]),
    ("etcd_server_quota_backend_bytes", "gauge", &[]),
    ("etcd_server_client_requests_total", "counter", &["type", "client_api_version"]),
    ("etcd_server_healthcheck", "gauge", &["type", "name"]),
    ("etcd_server_id", "gauge", &["server_id"]),
    ("etcd_server_version", "gauge", &["server_version"]),
    ("etcd_cluster_version", "gauge", &["cluster_version"]),
    ("etcd_mvcc_db_total_size_in_bytes", "gauge", &[]),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge", &[]),
    ("etcd_debugging_mvcc_keys_total", "gauge", &[]),
    ("etcd_debugging_mvcc_watcher_total", "gauge", &[]),
    ("etcd_disk_wal_fsync_duration_seconds", "histogram", &[]),
    ("etcd_disk_backend_commit_duration_seconds", "histogram", &[]),
    ("etcd_network_peer_round_trip_time_seconds", "histogram", &["To"]),
    ("etcd_network_peer_sent_failures_total", "counter", &["To"]),
    ("etcd_network_peer_sent_bytes_total", "counter", &["To"]),
    ("etcd_network_peer_received_bytes_total", "counter", &["From"]),
    ("etcd_network_client_grpc_sent_bytes_total", "counter", &[]),
    ("etcd_network_client_grpc_received_bytes_total", "counter", &[]),
    ("grpc_server_started_total", "counter", &["grpc_method", "grpc_service", "grpc_type"]),
    (
        "grpc_server_handled_total",
        "counter",
        &["grpc_code", "grpc_method", "grpc_service", "grpc_type"],
    ),
    ("grpc_server_handling_seconds", "histogram", &["grpc_method", "grpc_service", "grpc_type"]),
    ("etcd_server_apply_duration_seconds", "histogram", &["op", "success", "version"]),
    ("etcd_server_request_duration_seconds", "histogram", &["success", "type"]),
    ("process_resident_memory_bytes", "gauge", &[]),
    ("os_fd_used", "gauge", &[]),
    ("os_fd_limit", "gauge", &[]),
];

#[tokio::test]
async fn the_metrics_of_etcd_dashboards_and_alerts_are_exposed() {
    let address = free_address();
    let mut cluster = Cluster::builder().size(3).prepare();
    cluster.spawn_with(0, &["--etcd-listen", &address.to_string(), "--etcd-tls", "off"]);
    (1..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    let mut connection = Connection::open(address).await;
    connection.call("KV/Put", "key: 'a' value: 'b'").await.unwrap();
    // Wait until the node has received data from both peers and has counted the call.
    let text = until("all series", async || {
        let text = scrape(address).await;
        let has_peers = text.matches("etcd_network_peer_received_bytes_total{").count() == 2;
        (has_peers && text.contains("grpc_server_handled_total{")).then_some(text)
    })
    .await;
    let types: BTreeMap<&str, &str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    for (name, kind, labels) in REQUIRED {
        assert_eq!(types.get(name), Some(kind), "{name}");
        let is_histogram = *kind == "histogram";
        let series = if is_histogram { format!("{name}_bucket") } else { (*name).to_owned() };
        let mut expected: BTreeSet<&str> = labels.iter().copied().collect();
        expected.extend(is_histogram.then_some("le"));
        let mut found = text.lines().filter_map(|line| labels_of(line, &series)).peekable();
        assert!(found.peek().is_some(), "{name} has no series");
        found.for_each(|found| assert_eq!(found, expected, "{name}"));
    }
    for value in ["grpc_method=\"Put\"", "grpc_type=\"unary\"", "grpc_code=\"OK\""] {
        assert!(text.contains(value), "{value}");
    }
}

#[tokio::test]
async fn messages_and_wal_bytes_are_counted() {
    let server = Server::start_node().await;
    let mut connection = Connection::open(server.address).await;
    connection.call("KV/Put", &format!("key: 'a' value: '{}'", "v".repeat(100))).await.unwrap();
    connection.call("KV/DeleteRange", "key: ''").await.unwrap();
    connection.call("KV/RangeStream", "key: 'a'").await.unwrap();
    let text = scrape(server.address).await;
    let value = |series: &str| -> u64 {
        let line = text.lines().find(|line| line.starts_with(series)).expect(series);
        line.rsplit(' ').next().unwrap().parse().unwrap()
    };
    for (method, sent) in [("Put", 1), ("DeleteRange", 0), ("RangeStream", 1)] {
        let count =
            |kind| value(&format!("grpc_server_msg_{kind}_total{{grpc_method=\"{method}\""));
        assert_eq!([count("received"), count("sent")], [1, sent], "{method}");
    }
    let failed = r#"etcd_server_request_duration_seconds_count{success="false",type="DeleteRange""#;
    assert_eq!(value(failed), 1);
    assert!(value("etcd_disk_wal_write_bytes_total") > 100);
}

#[tokio::test]
async fn a_disconnect_during_a_request_is_not_counted_as_a_server_error() {
    let server = Server::start_node().await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let mut request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    // A SETTINGS frame, then HEADERS with `POST`, `http`, the path, authority and content type.
    request.extend([0, 0, 0, 4, 0, 0, 0, 0, 0]);
    let path = b"/etcdserverpb.KV/Put";
    let kind = b"application/grpc";
    let mut headers = vec![0x83, 0x86, 0x04, path.len() as u8];
    headers.extend(path);
    headers.extend([0x01, 1, b'a', 0x0f, 0x10, kind.len() as u8]);
    headers.extend(kind);
    request.extend([0, 0, headers.len() as u8, 1, 4, 0, 0, 0, 1]);
    request.extend(headers);
    stream.write_all(&request).await.unwrap();
    let put = async |name: &str| {
        let text = scrape(server.address).await;
        let mut lines = text.lines().filter(|line| line.starts_with(name));
        lines.find(|line| line.contains("\"Put\"") && !line.ends_with(" 0")).map(str::to_owned)
    };
    until("a started call", async || put("grpc_server_started_total").await).await;
    drop(stream);
    let handled = until("a handled call", async || put("grpc_server_handled_total").await).await;
    assert!(handled.contains("Aborted") || handled.contains("Canceled"), "{handled}");
}

async fn scrape(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
    body.to_owned()
}

/// Returns the label names of a line, if the line is a sample of the metric `name`.
fn labels_of<'a>(line: &'a str, name: &str) -> Option<BTreeSet<&'a str>> {
    let rest = line.strip_prefix(name)?;
    if rest.starts_with(' ') {
        return Some(BTreeSet::new());
    }
    let labels = rest.strip_prefix('{')?.split_once('}')?.0;
    Some(labels.split(',').filter_map(|label| Some(label.split_once('=')?.0)).collect())
}
