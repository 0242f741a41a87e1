//! Full disks: filled by another program, filled by the WAL, or too full for a snapshot. No node
//! may exit, no acknowledged write may be lost, and all nodes must resume automatically.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use quicraft::client::{Client, Error};

use crate::harness::{Cluster, until};
use crate::mounts::{BTRFS, EXT4, LARGE_BLOCKS, Mount, System, fill, run};

/// A single-node cluster on a dedicated file system.
struct Single {
    cluster: Cluster,
    disk: Mount,
    client: Client,
    /// The keys whose puts were acknowledged.
    keys: Vec<String>,
}

impl Single {
    async fn start(system: &System, way: &str) -> Single {
        let mut cluster = Cluster::prepare(1, &format!("segment = \"1MiB\"\n{way}"));
        let disk = Mount::under(&cluster, 0, system);
        cluster.spawn(0);
        cluster.leader().await;
        let endpoints = vec![cluster.endpoint(0)];
        let client = cluster.client_of(endpoints, Duration::from_secs(2)).await;
        Single { cluster, disk, client, keys: Vec::new() }
    }

    async fn put(&mut self) -> Result<(), Error> {
        let key = format!("key{}", self.keys.len());
        self.client.put(&key, vec![b'v'; 50_000]).await?;
        self.keys.push(key);
        Ok(())
    }

    /// Writes until a put fails, and returns the error.
    async fn fill(&mut self) -> Error {
        loop {
            match self.put().await {
                Ok(()) => assert!(self.keys.len() < 10_000, "the disk never filled up"),
                Err(error) => return error,
            }
        }
    }

    fn other_file(&self) -> PathBuf {
        self.disk.at.join("of-another-program")
    }

    /// The total size of the WAL segments.
    fn log_bytes(&self) -> u64 {
        let files = fs::read_dir(self.disk.at.join("wal")).unwrap().map(|entry| entry.unwrap());
        let segments = files.filter(|file| file.path().extension().is_some_and(|it| it == "wal"));
        segments.map(|file| file.metadata().unwrap().len()).sum()
    }

    async fn restart(&mut self) {
        self.cluster.kill9(0);
        self.cluster.spawn(0);
        self.cluster.leader().await;
    }

    async fn expect_all_keys(&self) {
        for key in &self.keys {
            let found = until("a response", async || self.client.get(key).await.ok()).await;
            assert!(found.is_some(), "{key} is lost");
        }
    }
}

/// Fills a node's file system with another program's file, and frees it again.
pub(crate) async fn filled_by_others(system: &System, way: &str) {
    // A btrfs snapshot shares all WAL blocks, so overwriting one needs space for a copy.
    let is_shared = [false, true].into_iter().filter(|it| !it || system.name == BTRFS.name);
    for is_shared in is_shared {
        let mut single = Single::start(system, way).await;
        for _ in 0..10 {
            single.put().await.unwrap();
        }
        if is_shared {
            let at = &single.disk.at;
            let mut command = Command::new("btrfs");
            run(command.args(["subvolume", "snapshot", "-r"]).arg(at).arg(at.join("copy")));
        }
        fill(&single.other_file());
        let refused = single.fill().await;
        assert!(single.cluster.is_running(0), "{}: {refused}", system.name);
        single.expect_all_keys().await;
        fs::remove_file(single.other_file()).unwrap();
        until("a successful put", async || single.put().await.ok()).await;
        single.restart().await;
        single.expect_all_keys().await;
        single.cluster.kill9(0);
    }
}

/// Fills a small disk with keys, and deletes them.
pub(crate) async fn filled_by_the_log(way: &str) {
    let mut single = Single::start(&EXT4, way).await;
    let refused = single.fill().await;
    assert!(matches!(refused, Error::NoSpace), "{refused}");
    single.restart().await;
    let used = single.log_bytes();
    for _ in 0..10 {
        single.restart().await;
    }
    let grown = single.log_bytes().saturating_sub(used);
    assert!(grown < 256 << 10, "ten restarts grew the WAL by {grown} bytes");
    single.expect_all_keys().await;
    let keys = std::mem::take(&mut single.keys);
    let mut last = None;
    for key in &keys {
        last = Some(until("a deletion", async || single.client.delete(key).await.ok()).await);
    }
    let revision = last.expect("no keys were written").revision;
    until("a compaction", async || single.client.compact(revision).await.ok()).await;
    until("a successful put", async || single.put().await.ok()).await;
    single.restart().await;
    single.expect_all_keys().await;
    single.cluster.kill9(0);
}

/// Makes a follower fall behind while another program fills its disk, so that no snapshot fits.
pub(crate) async fn without_room(way: &str) {
    let mut cluster =
        Cluster::prepare(3, &format!("segment = \"256KiB\"\nsnapshot_after = \"1MiB\"\n{way}"));
    let disk = Mount::under(&cluster, 2, &EXT4);
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    cluster.converge().await;
    cluster.kill9(2);
    let leader = cluster.leader().await;
    let client = cluster.client().await;
    for key in 0..200 {
        client.put(format!("key{key}"), vec![b'v'; 100_000]).await.unwrap();
    }
    let other = disk.at.join("of-another-program");
    fill(&other);
    cluster.spawn(2);
    let lines =
        |cluster: &Cluster, node| cluster.log(node).matches("do not fit on the disk").count();
    until("the follower's log line", async || (lines(&cluster, 2) > 0).then_some(())).await;
    until("the leader's log line", async || (lines(&cluster, leader) > 0).then_some(())).await;
    // Allow several more transfer attempts, which must not be logged again.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!([2, leader].map(|node| lines(&cluster, node)), [1, 1], "expected one line per node");
    fs::remove_file(other).unwrap();
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    drop(disk);
}

/// Runs a node on a device whose logical blocks are larger than 4 KiB.
pub(crate) async fn large_blocks(way: &str) {
    let mut single = Single::start(&LARGE_BLOCKS, way).await;
    for _ in 0..100 {
        single.put().await.unwrap();
    }
    single.restart().await;
    single.expect_all_keys().await;
    single.cluster.kill9(0);
}
