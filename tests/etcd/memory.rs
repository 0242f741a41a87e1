//! Responses that are larger than the node's buffers are streamed from the store, or rejected.

use base64::prelude::{BASE64_STANDARD, Engine};
use prost_reflect::DynamicMessage;

use crate::harness::web;
use crate::rpc::Connection;
use crate::server::Server;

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
async fn a_revision_that_does_not_fit_in_one_message_cancels_only_watches_without_fragments() {
    let (_server, mut client) = populate().await;
    client.call("KV/DeleteRange", ALL).await.unwrap();
    let mut watch = async |options: &str| {
        let request =
            format!("create_request {{ start_revision: {} prev_kv: true {options} }}", ROWS + 2);
        let mut stream = client.open_stream("Watch/Watch", &request).await.unwrap();
        stream.next().await.unwrap().expect("the watch is created");
        stream.next().await.unwrap().unwrap()
    };
    let canceled = watch(ALL).await;
    let compacted = canceled.get_field_by_name("compact_revision").unwrap();
    assert_eq!((rows(&canceled), compacted.as_i64()), (0, Some(ROWS as i64 + 3)));
    assert!((1..ROWS).contains(&rows(&watch(&format!("{ALL} fragment: true")).await)));
    assert_eq!(rows(&watch(r#"key: "k" range_end: "k0050""#).await), 50);
}
