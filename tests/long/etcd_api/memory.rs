//! Responses that are larger than the node's buffers are streamed from the store, or rejected.

use base64::prelude::{BASE64_STANDARD, Engine};
use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::web;
use prost_reflect::DynamicMessage;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const ALL: &str = r#"key: "k" range_end: "l""#;
const ROWS: usize = 110;
const VALUE_BYTES: usize = 64_000;

/// Starts a node with 12 MiB of working memory, and writes 7 MB of values.
async fn populate() -> (Server, Connection) {
    let settings = "memory_max = \"64MiB\"\nvalue_max = \"64KiB\"\nstore_max = \"64MiB\"\n";
    let server = Server::start_node_with(settings).await;
    let mut client = Connection::open(server.address).await;
    for row in (0..ROWS).rev() {
        let put = format!("key: \"k{row:04}\" value: \"{}\"", "v".repeat(VALUE_BYTES));
        client.call("KV/Put", &put).await.unwrap();
    }
    (server, client)
}

/// The number of intact rows in a response, including those of nested messages.
fn rows(message: &DynamicMessage) -> usize {
    if let Some(value) = message.get_field_by_name("value") {
        return usize::from(value.as_bytes().unwrap()[..] == [b'v'; VALUE_BYTES]);
    }
    let values =
        message.fields().flat_map(|(_, it)| it.as_list().unwrap_or(std::slice::from_ref(it)));
    values.filter_map(|value| value.as_message()).map(rows).sum()
}

#[tokio::test]
async fn large_responses_are_not_buffered_and_arrive_intact() {
    let (server, mut client) = populate().await;
    let range = format!("success {{ request_range {{ {ALL} }} }}");
    for (method, request, expected) in [
        ("KV/Range", ALL.to_owned(), ROWS),
        ("KV/Range", format!("{ALL} sort_order: ASCEND sort_target: MOD"), ROWS),
        (
            "KV/Txn",
            format!("{range} success {{ request_put {{ key: \"k0001\" }} }} {range}"),
            2 * ROWS - 1,
        ),
        ("KV/DeleteRange", format!("{ALL} prev_kv: true"), ROWS - 1),
    ] {
        let mut response = client.open_stream(method, &request).await.unwrap();
        let unread = server.unread_bytes().await;
        assert!(unread < 1 << 20, "{method} {request}: {unread} bytes are buffered");
        assert_eq!(rows(&response.next().await.unwrap().unwrap()), expected, "{method} {request}");
        assert!(response.next().await.unwrap().is_none() && response.error().is_empty());
    }
}

#[tokio::test]
async fn a_json_response_beyond_the_working_memory_is_streamed() {
    let (server, _client) = populate().await;
    let post = |path: &str, body: &str| {
        let head = format!("content-length: {}\r\nconnection: close\r\n", body.len());
        let request = format!("POST /v3/kv/{path} HTTP/1.0\r\nhost: h\r\n{head}\r\n{body}");
        web::send(server.address, &request).unwrap()
    };
    let all = r#""key": "aw==", "range_end": "bA==""#;
    let delete = format!(r#"{{{all}, "prev_kv": true}}"#);
    let txn = format!(r#"{{"success": [{{"request_delete_range": {delete}}}]}}"#);
    let value = BASE64_STANDARD.encode("v".repeat(VALUE_BYTES));
    for (path, body, list) in [
        ("range", &format!("{{{all}}}"), "/kvs"),
        ("txn", &txn, "/responses/0/response_delete_range/prev_kvs"),
    ] {
        let response: serde_json::Value = serde_json::from_str(&post(path, body).body).unwrap();
        let rows = response.pointer(list).unwrap().as_array().unwrap();
        assert_eq!(rows.iter().filter(|row| row["value"] == value).count(), ROWS, "{path}");
    }
}

#[tokio::test]
async fn a_revision_beyond_the_working_memory_is_streamed_as_one_watch_response() {
    let (server, mut client) = populate().await;
    client.call("KV/Put", r#"key: "k" value: "before""#).await.unwrap();
    let txn = r#"success { request_put { key: "k" value: "during" } }
        success { request_put { key: "unwatched" } }
        success { request_delete_range { key: "k0" range_end: "l" } }"#;
    client.call("KV/Txn", txn).await.unwrap();
    client.call("KV/Put", r#"key: "k" value: "after""#).await.unwrap();
    let watch = async |options: &str| {
        let from = ROWS + 2;
        let request =
            format!("create_request {{ start_revision: {from} prev_kv: true {options} }}");
        let mut stream = client.share().open_stream("Watch/Watch", &request).await.unwrap();
        stream.next().await.unwrap().expect("the watch is created");
        stream
    };
    let events = |response: Option<DynamicMessage>| {
        response.unwrap().get_field_by_name("events").unwrap().as_list().unwrap().to_vec()
    };
    let mut fragments = watch(&format!("{ALL} fragment: true")).await;
    let mut expected = Vec::new();
    while expected.len() < ROWS + 3 {
        expected.extend(events(fragments.next().await.unwrap()));
    }
    let mut buffered = watch(r#"key: "k" range_end: "k0050""#).await;
    assert!(events(buffered.next().await.unwrap()) == expected[..52]);
    let mut streamed = watch(ALL).await;
    let unread = server.unread_bytes().await;
    assert!(unread < 1 << 20, "{unread} bytes are buffered");
    assert!(events(streamed.next().await.unwrap()) == expected[..ROWS + 2]);
    assert_eq!(events(streamed.next().await.unwrap()), expected[ROWS + 2..]);
}

#[tokio::test]
async fn a_streamed_revision_is_one_json_line_even_if_it_is_compacted_meanwhile() {
    let (server, mut client) = populate().await;
    let body = r#"{"create_request": {"key": "aw==", "range_end": "bA==", "prev_kv": true}}"#;
    let mut socket = BufReader::new(TcpStream::connect(server.address).await.unwrap());
    let head = format!("POST /v3/watch HTTP/1.0\r\nhost: h\r\ncontent-length: {}", body.len());
    socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
    let mut lines = socket.lines();
    while !lines.next_line().await.unwrap().unwrap().contains("created") {}
    client.call("KV/DeleteRange", ALL).await.unwrap();
    lines.get_mut().fill_buf().await.unwrap();
    client.call("KV/Put", r#"key: "k""#).await.unwrap();
    client.call("KV/Compact", &format!("revision: {}", ROWS + 3)).await.unwrap();
    let value = BASE64_STANDARD.encode("v".repeat(VALUE_BYTES));
    for expected in [(ROWS, ROWS), (1, 0)] {
        let line = lines.next_line().await.unwrap().unwrap();
        let response: serde_json::Value = serde_json::from_str(&line).unwrap();
        let events = response["result"]["events"].as_array().unwrap();
        let intact = events.iter().filter(|event| event["prev_kv"]["value"] == value);
        assert_eq!((events.len(), intact.count()), expected);
    }
}
