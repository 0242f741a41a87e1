//! etcd clients are limited by the memory that they use, not by fixed counts.

use harness::drop_in::DropIn;
use harness::rpc::{Connection, text};
use harness::{WAIT_TIMEOUT, binary};
use hyper::client::conn::http2::Builder;
use hyper_util::rt::TokioExecutor;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

#[tokio::test]
async fn a_small_member_serves_many_clients_and_reports_when_their_memory_is_full() {
    let mut member = DropIn::new("n1");
    member.env.push(("QUICRAFT_MEMORY_MAX", "64MiB".to_owned()));
    member.start(binary());
    member.put("a", "1").await;
    let watch = async |key: &str, count: usize| {
        let request = format!("create_request {{ key: \"{key}\" start_revision: 3 }}");
        let mut client = Connection::open(member.client).await;
        client.open_stream("Watch/Watch", &vec![request; count].join("; ")).await.unwrap()
    };
    let mut streams = Vec::new();
    for _ in 0..350 {
        let mut stream = watch("a", 2).await;
        for _ in 0..2 {
            assert!(!text(&stream.next().await.unwrap().unwrap()).contains("canceled"));
        }
        streams.push(stream);
    }

    let mut greedy = watch(&"k".repeat(4000), 10_000).await;
    while let Some(response) = greedy.next().await.unwrap() {
        assert!(!text(&response).contains("canceled"));
    }
    let error = greedy.error();
    assert!(error.starts_with("error 14") && error.contains("too many watches"), "{error}");

    member.put("a", "2").await;
    for stream in &mut streams {
        assert!(text(&stream.next().await.unwrap().unwrap()).contains("events"));
    }
    member.until_status(&["-o", "json"], |it| it.stdout.contains("client memory is full")).await;
}

#[tokio::test]
async fn watchers_that_fill_the_memory_without_reading_fail_no_other_client() {
    let mut member = DropIn::new("n1");
    member.env.push(("QUICRAFT_MEMORY_MAX", "64MiB".to_owned()));
    member.start(binary());
    member.put("small", "1").await;
    let mut http = Builder::new(TokioExecutor::new());
    http.initial_stream_window_size(1024);
    let watch = "create_request { key: \"large\" }";
    let mut stalled = Vec::new();
    for _ in 0..120 {
        let socket = TcpStream::connect(member.client).await.unwrap();
        let mut client = Connection::with_settings(&http, socket).await;
        let mut stream = client.open_stream("Watch/Watch", watch).await.unwrap();
        stream.next().await.unwrap();
        stalled.push(stream);
    }
    let mut client = Connection::open(member.client).await;
    let value = "v".repeat(200_000);
    member.put("large", &value).await;
    for (method, request, expected) in [
        ("KV/Range", "key: \"small\"", "count:1"),
        ("KV/Txn", "success { request_put { key: \"small\" prev_kv: true } }", "prev_kv"),
        ("Watch/Watch", "2 create_request { key: \"small\" start_revision: 2 }", "events"),
        ("KV/Range", "key: \"large\"", &value),
        ("Watch/Watch", "2 create_request { key: \"large\" start_revision: 2 }", &value),
    ] {
        let response = timeout(WAIT_TIMEOUT, client.call(method, request)).await.unwrap().unwrap();
        assert!(response.contains(expected), "{method} {request}: {response:.200}");
    }
}

#[tokio::test]
async fn a_large_read_bypasses_a_backlog_of_lists_that_are_not_read() {
    let mut member = DropIn::new("n1");
    member.env.push(("QUICRAFT_MEMORY_MAX", "64MiB".to_owned()));
    member.start(binary());
    let value = "v".repeat(100_000);
    for row in 0..20 {
        member.put(&format!("k{row:02}"), &value).await;
    }
    let mut http = Builder::new(TokioExecutor::new());
    http.initial_stream_window_size(1024);
    let local = tokio::task::LocalSet::new();
    // The set keeps the unread responses open.
    let mut stuck = tokio::task::JoinSet::new();
    let mut clients = Vec::new();
    for _ in 0..300 {
        let socket = TcpStream::connect(member.client).await.unwrap();
        socket.set_nodelay(true).unwrap();
        clients.push(Connection::with_settings(&http, socket).await);
    }
    // All lists are sent together, because the backlog would drain during a slow setup.
    let mut round_trips = tokio::task::JoinSet::new();
    for mut client in clients {
        for _ in 0..4 {
            let mut client = client.share();
            let all = r#"key: "k" range_end: "l""#;
            stuck.spawn_local_on(async move { client.open_stream("KV/Range", all).await }, &local);
        }
        // A round trip, so that the lists arrive before the reads below.
        let round_trip = async move { drop(client.call("KV/Range", r#"key: "absent""#).await) };
        round_trips.spawn_local_on(round_trip, &local);
    }
    local.run_until(round_trips.join_all()).await;
    // A single read could also win a race for the freed memory.
    let mut reads = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let mut reader = Connection::open(member.client).await;
        let read = async move { reader.call("KV/Range", r#"key: "k00" range_end: "k03""#).await };
        reads.spawn_local_on(timeout(WAIT_TIMEOUT, read), &local);
    }
    for response in local.run_until(reads.join_all()).await {
        assert!(response.unwrap().unwrap().contains("count:3"));
    }
    let started: Vec<_> = std::iter::from_fn(|| stuck.try_join_next()).collect();
    assert!(started.len() < stuck.len(), "the reads waited for {} lists", started.len());
}

#[tokio::test]
async fn the_syntax_of_a_json_transaction_does_not_count_toward_the_request_size() {
    let mut member = DropIn::new("n1");
    member.flags.extend(["--max-txn-ops=8192", "--max-request-bytes=262144"].map(String::from));
    member.start(binary());
    let compare =
        json!({"key": "YQ==", "result": "NOT_EQUAL", "target": "CREATE", "create_revision": "1"});
    let get = json!({"request_range": {"key": "YQ==", "count_only": true, "serializable": true}});
    let txn = json!({"compare": vec![compare; 8192], "failure": vec![get; 8192]});
    assert!(txn.to_string().len() > 1 << 20);
    assert_eq!(member.call("kv/txn", txn).await["succeeded"], true);
}
