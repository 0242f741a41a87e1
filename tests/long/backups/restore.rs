//! Backups with real processes: saving under write load, inspecting, and restoring into another
//! cluster. Also covers export and import of JSON lines, and reads at older revisions.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, SystemTime};

use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{ChangeKinds, Client, Error, ScanRequest, prefix};
use tokio::task::JoinSet;

test_native_and_etcd! {
    json_lines_carry_every_key_and_value_from_one_cluster_to_another,
    a_backup_has_all_acknowledged_writes_and_restores_into_a_new_cluster,
    a_watch_reports_older_values_only_if_it_has_missed_a_restore,
    an_etcd_snapshot_is_restored_and_converted_back,
    concurrent_writes_of_large_values_all_succeed,
}

fn text(output: &Output) -> String {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {error}", output.status);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

async fn rows(client: &Client) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut stream = client.scan(ScanRequest::default()).await.unwrap();
    let mut rows = BTreeMap::new();
    while let Some(row) = stream.next().await.unwrap() {
        rows.insert(row.key.to_vec(), row.value.to_vec());
    }
    rows
}

fn inspect(cluster: &Cluster, file: &str) -> serde_json::Value {
    serde_json::from_str(&text(&cluster.cli(&["snapshot", "inspect", file, "-o", "json"]))).unwrap()
}

/// Restores a backup into a new three-node cluster.
async fn restore_cluster(mode: Bootstrap, snapshot: &Path) -> Cluster {
    let restore = |cluster: &Cluster| {
        fs::copy(snapshot, cluster.path("cluster.snap")).unwrap();
        for node in 0..3 {
            text(&cluster.restore(node, "cluster.snap", &[]));
            let again = cluster.restore(node, "cluster.snap", &[]);
            assert_eq!(again.status.code(), Some(4), "restoring into a used directory should fail");
        }
        Ok(())
    };
    let mut cluster = Cluster::builder().mode(mode).size(3).start_from(restore).await.unwrap();
    // With etcd's flags, a member outside the first quorum may still restart to adopt its origin.
    cluster.converge().await;
    cluster
}

async fn a_backup_has_all_acknowledged_writes_and_restores_into_a_new_cluster(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    for number in 0..500_u32 {
        client.put(format!("key {number:04}"), number.to_le_bytes().repeat(50)).await.unwrap();
    }
    client.delete("key 0007").await.unwrap();
    let writer = client.clone();
    let load = tokio::spawn(async move {
        let mut number = 0_u32;
        loop {
            writer.put("busy", number.to_string()).await.unwrap();
            number += 1;
        }
    });
    until("the first write of the load", async || client.get("busy").await.unwrap()).await;
    let before = client.put("last", "before the snapshot").await.unwrap();
    let started = SystemTime::now();
    let saved = text(&cluster.cli(&["snapshot", "save", "cluster.snap"]));
    load.abort();
    assert!(saved.contains("cluster.snap: OK (checksums verified)"), "{saved}");
    let info = inspect(&cluster, "cluster.snap");
    let taken = humantime::parse_rfc3339(info["taken_at"].as_str().unwrap()).unwrap();
    assert!((started - Duration::from_secs(1)..=SystemTime::now()).contains(&taken), "{info}");
    assert_eq!(info["cluster_name"], cluster.name());
    let revision = info["revision"].as_u64().unwrap();
    assert!(revision >= before, "{info}");
    let mut expected = rows(&client).await;
    assert_eq!(info["keys"].as_u64().unwrap(), expected.len() as u64);

    let mut second = restore_cluster(mode, &cluster.path("cluster.snap")).await;
    let client = second.client().await;
    let mut found = rows(&client).await;
    expected.remove(&b"busy"[..]);
    assert!(found.remove(&b"busy"[..]).is_some());
    assert_eq!(found, expected);
    let after = client.put("first of the second", "").await.unwrap();
    assert!(after > revision + 1_000_000_000, "{after} after {revision}");
    second.converge().await;
    second.kill9(0);
    second.spawn(0);
    second.converge().await;
}

async fn a_watch_reports_older_values_only_if_it_has_missed_a_restore(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("w/reverted", "old").await.unwrap();
    text(&cluster.cli(&["snapshot", "save", "cluster.snap"]));
    let discarded = client.put("w/reverted", "new").await.unwrap();
    cluster.term(0).await;
    fs::remove_dir_all(cluster.path("data/n1")).unwrap();
    text(&cluster.restore(0, "cluster.snap", &["--skip-revisions", "3"]));

    cluster.spawn(0);
    let client = cluster.client().await;
    let first = client.put("w/later", "").await.unwrap();
    client.compact(client.put("other", "").await.unwrap()).await.unwrap();
    let last = client.put("w/last", "").await.unwrap();
    let keys_since = async |revision| {
        let watch = client.watch(prefix("w/")).since(revision).fill_gaps();
        // The keys at a compacted revision are unknown, and so are their deletes.
        let mut all = watch.clone().start().await.unwrap();
        assert!(matches!(all.next().await, Err(Error::WatchBroken { .. })));

        let mut watch = watch.kinds(ChangeKinds::Puts).start().await.unwrap();
        assert!(matches!(watch.next().await, Err(Error::Compacted { .. })));
        let mut keys = Vec::new();
        loop {
            match watch.next().await.unwrap() {
                change if change.revision == last => return keys,
                change => keys.push(change.key),
            }
        }
    };
    assert_eq!(keys_since(discarded + 1).await, ["w/later", "w/reverted"]);
    assert_eq!(keys_since(first).await, ["w/later"]);
}

async fn an_etcd_snapshot_is_restored_and_converted_back(mode: Bootstrap) {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/etcd-3.5.db");
    let cluster = restore_cluster(mode, &golden).await;
    let info = inspect(&cluster, "cluster.snap");
    assert_eq!((&info["made_by"], &info["users"]), (&"etcd".into(), &1.into()));
    let client = cluster.client().await;
    let count = client.get("count").await.unwrap().unwrap();
    assert_eq!((&count.bytes[..], count.revision), (&b"4"[..], 15));
    let revision = client.put("count", "5").await.unwrap();
    assert!(revision > 15 + 1_000_000_000, "{revision}");
    text(&cluster.cli(&["snapshot", "save", "new.snap"]));
    text(&cluster.cli(&["snapshot", "convert", "new.snap", "etcd.db"]));
    let converted = inspect(&cluster, "etcd.db");
    assert_eq!((&converted["revision"], &converted["keys"]), (&revision.into(), &info["keys"]));
    assert_eq!((&converted["leases"], &converted["users"]), (&1.into(), &1.into()));
}

// Modes: native only, because it checks the CA and `joined.toml`. `startup::crashes` covers
// failed restores with etcd's flags.
#[tokio::test]
async fn corrupt_backups_and_backups_of_a_running_cluster_are_not_restored() {
    let cluster = Cluster::start(3).await;
    cluster.client().await.put("key", "value").await.unwrap();
    text(&cluster.cli(&["snapshot", "save", "cluster.snap"]));
    let fresh =
        ["snapshot", "restore", "cluster.snap", "--config", "n1.toml", "--data", "data/new"];
    let same = cluster.cli(&fresh);
    assert_eq!(same.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&same.stderr).contains("has a quorum"), "{same:?}");
    fs::create_dir(cluster.path("data/joining")).unwrap();
    fs::write(cluster.path("data/joining/joined.toml"), "data = \"00000000000000ab\"\n").unwrap();
    let joining = cluster.cli(&[&fresh[..6], &["data/joining"]].concat());
    assert_eq!(joining.status.code(), Some(4));
    assert!(
        String::from_utf8_lossy(&joining.stderr).contains("has started to join"),
        "{joining:?}"
    );
    let path = cluster.path("cluster.snap");
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    fs::write(&path, bytes).unwrap();
    let other = Cluster::builder().configure();
    fs::copy(&path, other.path("cluster.snap")).unwrap();
    for args in [&fresh[..], &["snapshot", "inspect", "cluster.snap"]] {
        let refused = other.cli(args);
        assert_eq!(refused.status.code(), Some(4));
        assert!(String::from_utf8_lossy(&refused.stderr).contains("corrupt at offset"));
    }
    assert!(!Path::new(&other.path("data/new/wal")).exists());
    assert!(other.path("data/new/restoring").exists() && !cluster.path("data/new").exists());
    let unreachable = cluster.cli(&[
        "snapshot",
        "save",
        "other.snap",
        "--timeout",
        "300ms",
        "--endpoints",
        "127.0.0.1:1",
    ]);
    assert_eq!(unreachable.status.code(), Some(3));
    assert!(!cluster.path("other.snap").exists() && !cluster.path("other.snap.tmp").exists());
}

async fn json_lines_carry_every_key_and_value_from_one_cluster_to_another(mode: Bootstrap) {
    let first = Cluster::builder().mode(mode).start().await;
    let client = first.client().await;
    for number in 0..300_u32 {
        let key = [&b"k\xff\n"[..], &number.to_be_bytes()].concat();
        client.put(key, format!("wert ü {number}")).await.unwrap();
    }
    client.put("text", [0xfe, 0, b'"']).await.unwrap();
    text(&first.cli(&["export", "all.json"]));
    let lines = fs::read_to_string(first.path("all.json")).unwrap();
    assert_eq!(lines.lines().count(), 301);
    let second = Cluster::builder().mode(mode).start().await;
    // If a key appears twice, the later line wins.
    let earlier = "{\"key\": \"text\", \"value\": \"overwritten\"}\n";
    fs::write(second.path("all.json"), format!("{earlier}{lines}")).unwrap();
    text(&second.cli(&["import", "all.json"]));
    assert_eq!(rows(&second.client().await).await, rows(&client).await);
    fs::write(second.path("bad.json"), "{\"key\": \"a\", \"value\": \"1\"}\n{\"key\": 3}\n")
        .unwrap();
    let bad = second.cli(&["import", "bad.json"]);
    assert_eq!(bad.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&bad.stderr).contains("bad.json line 2"), "{bad:?}");
}

/// If all values were sent at once, their fragments would fill the QUIC flow-control window.
async fn concurrent_writes_of_large_values_all_succeed(mode: Bootstrap) {
    const COUNT: u64 = 12;
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"4MiB\"").start().await;
    let client = cluster.client_for(vec![cluster.endpoint(0)], Duration::from_secs(25)).await;
    let mut writes = JoinSet::new();
    for number in 0..COUNT {
        // Generating a value in the task would use up the timeouts of the other writes.
        let (client, value) = (client.clone(), incompressible(3_500_000));
        writes.spawn(async move { client.put(format!("long/{number}"), value).await });
    }
    let written = writes.join_all().await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    text(&cluster.cli(&["export", "long.json", "--timeout", "25s"]));
    text(&cluster.cli(&["import", "long.json", "--timeout", "25s"]));
    assert_eq!(rows(&client).await.len() as u64, COUNT);
}

// Modes: native only, because with etcd's flags, compaction by revisions runs only every 5 minutes.
#[tokio::test]
async fn older_revisions_are_read_until_they_are_compacted() {
    let extra = "history_revisions = 100\nsnapshot_after = \"64KiB\"\nsegment = \"64KiB\"";
    let mut cluster = Cluster::builder().size(3).settings(extra).start().await;
    let client = cluster.client().await;
    let first = client.put("key", "first").await.unwrap();
    let second = client.put("key", "second").await.unwrap();
    client.delete("key").await.unwrap();
    let at = |revision: u64| revision.to_string();
    let read = |revision: &str| cluster.cli(&["get", "key", "--rev", revision]);
    assert_eq!(text(&read(&at(first))), "first");
    assert_eq!(text(&read(&at(second))), "second");
    assert_eq!(read(&at(second + 1)).status.code(), Some(1));
    let listed = text(&cluster.cli(&["scan", "--rev", &at(first)]));
    assert_eq!(listed, "key\tfirst\n");
    let future = read("999999999");
    assert_eq!(future.status.code(), Some(4));
    let writes = async |count: u32| {
        for _ in 0..count {
            client.put("other", incompressible(1000)).await.unwrap();
        }
    };
    let refused = until("the revision is compacted", async || {
        writes(60).await;
        let output = read(&at(first));
        (!output.status.success()).then_some(output)
    });
    let refused = refused.await;
    assert_eq!(refused.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("oldest available: "), "{refused:?}");
    let status = cluster.converge().await;
    assert!(status.oldest_revision > first);
    let oldest = status.oldest_revision;
    assert!(client.get_at("other", oldest).await.is_ok());
    assert!(client.get_at("other", oldest - 1).await.is_err());
}
