//! Compression in running clusters, which the other tests turn off.

use std::collections::BTreeMap;

use quicraft::client::{Client, Error, ScanRequest, prefix};
use tokio::task::JoinSet;

use crate::harness::{Bootstrap, Cluster, test_each_mode, until};

test_each_mode! {
    values_survive_dictionary_changes_kills_and_restores,
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const VALUE_BYTES: usize = 30_000;

/// A value that compresses well only with a dictionary of its kind.
fn value(kind: u8, number: usize) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    blake3::Hasher::new().update(&[kind]).finalize_xof().fill(&mut value);
    value[..20].copy_from_slice(format!("value number {number:07}").as_bytes());
    value
}

async fn start(bootstrap: Bootstrap, nodes: usize, settings: &str) -> Cluster {
    Cluster::start_by(bootstrap, nodes, &format!("{settings}compression = \"zstd\"\n")).await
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

async fn values_survive_dictionary_changes_kills_and_restores(bootstrap: Bootstrap) {
    let mut cluster = start(bootstrap, 3, "").await;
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
        let restored = Cluster::restored(&target, &["--revision", &revision.to_string()]).await;
        assert!(read(&restored.unwrap()).await == expected, "revision {revision}");
    }
}

/// The plain bytes that fit into a store with a limit of 48 MiB, up to twice as many.
async fn capacity_mib(bootstrap: Bootstrap) -> usize {
    let cluster = start(bootstrap, 1, "store_max = \"48MiB\"\n").await;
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

#[tokio::test]
async fn the_quota_counts_plain_bytes_and_store_max_counts_stored_bytes() {
    assert_eq!(capacity_mib(Bootstrap::EtcdFlags).await, 48);
    assert_eq!(capacity_mib(Bootstrap::Configuration).await, 96);
}
