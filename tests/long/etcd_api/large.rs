//! Large keys and values, and how responses are split into messages and HTTP chunks.

use std::fmt::Write;

use harness::etcd_server::Server;
use harness::rpc::{Connection, format_message};
use prost_reflect::{DynamicMessage, Value};
use serde_json::Value as Json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

fn field(message: &DynamicMessage, name: &str) -> Value {
    message.get_field_by_name(name).unwrap().into_owned()
}

/// Puts `rows` keys with values of `bytes` bytes each. Returns the server and a connection to it.
async fn populate(server: Server, rows: usize, bytes: usize) -> (Server, Connection) {
    let mut client = Connection::open(server.address).await;
    for row in 0..rows {
        let put = format!("key: \"k{row:04}\" value: \"{}\"", "v".repeat(bytes));
        client.call("KV/Put", &put).await.unwrap();
    }
    (server, client)
}

/// Summarizes the rows of a `RangeStream` and the other fields of its last message. kube-apiserver
/// takes the revision of a list from that message, and fails if the message has no rows.
async fn summarize_stream(client: &mut Connection, request: &str) -> String {
    let mut response = client.open_stream("KV/RangeStream", request).await.unwrap();
    let mut keys = Vec::new();
    let mut empty = 0;
    let mut last = String::new();
    while let Some(message) = response.next().await.unwrap() {
        let Value::Message(mut part) = field(&message, "range_response") else { panic!() };
        let rows = field(&part, "kvs");
        let rows = rows.as_list().unwrap().iter().map(|row| row.as_message().unwrap());
        let before = keys.len();
        keys.extend(rows.map(|row| {
            let key = field(row, "key").as_bytes().unwrap().clone();
            String::from_utf8(key.to_vec()).unwrap()
        }));
        empty += usize::from(keys.len() == before);
        part.clear_field_by_name("kvs");
        last = format_message(part, 1);
    }
    let ends = [keys.first(), keys.last()].map(|key| key.cloned().unwrap_or_default());
    let error = response.error();
    let error = error.trim_end();
    format!("{} rows {ends:?}, {empty} parts without, {last}{error}", keys.len())
}

/// `RangeStream` is new in etcd 3.7. To record the expected responses again, run
/// `ETCD_3_7=/path/to/etcd cargo test --test long large::`.
#[tokio::test]
async fn range_streams_match_etcd_3_7() {
    let etcd = std::env::var_os("ETCD_3_7");
    let mut actual = String::new();
    for (rows, bytes) in [(0, 0), (5, 300_000), (150, 4096), (4, 262_144 - 36), (2000, 120)] {
        let server = match &etcd {
            Some(program) => Server::start_etcd(program).await,
            None => Server::start_node().await,
        };
        let (_server, mut client) = populate(server, rows, bytes).await;
        let mut query = async |more: &str| {
            let request = format!("key: \"k\" range_end: \"l\" {more}");
            let summary = summarize_stream(&mut client, &request).await;
            writeln!(actual, "{rows} of {bytes} B, {more}: {summary}").unwrap();
        };
        for limit in [0, 1, 2, 3, 4, 5, 6, 62, 63, 64, 65, 149, 150, 151, 1999, 2000, -1] {
            query(&format!("limit: {limit}")).await;
        }
        for more in [
            "keys_only: true",
            "count_only: true",
            "revision: 1",
            "revision: 4",
            "revision: 9999",
            "min_mod_revision: 4",
            "max_create_revision: 3 limit: 1",
            "sort_target: VALUE",
            "sort_target: MOD limit: 2",
            "sort_order: DESCEND",
            "sort_order: ASCEND sort_target: VERSION",
        ] {
            query(more).await;
        }
    }
    let path = "tests/golden/etcd-3.7-streams.txt";
    if etcd.is_some() {
        std::fs::write(path, &actual).unwrap();
    }
    let recorded = std::fs::read_to_string(path).unwrap();
    for (actual, recorded) in actual.lines().zip(recorded.lines()) {
        assert_eq!(actual, recorded);
    }
    assert_eq!(actual.lines().count(), recorded.lines().count());
}

#[tokio::test]
async fn compressed_values_are_sorted_with_filters_and_limits() {
    let server = Server::start_node().await;
    server.add_dictionary().await;
    let mut client = Connection::open(server.address).await;
    let value = |key: usize| format!("{}{}", "v".repeat(2000), [2, 0, 1, 0][key]);
    for key in 0..4 {
        client.call("KV/Put", &format!("key: \"~{key}\" value: \"{}\"", value(key))).await.unwrap();
    }
    for (options, keys, more) in [
        ("", &[1, 3, 2, 0][..], false),
        ("sort_order: DESCEND", &[0, 2, 1, 3], false),
        ("sort_order: ASCEND limit: 4", &[1, 3, 2, 0], false),
        ("sort_order: DESCEND limit: 3", &[0, 2, 1], true),
        ("min_mod_revision: 1", &[1, 3, 2, 0], false),
        ("max_mod_revision: 1", &[], false),
    ] {
        let request = format!(r#"key: "~0" range_end: "~9" sort_target: VALUE {options}"#);
        let mut stream = client.open_stream("KV/Range", &request).await.unwrap();
        let response = stream.next().await.unwrap().unwrap();
        let field = |name| response.get_field_by_name(name).unwrap();
        assert_eq!((field("count").as_i64(), field("more").as_bool()), (Some(4), Some(more)));
        let rows = field("kvs");
        assert_eq!(rows.as_list().unwrap().len(), keys.len(), "{options}");
        for (row, &key) in rows.as_list().unwrap().iter().zip(keys) {
            let field = |name| row.as_message().unwrap().get_field_by_name(name).unwrap();
            assert_eq!(field("key").as_bytes().unwrap(), &format!("~{key}"), "{options}");
            assert_eq!(field("value").as_bytes().unwrap(), &value(key), "{options}");
        }
    }
}

#[tokio::test]
async fn a_stream_of_keys_can_be_sorted_by_their_values() {
    let (_server, mut client) = populate(Server::start_node().await, 0, 0).await;
    for row in ["key: 'k1' value: 'z'", "key: 'k2' value: 'a'"] {
        client.call("KV/Put", row).await.unwrap();
    }
    let request = "key: 'k' range_end: 'l' keys_only: true sort_target: VALUE";
    let rows = client.call("KV/RangeStream", request).await.unwrap();
    assert!(
        rows.find("k2").unwrap() < rows.find("k1").unwrap() && !rows.contains("value"),
        "{rows}"
    );
}

/// The `etcd3gw` client parses each HTTP chunk as one JSON document.
#[tokio::test]
async fn each_line_of_a_watch_is_one_chunk_however_long() {
    let server = Server::start_node().await;
    let mut stream = BufReader::new(TcpStream::connect(server.address).await.unwrap());
    let body = "{\"create_request\": {\"key\": \"YQ==\", \"start_revision\": 2}}";
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nhost: h\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut client = Connection::open(server.address).await;
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        stream.read_line(&mut line).await.unwrap();
    }
    let mut next = async || -> Json {
        let mut length = String::new();
        stream.read_line(&mut length).await.unwrap();
        let length = usize::from_str_radix(length.trim(), 16).unwrap();
        let mut chunk = vec![0; length + 2];
        stream.read_exact(&mut chunk).await.unwrap();
        serde_json::from_slice(&chunk).expect("the chunk is not a JSON document")
    };
    assert_eq!(next().await["result"]["created"], true);
    for bytes in [10, 49_000, 50_000, 200_000, 1_400_000] {
        let put = format!("key: \"a\" value: \"{}\"", "v".repeat(bytes));
        client.call("KV/Put", &put).await.unwrap();
        let event = next().await["result"]["events"][0]["kv"]["value"].clone();
        assert_eq!(event.as_str().unwrap().len(), bytes.div_ceil(3) * 4);
    }
}

/// A key over the length limit cannot exist, so reads and deletes treat it as a missing key.
#[tokio::test]
async fn an_oversized_key_is_treated_as_missing() {
    let (_server, mut client) = populate(Server::start_node().await, 1, 1).await;
    let long = "k".repeat(3 << 20);
    let read = client.call("KV/Range", &format!("key: \"{long}\"")).await.unwrap();
    assert!(!read.contains("error") && !read.contains("kvs"), "{read}");
    let deleted = client.call("KV/DeleteRange", &format!("key: \"{long}\"")).await.unwrap();
    assert!(!deleted.contains("error") && !deleted.contains("deleted"), "{deleted}");
    let put = client.call("KV/Put", &format!("key: \"{long}\"")).await.unwrap();
    assert!(put.contains("error 3"), "{put}");
    let all = client.call("KV/Range", &format!("key: \"a\" range_end: \"{long}\"")).await.unwrap();
    assert!(all.contains("k0000"), "{all}");
}

#[tokio::test]
async fn watches_report_their_part_of_large_revisions() {
    let keys = harness::test_size(20_000, 100_000);
    harness::random_requests::large_revisions::run(&Server::start_node().await, 1, keys).await;
}
