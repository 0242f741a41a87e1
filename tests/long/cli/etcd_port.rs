//! The command line and the Rust client through the etcd port of `quicraft etcd`.
//!
//! Modes: etcd's flags only.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use harness::drop_in::DropIn;
use harness::programs::{ChildGuard, example_command, first_line};
use harness::{Cluster, Printed, WAIT_TIMEOUT, binary, clear_env, until, until_output, web};
use quicraft::client::{Client, Error, EtcdCredentials, LogLevel, Manage};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

async fn start<const N: usize>() -> [DropIn; N] {
    let mut members = DropIn::cluster();
    members.iter_mut().for_each(|member| member.start(binary()));
    for member in &members {
        member.put("1/ready", "yes").await;
    }
    members
}

/// A command that has only the variables of `etcdctl`. An empty `user` is anonymous.
fn command(member: &DropIn, user: &str, line: &str) -> Command {
    let mut command = Command::new(binary());
    clear_env(&mut command);
    command.current_dir(member.data().parent().unwrap()).args(line.split(' '));
    command.env("ETCDCTL_ENDPOINTS", member.client.to_string());
    command.env("ETCDCTL_USER", user).env("ETCDCTL_PASSWORD", format!("of {user}"));
    command
}

/// Returns the standard output of a successful command, or else its standard error.
fn try_run(member: &DropIn, user: &str, line: &str) -> Result<String, String> {
    let output = command(member, user, line).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn run(member: &DropIn, user: &str, line: &str) -> String {
    let result = try_run(member, user, &format!("--timeout 30s {line}"));
    result.unwrap_or_else(|error| panic!("{line}: {error}"))
}

#[track_caller]
fn assert_fails(member: &DropIn, user: &str, line: &str, expected: &str) {
    let error = try_run(member, user, line).expect_err(line);
    assert!(error.contains(expected), "{user}: {line}: {error}");
}

async fn until_prints(member: &DropIn, user: &str, line: &str, expected: &str) {
    let accept = |it: &Printed| it.code == Some(0) && it.stdout.contains(expected);
    until_output(&mut command(member, user, line), accept).await;
}

async fn connect(member: &DropIn, user: &str) -> Client {
    let credentials = EtcdCredentials::default().user(user, format!("of {user}"));
    let builder = Client::builder().endpoints([member.client.to_string()]).etcd_port(credentials);
    builder.timeout(WAIT_TIMEOUT).connect().await.unwrap()
}

/// Starts `quicraft ui`, and returns its address and its token.
fn serve_page(member: &DropIn, user: &str) -> (ChildGuard, SocketAddr, String) {
    let mut child = ChildGuard::start(&mut command(member, user, "ui --timeout 30s"));
    let link = first_line(&mut child);
    let (url, token) = link.trim().split_once("/#token=").unwrap();
    (child, url.strip_prefix("http://").unwrap().parse().unwrap(), token.to_owned())
}

fn fetch(address: SocketAddr, token: &str, path: &str) -> u16 {
    let head = format!("GET {path} HTTP/1.0\r\nauthorization: Bearer {token}\r\n");
    web::send_head(address, &head).unwrap().code
}

#[tokio::test]
async fn one_follower_is_enough_to_administer_all_members() {
    let [mut n1, mut n2, mut n3] = start().await;
    n1.enable_auth().await;
    let root = |line: &str| run(&n1, "root", line);
    root("transfer n2");
    root("transfer n3");
    root("log-level n2 info");
    root("debug n3 --wait 0s");
    fs::create_dir(n1.data().with_file_name("backups")).unwrap();
    root("backup enable backups");
    root("snapshot save copy.snap");
    until("all members to confirm a grant", async || {
        let output = command(&n1, "root", "client grant app --prefix a/").output().unwrap();
        let is_unconfirmed = String::from_utf8_lossy(&output.stderr).contains("not confirmed");
        (output.status.success() && !is_unconfirmed).then_some(())
    })
    .await;
    until_prints(&n1, "root", "status -o json", "3 of 3 nodes up").await;
    until_prints(&n1, "root", "audit --client root", "log-level.set").await;

    let url = format!("http://{}", web::free_address());
    assert_fails(&n1, "root", "member add n4 --peer 127.0.0.1:1", "peer URLs");
    let line = format!("member add n4 --learner --peer {url}");
    until_prints(&n1, "root", &line, &format!("{},n4={url}", n1.initial_cluster)).await;
    root(&format!("member remove {url}"));

    n2.stop(Signal::KILL).await;
    n3.stop(Signal::KILL).await;
    until_prints(&n1, "root", "status", "no quorum: 2 of 3 voters are down (n2, n3)").await;
    // The password may have been changed in the meantime.
    assert_fails(&n1, "root", "get --local 1/ready --timeout 3s", "no quorum");
}

#[tokio::test]
async fn a_caller_gets_nothing_beyond_its_etcd_permissions() {
    let [mut n1, _n2] = start().await;
    let target = n1.data().with_file_name("backups");
    fs::create_dir(&target).unwrap();
    let enable = format!("backup enable {}", target.display());
    let of_operators = [
        &enable,
        "backup disable",
        "backup now",
        "debug n1",
        "debug n2",
        "log-level n1 trace",
        "log-level n2 trace",
        "client grant app --prefix a/",
    ];
    for line in of_operators {
        assert_fails(&n1, "", line, "permission denied for an anonymous client");
    }
    assert_fails(&n1, "", &enable, "start the members with QUICRAFT_BACKUP_TARGET");
    for line in ["token client app", "token node", "ca status", "cert revoke app"] {
        assert_fails(&n1, "", line, "needs Quicraft's CA");
    }
    let (_ui, page, token) = serve_page(&n1, "");
    let paths = ["/", "/api/v1/status", "/api/v1/settings", "/metrics"];
    assert_eq!(paths.map(|path| fetch(page, &token, path)), [200, 200, 403, 404]);
    assert_eq!(fetch(page, "qct_other", "/api/v1/status"), 401);

    run(&n1, "", "put 2/secret x");
    n1.enable_auth().await;
    assert_ne!(fetch(page, &token, "/api/v1/keys"), 200);
    assert_fails(&n1, "", "get 1/ready", "specify a user");
    assert_fails(&n1, "ann", "get 1/ready --password wrong", "authentication failed");
    assert_eq!(run(&n1, "ann", "get 1/ready"), "yes");
    let others = "put 1/a x,get 2/secret,scan,history 2/secret,watch 2/secret,du,top,compact 2,\
                  audit,client list,transfer n2,member remove n2,snapshot save copy,backup status,\
                  member add n3 --peer http://127.0.0.1:1";
    for line in of_operators.into_iter().chain(others.split(',')) {
        assert_fails(&n1, "ann", line, "permission denied");
    }
    let ann = connect(&n1, "ann").await;
    for id in [1, 2] {
        let logged = ann.set_log_level(id, None, LogLevel::Trace, Duration::MAX).await;
        let update = Manage::SetPeerUrls { id, urls: "http://127.0.0.1:1".into() };
        for error in [logged.err(), ann.report(id).await.err(), ann.manage(&update).await.err()] {
            assert_eq!(error, Some(Error::Denied { role: "user".into() }));
        }
    }
    assert!(ann.ui_token().await.is_err(), "a UI token would outlive the login");
    let (_ui, page, token) = serve_page(&n1, "ann");
    let paths = ["/api/v1/keys?prefix=MQ", "/api/v1/keys?prefix=Mg", "/api/v1/settings"];
    assert_eq!(paths.map(|path| fetch(page, &token, path)), [200, 403, 403]);
    assert_eq!(fs::read_dir(&target).unwrap().count(), 0);
}

#[tokio::test]
async fn the_status_reports_only_what_is_known() {
    let [mut n1] = start().await;
    n1.enable_auth().await;
    until_prints(&n1, "root", "status --check -o json", r#""certificates":[]"#).await;
    until("an inconclusive check", async || {
        try_run(&n1, "ann", "status --check").err().filter(|it| it.contains("may not check"))
    })
    .await;
    until_prints(&n1, "ann", "status -o json", r#""writes":null"#).await;
    until_prints(&n1, "ann", "health", "").await;
}

#[tokio::test]
async fn a_member_is_removed_by_its_etcd_id() {
    let [n1] = start().await;
    let n2 = DropIn::new("n2");
    let learner = json!({"peerURLs": n2.peer_urls(), "isLearner": true});
    let added = n1.call("cluster/member/add", learner).await;
    let id: u64 = added["member"]["ID"].as_str().unwrap().parse().unwrap();
    until_prints(&n1, "", "member list", &format!("{id:x}")).await;
    assert_fails(&n1, "", "member remove abc", "unknown member");
    assert!(run(&n1, "", &format!("member remove {id:x}")).contains("was removed (id 2)"));
}

#[tokio::test]
async fn a_member_that_has_never_started_may_still_run_etcd() {
    let [mut n1, mut n2, _n3] = DropIn::cluster();
    n1.start(binary());
    n2.start(binary());
    until_prints(&n1, "", "status", "1 of 3 voters is down or still runs etcd (n3)").await;
}

#[tokio::test]
async fn an_open_connection_follows_each_change_to_its_user() {
    let [mut n1] = start().await;
    let mut example = example_command("etcd_port", &n1.data());
    assert!(example.arg(n1.client.to_string()).status().unwrap().success());
    let (ann, root) = (connect(&n1, "ann").await, connect(&n1, "root").await);
    ann.put("1/a", "anonymous").await.unwrap();
    n1.enable_auth().await;
    let denied = Some(Error::Denied { role: "user".into() });
    assert_eq!(ann.put("1/a", "x").await.err(), denied);
    assert!(ann.get("1/a").await.unwrap().is_some());
    root.append("log", "a").await.unwrap();
    root.append("log", "b").await.unwrap();

    n1.call("auth/user/revoke", json!({"name": "ann", "role": "reader"})).await;
    assert_eq!(ann.get("1/a").await.err(), denied);
    root.append("log", "c").await.unwrap();
    assert_eq!(root.get("log").await.unwrap().unwrap().bytes, "abc");
    n1.call("auth/user/changepw", json!({"name": "root", "password": "new"})).await;
    assert!(matches!(root.get("log").await, Err(Error::Rejected { .. })));
}

#[tokio::test]
async fn an_alarm_rejects_the_writes_of_both_protocols() {
    let [n1] = start().await;
    for (alarm, native, etcd) in
        [("CORRUPT", "CORRUPT alarm", "corrupt cluster"), ("NOSPACE", "NOSPACE alarm", "space")]
    {
        let request = |action| json!({"action": action, "memberID": 7, "alarm": alarm});
        n1.call("maintenance/alarm", request("ACTIVATE")).await;
        assert_fails(&n1, "", "put k v", native);
        let put = "POST /v3/kv/put HTTP/1.0\r\ncontent-length: 14\r\n\r\n{\"key\":\"aw==\"}";
        assert!(web::send(n1.client, put).unwrap().body.contains(etcd));
        until_prints(&n1, "", "status -o json", "\"writes\":\"refused\"").await;
        n1.call("maintenance/alarm", request("DEACTIVATE")).await;
        run(&n1, "", "put k v");
    }
}

#[tokio::test]
async fn a_configured_backup_target_restores_all_members_to_a_point_in_time() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().display().to_string();
    let mut members: [DropIn; 3] = DropIn::cluster();
    for member in &mut members {
        member.env.push(("QUICRAFT_BACKUP_TARGET", target.clone()));
        member.start(binary());
    }
    until_prints(&members[0], "", "backup status", " ago").await;
    members[0].put("kept", "1").await;
    let change: Json = run(&members[0], "", "history kept -o json").parse().unwrap();
    let lost = members[0].put("lost", "2").await;
    let at = change["time"].as_str().unwrap();
    let restore = |member: &DropIn, name: &str, at: &str| {
        let flags = format!("--name {name} --initial-cluster {}", member.initial_cluster);
        try_run(member, "", &format!("snapshot restore {target} --at {at} --data-dir data {flags}"))
    };
    for member in &mut members {
        member.stop(Signal::TERM).await;
    }
    for (member, name) in members.iter().zip(["n1", "n2", "n3"]) {
        assert!(restore(member, name, at).unwrap_err().contains("already holds"));
        fs::remove_dir_all(member.data()).unwrap();
        assert!(restore(member, name, "1s").unwrap_err().contains("instead of an age"));
        restore(member, name, at).unwrap();
    }
    let timelines = |member: &DropIn| {
        let list: Json = run(member, "", &format!("backup list {target} -o json")).parse().unwrap();
        list["timelines"].as_array().unwrap().clone()
    };
    let original = timelines(&members[0]);
    members.iter_mut().for_each(|member| member.start(binary()));
    for member in &members {
        assert!(member.has("kept").await && !member.has("lost").await);
    }
    assert!(members[2].put("new", "3").await > lost);
    until_prints(&members[1], "", "backup status", " ago").await;
    // The restore may have been a rehearsal.
    let all = timelines(&members[0]);
    assert!(original.iter().all(|it| all.contains(it)), "{original:?} {all:?}");
}

#[tokio::test]
async fn a_restore_finds_the_withdrawals_of_a_restored_cluster_although_its_name_differs() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().display().to_string();
    let [mut member] = DropIn::cluster();
    member.env.push(("QUICRAFT_BACKUP_TARGET", target.clone()));
    let flags = format!("--data-dir data --name n1 --initial-cluster {}", member.initial_cluster);
    let restore = async |member: &mut DropIn, source: &str| {
        if member.is_running() {
            run(member, "root", "backup now");
            member.stop(Signal::TERM).await;
        }
        fs::remove_dir_all(member.data()).unwrap();
        try_run(member, "", &format!("snapshot restore {source} {flags}"))
    };

    member.start(binary());
    until_prints(&member, "", "backup status", " ago").await;
    member.enable_auth().await;
    member.call("auth/user/add", json!({"name": "eve", "password": "secret"})).await;
    restore(&mut member, &target).await.unwrap();
    let original = fs::read_dir(&target).unwrap().next().unwrap().unwrap().path();
    let original = original.display().to_string();

    member.start(binary());
    member.login("root").await;
    until_prints(&member, "root", "backup status", " ago").await;
    member.call("auth/user/delete", json!({"name": "eve"})).await;
    let refusal = restore(&mut member, &original).await.unwrap_err();

    for part in ["delete the users that it lacks", "stays reserved"] {
        assert!(refusal.contains(part), "{part}: {refusal}");
    }
    assert_eq!(refusal.matches("\"eve\"").count(), 1, "{refusal}");

    let successor =
        refusal.split_once("--successor ").unwrap().1.split_whitespace().next().unwrap();
    let renamed = "--data-dir other --name m1 --initial-cluster m1=http://127.0.0.1:2380";
    let line = format!("snapshot restore {original} --rehearsal {successor} {renamed}");
    let output = command(&member, "", &line).output().unwrap();
    let has_list = String::from_utf8_lossy(&output.stderr).contains("list");
    assert!(output.status.success() && !has_list, "{output:?}");

    restore(&mut member, &format!("{original} --successor {target}/{successor}")).await.unwrap();
    member.start(binary());
    member.login("root").await;
    let users = member.list("auth/user/list", "users").await;
    assert!(users.contains(&json!("root")) && !users.contains(&json!("eve")), "{users:?}");
}

#[tokio::test]
async fn single_backups_of_a_wiped_cluster_and_its_replacement_are_not_mixed() {
    let [mut member] = DropIn::cluster();
    fs::create_dir(member.data().with_file_name("target")).unwrap();
    for clusters in 1..=2 {
        member.start(binary());
        for _ in 0..2 {
            member.put("key", "value").await;
            run(&member, "", "backup now --to target");
        }
        let list: Json = run(&member, "", "backup list target -o json").parse().unwrap();
        assert_eq!(list["timelines"].as_array().unwrap().len(), clusters, "{list}");
        member.stop(Signal::TERM).await;
        fs::remove_dir_all(member.data()).unwrap();
    }
    assert_fails(&member, "", "snapshot restore target --data-dir data", "several clusters");
    assert!(member.data().exists(), "the directory must stay reserved for the restore");
}

#[tokio::test]
async fn the_backup_status_explains_an_unusable_configured_target() {
    let [mut member] = DropIn::cluster();
    let target = member.data().with_file_name("missing").display().to_string();
    member.env.push(("QUICRAFT_BACKUP_TARGET", target.clone()));
    member.start(binary());
    until_prints(&member, "", "backup status", &target).await;
}

#[tokio::test]
async fn members_are_listed_with_the_ids_that_etcdctl_shows() {
    let [member] = start().await;
    let listed = member.list("cluster/member/list", "members").await;
    let id: u64 = listed[0]["ID"].as_str().unwrap().parse().unwrap();
    for line in ["member list", "member list -o json"] {
        assert!(run(&member, "", line).contains(&format!("{id:x}")), "{line}");
    }
    assert_fails(&member, "", "cert list", "uses your own CA");
}

#[tokio::test]
async fn a_member_reports_the_variables_that_it_ignores() {
    let [mut member] = DropIn::cluster();
    let names = ["QUICRAFT_BACKUP_TRAGET", "QUICRAFT_STORE_MAX", "QUICRAFT_ENDPOINTS"];
    member.env.extend(names.map(|name| (name, "1".to_owned())));
    member.start(binary());
    member.logs("QUICRAFT_BACKUP_TRAGET: did you mean QUICRAFT_BACKUP_TARGET?").await;
    member.logs("QUICRAFT_STORE_MAX: it does not apply").await;
    assert!(!member.log().contains("QUICRAFT_ENDPOINTS"));
}

#[tokio::test]
async fn a_certificate_directory_overrides_no_endpoint_silently() {
    let etcd = web::free_address();
    let cluster = Cluster::builder().settings(&format!("etcd_listen = \"{etcd}\"")).start().await;
    let native = cluster.endpoint(0);
    fs::write(cluster.path("certs/client.toml"), format!("endpoints = [\"{native}\"]")).unwrap();
    let error = |variables: &[(&str, &str)], flags: &[&str]| {
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.current_dir(cluster.path("")).env("ETCDCTL_ENDPOINTS", etcd.to_string());
        command.envs(variables.iter().copied()).args(["put", "k", "v", "--timeout=30s"]);
        String::from_utf8(command.args(flags).output().unwrap().stderr).unwrap()
    };
    assert!(error(&[], &[]).contains("but ETCDCTL_ENDPOINTS names"));
    assert_eq!(error(&[("ETCDCTL_CACERT", "certs/ca.crt")], &[]), "");
    assert_eq!(error(&[], &["--endpoints", &format!("https://{etcd}")]), "");
    assert_eq!(error(&[], &["--endpoints", &format!("https://{native}")]), "");
}
