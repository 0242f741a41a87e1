//! Connections cannot use up the file descriptors that storage needs.

use std::io::Write;
use std::net::TcpStream;

use base64::prelude::{BASE64_STANDARD, Engine};
use harness::drop_in::DropIn;
use harness::rpc::Connection;
use harness::values::incompressible;
use harness::{binary, until, web};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

const FILES: u64 = 200;

#[tokio::test]
async fn a_member_writes_and_is_monitored_with_more_connections_than_descriptors() {
    let (mut member, metrics) = (DropIn::new("n1"), web::free_address());
    member.flags.push(format!("--listen-metrics-urls=http://{metrics}"));
    member.start(binary());
    member.put("a", "1").await;
    let limit = Rlimit { current: Some(FILES), maximum: Some(FILES) };
    prlimit(Pid::from_raw(member.pid() as i32), Resource::Nofile, limit).unwrap();
    let mut writer = Connection::open(member.client).await;
    let watch = "create_request { key: \"a\" }";
    let mut events = writer.open_stream("Watch/Watch", watch).await.unwrap();
    events.next().await.unwrap().expect("the watch is created");

    let peer = (member.client.ip(), member.peer_port()).into();
    let mut open = Vec::new();
    for address in [member.client, metrics, peer] {
        open.extend((0..FILES / 3).map(|_| TcpStream::connect(address).unwrap()));
    }
    // A request takes the place of an idle connection.
    member.put("b", "1").await;

    let watch = member.request("watch", &serde_json::json!({"create_request": {"key": "dw=="}}));
    let put = member.request("kv/put", &serde_json::json!({"key": "Yg=="}));
    until("a rejected connection", async || {
        for _ in 0..10 {
            let mut watcher = TcpStream::connect(member.client).unwrap();
            // The connection may already be evicted.
            let _ = watcher.write_all(watch.as_bytes());
            open.push(watcher);
        }
        web::send(member.client, &put).filter(|it| it.body.contains("too many connections"))
    })
    .await;

    // Each put starts a WAL segment, and together they cause a snapshot.
    for _ in 0..10 {
        let put =
            format!("key: \"a\" value: \"{}\"", BASE64_STANDARD.encode(incompressible(64 << 10)));
        assert!(writer.call("KV/Put", &put).await.unwrap().starts_with("PutResponse"));
        events.next().await.unwrap().expect("the watch stays open");
    }
    for address in [member.client, metrics] {
        for path in ["/readyz", "/metrics"] {
            until(path, async || web::get(address, path).filter(|it| it.code == 200)).await;
        }
    }
    until("the read of `etcdctl endpoint health`", async || {
        let mut probe = Connection::open(member.client).await;
        let response = probe.call("KV/Range", "key: \"health\"").await.ok();
        response.filter(|it| it.starts_with("RangeResponse"))
    })
    .await;
    member.call("maintenance/status", serde_json::json!({})).await;
    assert!(!member.log().contains("Too many open files"), "{}", member.log());
    member.logs("Raise ulimit -n").await;
    drop(open);
    member.put("c", "1").await;
}
