//! Clusters that read their values from files.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, ScanRequest, prefix};

test_native_and_etcd! {
    a_store_above_its_memory_is_transferred_and_repaired_on_all_nodes,
    a_sole_node_rewrites_deleted_files_and_loses_only_the_values_of_truncated_ones,
    a_follower_fetches_a_snapshot_if_an_entry_needs_a_value_that_its_peers_have_compacted,
    nodes_without_main_files_supply_the_values_that_the_last_snapshot_lacks,
    a_node_supplies_values_from_the_data_that_it_moved_aside,
    a_rejoined_node_supplies_values_from_files_that_differ_from_those_of_its_peers,
}

const KEYS: usize = 200;

/// The values take 3 times `store_max`. etcd's quota also counts values in files, so it is not set.
fn settings(mode: Bootstrap) -> String {
    let limit = if mode == Bootstrap::EtcdFlags { "" } else { "store_max = '4MiB'" };
    format!(
        "value_cache = '256KiB'\nvalue_max = '256KiB'\nsegment = '1MiB'\n\
         snapshot_after = '512KiB'\nsnapshot_copies = 1\n{limit}"
    )
}

fn key(number: usize) -> String {
    format!("k/{number:03}")
}

fn value(number: usize) -> Vec<u8> {
    seeded(number, 60_000)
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
    let files = fs::read_dir(cluster.node_path(i, "snapshots")).unwrap();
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

/// Writes all keys while one node is down, so that it receives a snapshot. Also returns that node,
/// and the revision of the first key.
async fn transferred(mode: Bootstrap) -> (Cluster, usize, u64) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(&settings(mode)).start().await;
    let client = cluster.client().await;
    let down = (cluster.leader().await + 1) % 3;
    cluster.kill9(down);
    let first = client.put(key(0), value(0)).await.unwrap();
    for number in 1..KEYS {
        client.put(key(number), value(number)).await.unwrap();
    }
    cluster.spawn(down);
    cluster.converge().await;
    (cluster, down, first)
}

async fn nodes_without_main_files_supply_the_values_that_the_last_snapshot_lacks(mode: Bootstrap) {
    // The receiver of a snapshot has the same value files as its sender.
    let (mut cluster, receiver, _) = transferred(mode).await;
    (0..3).for_each(|i| cluster.kill9(i));
    corrupt(&cluster, receiver, 0, 60_000);
    for i in (0..3).filter(|i| *i != receiver) {
        let files = fs::read_dir(cluster.node_path(i, "snapshots")).unwrap().flatten();
        let main_files = files.filter(|it| it.file_name().to_string_lossy().contains(".snap"));
        main_files.for_each(|it| fs::remove_file(it.path()).unwrap());
    }
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    let client = cluster.client().await;
    for i in 0..3 {
        until_readable(&client, i).await;
    }
}

async fn a_node_supplies_values_from_the_data_that_it_moved_aside(mode: Bootstrap) {
    let (mut cluster, ..) = transferred(mode).await;
    (0..3).for_each(|i| cluster.kill9(i));
    let former = cluster.node_path(1, "lost-1/snapshots");
    fs::create_dir_all(&former).unwrap();
    for (path, _) in locate(&cluster, 0, 0) {
        fs::copy(&path, former.join(path.file_name().unwrap())).unwrap();
    }
    (0..3).for_each(|i| corrupt(&cluster, i, 0, 60_000));
    (0..3).for_each(|i| cluster.spawn(i));
    let client = cluster.client().await;
    for i in 0..3 {
        until_readable(&client, i).await;
    }
}

async fn a_rejoined_node_supplies_values_from_files_that_differ_from_those_of_its_peers(
    mode: Bootstrap,
) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(&settings(mode)).start().await;
    let client = cluster.client().await;
    // A snapshot ends the current file, so n3 divides the values differently.
    cluster.kill9(2);
    cluster.spawn_with_settings(2, "snapshot_after = '64KiB'");
    let mut indexes = Vec::new();
    for number in 0..KEYS {
        indexes.push(cluster.converge().await.applied_index);
        // Count writes, because the number of clock entries between them depends on the time.
        let least = number.checked_sub(40).map_or(0, |earlier| indexes[earlier]);
        client.put(key(number), value(number)).await.unwrap();
        until("snapshots that keep up with the writes", async || {
            let all = cluster.statuses().await;
            all.iter().all(|it| it.snapshot_index >= least).then_some(())
        })
        .await;
    }
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    (0..2).for_each(|i| corrupt(&cluster, i, 0, 60_000));
    cluster.destroy_wal(2);
    (0..3).for_each(|i| cluster.spawn(i));
    until("the rejoin", async || cluster.log(2).contains("as new member 4").then_some(())).await;
    for i in [0, 1, 3] {
        let last = async || client.get_local(key(KEYS - 1), Some(i as u64 + 1)).await.ok()?;
        until("the last key", last).await;
        until_readable(&client, i).await;
    }
}

async fn a_store_above_its_memory_is_transferred_and_repaired_on_all_nodes(mode: Bootstrap) {
    let (mut cluster, _, first) = transferred(mode).await;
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

async fn a_sole_node_rewrites_deleted_files_and_loses_only_the_values_of_truncated_ones(
    mode: Bootstrap,
) {
    let mut cluster = Cluster::builder().mode(mode).settings(&settings(mode)).start().await;
    let client = cluster.client().await;
    for number in 0..KEYS {
        client.put(key(number), value(number)).await.unwrap();
    }
    let (path, _) = locate(&cluster, 0, 0).remove(0);
    fs::remove_file(&path).unwrap();
    until("the rewritten file", async || path.exists().then_some(())).await;
    fs::remove_file(&path).unwrap();
    assert_eq!(cluster.term(0).await, mode.exit_status(0));
    assert!(path.exists());
    cluster.spawn(0);
    cluster.leader().await;
    until_readable(&cluster.client().await, 0).await;

    fs::write(&path, "").unwrap();
    cluster.until_status(&[], |it| it.stdout.contains("n1 cannot read")).await;
    let (client, lost) = (cluster.client().await, || quicraft::client::key(key(0)));
    for query in [client.txn().then(lost().get()), client.txn().when(lost().has_value(value(0)))] {
        let error = query.commit().await.unwrap_err().to_string();
        assert!(error.contains("a value cannot be read"), "{error}");
    }
    cluster.kill9(0);
    cluster.spawn(0);
    cluster.leader().await;
    let last = cluster.client().await.get(key(KEYS - 1)).await.unwrap();
    assert!(last.unwrap().bytes == value(KEYS - 1));

    let refused = cluster.cli(&["snapshot", "save", "rest.snap"]);
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && error.contains("k/000 at revision"), "{error}");
    let saved = cluster.cli(&["snapshot", "save", "rest.snap", "--skip-unreadable"]);
    let notes = String::from_utf8(saved.stderr).unwrap();
    assert!(saved.status.success() && notes.contains("the value of k/000 is corrupt"), "{notes}");
    let summary = cluster.cli(&["snapshot", "inspect", "rest.snap", "-o", "json"]).stdout;
    let summary: serde_json::Value = serde_json::from_slice(&summary).unwrap();
    assert_eq!(summary["keys"], KEYS - notes.matches("the value of k/").count());
}

async fn a_follower_fetches_a_snapshot_if_an_entry_needs_a_value_that_its_peers_have_compacted(
    mode: Bootstrap,
) {
    // With the default `snapshot_after`, the leader retains the WAL for the stopped follower.
    let mut cluster =
        Cluster::builder().mode(mode).size(3).settings("value_cache = \"256KiB\"\n").start().await;
    let client = cluster.client().await;
    for number in 0..8 {
        client.put(key(number), value(number)).await.unwrap();
    }
    let written_at = cluster.converge().await.applied_index;
    take_snapshot(&mut cluster, 2, written_at).await;
    cluster.kill9(2);
    corrupt(&cluster, 2, 0, 60_000);
    let lost = || quicraft::client::key(key(0));
    client.txn().when(lost().has_value(value(0))).then(lost().put("new")).commit().await.unwrap();
    client.compact(client.put("last", "").await.unwrap()).await.unwrap();
    let compacted_at = cluster.statuses().await.iter().map(|it| it.commit_index).max().unwrap();
    // A restart discards the compacted revisions that are still in memory.
    for i in 0..2 {
        take_snapshot(&mut cluster, i, compacted_at).await;
    }
    (0..2).for_each(|i| cluster.kill9(i));
    (0..3).for_each(|i| cluster.spawn(i));
    let client = cluster.client().await;
    let read = async || client.get_local(key(0), Some(3)).await.ok();
    assert_eq!(until("the follower catches up", read).await.unwrap().bytes, &b"new"[..]);
    assert!(cluster.log(2).contains("because no node has a lost value"));
}

/// Only the leader takes a snapshot on request.
async fn take_snapshot(cluster: &mut Cluster, i: usize, index: u64) {
    until("a snapshot", async || {
        cluster.cli(&["transfer", &format!("n{}", i + 1)]);
        cluster.cli(&["snapshot", "save", "-", "--endpoints", &cluster.endpoint(i)]);
        let mut statuses = cluster.statuses().await.into_iter();
        statuses.find(|it| it.node_id == i as u64 + 1 && it.snapshot_index >= index)
    })
    .await;
}
