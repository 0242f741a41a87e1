//! The commands that confine a client, and those that a confined client runs.

use std::fs;

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Bootstrap, Cluster, until};
use quicraft::pki::{Authority, Issue, Role};
use serde_json::json;

use super::{DENIED, Fixture, Mode, SECRET, call, enroll, fails, run_as, succeeds, tls};

#[tokio::test]
async fn ordinary_commands_work_within_the_prefix() {
    let Fixture { cluster, .. } = Fixture::start(Mode::Token).await;
    let revision = succeeds(&cluster, "app", "put in/b value");
    for line in [
        "get shared/a --local",
        "put in/c value --ttl 1m",
        "scan --prefix in/ --count",
        "history in/b",
        "du in/",
        "lock in/lock -- true",
        "elect in/election me -- true",
        "del in/b",
        &format!("undelete --prefix in/ --at {} --yes", revision.trim()),
        "export --prefix in/",
        "lease list",
        "lease show 64 --keys",
        "member list",
        "status",
    ] {
        assert!(!succeeds(&cluster, "app", line).contains(SECRET), "{line}");
    }
    assert_eq!(succeeds(&cluster, "app", "get in/b"), "value");
    for line in [
        "get out/secret",
        "scan",
        "export",
        "watch out/secret",
        "history out/secret",
        "du",
        "undelete --prefix out/ --at 2 --yes",
        "lock out/lock -- true",
        "lease revoke 1",
        "compact 2",
    ] {
        fails(&cluster, "app", line, "confined to other keys");
    }
    for line in ["client reset app", "client list", "audit", "top", "snapshot save stolen.snap"] {
        fails(&cluster, "app", line, DENIED);
    }
    succeeds(&cluster, "app", "cert renew");
    assert!(succeeds(&cluster, "client", "client list").contains("readwrite in/*, read shared/*"));
}

#[tokio::test]
async fn a_client_without_ranges_stays_confined_until_it_is_reset() {
    let mut fixture = Fixture::start(Mode::Token).await;
    // A certificate that was issued offline does not say that it is confined.
    let authority = Authority::load(&fixture.cluster.path("certs")).unwrap();
    authority.issue_client("old", Role::ReadWrite, Issue::default()).unwrap();
    fs::create_dir(fixture.cluster.path("old")).unwrap();
    for file in ["ca.crt", "old.crt", "old.key", "client.toml"] {
        let [from, to] = ["certs", "old"].map(|dir| fixture.cluster.path(dir).join(file));
        fs::copy(from, to).unwrap();
    }
    let mut grpc = fixture.grpc("old").await;
    let admin = |fixture: &Fixture, line: &str| succeeds(&fixture.cluster, "client", line);
    let mut reads = async |fixture: &Fixture, key: &str| {
        let response = call(&mut grpc, "KV/Range", &format!("key: \"{key}\"")).await;
        let is_read = run_as(&fixture.cluster, "old", &format!("get {key}")).status.success();
        assert_eq!(response.contains(DENIED), !is_read, "{key}: {response}");
        is_read
    };
    assert!(reads(&fixture, "out/secret").await);
    fails(&fixture.cluster, "client", "client deny old --prefix out/", "old is not confined");
    assert_eq!(admin(&fixture, "client grant old --prefix in/"), "old: readwrite in/*\n");
    assert!(reads(&fixture, "in/a").await && !reads(&fixture, "out/secret").await);
    let role = fixture.admin("Auth/RoleGet", "role: \"old\"").await;
    assert!(role.contains("key:\"in/\",range_end:\"in0\""), "{role}");

    let split = admin(&fixture, "client deny old --prefix in/a");
    assert_eq!(split, "old: readwrite [in/, in/a), readwrite [in/b, in0)\n");
    assert!(!reads(&fixture, "in/a").await && reads(&fixture, "in/leased").await);
    // The waiter key `in/64` is inside, but a part of the lock's queue is not.
    let lock = call(&mut fixture.grpc("old").await, "Lock/Lock", "name: \"in\" lease: 100").await;
    assert!(lock.contains(DENIED), "{lock}");
    assert_eq!(admin(&fixture, "client deny old --prefix in/"), "old: no keys\n");
    fixture.admin("Auth/RoleDelete", "role: \"old\"").await;
    fixture.admin("Auth/UserDelete", "name: \"old\"").await;
    assert!(!reads(&fixture, "in/leased").await && !reads(&fixture, "out/secret").await);

    // The record is part of a snapshot.
    admin(&fixture, "snapshot save backup.snap");
    fixture.cluster.kill9(0);
    fixture.cluster.spawn(0);
    fixture.cluster.leader().await;
    fails(&fixture.cluster, "old", "get out/secret", DENIED);
    for name in ["old", "app"] {
        assert_eq!(admin(&fixture, &format!("client reset {name}")), format!("{name}: all keys\n"));
        assert_eq!(succeeds(&fixture.cluster, name, "get out/secret"), SECRET);
    }
}

#[tokio::test]
async fn a_change_with_a_surprising_effect_is_rejected() {
    let mut fixture = Fixture::start(Mode::Token).await;
    fixture.admin("Auth/RoleAdd", "name: \"extra\"").await;
    fixture.admin("Auth/RoleGrantPermission", "name: \"extra\" perm: {key: \"x\"}").await;
    fixture.admin("Auth/UserGrantRole", "user: \"app\" role: \"extra\"").await;
    fixture.admin("Auth/UserAdd", "name: \"boss\" options: {no_password: true}").await;
    fixture.admin("Auth/UserGrantRole", "user: \"boss\" role: \"root\"").await;
    for (line, text) in [
        ("client grant client --prefix a", "cannot confine itself"),
        ("client grant root --prefix a", "reserved"),
        ("client grant boss --prefix a", "has the root role"),
        ("client grant extra --prefix a", "would also affect the etcd user \"app\""),
        ("client deny app --prefix x", "through the etcd role \"extra\""),
        ("client deny app --prefix in/*", "a prefix is literal"),
        ("client deny app --prefix in/,shared/", "a prefix is literal"),
        ("client deny app --prefix inn/ --prefix shard/", "nothing was changed"),
        ("client deny app --prefix=", "--allow-empty-prefix"),
        ("client grant app --read-prefix=", "--allow-empty-prefix"),
        ("token client app --prefix=", "--allow-empty-prefix"),
        ("cert revoke app --node", "app is a client"),
        ("client grant App --prefix a", "App"),
        ("client grant app", "at least one --prefix"),
        ("token client --prefix a", "NAME"),
        ("token client other --role admin --prefix a", "cannot be confined"),
        ("token client boss --prefix a", "has the root role"),
    ] {
        fails(&fixture.cluster, "client", line, text);
    }
    assert!(!succeeds(&fixture.cluster, "client", "token list").contains("boss"));
}

#[tokio::test]
async fn a_follower_that_has_missed_an_enrollment_serves_no_key_to_the_client() {
    let mut cluster = Cluster::builder().size(3).mode(Bootstrap::Tokens).start().await;
    succeeds(&cluster, "client", "put out/secret secret");
    let local = format!("get out/secret --local --endpoints {}", cluster.endpoint(2));
    let has_key = |cluster: &Cluster| run_as(cluster, "client", &local).status.success();
    until("the key on the follower", async || has_key(&cluster).then_some(())).await;
    cluster.term(2).await;
    enroll(&cluster, "app", "--prefix in/").await;
    (0..2).for_each(|i| cluster.kill9(i));
    let etcd = free_address();
    cluster.spawn_with(2, &["--etcd-listen", &etcd.to_string()]);
    until("a local read without a quorum", async || has_key(&cluster).then_some(())).await;
    fails(&cluster, "app", &format!("{local} --timeout 1s"), "");

    (0..2).for_each(|i| cluster.spawn(i));
    let mut grpc = Connection::from_stream(tls(&cluster, etcd, "app", "h2").await).await;
    let response = call(&mut grpc, "KV/Range", "key: \"out/secret\" serializable: true").await;
    assert!(response.contains(DENIED), "{response}");
    assert!(call(&mut grpc, "KV/Put", "key: \"in/a\"").await.starts_with("PutResponse"));
    for (method, request) in [("KV/Put", "key: \"out/a\""), ("KV/Compact", "revision: 2")] {
        assert!(call(&mut grpc, method, request).await.contains(DENIED), "{method}");
    }
}

#[tokio::test]
async fn denied_monitoring_requests_are_audited_but_a_successful_status_is_not() {
    let fixture = Fixture::start(Mode::Token).await;
    let cluster = &fixture.cluster;
    succeeds(cluster, "app", "status");
    fails(cluster, "app", "top", DENIED);
    assert!(fixture.http("GET /metrics", "", "").await.starts_with("HTTP/1.1 403"));
    cluster.until_audited(json!({"client": "app", "port": "etcd", "target": "/metrics"})).await;
    let records = cluster.audit(&["--client", "app"]).await;
    let denied = records.iter().filter(|record| record["result"] == "denied");
    let mut actions: Vec<&str> = denied.map(|record| record["action"].as_str().unwrap()).collect();
    actions.dedup();
    assert_eq!(actions, ["top", "request"]);
}

#[tokio::test]
async fn a_change_for_an_unknown_name_and_a_reset_explain_their_effect() {
    let Fixture { cluster, .. } = Fixture::start(Mode::TokenAsRoot).await;
    let notes = |line: &str| {
        let output = run_as(&cluster, "client", line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    succeeds(&cluster, "client", "token client reserved");
    for (name, is_known) in [("app", true), ("reserved", true), ("apq", false), ("n1", false)] {
        let printed = notes(&format!("client grant {name} --prefix a/"));
        assert_eq!(printed.contains("no client named"), !is_known, "{name}: {printed}");
    }
    assert!(notes("client reset app").contains("only the permissions of its etcd user"));
}

#[tokio::test]
async fn a_readonly_client_is_listed_without_write_access() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    enroll(&cluster, "viewer", "--role readonly --prefix in/").await;
    fails(&cluster, "viewer", "put in/a value", DENIED);
    let list = succeeds(&cluster, "client", "client list");
    assert!(list.contains("read in/*"), "{list}");
    let granted = succeeds(&cluster, "client", "client grant viewer --prefix more/");
    assert_eq!(granted, "viewer: read in/*, read more/*\n");
    succeeds(&cluster, "client", "client reset viewer");
    succeeds(&cluster, "client", "cert revoke viewer");
    let list = succeeds(&cluster, "client", "client list");
    assert!(list.lines().any(|it| it.starts_with("viewer") && it.contains("no keys")), "{list}");
}

#[tokio::test]
async fn a_confined_administrator_is_not_listed_as_an_administrator() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    enroll(&cluster, "app", "--prefix in/").await;
    enroll(&cluster, "ops", "--role admin").await;
    succeeds(&cluster, "client", "client grant ops --prefix in/");
    fails(&cluster, "ops", "token client other", DENIED);
    assert_eq!(succeeds(&cluster, "client", "client list").matches("confined-admin").count(), 1);
}
