//! Members that run with etcd's flags: their addresses, their content and their backups.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use harness::drop_in::DropIn;
use harness::{binary, clear_env, until, web};
use serde_json::{Value as Json, json};

// The recorded files contain the URLs of the members, so their ports are fixed. No other test uses
// the 20 ports that start at each of these numbers.
pub(crate) const STANDBY_PORT: u16 = 11_840;
pub(crate) const RESTORED_PORT: u16 = 11_860;

/// Prepares three members on fixed ports. The listener excludes concurrent runs of the same test.
pub(crate) async fn cluster_at(port: u16) -> (TcpListener, [DropIn; 3]) {
    let address = |offset: u16| SocketAddr::from(([127, 0, 0, 1], port + offset));
    let lock = until("the recorded addresses", async || TcpListener::bind(address(0)).ok()).await;
    let peer_url = |n| format!("http://{}", address(10 + n));
    let mut members = DropIn::cluster();
    for (n, member) in (1..).zip(&mut members) {
        member.client = address(n);
        member.peer_url = peer_url(n);
        member.initial_cluster = [1, 2, 3].map(|n| format!("n{n}={}", peer_url(n))).join(",");
    }
    (lock, members)
}

pub(crate) async fn start_standby(member: &mut DropIn) {
    member.start(binary());
    member.logs("members in standby").await;
}

pub(crate) async fn responses(member: &DropIn) -> Vec<Json> {
    [vec![member.ids().await], member.content().await].concat()
}

/// The keys at each revision that is not compacted, from the latest to the oldest.
pub(crate) async fn history(member: &DropIn) -> Vec<Json> {
    let all = |revision: u64| json!({"key": "AA==", "range_end": "AA==", "revision": revision});
    let header = &member.call("kv/range", all(0)).await["header"];
    let mut history = Vec::new();
    for revision in (1..=header["revision"].as_str().unwrap().parse().unwrap()).rev() {
        match member.try_call("kv/range", &all(revision)).await {
            Ok(range) => history.push(json!({"revision": revision, "kvs": range["kvs"]})),
            Err(error) if error.contains("compacted") => break,
            Err(error) => panic!("revision {revision}: {error}"),
        }
    }
    history
}

/// Saves the same file as `etcdctl snapshot save`. `token` is an etcd auth token, or empty.
pub(crate) fn save_etcd_snapshot(address: SocketAddr, token: &str, file: &Path) {
    let request = format!(
        "POST /v3/maintenance/snapshot HTTP/1.0\r\nhost: localhost\r\n\
         authorization: {token}\r\ncontent-length: 2\r\n\r\n{{}}"
    );
    let blob = |line| {
        let chunk: Json = serde_json::from_str(line).expect(line);
        BASE64.decode(chunk["result"]["blob"].as_str().expect(line)).unwrap()
    };
    let chunks = web::send(address, &request).unwrap().body;
    fs::write(file, chunks.lines().flat_map(blob).collect::<Vec<_>>()).unwrap();
}

/// Creates the data directory of a member from a backup file.
pub(crate) fn restore(member: &DropIn, file: &Path) {
    fs::copy(file, member.path("source")).unwrap();
    let mut command = Command::new(binary());
    clear_env(&mut command);
    command.args(["snapshot", "restore", "source", "--data-dir=data", "--segment=64KiB"]);
    command.args(["--name", &member.name, "--initial-cluster", &member.initial_cluster]);
    let output = command.current_dir(member.path("")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
