//! Followers whose disks are much smaller than the leader's.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use harness::mounts::{Mount, TMPFS, fill};
use harness::storage::SMALL_CACHE;
use harness::values::seeded;
use harness::{Cluster, until};
use quicraft::client::{Error, Manage};

/// Fills the disks of both followers. Deletes, compaction and a member removal must still succeed.
pub(crate) async fn filled_followers(log_io: &str) {
    let settings = format!("segment = \"1MiB\"\nelection_timeout = \"1s\"\n{log_io}");
    let mut cluster = Cluster::builder().size(3).settings(&settings).prepare();
    let disks = [1, 2].map(|i| Mount::under(&cluster, i, &TMPFS));
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    make_leader(&mut cluster, 0).await;
    let client = cluster.client().await;
    let value = |key: usize| seeded(key, 500_000);
    let mut keys = 0;
    // Each snapshot may free some space after a rejection, so the disks fill up in several steps.
    let mut is_full = false;
    while !is_full {
        assert!(keys < 200, "the followers cannot hold {keys} values");
        is_full = until("a write, or a rejection that names the followers", async || {
            match client.put(format!("key{keys}"), value(keys)).await {
                Ok(_) => return Some(false),
                Err(Error::NoSpace) => {}
                Err(error) => panic!("{error}"),
            }
            let message = String::from_utf8(cluster.cli(&["put", "more", "1"]).stderr).unwrap();
            message.contains("out of space: 2 disks are full (n2, n3)").then_some(true)
        })
        .await;
        keys += usize::from(!is_full);
    }
    let mut revision = 0;
    for key in 0..keys {
        revision = client.delete(format!("key{key}")).await.unwrap().revision;
    }
    client.compact(revision).await.unwrap();
    // The removal is rejected while n3 has regained space and n2 has not.
    until("the removal", async || client.manage(&Manage::Remove { id: 3 }).await.ok()).await;
    until("a successful put", async || client.put("again", value(0)).await.ok()).await;
    for i in 0..3 {
        if cluster.is_running(i) {
            cluster.kill9(i);
        }
    }
    drop(disks);
}

/// A follower without space for a second snapshot needs one, and its only running peer has lost
/// values without knowing it. The follower must keep its files until that peer is repaired.
pub(crate) async fn corrupt_follower_and_peer() {
    const KEYS: usize = 24;
    const VALUE_BYTES: usize = 400_000;
    let settings = format!("segment = \"1MiB\"\n{SMALL_CACHE}");
    let mut cluster = Cluster::builder().size(3).settings(&settings).prepare();
    let disk = Mount::under(&cluster, 2, &TMPFS);
    (0..3).for_each(|i| cluster.spawn(i));
    let client = cluster.client().await;
    for key in 0..KEYS {
        // A leader reads values to train dictionaries, so n1 could find its loss too early.
        make_leader(&mut cluster, 1).await;
        let before = cluster.converge().await.applied_index;
        client.put(format!("key{key}"), seeded(key, VALUE_BYTES)).await.unwrap();
        until("snapshots of the earlier values", async || {
            cluster.statuses().await.iter().all(|it| it.snapshot_index >= before).then_some(())
        })
        .await;
    }
    cluster.converge().await;
    (1..3).for_each(|i| cluster.kill9(i));
    for (path, len) in snapshot_files(&cluster, 2) {
        if path.extension().is_some_and(|it| it != "values") {
            fs::write(path, vec![0xA5; len]).unwrap();
        }
    }
    let spare = disk.path.join("spare");
    fs::write(&spare, vec![1; 2 << 20]).unwrap();
    fill(&disk.path.join("other-program-data"));
    fs::File::create(spare).unwrap();
    let value_files = |cluster: &Cluster, i| {
        Vec::from_iter(snapshot_files(cluster, i).into_iter().filter(|it| it.1 >= VALUE_BYTES))
    };
    let oldest = value_files(&cluster, 0).remove(0);
    // An identical file on n3 would repair n1 without n2.
    let mut lost = value_files(&cluster, 2);
    lost.retain(|(path, _)| path.file_prefix() == oldest.0.file_prefix());
    for (path, len) in lost.into_iter().chain([oldest]) {
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&vec![0xA5; len], 0).unwrap();
    }

    cluster.spawn(2);
    let has_logged = |cluster: &Cluster, text| cluster.log(2).contains(text).then_some(());
    until("a failed transfer", async || has_logged(&cluster, "cannot fetch a snapshot")).await;
    assert!(!value_files(&cluster, 2).is_empty(), "n3 has removed its values");
    cluster.spawn(1);
    until("the removal", async || has_logged(&cluster, "removing this node's snapshot")).await;
    cluster.converge().await;
    cluster.kill9(1);
    for key in 0..KEYS {
        let found = until("a response", async || client.get(format!("key{key}")).await.ok()).await;
        assert!(found.unwrap().bytes == seeded(key, VALUE_BYTES), "key{key}");
    }
    [0, 2].into_iter().for_each(|i| cluster.kill9(i));
}

/// A follower rejoins, and its former data leaves no space for the snapshot.
pub(crate) async fn rejoined_follower() {
    const KEYS: usize = 24;
    const VALUE_BYTES: usize = 400_000;
    let settings = format!("segment = \"1MiB\"\n{SMALL_CACHE}");
    let mut cluster = Cluster::builder().size(3).settings(&settings).prepare();
    let disk = Mount::under(&cluster, 2, &TMPFS);
    (0..3).for_each(|i| cluster.spawn(i));
    let client = cluster.client().await;
    for key in 0..KEYS {
        client.put(format!("key{key}"), seeded(key, VALUE_BYTES)).await.unwrap();
    }
    cluster.converge().await;
    cluster.kill9(2);
    cluster.destroy_wal(2);
    // Only the membership file shows that the data belongs to this cluster.
    let mut main_files = snapshot_files(&cluster, 2);
    main_files.retain(|(path, _)| path.extension().is_some_and(|it| it != "values"));
    main_files.iter().for_each(|(path, _)| fs::remove_file(path).unwrap());
    let unknown = cluster.node_path(2, "lost-1/snapshots");
    fs::create_dir_all(&unknown).unwrap();
    let spare = disk.path.join("spare");
    fs::write(&spare, vec![1; 4 << 20]).unwrap();
    fill(&disk.path.join("other-program-data"));
    fs::File::create(spare).unwrap();

    cluster.spawn(2);
    until("the rejoin", async || cluster.log(2).contains("as new member 4").then_some(())).await;
    until("the removal", async || (!cluster.node_path(2, "lost-2").exists()).then_some(())).await;
    for key in 0..KEYS {
        let read = async || client.get_local(format!("key{key}"), Some(4)).await.ok()?;
        assert!(until("a value on n3", read).await.bytes == seeded(key, VALUE_BYTES), "key{key}");
    }
    assert!(unknown.exists(), "n3 has removed data of unknown origin");
    (0..3).for_each(|i| cluster.kill9(i));
}

pub(crate) async fn make_leader(cluster: &mut Cluster, i: usize) {
    until("a leadership transfer", async || {
        let is_leader = cluster.current_leader().await == Some(i);
        if !is_leader {
            cluster.cli(&["transfer", &format!("n{}", i + 1)]);
        }
        is_leader.then_some(())
    })
    .await;
}

/// The files in a node's snapshot directory and their sizes, oldest first.
fn snapshot_files(cluster: &Cluster, i: usize) -> Vec<(PathBuf, usize)> {
    let entries = fs::read_dir(cluster.node_path(i, "snapshots")).unwrap().flatten();
    // A running node may remove a file after it was listed.
    let mut files = Vec::from_iter(entries.filter_map(|it| Some((it.path(), it.metadata().ok()?))));
    files.sort_by_key(|(_, metadata)| metadata.modified().unwrap());
    files.into_iter().map(|(path, metadata)| (path, metadata.len() as usize)).collect()
}
