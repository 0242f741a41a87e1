//! A node whose data directory is deleted, moved or replaced while it runs.

use std::fs;
use std::path::PathBuf;

use harness::files::files;
use harness::{Bootstrap, Cluster, test_each_mode, until};

use crate::security::revocation::succeeds;

test_each_mode! {
    a_sole_member_rejects_writes_and_lets_the_operator_export_its_keys,
    a_sole_member_leaves_a_new_directory_alone_and_resumes_with_its_own,
    each_member_of_three_exits_without_touching_the_path,
    a_sole_member_rejects_writes_after_its_wal_segments_were_deleted,
    a_sole_member_rewrites_a_deleted_snapshot_directory,
}

const MESSAGE: &str = "was deleted, moved or replaced";

fn data_dir(cluster: &Cluster, i: usize) -> PathBuf {
    cluster.path(&format!("data/n{}", i + 1))
}

async fn with_a_key(mode: Bootstrap, size: usize) -> Cluster {
    let cluster = Cluster::builder().mode(mode).size(size).start().await;
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    assert!(cluster.cli(&["put", "key", "value", "--timeout", "30s"]).status.success());
    cluster
}

async fn a_sole_member_rejects_writes_and_lets_the_operator_export_its_keys(mode: Bootstrap) {
    let mut cluster = with_a_key(mode, 1).await;
    let data = data_dir(&cluster, 0);
    fs::remove_dir_all(&data).unwrap();
    let status = cluster.until_status(&["--check"], |it| it.contains(MESSAGE)).await;
    assert_eq!(status.code, Some(4), "{status:?}");
    until("a failed health check", async || {
        let health = cluster.cli(&["health"]);
        let has_cause = String::from_utf8_lossy(&health.stderr).contains(MESSAGE);
        (!health.status.success() && has_cause).then_some(())
    })
    .await;
    let target = tempfile::tempdir().unwrap();
    let backup = cluster.cli(&["backup", "now", "--to", target.path().to_str().unwrap()]);
    assert!(String::from_utf8_lossy(&backup.stderr).contains(MESSAGE), "{backup:?}");

    let rejected = cluster.cli(&["put", "later", "value"]);
    assert_eq!(rejected.status.code(), Some(4), "{rejected:?}");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains(MESSAGE), "{rejected:?}");
    let exported = cluster.cli(&["export", "-"]);
    assert!(String::from_utf8_lossy(&exported.stdout).contains("value"), "{exported:?}");

    assert_eq!(cluster.term(0).await.code(), Some(1));
    assert!(cluster.log(0).contains(MESSAGE) && !data.exists(), "{}", cluster.log(0));
}

async fn a_sole_member_leaves_a_new_directory_alone_and_resumes_with_its_own(mode: Bootstrap) {
    let mut cluster = with_a_key(mode, 1).await;
    let (data, former) = (data_dir(&cluster, 0), cluster.path("former"));
    // The node is paused, so that its next check finds the complete copy.
    cluster.pause(0).await;
    fs::rename(&data, &former).unwrap();
    succeeds(&cluster, &format!("cp -a former {}", data.display()));
    let content = || {
        let all = ["wal", "snap", "values", "mark"].into_iter().flat_map(|it| files(&data, it));
        all.map(|path| (fs::read(&path).unwrap(), path)).collect::<Vec<_>>()
    };
    let copied = content();
    assert!(!copied.is_empty());
    cluster.resume(0);

    let saved = cluster.cli(&["snapshot", "save", "late.snap"]);
    assert!(String::from_utf8_lossy(&saved.stderr).contains(MESSAGE), "{saved:?}");
    assert_eq!(cluster.term(0).await.code(), Some(1));
    assert!(content() == copied, "the node has changed the new directory");

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&former, &data).unwrap();
    cluster.spawn(0);
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    assert!(cluster.cli(&["get", "key"]).status.success());
}

async fn a_sole_member_rejects_writes_after_its_wal_segments_were_deleted(mode: Bootstrap) {
    let cluster = with_a_key(mode, 1).await;
    files(&data_dir(&cluster, 0), "wal").iter().for_each(|path| fs::remove_file(path).unwrap());
    cluster.until_status(&["--check"], |it| it.contains(MESSAGE)).await;
    assert_eq!(cluster.cli(&["put", "later", "value"]).status.code(), Some(4));
    assert!(cluster.cli(&["get", "key"]).status.success());
}

async fn a_sole_member_rewrites_a_deleted_snapshot_directory(mode: Bootstrap) {
    let mut cluster = with_a_key(mode, 1).await;
    let save = |file| cluster.cli(&["snapshot", "save", file, "--timeout", "30s"]);
    assert!(save("first.snap").status.success());
    let dir = cluster.node_path(0, "snapshots");
    fs::remove_dir_all(&dir).unwrap();
    until("a new snapshot", async || {
        (dir.exists() && !files(&dir, "snap").is_empty()).then_some(())
    })
    .await;
    assert!(save("second.snap").status.success());

    cluster.kill9(0);
    cluster.spawn(0);
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    assert!(cluster.cli(&["get", "key"]).status.success());
}

async fn each_member_of_three_exits_without_touching_the_path(mode: Bootstrap) {
    let mut cluster = with_a_key(mode, 3).await;
    for i in 0..3 {
        let (data, former) = (data_dir(&cluster, i), cluster.path("former"));
        fs::rename(&data, &former).unwrap();
        assert_eq!(cluster.exit(i).await.code(), Some(1));
        assert!(cluster.log(i).contains(MESSAGE) && !data.exists(), "{}", cluster.log(i));
        assert!(cluster.cli(&["put", "key", "later", "--timeout", "30s"]).status.success());

        fs::rename(&former, &data).unwrap();
        cluster.spawn(i);
        cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    }
}
