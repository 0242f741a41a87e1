//! A node whose data directory is deleted, moved or replaced while it runs.

use std::fs;
use std::path::PathBuf;

use harness::files::files;
use harness::rpc::Connection;
use harness::web::{self, free_address};
use harness::{Bootstrap, Cluster, documents, test_each_mode, test_native_and_etcd, until};

use crate::security::revocation::succeeds;

test_each_mode! {
    members_that_all_lose_their_files_let_the_operator_save_the_data,
    a_sole_member_leaves_a_new_directory_alone_and_resumes_with_its_own,
    each_member_of_three_exits_without_touching_the_path,
    a_sole_member_rejects_writes_after_its_wal_segments_were_deleted,
    a_missing_lock_file_or_covered_segment_stops_nothing,
    a_sole_member_rewrites_a_deleted_snapshot_directory,
}

test_native_and_etcd! {
    a_user_with_a_password_saves_the_data_through_the_etcd_port,
    a_member_exits_when_a_restore_has_replaced_its_directory,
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

async fn members_that_all_lose_their_files_let_the_operator_save_the_data(mode: Bootstrap) {
    for size in [1, 3] {
        let mut cluster = with_a_key(mode, size).await;
        (0..size).for_each(|i| fs::remove_dir_all(data_dir(&cluster, i)).unwrap());
        let status = cluster.until_status(&["--check"], |it| it.contains(MESSAGE)).await;
        assert_ne!(status.code, Some(0), "{status:?}");
        for i in 0..size {
            until(MESSAGE, async || cluster.log(i).contains(MESSAGE).then_some(())).await;
        }
        let health = cluster.cli(&["health"]);
        assert!(String::from_utf8_lossy(&health.stderr).contains(MESSAGE), "{health:?}");

        // This write lasts longer than a member with an intact quorum needs to exit.
        let rejected = cluster.cli(&["put", "later", "value", "--timeout", "8s"]);
        // The outcome is unknown if the timeout interrupts an attempt.
        assert!(matches!(rejected.status.code(), Some(3 | 5)), "{rejected:?}");
        assert!(String::from_utf8_lossy(&rejected.stderr).contains(MESSAGE), "{rejected:?}");
        assert_eq!(cluster.cli(&["get", "later", "--local"]).status.code(), Some(1));
        assert_eq!(cluster.cli(&["get", "key", "--local"]).stdout, b"value");
        succeeds(&cluster, "quicraft snapshot save saved.db");
        let summary = cluster.cli(&["snapshot", "inspect", "saved.db"]).stdout;
        assert!(String::from_utf8_lossy(&summary).contains("\n1 keys"));

        for i in 0..size {
            assert!(cluster.is_running(i), "{}", cluster.log(i));
            assert_eq!(cluster.term(i).await.code(), Some(1));
            assert!(!data_dir(&cluster, i).exists());
        }
    }
}

async fn a_user_with_a_password_saves_the_data_through_the_etcd_port(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).prepare();
    fs::write(cluster.path("password"), "secret").unwrap();
    let address = free_address();
    let port = format!("etcd_listen = '{address}'\netcd_tls = 'off'");
    cluster.spawn_with_settings(0, &format!("{port}\nroot_password_file = 'password'"));
    let flags = format!("--endpoints http://{address} --user root:secret");
    let quicraft = |line: &str| {
        format!("unset ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY; quicraft {line} {flags}")
    };
    documents::run_until(&cluster.path(""), &quicraft("put key value"), |_| true);
    fs::remove_dir_all(data_dir(&cluster, 0)).unwrap();
    until(MESSAGE, async || cluster.log(0).contains(MESSAGE).then_some(())).await;

    let mut connection = Connection::open(address).await;
    let mut call = async |method, request| connection.call(method, request).await.unwrap();
    let read = "key: 'key' serializable: true";
    assert!(call("KV/Range", read).await.contains("user name is empty"));
    assert!(call("Auth/Authenticate", "name: 'root' password: 'a'").await.contains("failed"));
    assert!(!call("Auth/Authenticate", "name: 'root' password: 'secret'").await.contains("error"));
    assert!(call("KV/Range", read).await.contains("value"));
    assert!(call("KV/Put", "key: 'key'").await.starts_with("error"));
    let mut chunks = connection.open_stream("Maintenance/Snapshot", "").await.unwrap();
    assert!(chunks.next().await.unwrap().is_some(), "{}", chunks.error());

    succeeds(&cluster, &quicraft("snapshot save saved.db"));
    assert_eq!(web::get(address, "/livez").unwrap().code, 200);
    assert_eq!(web::get(address, "/readyz").unwrap().code, 503);
}

async fn a_member_exits_when_a_restore_has_replaced_its_directory(mode: Bootstrap) {
    let mut cluster = with_a_key(mode, 1).await;
    fs::remove_dir_all(data_dir(&cluster, 0)).unwrap();
    until(MESSAGE, async || cluster.log(0).contains(MESSAGE).then_some(())).await;
    succeeds(&cluster, "quicraft snapshot save saved.db");

    let flags = match mode {
        Bootstrap::EtcdFlags => {
            let peer = cluster.peer_url(0);
            format!("--data-dir data/n1 --name n1 --initial-cluster n1={peer}")
        }
        _ => "--config n1.toml".to_owned(),
    };
    succeeds(&cluster, &format!("quicraft snapshot restore saved.db {flags}"));
    assert_eq!(cluster.exit(0).await.code(), Some(1));
    cluster.spawn(0);
    documents::run_until(&cluster.path(""), "quicraft get key", |value| value == "value");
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

    until(MESSAGE, async || cluster.log(0).contains(MESSAGE).then_some(())).await;
    assert!(!cluster.cli(&["put", "later", "value", "--timeout", "3s"]).status.success());
    assert!(content() == copied, "the node has changed the new directory");

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&former, &data).unwrap();
    documents::run_until(&cluster.path(""), "quicraft put later value", |_| true);
    assert!(cluster.cli(&["get", "key"]).status.success() && cluster.is_running(0));
}

async fn a_sole_member_rejects_writes_after_its_wal_segments_were_deleted(mode: Bootstrap) {
    let cluster = with_a_key(mode, 1).await;
    files(&data_dir(&cluster, 0), "wal").iter().for_each(|path| fs::remove_file(path).unwrap());
    cluster.until_status(&["--check"], |it| it.contains(MESSAGE)).await;
    assert!(!cluster.cli(&["put", "later", "value", "--timeout", "1s"]).status.success());
    assert!(cluster.cli(&["get", "key", "--local"]).status.success());
}

async fn a_missing_lock_file_or_covered_segment_stops_nothing(mode: Bootstrap) {
    let mut cluster = with_a_key(mode, 1).await;
    // Each start begins a new segment.
    cluster.kill9(0);
    cluster.spawn(0);
    documents::run_until(&cluster.path(""), "quicraft snapshot save first.snap", |_| true);
    succeeds(&cluster, "quicraft put key later");
    let mut segments = files(&data_dir(&cluster, 0), "wal");
    segments.retain(|path| path.starts_with(cluster.node_path(0, "wal")));
    segments.sort();
    assert!(segments.len() > 1, "{segments:?}");
    fs::remove_file(&segments[0]).unwrap();
    fs::remove_file(cluster.node_path(0, "wal/LOCK")).unwrap();

    // The check that finds the missing snapshots has also examined the WAL.
    let dir = cluster.node_path(0, "snapshots");
    for _ in 0..2 {
        fs::remove_dir_all(&dir).unwrap();
        until("a new snapshot", async || {
            (dir.exists() && !files(&dir, "snap").is_empty()).then_some(())
        })
        .await;
    }
    succeeds(&cluster, "quicraft put other value");
    assert!(!cluster.log(0).contains(MESSAGE), "{}", cluster.log(0));
    cluster.kill9(0);
    cluster.spawn(0);
    documents::run_until(&cluster.path(""), "quicraft get key", |value| value == "later");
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
