//! Broken, slow and greedy etcd clients, which must not affect the service for other clients.

use std::time::Duration;

use harness::etcd_server::Server;
use harness::rpc::Connection;
use http_body_util::BodyExt;
use hyper::client::conn::http2::Builder;
use hyper_util::rt::TokioExecutor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A timeout far longer than any of these calls takes.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn call(connection: &mut Connection, method: &str, request: &str) -> String {
    let response = timeout(TIMEOUT, connection.call(method, request)).await;
    response.expect("the call timed out").unwrap()
}

#[tokio::test]
async fn an_invalid_request_is_rejected_and_the_connection_stays_open() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    let long = format!("key: \"a\" value: \"{}\"", "x".repeat(6 << 20));
    let response = call(&mut client, "KV/Put", &long).await;
    assert!(response.starts_with("error 8: grpc: received message larger than max"), "{response}");
    let long = format!("key: \"{}\"", "x".repeat(3 << 20));
    let response = call(&mut client, "KV/Put", &long).await;
    assert_eq!(response, "error 3: etcdserver: request is too large\n");
    let watch = format!("create_request: {{key: \"{}\"}}", "x".repeat(6 << 20));
    let response = call(&mut client, "Watch/Watch", &watch).await;
    assert!(response.starts_with("error 8: grpc: received message larger than max"), "{response}");
    client.timeout = Some("1n".to_owned());
    let response = call(&mut client, "KV/Put", "key: \"a\"").await;
    assert_eq!(response, "error 4: context deadline exceeded\n");
    client.timeout = Some("50m".to_owned());
    let response = call(&mut client, "Watch/Watch", "create_request: {key: \"a\"}").await;
    assert!(response.ends_with("error 4: context deadline exceeded\n"), "{response}");
    client.timeout = Some("soon".to_owned());
    assert!(call(&mut client, "KV/Put", "key: \"a\"").await.starts_with("error 13: "));
    client.timeout = None;
    client.is_compressed = true;
    assert!(call(&mut client, "KV/Put", "key: \"a\"").await.starts_with("PutResponse"));
}

#[tokio::test]
async fn headers_are_limited_only_by_their_size() {
    use http_body_util::Empty;
    use hyper::body::Bytes;
    use hyper::client::conn::http2::handshake;
    use hyper_util::rt::{TokioExecutor, TokioIo};

    let server = Server::start_node().await;
    let stream = TcpStream::connect(server.address).await.unwrap();
    let (mut sender, connection) =
        handshake::<_, _, Empty<Bytes>>(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    for (headers, code) in [(1000, 200), (3000, 431)] {
        let mut request =
            hyper::Request::post(format!("http://{}/v3/maintenance/status", server.address));
        for _ in 0..headers {
            request = request.header("a", "");
        }
        let response = sender.send_request(request.body(Empty::new()).unwrap());
        let response = timeout(TIMEOUT, response).await.expect("the call timed out").unwrap();
        assert_eq!(response.status(), code, "{headers}");
    }
}

#[tokio::test]
async fn invalid_http_closes_only_its_own_connection() {
    let server = Server::start().await;
    for garbage in [&b"\x16\x03\x01\x00\x05hello\r\n\r\n"[..], b"GET\r\n\r\n", &[0; 4096]] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        let mut response = Vec::new();
        // The server may close or reset the connection.
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("close timed out");
        assert!(!response.starts_with(b"HTTP/1.1 200"), "{response:?}");
    }
    let mut client = Connection::open(server.address).await;
    assert!(call(&mut client, "KV/Put", "key: \"a\"").await.starts_with("PutResponse"));
}

#[tokio::test]
async fn hundreds_of_incomplete_requests_do_not_block_other_clients() {
    let server = Server::start_node().await;
    // Incomplete prefixes of HTTP/1.1, of HTTP/2, and of either protocol.
    let prefixes =
        [&b"POST /v3/kv/put HTTP/1.1\r\nHost:"[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"P"];
    let mut idle = Vec::new();
    for number in 0..400 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(prefixes[number % prefixes.len()]).await.unwrap();
        idle.push(stream);
    }
    let mut client = Connection::open(server.address).await;
    assert!(call(&mut client, "KV/Put", "key: \"a\"").await.starts_with("PutResponse"));
}

#[tokio::test]
async fn a_client_that_does_not_read_does_not_block_other_clients() {
    let server = Server::start().await;
    let mut stalled = Connection::open(server.address).await;
    let watch = "create_request: {key: \"a\" range_end: \"b\" start_revision: 2}";
    let watch = stalled.send("Watch/Watch", watch).await.unwrap();
    let mut client = Connection::open(server.address).await;
    let value = "x".repeat(1 << 20);
    for number in 0..24 {
        let request = format!("key: \"a{number}\" value: \"{value}\"");
        assert!(call(&mut client, "KV/Put", &request).await.starts_with("PutResponse"));
    }
    let mut unread = Vec::new();
    for _ in 0..4 {
        let request = "key: \"a\" range_end: \"b\"";
        unread.push(stalled.send("KV/Range", request).await.unwrap());
        assert!(
            call(&mut client, "KV/Range", "key: \"a1\" count_only: true").await.contains("count:1")
        );
    }
    // The reading client is served, although it shares its principal with the stalled client.
    let long = call(&mut client, "KV/Range", "key: \"a1\" range_end: \"a11\"").await;
    assert!(long.starts_with("RangeResponse"));
    drop(unread);
    // The stalled watch has not missed any event.
    let mut body = watch.into_body();
    let mut bytes = 0;
    while bytes < 24 << 20 {
        let frame = timeout(TIMEOUT, body.frame()).await.expect("the watch timed out");
        bytes += frame.unwrap().unwrap().data_ref().map_or(0, |data| data.len());
    }
}

#[tokio::test]
async fn small_responses_are_accounted_until_the_client_reads_them() {
    let server = Server::start_node().await;
    let mut client = Connection::open(server.address).await;
    let put = format!("key: \"a\" value: \"{}\"", "x".repeat(60_000));
    assert!(call(&mut client, "KV/Put", &put).await.starts_with("PutResponse"));
    // Each stream has a flow-control window of one byte, so the node buffers the other bytes.
    let mut http = Builder::new(TokioExecutor::new());
    http.initial_stream_window_size(1);
    let stream = TcpStream::connect(server.address).await.unwrap();
    let mut stalled = Connection::with_settings(&http, stream).await;
    let mut unread = Vec::new();
    for _ in 0..20 {
        unread.push(stalled.send("KV/Range", "key: \"a\"").await.unwrap());
    }
    assert!(server.unread_bytes().await >= 20 * 60_000);
}

#[tokio::test]
async fn thousands_of_watches_share_a_stream() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    let watches: Vec<_> =
        (0..10_000).map(|number| format!("create_request: {{key: \"{number}\"}}")).collect();
    let request = format!("10000 {}", watches.join("; "));
    let responses = call(&mut client, "Watch/Watch", &request).await;
    assert_eq!(responses.matches("created:true").count(), 10_000);
    assert!(responses.contains("watch_id:9999") && !responses.contains("canceled"));
}

#[tokio::test]
async fn unread_events_use_bounded_memory() {
    let server = Server::start_node().await;
    let mut stalled = Connection::open(server.address).await;
    let mut unread = Vec::new();
    for _ in 0..300 {
        let watch = "create_request: {key: \"a\" prev_kv: true}";
        unread.push(stalled.send("Watch/Watch", watch).await.unwrap());
    }
    let before = server.memory();
    let mut client = Connection::open(server.address).await;
    let put = format!("key: \"a\" value: \"{}\"", "x".repeat(1 << 20));
    let mut peak = 0;
    for _ in 0..20 {
        assert!(call(&mut client, "KV/Put", &put).await.starts_with("PutResponse"));
        peak = peak.max(server.memory().saturating_sub(before));
    }
    // The stored values account for 20 MiB of this limit.
    assert!(peak < 200 << 20, "{} MiB", peak >> 20);
    // A watch on another connection is not blocked.
    let watch = "2 create_request: {key: \"a\" start_revision: 2}";
    assert!(call(&mut client, "Watch/Watch", watch).await.contains("events"));
}

#[tokio::test]
async fn large_events_reach_all_streams_of_a_client_that_reads() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    let mut watches = JoinSet::new();
    for _ in 0..40 {
        let watch = "create_request: {key: \"a\" start_revision: 2}";
        let mut body = client.send("Watch/Watch", watch).await.unwrap().into_body();
        watches.spawn(async move {
            let mut bytes = 0;
            while bytes < 1 << 20 {
                let frame = body.frame().await.unwrap().unwrap();
                bytes += frame.into_data().unwrap().len();
            }
            // Keep the stream open until every watch has received its event.
            body
        });
    }
    let put = format!("key: \"a\" value: \"{}\"", "x".repeat(1 << 20));
    assert!(call(&mut client, "KV/Put", &put).await.starts_with("PutResponse"));
    let bodies = timeout(TIMEOUT, watches.join_all()).await.expect("the watches timed out");
    assert_eq!(bodies.len(), 40);
}

#[tokio::test]
async fn a_connection_accepts_thousands_of_concurrent_calls() {
    let server = Server::start().await;
    let client = Connection::open(server.address).await;
    let mut calls = JoinSet::new();
    for _ in 0..10_000 {
        let mut client = client.share();
        let request = "key: \"a\" count_only: true";
        calls.spawn(async move { call(&mut client, "KV/Range", request).await });
    }
    while let Some(response) = calls.join_next().await {
        assert!(response.unwrap().starts_with("RangeResponse"));
    }
}

#[tokio::test]
async fn the_last_member_cannot_be_removed() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    let members = call(&mut client, "Cluster/MemberList", "").await;
    let id = members.split_once("ID:").unwrap().1.split([',', '}']).next().unwrap();
    let response = call(&mut client, "Cluster/MemberRemove", &format!("ID: {id}")).await;
    let expected = "error 2: etcdserver: re-configuration failed due to not enough started members";
    assert_eq!(response.trim_end(), expected);
}

#[tokio::test]
async fn a_client_may_pause_for_a_minute_at_any_point() {
    let server = Server::start_node().await;
    let mut client = Connection::open(server.address).await;
    for number in 0..8 {
        let request = format!("key: \"{number}\" value: \"{}\"", "x".repeat(1 << 20));
        assert!(call(&mut client, "KV/Put", &request).await.starts_with("PutResponse"));
    }
    let first = "GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n";
    let text = format!(
        "{first}POST /v3/maintenance/snapshot HTTP/1.1\r\nhost: localhost\r\n\
         connection: close\r\ncontent-length: 2\r\n\r\n{{}}"
    );
    let mut paused = Vec::new();
    // Before the first request, between requests, during an upload, and during a download.
    for at in [0, first.len(), text.len() - 1, text.len()] {
        let (sent, rest) = text.as_bytes().split_at(at);
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        paused.push((stream, rest));
    }
    tokio::time::sleep(std::time::Duration::from_secs(65)).await;
    for (mut stream, rest) in paused {
        stream.write_all(rest).await.unwrap();
        let mut response = String::new();
        timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.len() > 8 << 20 && !response.contains("\"error\""), "{}", rest.len());
    }
}
