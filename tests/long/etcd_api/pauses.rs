//! A client or a whole node stops for a while in the middle of a request.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use harness::drop_in::DropIn;
use harness::floods::memory;
use harness::rpc::Connection;
use harness::values::seeded;
use harness::{Cluster, binary, until, web};
use rustix::process::Signal;
use serde_json::json;

/// Longer than the 5 s after which an event loop counts as hung.
const PAUSE: Duration = Duration::from_secs(6);
const CLIENTS: usize = 12;
/// The rows of one list take slightly more than an extent.
const ROWS: usize = 9;
const VALUE_BYTES: usize = 1_000_000;

#[tokio::test]
async fn a_resumed_member_serves_the_requests_that_have_waited() {
    let mut member = DropIn::new("n1");
    member.start(binary());
    member.put("key", "value").await;
    let put = member.request("kv/put", &json!({"key": "a2V5"}));

    member.signal(Signal::STOP);
    tokio::time::sleep(PAUSE).await;
    let send = |request: &&str| {
        let mut stream = TcpStream::connect(member.client).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    };
    let requests = [&*put, "GET /readyz HTTP/1.0\r\n\r\n"].repeat(CLIENTS);
    let streams: Vec<_> = requests.iter().map(send).collect();
    member.signal(Signal::CONT);

    for mut stream in streams {
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        assert_eq!(web::parse(&text).unwrap().code, 200, "{text}");
    }
}

#[tokio::test]
async fn paused_clients_keep_no_evicted_extents_in_memory() {
    let etcd = web::free_address();
    let settings = format!(
        "etcd_listen = '{etcd}'\netcd_tls = 'off'\ncompression = 'off'\nvalue_cache = '16MiB'\n"
    );
    let cluster = Cluster::builder().settings(&settings).start().await;
    let writer = cluster.client().await;
    let value = seeded(1, VALUE_BYTES);
    let mut paused = Vec::new();
    for client in 0..CLIENTS {
        for row in 0..ROWS {
            writer.put(format!("{client}/{row}"), value.clone()).await.unwrap();
        }
        let mut reader = Connection::open(etcd).await;
        let range = format!(r#"key: "{client}/" range_end: "{client}0""#);
        paused.push((reader.open_stream("KV/Range", &range).await.unwrap(), reader));
    }

    // Each client would keep 8 MiB.
    let is_freed = || memory(&cluster, 0) < (CLIENTS as u64 * 7) << 20;
    until("the eviction of the values", async || is_freed().then_some(())).await;

    for (mut response, _reader) in paused {
        let response = response.next().await.unwrap().unwrap();
        let rows = response.get_field_by_name("kvs").unwrap();
        let rows = rows.as_list().unwrap();
        assert_eq!(rows.len(), ROWS);
        for row in rows {
            let found = row.as_message().unwrap().get_field_by_name("value").unwrap();
            assert!(found.as_bytes().unwrap()[..] == value[..]);
        }
    }
}
