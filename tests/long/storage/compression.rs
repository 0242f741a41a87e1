//! Compression in running clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use harness::backups::{printed, restore_in};
use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_each_mode, test_native_and_etcd, until};
use quicraft::client::{Client, Error, ScanRequest, Txn, key, prefix};
use tokio::task::JoinSet;

test_native_and_etcd! {
    no_deleted_password_is_in_a_backup_after_a_compaction,
}

test_each_mode! {
    values_survive_dictionary_changes_kills_and_restores,
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const VALUE_BYTES: usize = 30_000;

/// A value that compresses well only with a dictionary of its kind.
fn value(kind: u8, number: usize) -> Vec<u8> {
    let mut value = seeded(kind.into(), VALUE_BYTES);
    value[..20].copy_from_slice(format!("value number {number:07}").as_bytes());
    value
}

async fn start(mode: Bootstrap, nodes: usize, settings: &str) -> Cluster {
    Cluster::builder().size(nodes).mode(mode).settings(settings).start().await
}

/// Writes values of one kind until they take little space in the log. Returns the last revision.
async fn write_until_compressed(client: &Client, kind: u8, rows: &mut Rows) -> u64 {
    until("compression", async || {
        let before = client.local_status().await.unwrap().log_bytes;
        let mut puts = JoinSet::new();
        for _ in 0..40 {
            let (key, value) = (format!("k/{:05}", rows.len()), value(kind, rows.len()));
            rows.insert(key.clone().into(), value.clone());
            let client = client.clone();
            puts.spawn(async move { client.put(key, value).await.unwrap() });
        }
        let revision = puts.join_all().await.into_iter().max().unwrap();
        let status = client.local_status().await.unwrap();
        let is_small = (before..before + VALUE_BYTES as u64).contains(&status.log_bytes);
        (is_small && status.revision >= revision).then_some(revision)
    })
    .await
}

async fn read(cluster: &Cluster) -> Rows {
    let client = cluster.client().await;
    let (mut stream, mut rows) = (client.scan(ScanRequest::default()).await.unwrap(), Rows::new());
    while let Some(row) = stream.next().await.unwrap() {
        rows.insert(row.key.to_vec(), row.value.to_vec());
    }
    rows
}

async fn values_survive_dictionary_changes_kills_and_restores(mode: Bootstrap) {
    let mut cluster = start(mode, 3, "").await;
    let target = cluster.enable_backups(&[]).await;
    let (client, mut rows) = (cluster.client().await, Rows::new());
    let first = write_until_compressed(&client, 1, &mut rows).await;
    let first_rows = rows.clone();
    let leader = cluster.leader().await;
    cluster.kill9(leader);
    cluster.spawn(leader);
    cluster.converge().await;
    let last = write_until_compressed(&client, 2, &mut rows).await;
    let mut watch = client.watch(prefix("k/")).since(last - 1).start().await.unwrap();
    let changed = watch.next().await.unwrap().now.unwrap();
    assert!(changed.value == rows[&changed.key[..]]);
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    assert!(read(&cluster).await == rows);

    cluster.until_archived().await;
    for (revision, expected) in [(first, first_rows), (last, rows)] {
        let restored = restore_in(mode, &target, &["--revision", &revision.to_string()]).await;
        assert!(read(&restored.unwrap()).await == expected, "revision {revision}");
    }
}

/// The plain bytes that fit into a store with a limit of 48 MiB, up to twice as many.
async fn capacity_mib(mode: Bootstrap) -> usize {
    let cluster = start(mode, 1, "store_max = \"48MiB\"\n").await;
    let client = cluster.client().await;
    let value = vec![b'v'; 1 << 20];
    for mib in 0..96 {
        if mib == 9 {
            let is_trained = || cluster.log(0).contains("added compression dictionary 0");
            until("a dictionary", async || is_trained().then_some(())).await;
        }
        match client.put(format!("k{mib}"), &value).await {
            Err(Error::NoSpace) => return mib,
            written => _ = written.unwrap(),
        }
    }
    96
}

// Modes: both, which the test compares.
#[tokio::test]
async fn the_quota_counts_plain_bytes_and_store_max_counts_stored_bytes() {
    assert_eq!(capacity_mib(Bootstrap::EtcdFlags).await, 48);
    assert_eq!(capacity_mib(Bootstrap::Configuration).await, 96);
}

// Modes: native only, because etcd's quota limits the plain size.
#[tokio::test]
async fn undelete_restores_compressed_values_whose_plain_size_exceeds_store_max() {
    let cluster = start(Bootstrap::Configuration, 1, "store_max = \"20MiB\"\n").await;
    cluster.add_dictionary().await;
    let client = cluster.client().await;
    let mut revision = 0;
    for number in 0..21 {
        revision = client.put(format!("k/{number}"), vec![b'v'; 1 << 20]).await.unwrap();
    }
    client.delete_keys(prefix("k/")).await.unwrap();
    let done = cluster.cli(&["undelete", "--prefix", "k/", "--at", &revision.to_string(), "--yes"]);
    assert!(printed(&done).contains("21 keys restored"), "{done:?}");
}

fn password(number: usize) -> String {
    blake3::hash(&number.to_le_bytes()).to_hex()[..24].to_owned()
}

fn secret(number: usize) -> String {
    static POLICY: LazyLock<String> =
        LazyLock::new(|| (0..32).map(|it| password(usize::MAX - it)).collect());
    format!(r#"{{"user":"user{number}","password":"{}","policy":"{}"}}"#, password(number), *POLICY)
}

/// The most clear-text passwords and compressed values in any backup at a path.
fn count_secrets(path: &Path, passwords: &BTreeSet<Vec<u8>>) -> [usize; 2] {
    if let Ok(entries) = fs::read_dir(path) {
        let counts = entries.map(|it| count_secrets(&it.unwrap().path(), passwords));
        return counts.fold([0; 2], |max, it| [max[0].max(it[0]), max[1].max(it[1])]);
    }
    let bytes = if path.extension() == Some("snap".as_ref()) {
        fs::read(path).unwrap()
    } else {
        Vec::new()
    };
    let (mut counts, mut rest) = ([0; 2], &bytes[..]);
    while let [_, tail @ ..] = rest {
        match rest {
            [b'0'..=b'f', b'0'..=b'f', b'0'..=b'f', ..] => {
                counts[0] += usize::from(rest.get(..24).is_some_and(|it| passwords.contains(it)));
            }
            // The start of a zstd frame with a dictionary.
            [0x28, 0xb5, 0x2f, 0xfd, 0x61, 1, ..] => counts[1] += 1,
            _ => {}
        }
        rest = tail;
    }
    counts
}

async fn no_deleted_password_is_in_a_backup_after_a_compaction(mode: Bootstrap) {
    let cluster = start(mode, 1, "").await;
    let client = cluster.client().await;
    for first in (0..12_000).step_by(100) {
        if first == 11_000 {
            let is_trained = || cluster.log(0).contains("added compression dictionary 0");
            until("a dictionary", async || is_trained().then_some(())).await;
        }
        let puts = (first..first + 100).map(|it| key(format!("secret/{it}")).put(secret(it)));
        client.transact(&puts.fold(Txn::new(), Txn::then)).await.unwrap();
    }
    let passwords = (0..12_000).map(|it| password(it).into_bytes()).collect();
    client.put("kept", secret(12_000)).await.unwrap();
    // The last deletion frees too little for a memory compaction.
    for file in ["first.snap", "second.snap", "third.snap"] {
        client.put("secret/compressed", secret(0)).await.unwrap();
        client.put("secret/plain", password(1)).await.unwrap();
        let deleted = client.delete_keys(prefix("secret/")).await.unwrap();
        client.compact(deleted.revision).await.unwrap();
        assert!(cluster.cli(&["snapshot", "save", file]).status.success());
        assert_eq!(count_secrets(&cluster.path(file), &passwords), [0, 1], "{file}");
    }
    let target = cluster.enable_backups(&[]).await;
    assert_eq!(count_secrets(Path::new(&target), &passwords), [0, 1]);
}
