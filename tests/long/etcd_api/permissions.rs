//! etcd user permissions, including checks that etcd 3.5.1 lacked and later versions added.

use std::net::SocketAddr;

use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use tokio::net::TcpStream;

/// Starts a server with auth enabled. `eve` may write `a`, and read and write the range `b` to `d`.
pub(super) async fn start_with_auth() -> (Server, Connection) {
    let server = Server::start().await;
    let root = enable_auth(server.address).await;
    (server, root)
}

async fn enable_auth(address: SocketAddr) -> Connection {
    let mut root = Connection::open(address).await;
    for (method, request) in [
        ("KV/Put", "key: \"z\" value: \"secret\""),
        ("Lease/LeaseGrant", "ID: 7 TTL: 600"),
        ("KV/Put", "key: \"z2\" lease: 7"),
        ("Auth/UserAdd", "name: \"root\" password: \"r\""),
        ("Auth/UserGrantRole", "user: \"root\" role: \"root\""),
        ("Auth/RoleAdd", "name: \"some\""),
        ("Auth/RoleGrantPermission", "name: \"some\" perm: {permType: WRITE key: \"a\"}"),
        (
            "Auth/RoleGrantPermission",
            "name: \"some\" perm: {permType: READWRITE key: \"b\" range_end: \"d\"}",
        ),
        ("Auth/UserAdd", "name: \"eve\" password: \"e\""),
        ("Auth/UserGrantRole", "user: \"eve\" role: \"some\""),
        ("Auth/AuthEnable", ""),
    ] {
        let response = root.call(method, request).await.unwrap();
        assert!(!response.contains("error"), "{method} {request}: {response}");
    }
    root
}

#[tokio::test]
async fn auth_is_enforced_from_the_first_request_after_a_restart() {
    let address = free_address();
    let extra = format!("etcd_listen = \"{address}\"\netcd_tls = \"off\"\n");
    let mut cluster = Cluster::builder().settings(&extra).start().await;
    enable_auth(address).await;
    cluster.kill9(0);
    cluster.spawn(0);
    until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    let mut anonymous = Connection::open(address).await;
    let response = anonymous.call("KV/Range", "key: \"z\"").await.unwrap();
    assert!(response.starts_with("error "), "{response}");
}

#[tokio::test]
async fn a_node_authorizes_with_the_current_users_after_a_partition() {
    let mut cluster = Cluster::builder().size(3).relay().start().await;
    let addresses = [free_address(), free_address()];
    for (i, address) in addresses.into_iter().enumerate() {
        cluster.kill9(i);
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string(), "--etcd-tls", "off"]);
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    }
    let mut lagging = Connection::open(addresses[1]).await;
    until("a write", async || {
        let response = lagging.call("KV/Put", "key: \"z\"").await.unwrap();
        response.starts_with("PutResponse").then_some(())
    })
    .await;
    let relay = cluster.relay.as_ref().unwrap();
    relay.isolate(1, true);
    until("a node without a leader", async || {
        let status = lagging.call("Maintenance/Status", "").await.unwrap();
        status.contains("no leader").then_some(())
    })
    .await;
    enable_auth(addresses[0]).await;
    // The node forwards the put as soon as it finds the leader, before it has applied the users.
    let heal = async { relay.isolate(1, false) };
    let (response, ()) = tokio::join!(lagging.call("KV/Put", "key: \"z\""), heal);
    let response = response.unwrap();
    assert!(response.starts_with("error "), "{response}");
}

#[tokio::test]
async fn a_restarted_node_asks_for_a_login_only_once_it_can_serve_one() {
    let mut cluster = Cluster::builder().size(2).settings("etcd_tls = \"off\"\n").prepare();
    let address = free_address();
    let start = async |cluster: &mut Cluster| {
        cluster.spawn_with(0, &["--etcd-listen", &address.to_string()]);
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    };
    let put = async || Connection::open(address).await.call("KV/Put", "key: \"z\"").await.unwrap();
    cluster.spawn(1);
    start(&mut cluster).await;
    cluster.leader().await;
    enable_auth(address).await;
    cluster.term(0).await;
    cluster.kill9(1);
    start(&mut cluster).await;
    assert_eq!(put().await, "error 14: there is no connection available\n");
    cluster.spawn(1);
    until("a rejection", async || put().await.contains("user name is empty").then_some(())).await;
}

#[tokio::test]
async fn no_request_bypasses_user_permissions() {
    let (server, mut root) = start_with_auth().await;
    let mut eve = Connection::open(server.address).await;
    eve.call("Auth/Authenticate", "name: \"eve\" password: \"e\"").await.unwrap();
    let denied = "error 7: etcdserver: permission denied\n";
    for (method, request) in [
        ("KV/Txn", "success: {request_txn: {failure: {request_range: {key: \"z\"}}}}"),
        ("KV/Txn", "failure: {request_txn: {compare: {key: \"z\" target: VALUE}}}"),
        ("KV/Txn", "success: {request_put: {key: \"a\" prev_kv: true}}"),
        ("KV/Txn", "success: {request_put: {key: \"a\" lease: 7}}"),
        ("KV/Put", "key: \"a\" lease: 7"),
        ("KV/Range", "key: \"b\" range_end: \"\\000\" count_only: true"),
        ("KV/Compact", "revision: 2"),
        ("Lease/LeaseRevoke", "ID: 7"),
        ("Lease/LeaseKeepAlive", "ID: 7"),
        ("Lease/LeaseTimeToLive", "ID: 7 keys: true"),
        ("Lease/LeaseLeases", ""),
        ("Maintenance/Defragment", ""),
        ("Maintenance/HashKV", ""),
        ("Maintenance/Snapshot", ""),
        ("Cluster/MemberAdd", "peerURLs: \"http://127.0.0.1:1\""),
        ("Cluster/MemberRemove", "ID: 1"),
        ("Cluster/MemberUpdate", "ID: 1 peerURLs: \"http://127.0.0.1:1\""),
    ] {
        let response = eve.call(method, request).await.unwrap();
        assert_eq!(response, denied, "{method} {request}");
    }
    let locked = eve.call("Lock/Lock", "name: \"z\" lease: 7").await.unwrap();
    assert_eq!(locked, "error 2: etcdserver: permission denied\n");
    for (method, request) in [
        ("KV/Txn", "success: {request_txn: {failure: {request_range: {key: \"b\"}}}}"),
        ("Lease/LeaseGrant", "ID: 8 TTL: 600"),
        ("KV/Put", "key: \"a\" lease: 8"),
        ("Lease/LeaseKeepAlive", "ID: 8"),
        ("Lease/LeaseTimeToLive", "ID: 7"),
        ("Lease/LeaseRevoke", "ID: 8"),
        ("Maintenance/Status", ""),
        ("Cluster/MemberList", ""),
    ] {
        let response = eve.call(method, request).await.unwrap();
        assert!(!response.contains("error "), "{method} {request}: {response}");
    }
    // Revoke lease 7, so that no lease has a key that `eve` may not read.
    root.call("Auth/Authenticate", "name: \"root\" password: \"r\"").await.unwrap();
    root.call("Lease/LeaseRevoke", "ID: 7").await.unwrap();
    eve.call("Lease/LeaseGrant", "ID: 9 TTL: 600").await.unwrap();
    eve.call("KV/Put", "key: \"b\" lease: 9").await.unwrap();
    let leases = eve.call("Lease/LeaseLeases", "").await.unwrap();
    assert!(leases.contains("leases:[{ID:9}]"), "{leases}");
}

#[tokio::test]
async fn only_root_may_snapshot_or_hash_the_store() {
    let (server, mut root) = start_with_auth().await;
    root.call("Auth/Authenticate", "name: \"root\" password: \"r\"").await.unwrap();
    let all = "name: \"some\" perm: {permType: READ key: \"\\000\" range_end: \"\\000\"}";
    root.call("Auth/RoleGrantPermission", all).await.unwrap();
    let mut eve = Connection::open(server.address).await;
    eve.call("Auth/Authenticate", "name: \"eve\" password: \"e\"").await.unwrap();
    let all = "key: \"\\000\" range_end: \"\\000\"";
    assert!(eve.call("KV/Range", all).await.unwrap().contains("secret"));
    for method in ["Maintenance/Snapshot", "Maintenance/HashKV", "Maintenance/Hash"] {
        let response = eve.call(method, "").await.unwrap();
        assert_eq!(response, "error 7: etcdserver: permission denied\n", "{method}");
        assert!(!root.call(method, "").await.unwrap().contains("error "), "{method}");
    }
}

#[tokio::test]
async fn an_unauthorized_watch_is_rejected_and_its_stream_stays_open() {
    let (server, _) = start_with_auth().await;
    let mut eve = Connection::open(server.address).await;
    let rejection = |code: &str, text: &str| {
        let reason = format!("rpc error: code = {code} desc = etcdserver: {text}");
        format!("watch_id:-1,created:true,canceled:true,cancel_reason:\"{reason}\"}}\n")
    };
    let request = "1 create_request: {key: \"b\"}";
    let response = eve.call("Watch/Watch", request).await.unwrap();
    assert!(response.ends_with(&rejection("InvalidArgument", "user name is empty")), "{response}");
    eve.call("Auth/Authenticate", "name: \"eve\" password: \"e\"").await.unwrap();
    let request = "2 create_request: {key: \"z\"}; create_request: {key: \"b\"}";
    let response = eve.call("Watch/Watch", request).await.unwrap();
    assert!(response.contains(&rejection("PermissionDenied", "permission denied")), "{response}");
    assert!(
        response.ends_with("created:true}\n") && !response.ends_with("canceled:true}\n"),
        "{response}"
    );
}

#[tokio::test]
async fn a_password_change_closes_the_streams_of_its_user() {
    let (server, mut root) = start_with_auth().await;
    let mut eve = Connection::open(server.address).await;
    eve.call("Auth/Authenticate", "name: \"eve\" password: \"e\"").await.unwrap();
    let mut stream = eve.open_stream("Watch/Watch", "create_request: {key: \"b\"}").await.unwrap();
    assert!(stream.next().await.unwrap().is_some(), "the watch was not created");
    for (method, request) in [
        ("Auth/Authenticate", "name: \"root\" password: \"r\""),
        ("Auth/UserChangePassword", "name: \"eve\" password: \"new\""),
        ("KV/Put", "key: \"b\""),
    ] {
        let response = root.call(method, request).await.unwrap();
        assert!(!response.contains("error"), "{method}: {response}");
    }
    assert_eq!(stream.next().await.unwrap(), None);
}

#[tokio::test]
async fn a_token_stays_revoked_when_its_user_logs_in_again() {
    let (server, mut root) = start_with_auth().await;
    root.call("Auth/Authenticate", r#"name: "root" password: "r""#).await.unwrap();
    let account = r#"name: "eve" password: "e""#;
    let mut old = Connection::open(server.address).await;
    old.call("Auth/Authenticate", account).await.unwrap();
    let mut new = old.share();
    new.call("Auth/Authenticate", account).await.unwrap();
    assert_ne!(old.token, new.token);
    assert!(old.call("KV/Put", "key: \"b\"").await.unwrap().starts_with("PutResponse"));
    root.call("Auth/UserChangePassword", account).await.unwrap();
    new.call("Auth/Authenticate", account).await.unwrap();
    assert!(new.call("KV/Put", "key: \"b\"").await.unwrap().starts_with("PutResponse"));
    assert!(old.call("KV/Put", "key: \"b\"").await.unwrap().contains("invalid auth token"));
}

#[tokio::test]
async fn every_method_requires_a_user_except_the_login_methods() {
    let (server, _) = start_with_auth().await;
    let mut anonymous = Connection::open(server.address).await;
    for method in [
        "KV/Range",
        "KV/Put",
        "KV/DeleteRange",
        "KV/Txn",
        "KV/Compact",
        "KV/RangeStream",
        "Lease/LeaseGrant",
        "Lease/LeaseRevoke",
        "Lease/LeaseKeepAlive",
        "Lease/LeaseTimeToLive",
        "Lease/LeaseLeases",
        "Cluster/MemberAdd",
        "Cluster/MemberRemove",
        "Cluster/MemberUpdate",
        "Cluster/MemberList",
        "Cluster/MemberPromote",
        "Maintenance/Alarm",
        "Maintenance/Status",
        "Maintenance/Defragment",
        "Maintenance/Hash",
        "Maintenance/HashKV",
        "Maintenance/Snapshot",
        "Maintenance/MoveLeader",
        "Maintenance/Downgrade",
        "Auth/AuthEnable",
        "Auth/AuthDisable",
        "Auth/UserAdd",
        "Auth/UserGet",
        "Auth/UserList",
        "Auth/UserDelete",
        "Auth/UserChangePassword",
        "Auth/UserGrantRole",
        "Auth/UserRevokeRole",
        "Auth/RoleAdd",
        "Auth/RoleGet",
        "Auth/RoleList",
        "Auth/RoleDelete",
        "Auth/RoleGrantPermission",
        "Auth/RoleRevokePermission",
    ] {
        let response = anonymous.call(method, "").await.unwrap();
        assert_eq!(response, "error 3: etcdserver: user name is empty\n", "{method}");
    }
    let status = anonymous.call("Auth/AuthStatus", "").await.unwrap();
    assert!(status.contains("enabled:true"), "{status}");
}
