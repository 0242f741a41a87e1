//! On-disk corruption in real nodes. A node repairs its WAL from its peers or rejoins as a new
//! member. In a single-node cluster, it refuses to start and suggests a recovery command.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use harness::joiner::Joiner;
use harness::values::incompressible;
use harness::{
    Bootstrap, Cluster, test_each_bootstrap, test_each_mode, test_native_and_etcd, until,
};
use quicraft::client::{Client, Error, RoleName, prefix};
use tokio::task::JoinSet;

use crate::membership::members::wait_for;

test_native_and_etcd! {
    three_nodes_without_memory_mapped_wals_repair_each_other,
    offline_tools_dump_verify_and_salvage_a_wal,
    a_watch_reports_the_keys_that_a_salvage_has_reverted,
    truncating_a_mapped_segment_stops_the_node_with_an_error,
}

// Modes: native only, because the etcd port serves no status during a repair.
test_each_bootstrap! {
    a_repairing_node_reports_its_state_and_serves_no_reads,
}

test_each_mode! {
    three_nodes_with_different_corrupt_entries_repair_each_other,
    a_node_whose_data_is_all_corrupt_rejoins_as_a_new_member,
    a_node_with_a_truncated_wal_waits_for_the_only_complete_copy,
    a_node_recovers_from_files_corrupted_while_it_runs,
    a_single_corrupt_node_refuses_to_start_and_reports_file_offset_and_command,
    a_shard_that_is_corrupt_in_all_snapshots_is_fetched_from_a_peer,
    a_corrupt_shard_is_fetched_from_a_member_that_joined_after_the_snapshot,
    two_nodes_fetch_a_snapshot_if_the_history_of_their_corrupt_shards_was_compacted,
    two_nodes_without_any_snapshot_fetch_one_that_the_third_has_rewritten,
}

const KEYS: usize = 300;

/// Writes keys with known values.
async fn fill(client: &Client, round: usize) {
    for key in 0..KEYS {
        client.put(format!("k{key:03}"), value(round, key)).await.unwrap();
    }
}

/// Like [`fill`], but the writes share their fsyncs, so a slow disk does not exhaust a timeout.
async fn fill_concurrently(client: &Client, round: usize) {
    let puts = (0..KEYS).map(|key| {
        let client = client.clone();
        async move { client.put(format!("k{key:03}"), value(round, key)).await.unwrap() }
    });
    puts.collect::<JoinSet<_>>().join_all().await;
}

fn value(round: usize, key: usize) -> String {
    format!("{round}/{key}/").repeat(20)
}

async fn check(client: &Client, round: usize) {
    for key in 0..KEYS {
        let found = client.get(format!("k{key:03}")).await.unwrap().unwrap();
        assert_eq!(String::from_utf8_lossy(&found.bytes), value(round, key), "k{key:03}");
    }
}

/// Lists the WAL segments or snapshot files in a subdirectory of node `i`'s data directory.
fn files(cluster: &Cluster, i: usize, subdir: &str) -> Vec<PathBuf> {
    let dir = cluster.node_path(i, subdir);
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|it| it == "wal" || it == "snap"))
        .collect();
    files.sort();
    files
}

/// Overwrites a byte range of a file with garbage.
fn corrupt(path: &PathBuf, offset: u64, bytes: usize) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&vec![0xA5; bytes], offset).unwrap();
    file.sync_all().unwrap();
}

/// Corrupts every third group of ten WAL entries, choosing different groups on each node.
fn corrupt_third(cluster: &Cluster, i: usize) {
    let dump = cluster.cli(&["log", "dump", &format!("data/n{}", i + 1), "-o", "json"]);
    let mut path = PathBuf::new();
    for line in String::from_utf8(dump.stdout).unwrap().lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(segment) = line["segment"].as_str() {
            path = cluster.path(segment);
        }
        let key = line["entry"]["key"].as_str().and_then(|key| key.strip_prefix('k'));
        let key = key.and_then(|key| key.parse::<usize>().ok());
        // Spare the last entries: if they were corrupt, the extent of the loss would be unknown.
        if key.is_some_and(|key| key / 10 % 3 == i && key + 20 < KEYS) {
            corrupt(&path, line["offset"].as_u64().unwrap(), 100);
        }
    }
}

async fn repair_disjoint_corruption(mode: Bootstrap, extra: &str) {
    let extra = format!("segment = \"64KiB\"\n{extra}");
    let mut cluster = Cluster::builder().size(3).mode(mode).settings(&extra).start().await;
    let client = cluster.client().await;
    fill(&client, 1).await;
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    (0..3).for_each(|i| corrupt_third(&cluster, i));
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    check(&client, 1).await;
    fill(&client, 2).await;
    check(&client, 2).await;
    cluster.converge().await;
    for i in 0..3 {
        assert!(cluster.log(i).contains("the WAL was repaired; restarting"), "{}", cluster.log(i));
    }
}

async fn three_nodes_with_different_corrupt_entries_repair_each_other(mode: Bootstrap) {
    repair_disjoint_corruption(mode, "").await;
}

async fn three_nodes_without_memory_mapped_wals_repair_each_other(mode: Bootstrap) {
    repair_disjoint_corruption(mode, "log_io = \"write\"\n").await;
}

async fn a_node_whose_data_is_all_corrupt_rejoins_as_a_new_member(mode: Bootstrap) {
    let extra = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"\n";
    let mut cluster = Cluster::builder().size(3).mode(mode).settings(extra).start().await;
    let client = cluster.client().await;
    fill(&client, 1).await;
    cluster.kill9(2);
    let all = files(&cluster, 2, "wal").into_iter().chain(files(&cluster, 2, "snapshots"));
    for path in all.chain([cluster.node_path(2, "wal/wal.mark")]) {
        let bytes = fs::metadata(&path).unwrap().len() as usize;
        corrupt(&path, 0, bytes);
    }
    cluster.spawn(2);
    fill(&client, 2).await;
    until("n3 has rejoined as a new member", async || {
        let statuses = cluster.statuses().await;
        let n3 = statuses.iter().find(|status| status.name == "n3")?;
        let leader = statuses.iter().find(|status| status.role == RoleName::Leader)?;
        (n3.node_id == 4 && n3.applied_index >= leader.applied_index).then_some(())
    })
    .await;
    until("the log line", async || cluster.log(2).contains("as new member 4").then_some(())).await;
    assert!(cluster.node_path(2, "lost-1/wal").is_dir());
    check(&client, 2).await;
    until("the new n3 has replaced the old voter", async || {
        let list = cluster.cli(&["member", "list", "-o", "json"]);
        let json: serde_json::Value = serde_json::from_slice(&list.stdout).ok()?;
        let members = json["members"].as_array()?;
        let is_voter = members.iter().any(|it| it["id"] == 4 && it["kind"] == "voter");
        (members.len() == 3 && is_voter).then_some(())
    })
    .await;
    // The new member counts towards the quorum.
    cluster.kill9(0);
    fill(&client, 3).await;
    check(&client, 3).await;
}

async fn a_node_with_a_truncated_wal_waits_for_the_only_complete_copy(mode: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
    let client = cluster.client().await;
    fill_concurrently(&client, 1).await;
    cluster.converge().await;
    cluster.kill9(2);
    fill_concurrently(&client, 2).await;
    cluster.kill9(1);
    cluster.kill9(0);
    let active = files(&cluster, 1, "wal").pop().unwrap();
    let end = fs::read(&active).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
    fs::File::options().write(true).open(active).unwrap().set_len(end as u64 - 8192).unwrap();
    let report = cluster.cli(&["log", "verify", "data/n2"]);
    assert_eq!(report.status.code(), Some(1), "{report:?}");

    cluster.spawn(2);
    cluster.spawn(1);
    until("n2 reports the corruption", async || cluster.log(1).contains("corrupt").then_some(()))
        .await;
    cluster.spawn(0);
    until("n2 has rejoined", async || cluster.log(1).contains("as new member 4").then_some(()))
        .await;
    check(&client, 2).await;
}

async fn a_node_recovers_from_files_corrupted_while_it_runs(mode: Bootstrap) {
    let extra = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"\n";
    let mut cluster = Cluster::builder().size(3).mode(mode).settings(extra).start().await;
    let client = cluster.client().await;
    fill(&client, 1).await;
    let leader = cluster.leader().await;
    let all = files(&cluster, leader, "wal").into_iter();
    for path in all.chain(files(&cluster, leader, "snapshots")) {
        // The file may have been purged since it was listed.
        if let Ok(meta) = fs::metadata(&path) {
            corrupt(&path, 0, meta.len() as usize);
        }
    }
    fill(&client, 2).await;
    // The node's later writes are intact. The older corruption is detected at the next start.
    let name = format!("n{}", leader + 1);
    if cluster.is_running(leader) {
        cluster.kill9(leader);
    }
    cluster.spawn(leader);
    fill(&client, 3).await;
    until("the restarted node has caught up", async || {
        let statuses = cluster.statuses().await;
        let last = statuses.iter().map(|status| status.applied_index).max()?;
        let restarted = statuses.iter().find(|status| status.name == name)?;
        (statuses.len() == 3 && restarted.applied_index == last).then_some(())
    })
    .await;
    check(&client, 3).await;
}

async fn a_repairing_node_reports_its_state_and_serves_no_reads(mode: Bootstrap) {
    let mut cluster =
        Cluster::builder().size(3).mode(mode).settings("segment = \"64KiB\"\n").start().await;
    let client = cluster.client().await;
    fill(&client, 1).await;
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    let first = &files(&cluster, 1, "wal")[1];
    corrupt(first, 8192, 9000);
    cluster.spawn(1);
    until("n2 is repairing", async || {
        let statuses = cluster.statuses().await;
        statuses.iter().any(|status| status.role == RoleName::Repairing).then_some(())
    })
    .await;
    let get = cluster.cli(&["get", "k001", "--local", "--timeout", "1s"]);
    assert_eq!(get.status.code(), Some(3), "{get:?}");
    cluster.until_status(&["--timeout", "1s"], |it| it.stdout.contains("repairing")).await;
    // The other two nodes form a quorum, and n2 then repairs itself automatically.
    cluster.spawn(0);
    cluster.spawn(2);
    check(&client, 1).await;
    cluster.converge().await;
}

async fn a_single_corrupt_node_refuses_to_start_and_reports_file_offset_and_command(
    mode: Bootstrap,
) {
    let mut cluster = Cluster::builder().mode(mode).settings("segment = \"64KiB\"\n").start().await;
    let client = cluster.client().await;
    fill(&client, 1).await;
    cluster.kill9(0);
    let first = files(&cluster, 0, "wal").remove(1);
    let before = fs::read(&first).unwrap();
    // The offsets vary, because the node also writes entries of its own.
    let dump = cluster.cli(&["log", "dump", "data/n1", "-o", "json"]);
    let dump = String::from_utf8(dump.stdout).unwrap();
    let line = dump.lines().find(|line| line.contains("\"k020\"")).unwrap();
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    let offset = line["offset"].as_u64().unwrap();
    corrupt(&first, offset, 100);
    let location = format!("offset {offset}:");
    let corrupted = fs::read(&first).unwrap();
    for _ in 0..2 {
        cluster.spawn(0);
        let status = cluster.exit(0).await;
        let message = cluster.log(0);
        assert_eq!(status.code(), Some(1), "{message}");
        let last = message.lines().last().unwrap();
        for word in ["0000000000000002.wal", location.as_str(), "quicraft log salvage"] {
            assert!(last.contains(word), "{word}: {last}");
        }
        assert_eq!(fs::read(&first).unwrap(), corrupted, "the segment was modified");
    }
    fs::write(&first, before).unwrap();
    cluster.spawn(0);
    check(&client, 1).await;
}

async fn offline_tools_dump_verify_and_salvage_a_wal(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).settings("segment = \"64KiB\"\n").start().await;
    let client = cluster.client().await;
    fill(&client, 1).await;
    let seen = client.put("last", "1").await.unwrap();
    let busy = cluster.cli(&["log", "verify", "data/n1"]);
    assert_eq!(busy.status.code(), Some(4), "{busy:?}");
    cluster.term(0).await;

    let intact = cluster.cli(&["log", "verify", "data/n1"]);
    assert_eq!(intact.status.code(), Some(0), "{intact:?}");
    let dump = cluster.cli(&["log", "dump", "data/n1", "--bodies"]);
    let dump = String::from_utf8(dump.stdout).unwrap();
    for key in 0..KEYS {
        assert!(dump.contains(&format!("put k{key:03} {}", value(1, key))), "k{key:03}");
    }
    let json = cluster.cli(&["log", "dump", "data/n1", "-o", "json"]);
    let json = String::from_utf8(json.stdout).unwrap();
    let lines: Vec<serde_json::Value> =
        json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let offset_of = |key: &str| {
        let line = lines.iter().find(|line| line["entry"]["key"] == key).unwrap();
        line["offset"].as_u64().unwrap()
    };

    let path = files(&cluster, 0, "wal").remove(1);
    corrupt(&path, offset_of("k050"), 200);
    let before = fs::read(&path).unwrap();
    let report = cluster.cli(&["log", "verify", "data/n1", "-o", "json"]);
    assert_eq!(report.status.code(), Some(1), "{report:?}");
    let verdict: serde_json::Value = serde_json::from_slice(&report.stdout).unwrap();
    assert_eq!(verdict["damages"][0]["offset"], offset_of("k050"), "{verdict}");
    assert_eq!((&verdict["whole"], &verdict["unnamed_loss"]), (&false.into(), &false.into()));
    let unconfirmed = cluster.cli(&["log", "salvage", "data/n1"]);
    assert_eq!(unconfirmed.status.code(), Some(4), "{unconfirmed:?}");
    assert_eq!(fs::read(&path).unwrap(), before, "the segment was modified");
    let done = cluster.cli(&["log", "salvage", "data/n1", "--yes"]);
    assert_eq!(done.status.code(), Some(0), "{done:?}");
    assert!(path.with_extension("damaged").exists());

    cluster.spawn(0);
    for key in 0..KEYS {
        let found = client.get(format!("k{key:03}")).await.unwrap();
        assert_eq!(found.is_some(), key < 50, "k{key:03}");
    }
    assert!(client.put("after", "1").await.unwrap() > seen, "a revision was reused");
    let resumed = async { client.watch(prefix("a")).since(seen).start().await?.next().await }.await;
    assert!(matches!(resumed, Err(Error::Compacted { .. })), "{resumed:?}");
    let none = cluster.cli(&["log", "verify", "nowhere"]);
    assert_eq!(none.status.code(), Some(2), "{none:?}");
}

async fn a_watch_reports_the_keys_that_a_salvage_has_reverted(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("w/changed", "old").await.unwrap();
    client.put("w/deleted", "old").await.unwrap();
    let mut watch = client.watch(prefix("w/")).fill_gaps().start().await.unwrap();
    client.put("w/added", "new").await.unwrap();
    client.put("w/changed", "new").await.unwrap();
    client.delete("w/deleted").await.unwrap();
    for _ in 0..3 {
        watch.next().await.unwrap();
    }
    cluster.term(0).await;
    let dump = cluster.cli(&["log", "dump", "data/n1", "-o", "json"]);
    let dump = String::from_utf8(dump.stdout).unwrap();
    let line = dump.lines().find(|line| line.contains("w/added")).unwrap();
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    corrupt(&files(&cluster, 0, "wal").remove(1), line["offset"].as_u64().unwrap(), 100);
    let done = cluster.cli(&["log", "salvage", "data/n1", "--yes"]);
    assert_eq!(done.status.code(), Some(0), "{done:?}");

    cluster.spawn(0);
    assert!(matches!(watch.next().await, Err(Error::Compacted { .. })));
    let changes = watch.next_revision().await.unwrap();
    let found = changes.into_iter().map(|it| (it.key, it.now.map(|row| row.value)));
    let expected = [("w/changed", Some("old")), ("w/deleted", Some("old")), ("w/added", None)];
    let expected = expected.map(|(key, value)| (key.into(), value.map(Into::into)));
    assert_eq!(Vec::from_iter(found), expected);
}

async fn truncating_a_mapped_segment_stops_the_node_with_an_error(mode: Bootstrap) {
    check_truncation_after_a_put(mode, 1).await;
    // This value fills the zeroed blocks, so the next append is preceded by zeros.
    check_truncation_after_a_put(mode, 300_000).await;
}

async fn check_truncation_after_a_put(mode: Bootstrap, value_bytes: usize) {
    let mut cluster = Cluster::builder()
        .mode(mode)
        .settings("log_io = \"map\"\nlog_format = \"json\"\n")
        .start()
        .await;
    let client = cluster.client().await;
    client.put("k", incompressible(value_bytes)).await.unwrap();
    let active = files(&cluster, 0, "wal").pop().unwrap();
    fs::File::options().write(true).open(active).unwrap().set_len(4096).unwrap();
    let writer = tokio::spawn(async move { client.put("k", incompressible(9000)).await });
    let status = cluster.exit(0).await;
    writer.abort();
    assert_eq!(status.code(), Some(75), "{}", cluster.log(0));
    let log = cluster.log(0);
    let last: serde_json::Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
    assert_eq!(
        last["level"],
        if mode == Bootstrap::EtcdFlags { "error" } else { "ERROR" },
        "{log}"
    );
    assert!(last["message"].as_str().unwrap().contains("SIGBUS"), "{log}");
}

/// Starts three nodes with snapshots and a compacted Raft log, then kills the third node and
/// corrupts all snapshot files that hold its keys and values.
async fn with_corrupt_keys(mode: Bootstrap, extra: &str) -> (Cluster, Client) {
    let (mut cluster, client) = with_purged_wal(mode, 3, extra).await;
    cluster.converge().await;
    cluster.kill9(2);
    corrupt_keys(&cluster, 2);
    (cluster, client)
}

/// Starts a cluster and writes until the last node has purged its first WAL segment.
async fn with_purged_wal(mode: Bootstrap, nodes: usize, extra: &str) -> (Cluster, Client) {
    let extra = format!("segment = \"64KiB\"\nsnapshot_after = \"128KiB\"\n{extra}");
    let cluster = Cluster::builder().size(nodes).mode(mode).settings(&extra).start().await;
    let client = cluster.client().await;
    let first = files(&cluster, nodes - 1, "wal").remove(0);
    until("the first WAL segment is purged", async || {
        fill_concurrently(&client, 1).await;
        (!first.exists()).then_some(())
    })
    .await;
    (cluster, client)
}

/// Corrupts all shared snapshot files (`*.values`) of a node, beyond what parity corrects.
fn corrupt_keys(cluster: &Cluster, i: usize) {
    let all = fs::read_dir(cluster.node_path(i, "snapshots")).unwrap();
    let all = all.map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|it| it == "values"))
        .for_each(|path| corrupt(&path, 0, fs::metadata(&path).unwrap().len() as usize));
}

async fn a_shard_that_is_corrupt_in_all_snapshots_is_fetched_from_a_peer(mode: Bootstrap) {
    let (mut cluster, client) = with_corrupt_keys(mode, "").await;
    fill(&client, 2).await;
    cluster.spawn(2);
    until("the repair", async || cluster.log(2).contains("snapshot was repaired").then_some(()))
        .await;
    cluster.converge().await;
    assert!(!cluster.node_path(2, "lost-1").exists(), "the node should keep its member identity");
    for key in 0..KEYS {
        let found = client.get_local(format!("k{key:03}"), Some(3)).await.unwrap().unwrap();
        assert_eq!(String::from_utf8_lossy(&found.bytes), value(2, key));
    }
    cluster.kill9(0);
    fill(&client, 3).await;
    check(&client, 3).await;
}

async fn a_corrupt_shard_is_fetched_from_a_member_that_joined_after_the_snapshot(mode: Bootstrap) {
    let (cluster, _client) = with_purged_wal(mode, 1, "").await;
    let mut n2 = Joiner::prepare(&cluster, "n2");
    let mut n3 = Joiner::prepare(&cluster, "n3");
    n2.join("").await;
    wait_for(&cluster, "n2", 2, "voter").await;
    n3.join("").await;
    wait_for(&cluster, "n3", 3, "voter").await;
    assert!(cluster.cli(&["member", "remove", "n1"]).status.success());
    n2.kill9();
    corrupt_keys(&cluster, 1);
    n2.restart();
    let log = || fs::read_to_string(cluster.path("n2.log")).unwrap();
    until("the repair", async || log().contains("snapshot was repaired").then_some(())).await;
}

/// The intact node alone is no quorum, so the other nodes could not rejoin as new members.
async fn two_nodes_fetch_a_snapshot_if_the_history_of_their_corrupt_shards_was_compacted(
    mode: Bootstrap,
) {
    let (mut cluster, client) = with_purged_wal(mode, 3, "").await;
    cluster.converge().await;
    cluster.kill9(2);
    let compact = async || client.compact(client.put("k", "v").await.ok()?).await.ok();
    until("the compaction", compact).await;
    let statuses = async || cluster.statuses().await.iter().map(|it| it.commit_index).max();
    let compacted_at = until("a status", statuses).await;
    until("the other nodes have a snapshot without the history", async || {
        fill_concurrently(&client, 2).await;
        let statuses = cluster.statuses().await;
        let is_past = statuses.iter().all(|status| status.snapshot_index > compacted_at);
        (is_past && statuses.len() == 2).then_some(())
    })
    .await;
    // A restart discards the compacted revisions that are still in memory.
    (0..2).for_each(|i| cluster.kill9(i));
    (1..3).for_each(|i| corrupt_keys(&cluster, i));
    [0, 2].into_iter().for_each(|i| cluster.spawn(i));
    let has_fetched = || cluster.log(2).contains("fetched the snapshot at index");
    until("n3 has fetched a snapshot", async || has_fetched().then_some(())).await;
    cluster.spawn(1);
    cluster.converge().await;
    check(&client, 2).await;
    assert!((1..3).all(|i| !cluster.node_path(i, "lost-1").exists()));
}

async fn two_nodes_without_any_snapshot_fetch_one_that_the_third_has_rewritten(mode: Bootstrap) {
    let (mut cluster, client) = with_purged_wal(mode, 3, "").await;
    let first = [0, 1].map(|i| files(&cluster, i, "wal").remove(0));
    until("all nodes have purged their WALs", async || {
        fill_concurrently(&client, 1).await;
        first.iter().all(|path| !path.exists()).then_some(())
    })
    .await;
    cluster.converge().await;
    (1..3).for_each(|i| cluster.kill9(i));
    // The running node may remove a file itself.
    files(&cluster, 0, "snapshots").iter().for_each(|path| _ = fs::remove_file(path));
    fs::remove_dir_all(cluster.node_path(1, "snapshots")).unwrap();
    for entry in fs::read_dir(cluster.node_path(2, "snapshots")).unwrap() {
        fs::write(entry.unwrap().path(), [0xA5; 4096]).unwrap();
    }
    (1..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    check(&client, 1).await;
    assert!((1..3).all(|i| !cluster.node_path(i, "lost-1").exists()));
}

/// At this transfer rate, the shard would pin the peer's memory for several minutes.
// Modes: native only, because with etcd's flags, a full store rejects writes instead of compacting
// its history.
#[tokio::test]
async fn a_peer_stops_sending_a_shard_when_writes_need_its_memory() {
    let extra = "store_max = \"12MiB\"\n";
    let (mut cluster, client) = with_purged_wal(Bootstrap::Configuration, 3, extra).await;
    // The versions of one key cannot be split, so the first shard needs several messages.
    let put = async || client.put("a", incompressible(200 << 10)).await.ok();
    for _ in 0..27 {
        until("a put", async || put().await).await;
    }
    let written = cluster.converge().await.applied_index;
    for _ in 0..3 {
        until("a put", async || put().await).await;
    }
    until("the snapshots have the large values", async || {
        if cluster.statuses().await.iter().all(|it| it.snapshot_index >= written) {
            return Some(());
        }
        fill_concurrently(&client, 1).await;
        None
    })
    .await;
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    corrupt_keys(&cluster, 2);
    (0..3).for_each(|i| cluster.spawn_with_settings(i, "transfer_rate = '16KiB'"));
    cluster.leader().await;
    let is_logged = |text: &str| (0..2).any(|i| cluster.log(i).contains(text));
    until("the transfer", async || is_logged("sending a shard to n3").then_some(())).await;
    until("a peer aborts the transfer", async || {
        put().await;
        is_logged("aborted sending a shard to n3").then_some(())
    })
    .await;
}
