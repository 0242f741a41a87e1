//! Point-in-time recovery from the backups of a cluster whose nodes are killed under a mixed load.
//!
//! The load and the recovery targets are generated from a seed. To try another one, set
//! `BACKUP_SEED=N`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use harness::backups::restore_in;
use harness::rng::Rng;
use harness::{Bootstrap, Cluster};
use quicraft::backup::format_time;
use quicraft::client::{Change, Client, Error, Row, ScanRequest, prefix};
use tokio::task::JoinHandle;

const RESTORES: usize = 20;
/// The most time whose acknowledged writes may be lost when all nodes are destroyed.
const LOSS_MS_MAX: u64 = 10_000;

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// An acknowledged put.
#[derive(Clone, Copy, Debug)]
struct Ack {
    sent_ms: u64,
    acked_ms: u64,
    revision: u64,
}

/// Alternates puts with other kinds of writes until `stop` is set, and returns the puts.
fn write(client: Client, mut rng: Rng, stop: Arc<AtomicBool>) -> JoinHandle<Vec<Ack>> {
    tokio::spawn(async move {
        let mut acks = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let (key, sent_ms) = (format!("key/{:02}", rng.below(60)), now_ms());
            let value = sent_ms.to_string().repeat(1 + rng.below(3).pow(7) as usize);
            if let Ok(revision) = client.put(key, value).await {
                acks.push(Ack { sent_ms, acked_ms: now_ms(), revision });
            }
            // Any outcome is fine: the history is recorded by a watch.
            let _ = write_other(&client, &mut rng).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        acks
    })
}

async fn write_other(client: &Client, rng: &mut Rng) -> Result<(), Error> {
    let key = format!("key/{:02}", rng.below(60));
    match rng.below(20) {
        0 => client.delete_keys(prefix(&key[..5])).await.map(drop),
        1..5 => client.delete(key).await.map(drop),
        5..8 => client.write(key).ttl(Duration::from_secs(2)).put("expires").await.map(drop),
        8 => client.write(key).ttl(Duration::from_secs(3600)).put("leased").await.map(drop),
        9..13 => client.write(key).if_absent().put("created").await.map(drop),
        _ => client.append(key, "+").await.map(drop),
    }
}

type Rows = BTreeMap<Bytes, Row>;

/// All changes to the keys, in order.
struct History(Vec<Change>);

impl History {
    /// Reads the history from a watch, up to a final write.
    async fn read(client: &Client) -> History {
        let last = client.put("key/last", "").await.unwrap();
        let mut watch = client.watch(prefix("key/")).since(1).start().await.unwrap();
        let mut changes: Vec<Change> = Vec::new();
        while changes.last().is_none_or(|change| change.revision < last) {
            changes.push(watch.next().await.unwrap());
        }
        History(changes)
    }

    /// Calls `visit` with each revision and the rows at that revision.
    fn replay(&self, mut visit: impl FnMut(u64, &Rows)) {
        let mut rows = Rows::new();
        visit(1, &rows);
        for changes in self.0.chunk_by(|a, b| a.revision == b.revision) {
            for change in changes {
                match &change.now {
                    Some(row) => rows.insert(change.key.clone(), row.clone()),
                    None => rows.remove(&change.key),
                };
            }
            visit(changes[0].revision, &rows);
        }
    }

    /// The revisions at which the cluster had exactly these rows.
    fn revisions_with(&self, expected: &Rows) -> Vec<u64> {
        let mut found = Vec::new();
        self.replay(|revision, rows| found.extend((rows == expected).then_some(revision)));
        assert!(!found.is_empty(), "the cluster never had these rows: {expected:#?}");
        found
    }
}

/// Restores the target, and reads the rows that the new cluster started with.
async fn restored_rows(mode: Bootstrap, target: &str, flags: &[&str]) -> Rows {
    let cluster = restore_in(mode, target, flags).await.unwrap();
    let client = cluster.client().await;
    // Leases may have expired since the start.
    let first = client.local_status().await.unwrap().oldest_revision;
    let request = ScanRequest { revision: Some(first), ..ScanRequest::default() };
    let mut stream = client.scan(request).await.unwrap();
    let mut rows = Rows::new();
    while let Some(row) = stream.next().await.unwrap() {
        rows.insert(row.key.clone(), row);
    }
    rows
}

/// Kills the uploader and then the leader, each until the other nodes have archived more. Then
/// suspends the uploader, so that two nodes upload when it resumes.
async fn disrupt(cluster: &mut Cluster) {
    for is_leader in [false, true] {
        let node = if is_leader { cluster.leader().await } else { cluster.uploader().await };
        cluster.kill9(node);
        cluster.until_archived().await;
        cluster.spawn(node);
        cluster.leader().await;
    }
    let node = cluster.uploader().await;
    cluster.pause(node).await;
    cluster.until_archived().await;
    cluster.resume(node);
}

// Modes: both, together with the next test. The macros do not provide worker threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_to_random_revisions_and_times_equal_the_history() {
    check_restores(Bootstrap::Tokens).await;
}

// Modes: both, together with the previous test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_etcd_flags_restores_equal_the_history() {
    check_restores(Bootstrap::EtcdFlags).await;
}

async fn check_restores(mode: Bootstrap) {
    let seed = std::env::var("BACKUP_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let target = cluster.enable_backups(&["--every", "3s"]).await;
    let (stop, mut writers) = (Arc::new(AtomicBool::new(false)), Vec::new());
    for _ in 0..2 {
        let client = cluster.client().await;
        writers.push(write(client, Rng::new(rng.below(1 << 30)), Arc::clone(&stop)));
    }
    disrupt(&mut cluster).await;

    // The writes since `safe_ms` are those that may be lost with all nodes.
    let safe_ms = loop {
        let asked_ms = now_ms();
        let lag_ms = cluster.until_archived().await["archive_lag_ms"].as_u64().unwrap();
        if lag_ms < LOSS_MS_MAX {
            break asked_ms;
        }
    };
    stop.store(true, Ordering::Relaxed);
    (0..3).for_each(|node| cluster.kill9(node));
    let latest = restored_rows(mode, &target, &[]).await;
    // The old nodes are started again only to read their history.
    (0..3).for_each(|node| cluster.spawn(node));
    let mut acks = Vec::new();
    for writer in writers {
        acks.extend(writer.await.unwrap());
    }
    cluster.backup(&["disable"]).await;
    let history = History::read(&cluster.client().await).await;
    (0..3).for_each(|node| cluster.kill9(node));

    let acked_by = |time_ms| acks.iter().filter(move |ack| ack.acked_ms < time_ms);
    let newest_at = |time_ms| acked_by(time_ms).map(|ack| ack.revision).max().unwrap_or(1);
    let safe = newest_at(safe_ms);
    assert!(history.revisions_with(&latest).last() >= Some(&safe), "lost writes before {safe}");
    for _ in 0..RESTORES / 2 {
        let revision = 2 + rng.below(safe - 1);
        let rows = restored_rows(mode, &target, &["--revision", &revision.to_string()]).await;
        assert!(history.revisions_with(&rows).contains(&revision), "revision {revision}");
    }
    let first_ms = acks.iter().map(|ack| ack.acked_ms).min().unwrap();
    for _ in 0..RESTORES / 2 {
        let time_ms = first_ms + rng.below(safe_ms - first_ms);
        let rows = restored_rows(mode, &target, &["--at", &format_time(time_ms)]).await;
        let revisions = history.revisions_with(&rows);
        let later = acks.iter().filter(|ack| ack.sent_ms > time_ms).map(|ack| ack.revision).min();
        assert!(revisions[0] < later.unwrap_or(u64::MAX), "{revisions:?} is after {time_ms}");
        assert!(revisions.last() >= Some(&newest_at(time_ms)), "{revisions:?} is before {time_ms}");
    }
}
