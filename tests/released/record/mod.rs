//! Writes the interfaces and the data samples of a release. Each submodule has a test module of the
//! same name.

mod compressed;
mod drop_in;
mod level_12;
mod restored;
mod second_copies;
mod standby;

use std::fs;
use std::path::Path;

use harness::etcd_binary;
use harness::files::files;
use serde_json::{Value as Json, json};

use crate::data::{Expected, login, populated_node, replay, rows};
use crate::layout::{ETCD_SNAPSHOT, PROTOCOL};
use crate::members::save_etcd_snapshot;
use crate::node::{Node, copy};
use crate::surface;

/// A group of stored files that is recorded as a whole.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum Sample {
    /// A node with every kind of data, its certificates, its backups and its audit log
    Node,
    /// A node with dictionaries and evicted values, and backups with a pack
    Compressed,
    /// A node with dropped dictionaries and a large transaction, and its backups
    #[value(name = "level-12")]
    Level12,
    /// Nodes with each kind of second copy of a snapshot file
    SecondCopies,
    /// Restored nodes and their backups
    Restored,
    /// The data directories of `quicraft etcd`; needs `ETCD`
    DropIn,
    /// The directories of standbys; needs `ETCD`
    Standby,
}

/// Replaces the record of interfaces in the directory `record` with the current ones.
pub(crate) async fn interfaces(record: &Path) {
    let surface = surface::lines(&populated_node().await);
    let surface: String = surface.iter().map(|line| format!("{line}\n")).collect();
    fs::write(record.join("surface.txt"), surface).unwrap();
    fs::write(record.join("removed.txt"), "").unwrap();
    fs::copy(PROTOCOL, record.join("protocol.txt")).unwrap();

    replace_files(&record.join("manual"), "docs", "md", "");
    // The examples are exempt from future lints and formatting.
    let attributes = "#![allow(warnings)]\n#![cfg_attr(rustfmt, rustfmt_skip)]\n";
    replace_files(&record.join("src/bin"), "examples", "rs", attributes);
}

/// Fills `dir` with the files directly in `source` that have this extension, each after `prefix`.
fn replace_files(dir: &Path, source: &str, extension: &str, prefix: &str) {
    fs::remove_dir_all(dir).unwrap();
    fs::create_dir(dir).unwrap();
    let source = Path::new(source);
    for path in files(source, extension).iter().filter(|path| path.parent() == Some(source)) {
        let text = fs::read_to_string(path).unwrap();
        fs::write(dir.join(path.file_name().unwrap()), format!("{prefix}{text}")).unwrap();
    }
}

/// Writes a data sample to the directory `release`.
pub(crate) async fn sample(release: &Path, sample: Sample) {
    match sample {
        Sample::Node => freeze_node(release).await,
        Sample::Compressed => compressed::freeze(release).await,
        Sample::Level12 => level_12::freeze(release).await,
        Sample::SecondCopies => second_copies::freeze(release).await,
        Sample::Restored => restored::freeze(release).await,
        Sample::DropIn => drop_in::freeze(release, Path::new(&etcd_binary())).await,
        Sample::Standby => standby::freeze(release, Path::new(&etcd_binary())).await,
    }
}

/// Records a node with every kind of data, and its backups.
async fn freeze_node(release: &Path) {
    let mut node = populated_node().await;
    // The first use of the queries causes background writes, which must precede the recording.
    let etcd = etcd_responses(&node);
    cli_responses(&node, CLI_QUERIES);
    node.cluster.until_archived().await;
    write_lines(&release.join("audit.jsonl"), &node.cluster.audit(&[]).await);
    let mut expected = kill_and_save(&mut node, CLI_QUERIES, release);
    let store = replay(&node.data()).store;
    assert!(store.shards() > 1, "the snapshot has only one shard");
    // No command reports the number of tokens.
    expected[0]["tokens"] = store.metadata().enrollment.join_tokens.len().into();
    write_lines(&release.join("expected.jsonl"), &[expected, etcd].concat());

    node.start().await;
    save_backup(&node, release);
    discard(&node, "bulk/").await;
    let sample = release.join(ETCD_SNAPSHOT);
    let expected = [cli_responses(&node, &[EXPORT]), etcd_responses(&node)].concat();
    write_lines(&sample.join("expected.jsonl"), &expected);
    save_etcd_snapshot(node.etcd, &login(&node), &sample.join("snapshot.db"));
}

/// Kills a node, and saves its files, its state hash and the output of `commands` as a sample.
/// Returns the lines of the sample's `expected.jsonl`.
fn kill_and_save(node: &mut Node, commands: &[&str], sample: &Path) -> Vec<Json> {
    let mut expected = cli_responses(node, commands);
    let status: Json = serde_json::from_str(&node.run("status")).unwrap();
    node.cluster.kill9(0);
    let status = &status["nodes"][0];
    let state = json!({"index": status["applied_index"], "state_hash": status["state_hash"]});
    expected.insert(0, state);
    write_lines(&sample.join("expected.jsonl"), &expected);
    // `node --new` has already issued certificates for ten years.
    if !node.cluster.path("node.toml").exists() {
        for name in ["n1", "client"] {
            node.run_plain(&format!("cert renew {name} --days 3650"));
        }
    }
    copy(&node.data(), &sample.join("data"));
    for name in ["certs", "node.toml", "backups"] {
        if node.cluster.path(name).exists() {
            copy(&node.cluster.path(name), &sample.join(name));
        }
    }
    Expected::read(&sample.join("expected.jsonl")).check_state(&node.data());
    expected
}

fn save_backup(node: &Node, sample: &Path) {
    node.run("snapshot save backup.snap --overwrite");
    copy(&node.cluster.path("backup.snap"), &sample.join("backup.snap"));
}

/// Deletes the keys with a prefix, and compacts the whole history.
async fn discard(node: &Node, prefix: &str) {
    node.run(&format!("del --prefix {prefix} --yes"));
    let client = node.cluster.client().await;
    client.compact(client.put("discarded", prefix).await.unwrap()).await.unwrap();
}

fn cli_responses(node: &Node, commands: &[&str]) -> Vec<Json> {
    commands.iter().map(|run| json!({"run": run, "gives": rows(&node.run(run))})).collect()
}

fn etcd_responses(node: &Node) -> Vec<Json> {
    let token = login(node);
    let posts = ETCD_QUERIES.iter().map(|(path, body)| {
        let body: Json = serde_json::from_str(body).unwrap();
        json!({"post": path, "body": body, "gives": node.post(path, &body, &token)})
    });
    posts.collect()
}

fn write_lines(path: &Path, lines: &[Json]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, lines.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
}

const EXPORT: &str = "export - --leased";
/// CLI commands whose output depends only on the stored data.
const CLI_QUERIES: &[&str] = &[
    EXPORT,
    "scan --count",
    "scan --rev 4",
    "scan --rev 9",
    "scan --rev 18",
    "get one/ann --rev 3",
    "scan --prefix two/ --rev 2425",
    "history --prefix one/",
    "history --prefix two/",
];
/// The paths and bodies of requests to the etcd JSON gateway.
const ETCD_QUERIES: &[(&str, &str)] = &[
    ("/v3/auth/user/list", "{}"),
    ("/v3/auth/user/get", r#"{"name": "ann"}"#),
    ("/v3/auth/role/get", r#"{"role": "reader"}"#),
    ("/v3/kv/range", r#"{"key": "b25lLw==", "range_end": "b25lMA=="}"#),
];
