//! etcd clients are limited by the memory that they use, not by fixed counts.

use harness::binary;
use harness::drop_in::DropIn;
use harness::rpc::{Connection, text};
use serde_json::json;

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

    let mut greedy = watch(&"k".repeat(4000), 500).await;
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
