//! Clusters that read their values from files.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use quicraft::client::{Client, ScanRequest, prefix};

use crate::harness::{Cluster, until};

/// The values take 3 times `store_max`.
const SETTINGS: &str = "value_cache = \"256KiB\"\nstore_max = \"4MiB\"\nvalue_max = \"256KiB\"\n\
                        segment = \"1MiB\"\nsnapshot_after = \"512KiB\"\n";
const KEYS: usize = 200;

fn key(number: usize) -> String {
    format!("k/{number:03}")
}

fn value(number: usize) -> Vec<u8> {
    let mut value = vec![0; 60_000];
    blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut value);
    value
}

/// Reads every key on one node. A read may fail, but must not return a wrong value.
async fn until_readable(client: &Client, i: usize) {
    for number in 0..KEYS {
        let read = async || client.get_local(key(number), Some(i as u64 + 1)).await.ok();
        assert!(until("a repair", read).await.unwrap().bytes == value(number));
    }
}

/// The files that have a value, each with its offset.
fn locate(cluster: &Cluster, i: usize, number: usize) -> Vec<(PathBuf, usize)> {
    let value = value(number);
    let files = fs::read_dir(cluster.path(&format!("data/n{}/snapshots", i + 1))).unwrap();
    let find = |path: PathBuf| {
        let position = fs::read(&path).ok()?.chunks(value.len()).position(|it| it == value)?;
        Some((path, position * value.len()))
    };
    files.filter_map(|file| find(file.unwrap().path())).collect()
}

/// Overwrites the start of a value in every file that has it.
fn corrupt(cluster: &Cluster, i: usize, number: usize, bytes: usize) {
    let (value, found) = (value(number), locate(cluster, i, number));
    assert!(!found.is_empty());
    let inverted: Vec<u8> = value[..bytes].iter().map(|byte| !byte).collect();
    for (path, offset) in found {
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&inverted, offset as u64).unwrap();
    }
}

#[tokio::test]
async fn a_store_above_its_memory_is_transferred_and_repaired_on_all_nodes() {
    let mut cluster = Cluster::start_with(3, &format!("{SETTINGS}snapshot_copies = 1\n")).await;
    let client = cluster.client().await;
    let is_raised = async || client.local_status().await.ok().filter(|it| it.level.0 >= 11);
    until("the feature level", is_raised).await;
    let down = (cluster.leader().await + 1) % 3;
    cluster.kill9(down);
    let first = client.put(key(0), value(0)).await.unwrap();
    for number in 1..KEYS {
        client.put(key(number), value(number)).await.unwrap();
    }
    cluster.spawn(down);
    cluster.converge().await;
    for i in 0..3 {
        cluster.kill9(i);
        corrupt(&cluster, i, 10 * i, 1);
        corrupt(&cluster, i, 50 + 10 * i, 60_000);
    }
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    let client = cluster.client().await;
    for i in 0..3 {
        until_readable(&client, i).await;
    }
    let mut scan = client.scan(ScanRequest::default()).await.unwrap();
    let mut watch = client.watch(prefix("k/")).since(first - 1).start().await.unwrap();
    for number in 0..KEYS {
        assert!(scan.next().await.unwrap().unwrap().value == value(number));
        assert!(watch.next().await.unwrap().now.unwrap().value == value(number));
    }
    let save =
        async || cluster.cli(&["snapshot", "save", "all.snap"]).status.success().then_some(());
    until("an intact snapshot", save).await;
}

#[tokio::test]
async fn a_sole_node_rewrites_deleted_files_and_reports_truncated_ones() {
    let mut cluster = Cluster::start_with(1, &format!("{SETTINGS}snapshot_copies = 1\n")).await;
    let client = cluster.client().await;
    let is_raised = async || client.local_status().await.ok().filter(|it| it.level.0 >= 11);
    until("the feature level", is_raised).await;
    for number in 0..KEYS {
        client.put(key(number), value(number)).await.unwrap();
    }
    let (path, _) = locate(&cluster, 0, 0).remove(0);
    fs::remove_file(&path).unwrap();
    until("the rewritten file", async || path.exists().then_some(())).await;
    fs::remove_file(&path).unwrap();
    assert!(cluster.term(0).await.success());
    assert!(path.exists());
    cluster.spawn(0);
    cluster.leader().await;
    until_readable(&cluster.client().await, 0).await;

    fs::write(&path, "").unwrap();
    let status = || String::from_utf8(cluster.cli(&["status"]).stdout).unwrap();
    until("the finding", async || status().contains("n1 cannot read").then_some(())).await;
    let (client, lost) = (cluster.client().await, || quicraft::client::key(key(0)));
    for query in [client.txn().then(lost().get()), client.txn().when(lost().has_value(value(0)))] {
        let error = query.commit().await.unwrap_err().to_string();
        assert!(error.contains("a value cannot be read"), "{error}");
    }
    cluster.kill9(0);
    cluster.spawn(0);
    assert!(!cluster.exit(0).await.success());
    let log = cluster.log(0);
    let (_, error) = log.rsplit_once("one of its shared files is lost").unwrap();
    assert!(error.contains(path.file_name().unwrap().to_str().unwrap()), "{error}");
}
