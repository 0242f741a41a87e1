//! A store that exceeds the memory limit is converted to etcd, taken over, backed up and restored,
//! with every process in the same cgroup.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use harness::backups::printed;
use harness::drop_in::DropIn;
use harness::values::incompressible;
use harness::{binary, clear_env, until, web};
use libtest_mimic::{Completion, Trial};
use quicraft::datadir;
use rustix::process::Signal;
use serde_json::json;

use crate::cgroup::Cgroup;

const MEMORY_BYTES: u64 = 160 << 20;
const VALUE_BYTES: usize = 1 << 20;
const KEYS: usize = 200;

pub(crate) fn trial() -> Trial {
    Trial::ignorable_test("a_store_beyond_memory_is_taken_over_and_restored", || {
        let group = match Cgroup::create("large", MEMORY_BYTES) {
            Ok(group) => group,
            Err(why) => {
                return Ok(Completion::ignored_with(format!("cannot create a cgroup: {why}")));
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(round_trip(&group));
        Ok(Completion::Completed)
    })
}

async fn round_trip(group: &Cgroup) {
    let [mut member] = DropIn::cluster();
    let root = member.data().with_file_name("");
    let endpoint = format!("--endpoints http://{}", member.client);
    let own = format!("--data-dir data --name n1 --initial-cluster {}", member.initial_cluster);
    let run = |line: &str| {
        let output = output(group, &root, line);
        assert!(output.status.success(), "{line}: {output:?}");
    };

    member.start_with(binary(), |command| confine(group, command));
    for key in 0..KEYS {
        let put = json!({"key": BASE64.encode(key.to_string()), "value": encoded_value(key)});
        member.call("kv/put", put).await;
    }
    run(&format!("snapshot save saved.snap {endpoint}"));
    fs::create_dir(root.join("backups")).unwrap();
    run(&format!("backup now --to {} {endpoint}", root.join("backups").display()));
    member.stop(Signal::TERM).await;

    run("migrate to-etcd data");
    verify(group, &mut member).await;
    assert!(member.log().contains("took over etcd's data"));

    run("snapshot convert saved.snap etcd.db");
    // A member must not start empty after a restore has failed.
    fs::remove_dir_all(member.data()).unwrap();
    let saved = File::options().write(true).open(root.join("saved.snap")).unwrap();
    saved.write_all_at(b"corrupt", 10 << 20).unwrap();
    assert!(!output(group, &root, &format!("snapshot restore saved.snap {own}")).status.success());
    member.start(binary());
    member.exit().await;
    assert!(member.log().contains("restore that was interrupted"), "{}", member.log());

    for source in ["etcd.db", "backups"] {
        fs::remove_dir_all(member.data()).unwrap();
        run(&format!("snapshot restore {source} {own}"));
        verify(group, &mut member).await;
    }
    join_slowly(&mut member).await;
    export_with_a_corrupt_file(group, &member.data());
    assert_eq!(group.oom_kills(), 0);
}

/// A new member sends its clients elsewhere while it receives the snapshot.
async fn join_slowly(first: &mut DropIn) {
    first.start_with(binary(), |command| _ = command.env("QUICRAFT_TRANSFER_RATE", "1MiB"));
    let [_, mut second] = DropIn::cluster();
    second.initial_cluster = format!("{},n2={}", first.initial_cluster, second.peer_url);
    first.has("key").await;
    first.call("cluster/member/add", json!({"peerURLs": [second.peer_url]})).await;
    second.start_with(binary(), |command| _ = command.arg("--initial-cluster-state=existing"));
    let put = "POST /v3/kv/put HTTP/1.0\r\ncontent-length: 14\r\n\r\n{\"key\":\"a2V5\"}";
    let is_rejected =
        || web::send(second.client, put).filter(|it| it.body.contains("receiving a snapshot"));
    let response = until("a retryable error", async || is_rejected()).await;
    assert!(response.body.contains(r#""code":14"#), "{}", response.body);
    first.stop(Signal::KILL).await;
}

/// The export loses only the values that are corrupt.
fn export_with_a_corrupt_file(group: &Cgroup, data: &Path) {
    let files = fs::read_dir(datadir::snapshots_dir(&datadir::node_dir(data))).unwrap();
    for path in files.map(|file| file.unwrap().path()) {
        let mut bytes = fs::read(&path).unwrap();
        if bytes.len() > 3 * VALUE_BYTES {
            bytes[VALUE_BYTES..].chunks_mut(512).take(4000).for_each(|block| block[0] ^= 1);
            fs::write(path, bytes).unwrap();
        }
    }
    let output = output(group, data, "log salvage . --keys keys.jsonl");
    assert!(printed(&output).contains("keys with corrupt values"), "{output:?}");
    let exported = BufReader::new(File::open(data.join("keys.jsonl")).unwrap()).lines().count();
    assert!((KEYS / 2..KEYS).contains(&exported), "{exported} keys");
}

/// Encoding is slow without optimization, so the values are overlapping slices of one text.
fn encoded_value(key: usize) -> &'static str {
    const STRIDE: usize = 48 << 10;
    static TEXT: LazyLock<String> =
        LazyLock::new(|| BASE64.encode(incompressible(KEYS * STRIDE + VALUE_BYTES)));
    &TEXT[key * STRIDE / 3 * 4..][..VALUE_BYTES / 3 * 4]
}

/// Starts the member, and reads a value from each of its files.
async fn verify(group: &Cgroup, member: &mut DropIn) {
    member.start_with(binary(), |command| confine(group, command));
    for key in (0..KEYS).step_by(7) {
        let found = member.call("kv/range", json!({"key": BASE64.encode(key.to_string())})).await;
        assert!(found["kvs"][0]["value"] == encoded_value(key), "key {key}");
    }
    member.stop(Signal::KILL).await;
}

fn output(group: &Cgroup, dir: &Path, line: &str) -> Output {
    let mut command = Command::new(binary());
    clear_env(&mut command);
    confine(group, &mut command);
    command.args(line.split(' ')).current_dir(dir).output().unwrap()
}

/// Runs the command in the cgroup with the default sizes, and without a temporary directory.
fn confine(group: &Cgroup, command: &mut Command) {
    group.confine(command);
    for name in ["QUICRAFT_SEGMENT", "QUICRAFT_SNAPSHOT_AFTER"] {
        command.env_remove(name);
    }
    command.env("TMPDIR", "/nowhere");
}
