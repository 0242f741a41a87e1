//! Flags and requests that work on etcd, although a stricter server might reject them.

use harness::binary;
use harness::drop_in::DropIn;
use harness::rpc::Connection;
use harness::web::send_head;
use serde_json::json;

async fn member_with(flags: &[&str]) -> DropIn {
    let mut member = DropIn::new("n1");
    member.flags.extend(flags.iter().map(ToString::to_string));
    member.start(binary());
    member.put("k", "v").await;
    member
}

#[tokio::test]
async fn only_a_member_with_data_ignores_the_flags_of_the_first_start() {
    let mut member = member_with(&[]).await;
    for flag in ["--discovery-srv=etcd.test", "--initial-cluster=outdated"] {
        member.kill9();
        member.flags = vec![flag.to_owned()];
        member.start(binary());
        assert_eq!(member.call("kv/range", json!({"key": "aw=="})).await["count"], "1");

        let mut empty = DropIn::new("n1");
        std::fs::create_dir(empty.data()).unwrap();
        empty.flags = vec![flag.to_owned()];
        empty.start(binary());
        assert_eq!(empty.exit().await.code(), Some(1));
        assert!(empty.log().contains(flag.split_once('=').unwrap().0), "{}", empty.log());
        assert!(!empty.data().join("member").exists());
    }
}

#[tokio::test]
async fn only_listed_origins_and_hosts_are_served() {
    let flags = ["--cors=http://ui.test:8080", "--host-whitelist=localhost,::1"];
    let member = member_with(&flags).await;
    for (method, host, origin, code) in [
        ("OPTIONS", "localhost", "http://ui.test:8080", 200),
        ("POST", "localhost:1", "http://ui.test:8080", 200),
        ("POST", "[::1]:1", "http://ui.test:8080", 200),
        ("POST", "localhost", "http://ui.test:8081", 403),
        ("POST", "localhost.test", "http://ui.test:8080", 421),
        ("POST", "127.0.0.1", "http://ui.test:8080", 421),
    ] {
        let head = format!(
            "{method} /v3/maintenance/status HTTP/1.1\r\nhost: {host}\r\norigin: {origin}\r\n"
        );
        let response = send_head(member.client, &head).unwrap();
        let is_readable = response.head.contains(&format!("allow-origin: {origin}"));
        assert_eq!((response.code, is_readable), (code, code == 200), "{head}");
    }
}

#[tokio::test]
async fn a_transaction_may_nest_64_transactions_of_64_operations() {
    let member = member_with(&[]).await;
    let inner = json!({"success": vec![json!({"request_delete_range": {"key": "aw=="}}); 64]});
    let outer = json!({"success": vec![json!({"request_txn": inner}); 64]});
    assert_eq!(member.call("kv/txn", outer).await["succeeded"], true);
}

#[tokio::test]
async fn a_key_may_fill_most_of_a_request() {
    let mut members = DropIn::cluster::<2>();
    members.iter_mut().for_each(|member| member.start(binary()));
    members[0].call("lease/grant", json!({"ID": 1, "TTL": 3600})).await;
    let key = format!("\"{}\"", "k".repeat(600_000));
    let put = format!("key: {key} value: \"v\" lease: 1");
    let mut client = Connection::open(members[0].client).await;
    assert!(client.call("KV/Put", &put).await.unwrap().starts_with("PutResponse"));
    members[1].kill9();
    members[1].start(binary());
    for member in &members {
        member.put("barrier", "").await;
        let mut client = Connection::open(member.client).await;
        for (method, request) in [
            ("KV/Range", format!("key: {key}")),
            ("KV/Range", "key: \"k\" range_end: \"l\"".to_owned()),
            ("Lease/LeaseTimeToLive", "ID: 1 keys: true".to_owned()),
            ("Watch/Watch", format!("2 create_request {{ key: {key} start_revision: 1 }}")),
        ] {
            let response = client.call(method, &request).await.unwrap();
            assert!(response.contains(&key), "{method}: {response:.200}");
        }
    }
}
