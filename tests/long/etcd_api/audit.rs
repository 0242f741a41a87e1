//! The audit log: each category of action on each port, its durability, and its limits.

use std::net::SocketAddr;

use harness::audit::matches;
use harness::backups::{printed, restore_target};
use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, until, web};
use quicraft::client::{Client, Options};
use serde_json::{Value as Json, json};
use tokio::net::TcpStream;

/// Runs a command until it succeeds, and returns its standard output.
async fn run(cluster: &Cluster, line: &str) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    let run = async || Some(cluster.cli(&args)).filter(|output| output.status.success());
    String::from_utf8(until(line, run).await.stdout).unwrap()
}

/// Runs a command until it fails with this message.
async fn fails(cluster: &Cluster, line: &str, message: &str) {
    let args: Vec<&str> = line.split(' ').collect();
    until(line, async || {
        let output = cluster.cli(&args);
        assert!(!output.status.success(), "{line}: {output:?}");
        printed(&output).contains(message).then_some(())
    })
    .await;
}

/// Calls an etcd method until the node is available, and returns the response.
async fn call(connection: &mut Connection, method: &str, request: &str) -> String {
    until(method, async || {
        let response = connection.call(method, request).await.unwrap();
        (!response.starts_with("error 14")).then_some(response)
    })
    .await
}

async fn connect(address: SocketAddr) -> Connection {
    Connection::from_stream(
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await,
    )
    .await
}

/// Checks that the audit log gets a record for each `[action, target, result]`, by this sender.
async fn expect(cluster: &Cluster, sender: &Json, actions: &[[&str; 3]]) {
    for [action, target, result] in actions {
        let mut expected = sender.clone();
        let target = Some(target).filter(|target| !target.is_empty());
        (expected["action"], expected["target"]) = (json!(action), json!(target));
        expected["result"] = json!(result);
        let record = cluster.until_audited(expected).await;
        let address: SocketAddr = record["address"].as_str().unwrap().parse().unwrap();
        assert!(address.ip().is_loopback(), "{record}");
    }
}

/// The audit records in the log output of a node, in either log format.
fn logged(cluster: &Cluster, node: usize) -> Vec<Json> {
    let record = |line: &str| match serde_json::from_str::<Json>(line) {
        Ok(line) => (line["target"] == "quicraft::audit").then(|| line["audit"].clone()),
        Err(_) => serde_json::from_str(line.split_once(" audit=")?.1).ok(),
    };
    cluster.log(node).lines().filter_map(record).collect()
}

/// Checks that the only node has logged each replicated record, and that nothing has a secret.
async fn check_outputs(cluster: &Cluster, secrets: &[&str]) {
    let records = cluster.audit(&[]).await;
    until("a log line for each record", async || {
        let logged = logged(cluster, 0);
        records.iter().all(|record| logged.contains(record)).then_some(())
    })
    .await;
    let table = run(cluster, "audit").await;
    let text = format!("{table}{}{}", json!(records), json!(logged(cluster, 0)));
    for secret in secrets {
        assert!(!text.contains(secret), "{secret} appears in {text}");
    }
    assert!(!table.contains('\x1b') && !cluster.log(0).contains('\x1b'), "{table}");
}

/// Creates a join token, and returns the token and its ID.
async fn create_token(cluster: &Cluster, arguments: &str) -> (String, String) {
    let parse = |text: String| serde_json::from_str::<Json>(&text).unwrap();
    let token = parse(run(cluster, &format!("token {arguments} -o json")).await)["token"].take();
    let list = parse(run(cluster, "token list -o json").await);
    let id = &list["tokens"].as_array().unwrap().last().unwrap()["id"];
    (token.as_str().unwrap().to_owned(), id.as_str().unwrap().to_owned())
}

#[tokio::test]
async fn tokens_certificates_and_denials_are_audited_on_the_native_and_enrollment_ports() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    let login = format!("login {} --certs app --token", cluster.endpoint(0));
    let (used, used_id) = create_token(&cluster, "client app --role readonly").await;
    let (unused, unused_id) = create_token(&cluster, "client other").await;
    run(&cluster, &format!("{login} {used}")).await;
    run(&cluster, &format!("token revoke {unused}")).await;
    fails(&cluster, &format!("{login} {unused}"), "unknown token").await;
    for command in ["put pay\x1b[2Jroll planted-value", "audit", "compact 1", "transfer n1"] {
        fails(&cluster, &format!("{command} --certs app"), "readonly").await;
    }
    run(&cluster, "cert revoke app").await;

    let admin = json!({"client": "client", "user": null, "port": "native", "node": "n1"});
    let changes = [
        ["token.create", &format!("client app (readonly), token {used_id}"), "ok"],
        ["token.revoke", &format!("token {unused_id}"), "ok"],
        ["cert.revoke", "client app", "ok"],
    ];
    expect(&cluster, &admin, &changes).await;
    let issued = ["cert.issue", &format!("token {used_id} for client app (readonly)"), "ok"];
    expect(&cluster, &json!({"client": "app", "port": "enrollment"}), &[issued]).await;
    let rejected = ["cert.issue", &format!("token {unused_id}"), "denied"];
    expect(&cluster, &json!({"client": null, "port": "enrollment"}), &[rejected]).await;
    let denials = [
        ["write", r"key pay\u{1b}[2Jroll", "denied"],
        ["audit.read", "", "denied"],
        ["leader.transfer", "n1", "denied"],
    ];
    expect(&cluster, &json!({"client": "app", "port": "native"}), &denials).await;

    let of_app = cluster.audit(&["--client", "app", "--since", "1h"]).await;
    assert!(of_app.len() > 3 && of_app.iter().all(|it| it["client"] == "app"), "{of_app:?}");
    until("a time without records", async || {
        cluster.audit(&["--since", "1ms"]).await.is_empty().then_some(())
    })
    .await;
    fails(&cluster, "audit --since 17", "expected an age").await;
    check_outputs(&cluster, &[&used, &unused, "planted-value"]).await;
    assert_eq!(cluster.client().await.status(1).await.unwrap().revision, 1);
}

#[tokio::test]
async fn the_denials_of_a_confined_client_are_audited_on_the_native_port_and_the_status_page() {
    let http = free_address();
    let cluster = Cluster::builder().settings(&format!("http_listen = \"{http}\"")).start().await;
    for command in ["cert client app", "client grant app --prefix app/"] {
        run(&cluster, command).await;
    }
    let lease = run(&cluster, "lease grant 1h").await;
    run(&cluster, &format!("put secret planted-value --lease {}", lease.trim())).await;
    // Only the leader knows the keys of a lease.
    for command in ["get secret", "put secret x", &format!("lease revoke {}", lease.trim())] {
        fails(&cluster, &format!("{command} --name app"), "denied").await;
    }
    fails(&cluster, "snapshot save all.snap --name app", "denied").await;
    let link: Json = serde_json::from_str(&run(&cluster, "ui -o json --name app").await).unwrap();
    let token = link["token"].as_str().unwrap();
    for path in ["key?key=c2VjcmV0", "settings"] {
        let request = format!(
            "GET /api/v1/{path} HTTP/1.1\r\nhost: {http}\r\nauthorization: Bearer {token}\r\n"
        );
        assert_eq!(web::send_head(http, &request).unwrap().code, 403);
    }

    cluster
        .until_audited(json!({"action": "client.grant", "client": "client", "result": "ok"}))
        .await;
    let read = ["read", "key secret", "denied"];
    let native = [
        read,
        ["write", "key secret", "denied"],
        ["snapshot.download", "", "denied"],
        ["request", "", "denied"],
    ];
    expect(&cluster, &json!({"client": "app", "port": "native"}), &native).await;
    let page = [read, ["status", "", "denied"]];
    expect(&cluster, &json!({"client": "app", "port": "http"}), &page).await;
    check_outputs(&cluster, &["planted", token]).await;
}

#[tokio::test]
async fn maintenance_backups_and_the_status_page_are_audited_at_any_log_level() {
    let http = free_address();
    let settings = format!("http_listen = \"{http}\"\nlog_level = \"warn\"\nlog_format = \"json\"");
    let cluster = Cluster::builder().settings(&settings).start().await;
    for command in ["log-level n1 off --for 1h", "put key planted-value", "compact 2"] {
        run(&cluster, command).await;
    }
    fails(&cluster, "compact 99", "future").await;
    run(&cluster, "snapshot save saved.snap --overwrite").await;
    let target = cluster.enable_backups(&["--every", "1h"]).await;
    cluster.backup(&["now"]).await;
    cluster.backup(&["disable"]).await;
    let link: Json = serde_json::from_str(&run(&cluster, "ui -o json").await).unwrap();
    let request = "GET /api/v1/key?key=planted-query HTTP/1.1\r\nhost: 127.0.0.1\r\n\
                   authorization: Bearer qct_planted-token\r\n";
    assert_eq!(web::send_head(http, request).unwrap().code, 401);

    let actions = [
        ["log-level.set", "off for 1h", "ok"],
        ["compact", "revision 2", "ok"],
        ["compact", "revision 99", "failed"],
        ["snapshot.download", "", "ok"],
        ["backup.request", "", "ok"],
        ["backup.disable", "", "ok"],
        ["ui-token.create", "", "ok"],
    ];
    expect(&cluster, &json!({"client": "client", "port": "native"}), &actions).await;
    let unauthenticated = ["request", "/api/v1/key", "denied"];
    expect(&cluster, &json!({"client": null, "port": "http"}), &[unauthenticated]).await;
    let enabled = cluster.until_audited(json!({"action": "backup.enable", "result": "ok"})).await;
    assert!(enabled["target"].as_str().unwrap().starts_with(&format!("{target} every 1h")));
    let taken = format!("revision 2 to {target}");
    cluster.until_audited(json!({"action": "backup.take", "target": taken, "client": null})).await;
    check_outputs(&cluster, &["planted", link["token"].as_str().unwrap()]).await;

    // Both the backup file and the archive carry the earlier records to a new cluster.
    for source in [cluster.path("saved.snap").to_str().unwrap(), &target] {
        let restored = restore_target(source, &[]).await.unwrap();
        restored.until_audited(json!({"action": "log-level.set"})).await;
        restored.until_audited(json!({"action": "cluster.restore", "target": "revision 2"})).await;
    }
}

/// Each method with its request, and the action and target of its record.
const ETCD_ACTIONS: &[[&str; 4]] = &[
    ["Auth/UserAdd", r#"name: "root" password: "planted-1""#, "user.add", "root"],
    ["Auth/UserGrantRole", r#"user: "root" role: "root""#, "user.grant-role", "root: role root"],
    ["Auth/UserAdd", r#"name: "eve" hashedPassword: "cGxhbnRlZC0y""#, "user.add", "eve"],
    [
        "Auth/UserChangePassword",
        r#"name: "eve" password: "planted-3""#,
        "user.change-password",
        "eve",
    ],
    ["Auth/RoleAdd", r#"name: "r""#, "role.add", "r"],
    [
        "Auth/RoleGrantPermission",
        r#"name: "r" perm: {permType: WRITE key: "a/" range_end: "a0"}"#,
        "role.grant-permission",
        "r: write prefix a/",
    ],
    [
        "Auth/RoleRevokePermission",
        r#"role: "r" key: "a/" range_end: "a0""#,
        "role.revoke-permission",
        "r: prefix a/",
    ],
    ["Auth/UserGrantRole", r#"user: "eve" role: "r""#, "user.grant-role", "eve: role r"],
    ["Auth/UserRevokeRole", r#"name: "eve" role: "r""#, "user.revoke-role", "eve: role r"],
    ["Auth/RoleDelete", r#"role: "r""#, "role.delete", "r"],
    ["KV/Compact", "revision: 1", "compact", "revision 1"],
    ["Maintenance/Defragment", "", "defragment", ""],
    [
        "Maintenance/Alarm",
        "action: ACTIVATE alarm: NOSPACE",
        "alarm.activate",
        "NOSPACE on member 0",
    ],
    [
        "Maintenance/Alarm",
        "action: DEACTIVATE alarm: NOSPACE",
        "alarm.deactivate",
        "NOSPACE on member 0",
    ],
    ["Maintenance/Snapshot", "", "snapshot.download", ""],
    ["Auth/AuthEnable", "", "auth.enable", ""],
];

#[tokio::test]
async fn users_logins_and_maintenance_are_audited_on_the_etcd_port_and_its_json_gateway() {
    let address = free_address();
    let settings = format!("etcd_listen = \"{address}\"\netcd_tls = \"off\"");
    let cluster = Cluster::builder().settings(&settings).start().await;
    let mut etcd = connect(address).await;
    for [method, request, ..] in ETCD_ACTIONS {
        call(&mut etcd, method, request).await;
    }
    for (method, request) in [
        ("KV/Range", r#"key: "k""#),
        ("Auth/Authenticate", r#"name: "eve" password: "planted-4""#),
        ("Auth/Authenticate", r#"name: "planted-5" password: "eve""#),
        ("Auth/Authenticate", r#"name: "eve" password: "planted-3""#),
        ("KV/Put", r#"key: "k" value: "planted-6""#),
        ("KV/Range", r#"key: "a/" range_end: "a0""#),
        ("Watch/Watch", r#"1 create_request: {key: "w"}"#),
        ("Auth/UserDelete", r#"name: "root""#),
    ] {
        call(&mut etcd, method, request).await;
    }
    let post = |path: &str, token: &str, body: &str| {
        let head = format!("POST /v3/{path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n{token}");
        let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        web::send(address, &request).filter(|response| response.code != 503)
    };
    let login = r#"{"name": "root", "password": "planted-1"}"#;
    let login = until("a login", async || post("auth/authenticate", "", login)).await;
    let login: Json = serde_json::from_str(&login.body).unwrap();
    let token = login["token"].as_str().unwrap();
    for (path, body) in [
        ("cluster/member/add", r#"{"peerURLs": ["http://ann:planted-7@localhost:1"]}"#),
        ("auth/user/delete", r#"{"name": "eve"}"#),
        ("auth/disable", "{}"),
    ] {
        until(path, async || post(path, &format!("authorization: {token}\r\n"), body)).await;
    }

    let by = |user: Json| json!({"client": null, "user": user, "port": "etcd"});
    for [_, _, action, target] in ETCD_ACTIONS {
        expect(&cluster, &by(Json::Null), &[[action, target, "ok"]]).await;
    }
    let anonymous = [
        ["request", "Range", "denied"],
        ["login", "eve", "denied"],
        ["login", "an unknown user", "denied"],
    ];
    expect(&cluster, &by(Json::Null), &anonymous).await;
    let of_eve = [
        ["write", "key k", "denied"],
        ["read", "prefix a/", "denied"],
        ["read", "key w", "denied"],
        ["user.delete", "root", "denied"],
    ];
    expect(&cluster, &by(json!("eve")), &of_eve).await;
    assert_eq!(cluster.audit(&["--client", "eve"]).await.len(), of_eve.len());
    let of_root = [
        ["member.add", "http://localhost:1", "failed"],
        ["user.delete", "eve", "ok"],
        ["auth.disable", "", "ok"],
    ];
    expect(&cluster, &by(json!("root")), &of_root).await;
    check_outputs(&cluster, &["planted", "cGxhbnRlZC0y", "$2", token]).await;
}

#[tokio::test]
async fn records_survive_a_disconnect_the_loss_of_their_node_and_a_forced_recovery() {
    let mut cluster = Cluster::start(3).await;
    let address = free_address();
    cluster.kill9(2);
    cluster.spawn_with(2, &["--etcd-listen", &address.to_string(), "--etcd-tls", "off"]);
    let mut etcd = connect(address).await;
    call(&mut etcd, "Auth/RoleAdd", r#"name: "early""#).await;
    // Without a quorum, the client gives up, and the node can only log the record.
    cluster.pause(0).await;
    cluster.pause(1).await;
    etcd.timeout = Some("200m".to_owned());
    let abandoned = json!({"target": "late", "result": "unknown", "node": "n3"});
    until("the log line of an abandoned request", async || {
        etcd.call("Auth/RoleAdd", r#"name: "late""#).await.unwrap();
        logged(&cluster, 2).iter().any(|record| matches(record, &abandoned)).then_some(())
    })
    .await;
    (0..2).for_each(|node| cluster.resume(node));
    cluster.until_audited(abandoned.clone()).await;

    // A leader that removes itself cannot replicate anything afterwards.
    until("n3 as the leader", async || {
        run(&cluster, "transfer n3").await;
        (cluster.current_leader().await == Some(2)).then_some(())
    })
    .await;
    cluster.until_audited(json!({"action": "leader.transfer", "target": "n3"})).await;
    until("the removal of n3", async || {
        cluster.cli(&["member", "remove", "n3"]);
        (!run(&cluster, "member list").await.contains("n3")).then_some(())
    })
    .await;
    cluster.kill9(2);
    cluster.until_audited(json!({"action": "member.remove", "target": "n3"})).await;
    until("the same records at both nodes", async || {
        let first = cluster.audit(&["--endpoints", &cluster.endpoint(0)]).await;
        (first == cluster.audit(&["--endpoints", &cluster.endpoint(1)]).await).then_some(())
    })
    .await;

    (0..2).for_each(|node| cluster.kill9(node));
    cluster.spawn_with(0, &["--force-new-cluster"]);
    let forced = json!({"action": "cluster.force", "node": "n1", "result": "ok"});
    cluster.until_audited(forced.clone()).await;
    cluster.kill9(0);
    cluster.spawn(0);
    let records = cluster.audit(&[]).await;
    let count = |expected: &Json| records.iter().filter(|it| matches(it, expected)).count();
    assert_eq!(count(&forced), 1, "{records:#?}");
    assert!(count(&abandoned) > 0 && count(&json!({"target": "early"})) > 0, "{records:#?}");
}

#[tokio::test]
async fn a_flood_of_denials_is_counted_in_few_records_and_log_entries() {
    const FLOOD: u64 = 500;
    let mut cluster = Cluster::start(1).await;
    run(&cluster, "cert client app --role readonly").await;
    run(&cluster, "log-level n1 info").await;
    let before = cluster.converge().await.commit_index;
    let started = std::time::Instant::now();
    let (endpoints, certs) = (vec![cluster.endpoint(0)], cluster.path("certs"));
    let options = Options { endpoints, certs, name: "app".to_owned(), timeout: WAIT_TIMEOUT };
    let app = Client::connect(options).await.unwrap();
    for _ in 0..FLOOD {
        app.put("key", "value").await.unwrap_err();
    }
    // A node that shuts down reports its suppressed requests early.
    let windows = started.elapsed().as_secs() / 10 + 2;
    assert!(cluster.term(0).await.success());
    cluster.spawn(0);
    let records = until("the count of all denials", async || {
        let records = cluster.audit(&["--client", "app"]).await;
        let count = |record: &Json| record["suppressed"].as_u64().unwrap().max(1);
        (records.iter().map(count).sum::<u64>() >= FLOOD).then_some(records)
    })
    .await;
    assert!(records.len() as u64 <= 11 * windows, "{records:#?}");
    assert!(cluster.converge().await.commit_index - before <= 30 * windows);
    cluster.until_audited(json!({"action": "log-level.set"})).await;
}
