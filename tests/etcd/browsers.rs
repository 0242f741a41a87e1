//! A malicious web page must not be able to use a browser to access an etcd port without TLS.

use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::web::{Response, send_head};

const SECRET: &str = "c2VjcmV0";

async fn server_with_a_secret() -> Server {
    let server = Server::start_node().await;
    let mut client = Connection::open(server.address).await;
    client.call("KV/Put", &format!("key: \"a\" value: \"{SECRET}\"")).await.unwrap();
    server
}

/// Browsers send an `Origin` header with every POST, so the node can reject cross-site requests.
#[tokio::test]
async fn a_cross_origin_post_is_rejected() {
    let server = server_with_a_secret().await;
    for origin in ["http://evil.example", "null"] {
        for (path, kind) in [
            ("/v3/kv/range", "application/json"),
            ("/v3/kv/put", "text/plain"),
            ("/etcdserverpb.KV/Range", "application/grpc"),
            ("/etcdserverpb.Maintenance/Snapshot", "application/grpc-web"),
        ] {
            let lines = format!(
                "POST {path} HTTP/1.1\r\nhost: {}\r\norigin: {origin}\r\ncontent-type: {kind}\r\n\
                 content-length: 0\r\n",
                server.address
            );
            let Response { code, head, body } = send_head(server.address, &lines).unwrap();
            assert!([403, 404].contains(&code) && !body.contains(SECRET), "{path}: {head}\n{body}");
        }
    }
}

/// DNS rebinding: a page can make its own host name resolve to a node. The browser then treats the
/// node as same-origin, and sends no `Origin` header with a GET.
#[tokio::test]
async fn dns_rebinding_exposes_no_data_and_grpc_clients_may_use_any_host() {
    let server = server_with_a_secret().await;
    let get = |host: &str, path: &str, kind: &str| {
        let lines = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\ncontent-type: {kind}\r\n");
        send_head(server.address, &lines).unwrap()
    };
    for kind in ["application/grpc", "application/json"] {
        for (path, code) in [
            ("/etcdserverpb.KV/Range", 421),
            ("/etcdserverpb.KV/RangeStream", 421),
            ("/etcdserverpb.Maintenance/Snapshot", 421),
            ("/v3electionpb.Election/Observe", 404),
            ("/v3/kv/range", 501),
            ("/v3/maintenance/snapshot", 501),
            ("/metrics", 421),
            ("/metrics/etcd", 421),
            ("/readyz", 421),
            ("/api/v1/whoami", 421),
            ("/version", 200),
            ("/health", 200),
        ] {
            let found = get("evil.example", path, kind);
            assert!(found.code == code && !found.body.contains(SECRET), "{path}: {found:?}");
        }
    }
    // gRPC clients may send the name of a load balancer, socket or cluster as `:authority`.
    for name in ["etcd.example:2379", "unix", "etcd-endpoints"] {
        let mut client = Connection::open(server.address).await;
        client.authority = name.to_owned();
        let read = client.call("KV/Range", "key: \"a\"").await.unwrap();
        assert!(read.contains(SECRET), "{name}: {read}");
    }
    for host in ["localhost:2379", "127.0.0.1", "[::1]:2379"] {
        assert_eq!(get(host, "/metrics", "").code, 200, "{host}");
    }
}
