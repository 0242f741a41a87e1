//! Full disks: filled by another program, filled by the WAL, or too full for a snapshot. No node
//! may exit, no acknowledged write may be lost, and all nodes must resume automatically.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use harness::mounts::{BTRFS, EXT4, FileSystem, LARGE_BLOCKS, Mount, fill, run};
use harness::values::incompressible;
use harness::{Cluster, until};
use quicraft::client::{Client, Error};

/// A single-node cluster on a dedicated file system.
struct SingleNode {
    cluster: Cluster,
    disk: Mount,
    client: Client,
    /// The keys whose puts were acknowledged.
    keys: Vec<String>,
}

impl SingleNode {
    async fn start(fs_type: &FileSystem, log_io: &str) -> SingleNode {
        let mut cluster =
            Cluster::builder().settings(&format!("segment = \"1MiB\"\n{log_io}")).prepare();
        let disk = Mount::under(&cluster, 0, fs_type);
        cluster.spawn(0);
        cluster.leader().await;
        let client = cluster.client().await;
        SingleNode { cluster, disk, client, keys: Vec::new() }
    }

    async fn put(&mut self) -> Result<(), Error> {
        let key = format!("key{}", self.keys.len());
        self.client.put(&key, incompressible(50_000)).await?;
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
        self.disk.path.join("other-program-data")
    }

    /// The total size of the WAL segments.
    fn wal_bytes(&self) -> u64 {
        let files = fs::read_dir(self.disk.path.join("wal")).unwrap().map(|entry| entry.unwrap());
        let segments = files.filter(|file| file.path().extension().is_some_and(|it| it == "wal"));
        // The node may purge a segment after it was listed.
        segments.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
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
pub(crate) async fn filled_by_others(fs_type: &FileSystem, log_io: &str) {
    // A btrfs snapshot shares all WAL blocks, so overwriting one needs space for a copy.
    let is_shared = [false, true].into_iter().filter(|it| !it || fs_type.name == BTRFS.name);
    for is_shared in is_shared {
        let mut node = SingleNode::start(fs_type, log_io).await;
        for _ in 0..10 {
            node.put().await.unwrap();
        }
        if is_shared {
            let mount_point = &node.disk.path;
            let mut command = Command::new("btrfs");
            run(command
                .args(["subvolume", "snapshot", "-r"])
                .arg(mount_point)
                .arg(mount_point.join("copy")));
        }
        fill(&node.other_file());
        // A put may now block instead of being rejected. All later requests are retried.
        node.client = node.client.with_timeout(Duration::from_secs(2));
        let error = node.fill().await;
        assert!(node.cluster.is_running(0), "{}: {error}", fs_type.name);
        node.expect_all_keys().await;
        fs::remove_file(node.other_file()).unwrap();
        // btrfs frees the space only at its next commit, which can be 30 seconds away.
        run(Command::new("sync").arg("--file-system").arg(&node.disk.path));
        until("a successful put", async || node.put().await.ok()).await;
        node.restart().await;
        node.expect_all_keys().await;
        node.cluster.kill9(0);
    }
}

/// Fills a small disk with keys, and deletes them.
pub(crate) async fn filled_by_the_wal(log_io: &str) {
    let mut node = SingleNode::start(&EXT4, log_io).await;
    let error = node.fill().await;
    assert!(matches!(error, Error::NoSpace), "{error}");
    node.restart().await;
    let used = node.wal_bytes();
    for _ in 0..10 {
        node.restart().await;
    }
    let grown = node.wal_bytes().saturating_sub(used);
    assert!(grown < 256 << 10, "ten restarts grew the WAL by {grown} bytes");
    node.expect_all_keys().await;
    let keys = std::mem::take(&mut node.keys);
    let mut last = None;
    for key in &keys {
        last = Some(until("a deletion", async || node.client.delete(key).await.ok()).await);
    }
    let revision = last.expect("no keys were written").revision;
    until("a compaction", async || node.client.compact(revision).await.ok()).await;
    until("a successful put", async || node.put().await.ok()).await;
    node.restart().await;
    node.expect_all_keys().await;
    node.cluster.kill9(0);
}

/// Makes a follower fall behind while another program fills its disk, so that no snapshot fits.
pub(crate) async fn no_space_for_snapshot(log_io: &str) {
    let settings = "segment = \"256KiB\"\nsnapshot_after = \"1MiB\"\nelection_timeout = \"1s\"\n";
    let mut cluster = Cluster::builder().size(3).settings(&format!("{settings}{log_io}")).prepare();
    let disk = Mount::under(&cluster, 2, &EXT4);
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    cluster.converge().await;
    cluster.kill9(2);
    cluster.until_inactive(2).await;
    let leader = cluster.leader().await;
    let leader_id = leader as u64 + 1;
    let client = cluster.client().await;
    // The leader purges its log only up to the older of two snapshots.
    for batch in [0..150, 150..200] {
        let before = client.status(leader_id).await.unwrap().last_log_index;
        for key in batch {
            client.put(format!("key{key}"), incompressible(100_000)).await.unwrap();
        }
        until("a new snapshot", async || {
            client.status(leader_id).await.ok().filter(|status| status.snapshot_index > before)
        })
        .await;
    }
    let other = disk.path.join("other-program-data");
    fill(&other);
    cluster.spawn(2);
    let lines = |cluster: &Cluster, node| {
        cluster.log(node).matches("do not fit on the receiver's disk").count()
    };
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
pub(crate) async fn large_blocks(log_io: &str) {
    let mut node = SingleNode::start(&LARGE_BLOCKS, log_io).await;
    for _ in 0..100 {
        node.put().await.unwrap();
    }
    node.restart().await;
    node.expect_all_keys().await;
    node.cluster.kill9(0);
}
