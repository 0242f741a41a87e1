//! `quicraft etcd` on a data directory of etcd.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;

use harness::drop_in::DropIn;
use harness::etcd_dir::{EtcdDir, publish_request, put_request};
use harness::joiner::run_until_exit;
use harness::rpc::call_when_available;
use harness::web::free_address;
use harness::{binary, clear_env, until};
use tokio::net::TcpStream;

fn member_with(data: &EtcdDir) -> DropIn {
    let member = DropIn::new("default");
    data.write(&member.data());
    member
}

fn data_file(member: &DropIn, name: &str) -> PathBuf {
    member.data().join(name)
}

/// A command line without `--name` and `--initial-cluster`, as is usual after a restore.
fn takeover_command(member: &DropIn) -> Command {
    let mut command = member.minimal_command(binary());
    command.arg("--data-dir").arg(member.data()).args(&member.flags);
    command
}

fn take_over(member: &mut DropIn) {
    member.spawn(&mut takeover_command(member));
}

/// Returns the error of a start that must fail without changing the directory.
fn refusal(member: &DropIn) -> String {
    let count = || fs::read_dir(member.data()).unwrap().count();
    let before = count();
    let output = run_until_exit(&mut takeover_command(member));
    assert_eq!((output.status.code(), count()), (Some(1), before), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

async fn assert_responds(member: &DropIn, method: &str, request: &str, part: &str) {
    let response = call_when_available(member.client, method, request).await;
    assert!(response.contains(part), "{method} {request}: {response}");
}

fn etcd_files(member: &DropIn, dir: &str) -> [Vec<u8>; 2] {
    let files = ["snap/db", "wal/0000000000000000-0000000000000000.wal"];
    files.map(|file| fs::read(data_file(member, dir).join(file)).unwrap())
}

/// Creates `d` at the revision after etcd's last one, however often it is sent.
const CREATE: &str = r#"compare: {key: "d" version: 0} success: {request_put: {key: "d"}}"#;

#[tokio::test]
async fn a_stopped_etcd_is_taken_over_with_its_history_leases_and_users() {
    let mut data = EtcdDir::stopped();
    // etcd 3.4 does not count these entries as applied.
    data.requests.extend([Vec::new(), publish_request()]);
    let mut member = member_with(&data);
    let files = etcd_files(&member, "member");
    take_over(&mut member);
    assert_responds(&member, "KV/Range", r#"key: "a""#, "header{revision:5}").await;
    assert_responds(&member, "KV/Range", r#"key: "a" revision: 3"#, r#"value:"old""#).await;
    assert_responds(&member, "KV/Range", r#"key: "a" revision: 2"#, "has been compacted").await;
    assert_responds(&member, "Lease/LeaseTimeToLive", "ID: 7 keys: true", r#"keys:["b"]"#).await;
    assert_responds(&member, "Auth/UserList", "", r#"users:["ann"]"#).await;
    assert_responds(&member, "KV/Txn", CREATE, "header{revision:6}").await;
    member.kill9();
    take_over(&mut member);
    assert_responds(&member, "KV/Range", r#"key: "d""#, "mod_revision:6").await;
    member.kill9();
    assert!(etcd_files(&member, "member/etcd.outdated") == files);
    member.shell("cd data/member; test -f snap/db && ! cp snap/db ../../copy");

    // Release 0.1.4 has written the same text to both files.
    member.shell("cd data/member; rm snap/db; cp wal/*.wal snap/db");
    take_over(&mut member);
    let database = data_file(&member, "member/snap/db");
    harness::until("an unreadable database", async || fs::read(&database).err()).await;
    member.kill9();

    // The node's own data is lost, so etcd's would bring back an old state.
    fs::rename(data_file(&member, "member/quicraft"), data_file(&member, "lost")).unwrap();
    assert!(refusal(&member).contains("has lost its WAL"));
    fs::rename(data_file(&member, "lost"), data_file(&member, "member/quicraft")).unwrap();

    // etcd's files replace the placeholders.
    EtcdDir { applied: 5, ..data }.write(&member.data());
    let error = refusal(&member);
    let command = error.split('`').find(|part| part.starts_with("mv ")).expect(&error);
    assert!(Command::new("sh").args(["-c", command]).status().unwrap().success());
    take_over(&mut member);
    assert_responds(&member, "KV/Range", r#"key: "d""#, "mod_revision:6").await;
}

#[test]
fn a_running_etcd_is_checked_with_its_flags() {
    for (has_corrupt_alarm, flag, expected) in [
        (false, "--name=default", "can be taken over: about 2 keys"),
        (true, "--name=default", "CORRUPT alarm"),
        (false, "--max-request-bytes=4", "too low to rewrite 1 key"),
        (false, "--election-timeout=1", "election-timeout"),
        (false, "--auth-token=jwt,sign-method=ES256,priv-key=missing", "cannot read missing"),
    ] {
        let member = member_with(&EtcdDir { has_corrupt_alarm, ..EtcdDir::stopped() });
        let database = File::open(data_file(&member, "member/snap/db")).unwrap();
        database.lock().unwrap();
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.args(["migrate", "check", "--", flag, "--data-dir"]).arg(member.data());
        let output = command.output().unwrap();
        assert!(harness::backups::printed(&output).contains(expected), "{output:?}");
        assert_eq!(output.status.success(), expected.contains(" key"));
    }
}

#[tokio::test]
async fn a_killed_etcd_is_taken_over_with_the_writes_in_its_wal() {
    let mut data = EtcdDir::stopped();
    data.requests.extend([put_request(), put_request()]);
    let mut member = member_with(&data);
    take_over(&mut member);
    assert_responds(&member, "KV/Range", r#"key: "a""#, "mod_revision:7").await;
}

#[tokio::test]
async fn the_members_that_restored_one_snapshot_form_a_cluster() {
    let mut all = DropIn::cluster::<3>();
    let listed = (1..).zip(&all).map(|(n, member)| (format!("cp{n}"), member.peer_url.clone()));
    let listed: Vec<_> = listed.collect();
    for (own, member) in all.iter().enumerate() {
        EtcdDir::restored(&listed, own).write(&member.data());
    }
    all.iter_mut().for_each(take_over);
    assert_responds(&all[0], "KV/Txn", CREATE, "header{revision:6}").await;
    for member in &all {
        assert_responds(member, "KV/Range", r#"key: "a" range_end: "z""#, "count:3").await;
    }
    assert_responds(&all[1], "Cluster/MemberList", "", &all[2].peer_url).await;
}

#[tokio::test]
async fn the_last_survivor_of_a_cluster_is_taken_over_by_force() {
    let address = free_address();
    let mut data = EtcdDir::stopped();
    data.members.push(("other".to_owned(), format!("http://{address}")));
    let mut member = member_with(&data);
    member.flags.push("--force-new-cluster".to_owned());
    let files = etcd_files(&member, "member");
    let other = TcpListener::bind(address).unwrap();
    assert!(refusal(&member).contains("another member is reachable"));
    drop(other);
    // A child that another test is spawning holds a copy of the socket until its `exec`.
    until("the closed listener", async || TcpStream::connect(address).await.err()).await;
    take_over(&mut member);
    assert_responds(&member, "Lease/LeaseTimeToLive", "ID: 7 keys: true", r#"keys:["b"]"#).await;
    assert_responds(&member, "Auth/UserList", "", r#"users:["ann"]"#).await;
    assert_responds(&member, "KV/Txn", CREATE, "TxnResponse").await;
    for flags in [member.flags.clone(), Vec::new()] {
        member.kill9();
        member.flags = flags;
        take_over(&mut member);
        assert_responds(&member, "KV/Range", r#"key: "a" range_end: "z""#, "count:3").await;
    }
    member.kill9();
    assert!(etcd_files(&member, "member/etcd.outdated") == files);
}

#[test]
fn a_directory_that_may_lack_acknowledged_writes_is_refused() {
    let stopped = EtcdDir::stopped();
    let removed = EtcdDir { own: 1, ..stopped.clone() };
    assert!(refusal(&member_with(&removed)).contains("a cluster with other members"));

    let fenced = EtcdDir { has_corrupt_alarm: true, ..stopped.clone() };
    assert!(refusal(&member_with(&fenced)).contains("a CORRUPT alarm"));

    let member = member_with(&stopped);
    let database = File::open(data_file(&member, "member/snap/db")).unwrap();
    database.lock().unwrap();
    assert!(refusal(&member).contains("etcd is still running"));
    database.unlock().unwrap();

    let wal = data_file(&member, "member/wal/0000000000000000-0000000000000000.wal");
    let [_, bytes] = etcd_files(&member, "member");
    fs::write(&wal, [&bytes[..99], &[!bytes[99]], &bytes[100..]].concat()).unwrap();
    assert!(refusal(&member).contains("a record is corrupt"));
    fs::remove_file(&wal).unwrap();
    assert!(refusal(&member).contains("contains no WAL"));
}
