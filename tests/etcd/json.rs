//! The etcd JSON gateway over HTTP/1, which clients without gRPC use.

use std::net::SocketAddr;

use harness::etcd_server::Server;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Sends a POST request, and returns the stream from which to read the response.
async fn send(address: SocketAddr, path: &str, headers: &str, body: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n{headers}\
         content-length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    BufReader::new(stream)
}

async fn post(address: SocketAddr, path: &str, body: &str) -> (String, String) {
    let mut response = String::new();
    send(address, path, "", body).await.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.lines().next().unwrap().to_owned(), body.to_owned())
}

#[tokio::test]
async fn field_names_numbers_and_omitted_fields_match_etcd() {
    let server = Server::start().await;
    let address = server.address;
    for (path, request, status, expected) in [
        ("/v3/kv/range", "{\"key\": \"YQ==\"}", "200 OK", "\"revision\":\"1\",\"raft_term\":"),
        ("/v3/kv/put", "{\"key\": \"YQ==\", \"value\": \"Yg==\"}", "200 OK", "\"revision\":\"2\""),
        (
            "/v3/kv/range",
            "{\"key\": \"YQ==\", \"rangeEnd\": \"AA==\", \"range_end\": null, \"limit\": 5}",
            "200 OK",
            "\"kvs\":[{\"key\":\"YQ==\",\"create_revision\":\"2\",\"mod_revision\":\"2\",\
             \"version\":\"1\",\"value\":\"Yg==\"}],\"count\":\"1\"}",
        ),
        // Some base64 encoders append a newline.
        ("/v3/kv/range", "{\"key\": \"YQ==\\n\"}", "200 OK", "\"count\":\"1\"}"),
        (
            "/v3/kv/txn",
            "{\"compare\": [{\"target\": \"CREATE\", \"key\": \"YQ==\", \"createRevision\": 0}], \
             \"success\": [{\"requestPut\": {\"key\": \"YQ==\"}}], \
             \"failure\": [{\"request_delete_range\": {\"key\": \"YQ==\"}}]}",
            "200 OK",
            "\"responses\":[{\"response_delete_range\":{\"header\":{\"revision\":\"3\"},\
             \"deleted\":\"1\"}}]}",
        ),
        // The response for an unknown lease omits `TTL`, which clients distinguish from a TTL of 0.
        ("/v3/lease/keepalive", "{\"ID\": \"7\"}", "200 OK", "\"ID\":\"7\"}}\n"),
        ("/v3/lease/revoke", "{\"ID\": \"7\"}", "404 Not Found", "\"code\":5,"),
        ("/v3/kv/range", "{\"key\": \"*\"}", "400 Bad Request", "\"code\":3,"),
        ("/v3/kv/range", "{\"key\"", "400 Bad Request", "\"code\":3,"),
        ("/v3/kv/range", "", "400 Bad Request", "\"error\":\"etcdserver: key is not provided\""),
        ("/v3/kv/none", "", "404 Not Found", "\"message\":\"Not Found\""),
    ] {
        let (head, body) = post(address, path, request).await;
        assert!(head.ends_with(status) && body.contains(expected), "{path}: {head}\n{body}");
    }
}

#[tokio::test]
async fn a_watch_stays_open_and_sends_one_line_per_response() {
    let server = Server::start().await;
    let address = server.address;
    let request = "{\"create_request\": {\"key\": \"YQ==\", \"start_revision\": 2}}";
    let mut lines = send(address, "/v3/watch", "", request).await.lines();
    let mut next = async |wanted: &str| {
        while let Some(line) = lines.next_line().await.unwrap() {
            if line.contains("result") {
                return assert!(line.contains(wanted), "{line}");
            }
        }
        panic!("the watch closed before {wanted}");
    };
    next("\"created\":true").await;
    for value in ["MQ==", "Mg=="] {
        post(address, "/v3/kv/put", &format!("{{\"key\": \"YQ==\", \"value\": \"{value}\"}}"))
            .await;
        next(&format!("\"value\":\"{value}\"")).await;
    }
}

#[tokio::test]
async fn an_error_repeats_little_of_an_invalid_field() {
    let server = Server::start_node().await;
    let request = format!("{{\"keys_only\": \"{}\"}}", "x".repeat(10_000));
    let (head, body) = post(server.address, "/v3/kv/range", &request).await;
    assert!(head.ends_with("400 Bad Request"), "{head}");
    assert!(body.contains("xxx...") && body.len() < 1000, "{body}");
}
