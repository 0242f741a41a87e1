//! What ends an etcd watch or another stream, and what does not.
//!
//! Modes: `node.toml`. The system test and `tests/compat` cover etcd's flags.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use harness::drop_in::DropIn;
use harness::rpc::{Connection, ResponseStream, call_when_available, text};
use harness::web::free_address;
use harness::{Cluster, WAIT_TIMEOUT, binary, until};
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::permissions::start_with_auth;

/// Opens a stream with one watch per key.
async fn watch(client: &mut Connection, keys: &[&str]) -> ResponseStream {
    let create = |key| format!("create_request {{ key: {key:?} prev_kv: true }}");
    let requests = Vec::from_iter(keys.iter().map(create)).join("; ");
    let mut stream = client.open_stream("Watch/Watch", &requests).await.unwrap();
    for _ in keys {
        expect(&mut stream, "created:true").await;
    }
    stream
}

/// The next response, or the error that has closed the stream.
async fn next(stream: &mut ResponseStream) -> String {
    let response = timeout(WAIT_TIMEOUT, stream.next()).await.unwrap().unwrap();
    response.map_or_else(|| stream.error(), |response| text(&response))
}

async fn expect(stream: &mut ResponseStream, part: &str) -> String {
    let response = next(stream).await;
    assert!(response.contains(part), "expected {part}: {response}");
    response
}

async fn succeed(client: &mut Connection, method: &str, request: &str) {
    let response = client.call(method, request).await.unwrap();
    assert!(!response.contains("error"), "{method} {request}: {response}");
}

/// Starts three nodes behind a relay, and returns the addresses of their etcd ports.
async fn start_with_relay() -> (Cluster, [SocketAddr; 3]) {
    // This is etcd's timeout.
    let builder = Cluster::builder().size(3).settings("election_timeout = '1s'");
    let mut cluster = builder.relay().start().await;
    let addresses = [(); 3].map(|()| free_address());
    for (i, address) in addresses.into_iter().enumerate() {
        cluster.kill9(i);
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string(), "--etcd-tls", "off"]);
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    }
    (cluster, addresses)
}

#[tokio::test]
async fn every_stream_that_requires_a_leader_ends_in_a_partition() {
    let (cluster, addresses) = start_with_relay().await;
    call_when_available(addresses[1], "Lease/LeaseGrant", "ID: 1 TTL: 600").await;
    call_when_available(addresses[1], "Election/Campaign", r#"name: "e" lease: 1"#).await;
    let mut client = Connection::open(addresses[1]).await;
    client.requires_leader = true;
    let mut streams = Vec::new();
    for (method, request) in [
        ("Lease/LeaseKeepAlive", "ID: 1"),
        ("Election/Observe", r#"name: "e""#),
        ("Health/Watch", ""),
        // The stream stays open without a watch.
        ("Watch/Watch", r#"create_request { key: "b" range_end: "a" }"#),
    ] {
        let (sender, mut stream) = client.open_duplex(method, request).await.unwrap();
        stream.next().await.unwrap().unwrap();
        streams.push((method, sender, stream));
    }

    cluster.relay.as_ref().unwrap().isolate(1, true);
    for (method, _sender, mut stream) in streams {
        while timeout(WAIT_TIMEOUT, stream.next()).await.expect(method).unwrap().is_some() {}
        assert!(stream.error().contains("no leader"), "{method}: {}", stream.error());
    }
}

#[tokio::test]
async fn a_new_watch_that_requires_a_leader_waits_for_an_election() {
    let (cluster, addresses) = start_with_relay().await;
    call_when_available(addresses[1], "KV/Put", r#"key: "k""#).await;
    let mut client = Connection::open(addresses[1]).await;
    client.requires_leader = true;

    let mut accepted_at = Instant::now();
    watch(&mut client, &["k"]).await;
    cluster.relay.as_ref().unwrap().isolate(1, true);
    until("a rejected watch", async || {
        let start = Instant::now();
        let response = client.send("Watch/Watch", "").await.unwrap();
        let error = response.headers().get("grpc-message").cloned();
        if error.is_none() {
            accepted_at = start;
        }
        error
    })
    .await;
    assert!(accepted_at.elapsed() > Duration::from_secs(1));
}

#[tokio::test]
async fn the_renewal_of_a_short_lease_fails_before_an_isolated_member_reports_no_leader() {
    let (mut cluster, addresses) = start_with_relay().await;
    for offset in [0, 1] {
        cluster.converge().await;
        let node = (cluster.leader().await + offset) % 3;
        call_when_available(addresses[node], "Lease/LeaseGrant", "ID: 1 TTL: 5").await;
        let mut client = Connection::open(addresses[node]).await;
        client.requires_leader = true;
        let (sender, mut stream) =
            client.open_duplex("Lease/LeaseKeepAlive", "ID: 1").await.unwrap();
        expect(&mut stream, "TTL:5").await;

        let relay = cluster.relay.as_ref().unwrap();
        relay.isolate(node, true);
        sender.send("ID: 1");
        expect(&mut stream, "request timed out").await;
        let repeated = client.call("Lease/LeaseKeepAlive", "ID: 1").await.unwrap();
        assert!(repeated.contains("request timed out"), "{repeated}");
        relay.isolate(node, false);
    }
}

#[tokio::test]
async fn only_a_watch_that_requires_a_leader_ends_in_a_partition_with_a_compaction() {
    let (cluster, addresses) = start_with_relay().await;
    call_when_available(addresses[1], "KV/Put", r#"key: "busy" value: "first""#).await;
    let mut client = Connection::open(addresses[1]).await;
    let mut quiet = watch(&mut client, &["quiet"]).await;
    let mut busy = watch(&mut client, &["busy"]).await;
    client.requires_leader = true;
    let mut strict = watch(&mut client, &["quiet"]).await;

    let relay = cluster.relay.as_ref().unwrap();
    relay.isolate(1, true);
    expect(&mut strict, "no leader").await;
    let call = |method, request| call_when_available(addresses[0], method, request);
    call("KV/Put", r#"key: "busy" value: "second""#).await;
    for _ in 0..8 {
        call("KV/Put", r#"key: "other""#).await;
    }
    assert!(call("KV/Compact", "revision: 10").await.starts_with("CompactionResponse"));
    call("KV/Put", r#"key: "quiet" value: "later""#).await;
    relay.isolate(1, false);
    assert!(expect(&mut busy, "second").await.contains("first"));
    expect(&mut quiet, "later").await;
}

#[tokio::test]
async fn a_change_of_permissions_cancels_only_the_watches_that_lose_access() {
    let (server, mut root) = start_with_auth().await;
    succeed(&mut root, "Auth/Authenticate", r#"name: "root" password: "r""#).await;
    let grant = |key| format!("name: \"some\" perm {{ permType: READ key: {key:?} }}");
    succeed(&mut root, "Auth/RoleGrantPermission", &grant("x")).await;
    let mut eve = Connection::open(server.address).await;
    succeed(&mut eve, "Auth/Authenticate", r#"name: "eve" password: "e""#).await;
    let mut stream = watch(&mut eve, &["b", "x"]).await;

    succeed(&mut root, "Auth/RoleGrantPermission", &grant("y")).await;
    succeed(&mut root, "Auth/UserAdd", r#"name: "other" password: "o""#).await;
    succeed(&mut root, "KV/Put", r#"key: "x" value: "visible""#).await;
    expect(&mut stream, "visible").await;

    succeed(&mut root, "Auth/RoleRevokePermission", r#"role: "some" key: "x""#).await;
    succeed(&mut root, "KV/Put", r#"key: "x" value: "hidden""#).await;
    assert!(expect(&mut stream, "permission denied").await.contains("watch_id:1,canceled:true"));
    succeed(&mut root, "KV/Put", r#"key: "b" value: "kept""#).await;
    expect(&mut stream, "kept").await;

    succeed(&mut root, "Auth/UserDelete", r#"name: "eve""#).await;
    expect(&mut stream, "error 14").await;
}

#[tokio::test]
async fn only_a_watch_that_requested_progress_reports_it_before_a_shutdown() {
    let mut member = DropIn::new("n1");
    member.start(binary());
    member.put("other", "").await;
    let mut client = Connection::open(member.client).await;
    let requests =
        r#"create_request { key: "quiet" }; create_request { key: "quiet" progress_notify: true }"#;
    let mut stream = client.open_stream("Watch/Watch", requests).await.unwrap();
    expect(&mut stream, "created:true").await;
    expect(&mut stream, "created:true").await;
    let revision = member.put("other", "").await;
    member.signal(Signal::TERM);
    assert!(expect(&mut stream, "watch_id:1").await.contains(&format!("revision:{revision}")));
    expect(&mut stream, "error 14: etcdserver: server stopped").await;
}

#[tokio::test]
async fn a_stream_that_needs_a_new_login_is_closed_without_a_response() {
    let (server, mut root) = start_with_auth().await;
    succeed(&mut root, "Auth/Authenticate", r#"name: "root" password: "r""#).await;
    let mut eve = Connection::open(server.address).await;
    succeed(&mut eve, "Auth/Authenticate", r#"name: "eve" password: "e""#).await;
    let mut stream = watch(&mut eve, &["b"]).await;
    succeed(&mut root, "KV/Put", r#"key: "other""#).await;
    succeed(&mut root, "Auth/UserChangePassword", r#"name: "eve" password: "e""#).await;
    expect(&mut stream, "error 14").await;

    succeed(&mut root, "Auth/AuthDisable", "").await;
    let mut anonymous = Connection::open(server.address).await;
    let mut stream = watch(&mut anonymous, &["b"]).await;
    succeed(&mut anonymous, "KV/Put", r#"key: "other""#).await;
    succeed(&mut anonymous, "Auth/AuthEnable", "").await;
    expect(&mut stream, "error 14").await;
}
