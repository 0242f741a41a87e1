//! `quicraft backup` on running clusters: the schedule, unusable targets, and what operators see.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::backups::{printed, restore_in};
use harness::s3::{FakeS3, Fault};
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::pki::Role;
use serde_json::Value as Json;

test_native_and_etcd! {
    an_idle_cluster_replaces_backups_that_were_deleted_from_a_directory,
    a_follower_takes_backups_that_are_visible_and_an_idle_cluster_uploads_nothing,
    backups_are_enabled_only_to_a_target_that_all_nodes_share,
    an_unreachable_archive_catches_up_or_reports_a_gap_that_a_backup_closes,
    backups_to_s3_survive_errors_and_credentials_appear_nowhere,
    an_idle_cluster_refills_an_emptied_bucket,
    a_cluster_with_another_encryption_key_does_not_hide_the_others,
    the_uploader_merges_old_segments,
    lost_segments_are_uploaded_again_or_replaced_by_a_backup,
    stopping_and_disabling_archive_the_last_writes,
    disabling_archives_the_writes_before_a_second_backup,
    disabling_fills_a_gap_between_two_backups,
    disabling_fails_while_writes_are_missing_unless_it_is_forced,
    disabling_succeeds_only_if_the_last_write_can_be_restored,
    disabling_archives_the_last_writes_when_it_is_repeated_after_a_crash,
    disabling_reports_a_target_that_is_ahead_of_the_cluster,
    a_cluster_that_passes_its_copy_in_the_archive_takes_a_full_backup,
    a_time_from_the_history_means_the_same_in_a_restore_and_in_undelete,
    a_full_target_accepts_a_shorter_retention_and_omitted_settings_are_kept,
}

/// All files below a directory.
fn files(dir: impl AsRef<Path>) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(path) } else { [path].into() }).collect()
}

/// Runs a command until the cluster is available, and checks its exit code and its message.
async fn fails(cluster: &Cluster, args: &[&str], code: i32, message: &str) -> String {
    let what = format!("{args:?} fails with {code}: {message}");
    until(&what, async || {
        let output = cluster.cli(args);
        let text = printed(&output);
        assert!(!output.status.success(), "{args:?}: {text}");
        eprintln!("{args:?}: {text}");
        (output.status.code() == Some(code) && text.contains(message)).then_some(text)
    })
    .await
}

async fn value(cluster: &Cluster, key: &str) -> Option<Vec<u8>> {
    cluster.client().await.get(key).await.unwrap().map(|value| value.bytes.to_vec())
}

async fn a_follower_takes_backups_that_are_visible_and_an_idle_cluster_uploads_nothing(
    mode: Bootstrap,
) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    assert_eq!(cluster.backup(&["status"]).await["enabled"], false);
    fails(&cluster, &["backup", "now"], 4, "backups are not enabled").await;
    let target = cluster.enable_backups(&["--every", "1s"]).await;
    let client = cluster.client().await;
    let revision = client.put("key", "value").await.unwrap();
    let has_write = |status: &Json| status["last_backup"]["revision"] == revision;
    cluster.until_backups("a scheduled backup", has_write).await;
    until("a follower that uploads", async || {
        (cluster.current_leader().await? != cluster.uploader().await).then_some(())
    })
    .await;

    let summary = cluster.until_finding("backups").await;
    let summary = summary["text"].as_str().unwrap();
    assert!(summary.contains(&format!("ago (revision {revision}), archive lag ")), "{summary}");
    until("the metrics of every node", async || {
        for id in 1..=3 {
            let metrics = String::from_utf8(client.metrics(id).await.ok()?.to_vec()).unwrap();
            let has = |name| metrics.contains(&format!("\nquicraft_backup_{name}"));
            ["enabled 1", "age_seconds ", "archive_lag_seconds "]
                .into_iter()
                .all(has)
                .then_some(())?;
        }
        Some(())
    })
    .await;

    // Sessions and clock entries are appended to the log, but are not worth an upload.
    until("three rounds of archiving without an upload", async || {
        cluster.until_archived().await;
        let before = files(&target);
        for _ in 0..2 {
            cluster.cli(&["get", "key"]);
            cluster.until_archived().await;
        }
        (files(&target) == before).then_some(())
    })
    .await;
    assert_eq!(cluster.converge().await.revision, revision);

    let taken = cluster.backup(&["now"]).await;
    assert_eq!(taken["revision"], revision);
    let listed = cluster.backup(&["list"]).await;
    let newest = listed["timelines"][0]["backups"].as_array().unwrap().last().unwrap();
    assert_eq!(newest["taken_ms"], taken["taken_ms"]);
    let inspected = cluster.cli(&["snapshot", "inspect", newest["url"].as_str().unwrap()]);
    assert!(printed(&inspected).contains("taken"), "{inspected:?}");
    cluster.backup(&["disable"]).await;
    cluster.until_backups("disabled backups", |status| status["enabled"] == false).await;
    assert!(printed(&cluster.cli(&["backup", "verify"])).contains("backups are disabled"));

    (0..3).for_each(|node| cluster.kill9(node));
    assert_eq!(cluster.backup(&["verify", &target]).await["problems"], Json::Array(Vec::new()));
    let path = newest["url"].as_str().unwrap();
    let mut bytes = fs::read(path).unwrap();
    bytes[200] ^= 1;
    fs::write(path, bytes).unwrap();
    fails(&cluster, &["backup", "verify", &target], 4, "found 1 problem").await;
}

// Modes: native only, because only its certificates have roles. `cli::etcd_port` covers etcd users.
#[tokio::test]
async fn only_an_administrator_enables_backups() {
    let cluster = Cluster::start(1).await;
    cluster.issue_client("app", Role::ReadWrite);
    fs::create_dir(cluster.path("backups")).unwrap();
    for command in [&["enable", "backups"][..], &["disable"], &["now"]] {
        fails(&cluster, &[&["backup"], command, &["--name", "app"]].concat(), 4, "admin").await;
    }
    assert!(files(cluster.path("backups")).is_empty());

    // A single backup needs neither a schedule nor the admin role.
    let revision = cluster.client().await.put("key", "value").await.unwrap();
    fs::create_dir(cluster.path("single")).unwrap();
    cluster.issue_client("job", Role::Backup);
    let taken = cluster.backup(&["now", "--to", "single", "--name", "job"]).await;
    assert_eq!(taken["revision"], revision);
    let restored =
        restore_in(cluster.bootstrap, cluster.path("single").to_str().unwrap(), &[]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"value");
}

async fn backups_are_enabled_only_to_a_target_that_all_nodes_share(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(2).start().await;
    fs::create_dir(cluster.path("backups")).unwrap();
    fails(&cluster, &["backup", "enable", "missing"], 4, "backups were not enabled: n1").await;
    let with_secret = ["backup", "enable", "s3://key:hunter2@bucket/prefix"];
    assert!(!fails(&cluster, &with_secret, 2, "credentials").await.contains("hunter2"));

    // The same path leads to a different directory on each node, as on separate machines.
    cluster.kill9(1);
    fs::create_dir_all(cluster.path("machine2/backups")).unwrap();
    for name in ["n2.toml", "certs", "data"] {
        symlink(cluster.path(name), cluster.path("machine2").join(name)).unwrap();
    }
    cluster.spawn_command(1, cluster.node_command(1).current_dir(cluster.path("machine2")));
    let unshared = ["backup", "enable", "/proc/self/cwd/backups"];
    fails(&cluster, &unshared, 4, "backups were not enabled: n2").await;
    assert_eq!(cluster.backup(&["status"]).await["enabled"], false);
}

async fn an_unreachable_archive_catches_up_or_reports_a_gap_that_a_backup_closes(mode: Bootstrap) {
    let mut cluster = Cluster::builder()
        .mode(mode)
        .settings("snapshot_after = \"64KiB\"\nsegment = \"64KiB\"")
        .start()
        .await;
    let target = cluster.enable_backups(&[]).await;
    let client = cluster.client().await;
    let unmount = || {
        fs::rename(&target, cluster.path("unmounted")).unwrap();
        fs::create_dir(&target).unwrap();
    };
    let mount = || {
        fs::remove_dir(&target).expect("nothing is written to the mount point");
        fs::rename(cluster.path("unmounted"), &target).unwrap();
    };
    let has_error = |status: &Json| status["errors"][0].is_string();

    unmount();
    let mut early = 0;
    for _ in 0..20 {
        early = client.put("key", [b'a'; 8 << 10]).await.unwrap();
    }
    cluster.until_backups("an error", has_error).await;
    mount();
    cluster.until_archived().await;

    unmount();
    let missing = client.put("key", "lost").await.unwrap();
    cluster.until_backups("an error", has_error).await;
    until("a gap", async || {
        for _ in 0..20 {
            client.put("key", incompressible(32 << 10)).await.unwrap();
        }
        (cluster.backup(&["status"]).await["gap"] == true).then_some(())
    })
    .await;
    let finding = cluster.until_finding("archive_behind").await;
    assert!(finding["text"].as_str().unwrap().contains("has a gap"), "{finding}");
    cluster.until_status(&["--check"], |it| it.code == Some(4)).await;
    mount();
    cluster.until_archived().await;
    client.put("key", "after the gap").await.unwrap();
    cluster.until_archived().await;
    assert!(cluster.log(0).contains("the backup archive has a gap"));
    assert!(printed(&cluster.cli(&["backup", "list"])).contains("gap: entries "));
    assert!(cluster.backup(&["verify"]).await["closed_gaps"][0].is_string());

    let at = async |revision: u64| {
        restore_in(mode, &target, &["--revision", &revision.to_string()]).await
    };
    assert_eq!(value(&at(early).await.unwrap(), "key").await.unwrap(), [b'a'; 8 << 10]);
    let error = at(missing).await.err().unwrap();
    assert!(error.contains("gap"), "{error}");

    // The restored cluster inherits the schedule, and must not write to the target on its own.
    cluster.kill9(0);
    let before = files(&target);
    let restored = restore_in(mode, &target, &[]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"after the gap");
    restored.client().await.put("key", "restored").await.unwrap();
    restored.until_finding("backups_suspended").await;
    fails(&restored, &["status", "--check"], 4, "Backups are suspended").await;
    fails(&restored, &["backup", "now"], 4, "backups are not enabled").await;
    assert_eq!(files(&target), before);
    let again = Cluster::builder().mode(mode).configure();
    let note = printed(&again.restore(0, &target, &[]));
    assert!(note.contains(&format!("run `quicraft backup enable '{target}'`")), "{note}");
    restored.backup(&["enable", &target]).await;
    restored.until_backups("a backup", |status| status["last_backup"].is_object()).await;
    assert!(files(&target).is_superset(&before));
}

async fn backups_to_s3_survive_errors_and_credentials_appear_nowhere(mode: Bootstrap) {
    let s3 = FakeS3::start();
    let mut cluster = Cluster::builder().mode(mode).settings("log_level = \"debug\"").prepare();
    cluster.spawn_command(0, cluster.node_command(0).envs(s3.env()));
    cluster.backup(&["enable", &s3.url("prod")]).await;
    cluster.until_backups("a backup", |status| status["last_backup"].is_object()).await;

    s3.set_fault(Fault::TruncateUploads);
    let revision = cluster.client().await.put("key", "value").await.unwrap();
    fails(&cluster, &["backup", "now"], 4, "the backup failed").await;
    let status = cluster.backup(&["status"]).await;
    assert!(status["last_backup"]["revision"].as_u64() < Some(revision), "{status}");
    s3.set_fault(Fault::None);
    assert_eq!(cluster.backup(&["now"]).await["revision"], revision);
    cluster.until_archived().await;

    let outputs = [&["status", "-o", "json"][..], &["backup", "status"]];
    let mut contents: Vec<Vec<u8>> = outputs.iter().map(|args| cluster.cli(args).stdout).collect();
    cluster.kill9(0);
    // The placeholder of etcd's database is a link that cannot be read.
    let written = files(cluster.path("")).into_iter().filter(|path| !Path::new(path).is_symlink());
    contents.extend(written.map(|path| fs::read(path).unwrap()));
    contents.push(cluster.cli(&["log", "dump", "data/n1"]).stdout);
    contents.extend(s3.keys().iter().map(|key| s3.get(key)));
    let texts: Vec<_> = contents.iter().map(|bytes| String::from_utf8_lossy(bytes)).collect();
    let (_, secret) = s3.env().into_iter().find(|(name, _)| name.contains("SECRET")).unwrap();
    assert!(texts.iter().any(|text| text.contains("s3://")));
    assert!(!texts.iter().any(|text| text.contains(&*secret)), "the secret key was written");
}

async fn an_idle_cluster_replaces_backups_that_were_deleted_from_a_directory(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    cluster.client().await.put("key", "value").await.unwrap();
    let target = cluster.enable_backups(&["--every", "1s"]).await;
    let has_backup =
        async || cluster.backup(&["list"]).await["timelines"][0]["backups"][0].as_object().cloned();
    for path in files(&target) {
        // The node may have removed a temporary file in the meantime.
        let _ = fs::remove_file(path);
    }
    until("a new backup", has_backup).await;

    // Without the cluster's subdirectory, the target looks like an empty mount point.
    fs::rename(&target, cluster.path("deleted")).unwrap();
    fs::create_dir(&target).unwrap();
    let has_advice = |it: &Json| it["errors"].to_string().contains("enable backups again");
    cluster.until_backups("an error", has_advice).await;
    assert!(files(&target).is_empty());
    cluster.backup(&["enable", &target]).await;
    until("a backup after enabling again", has_backup).await;
    assert_eq!(
        value(&restore_in(mode, &target, &[]).await.unwrap(), "key").await.unwrap(),
        b"value"
    );
}

async fn an_idle_cluster_refills_an_emptied_bucket(mode: Bootstrap) {
    let s3 = FakeS3::start();
    let mut cluster = Cluster::builder().mode(mode).prepare();
    cluster.spawn_command(0, cluster.node_command(0).envs(s3.env()));
    cluster.backup(&["enable", &s3.url("prod"), "--every", "1s"]).await;
    let first = cluster.until_backups("a backup", |it| it["last_backup"].is_object()).await;
    s3.clear();
    let is_new =
        |it: &Json| it["last_backup"].is_object() && it["last_backup"] != first["last_backup"];
    cluster.until_backups("a new backup", is_new).await;
    until("the marker and the backup", async || {
        let has = |suffix: &str| s3.keys().iter().any(|key| key.ends_with(suffix));
        [".marker", ".snap", ".json"].into_iter().all(has).then_some(())
    })
    .await;
}

async fn a_cluster_with_another_encryption_key_does_not_hide_the_others(mode: Bootstrap) {
    let (s3, cluster) = (FakeS3::start(), Cluster::builder().mode(mode).start().await);
    cluster.client().await.put("key", "value").await.unwrap();
    let url = s3.url("prod");
    let backup = |args: &[&str]| {
        let output = cluster.command().arg("backup").args(args).envs(s3.env()).output().unwrap();
        (output.status.code(), printed(&output))
    };
    assert_eq!(backup(&["now", "--to", &url]).0, Some(0));
    for key in s3.keys().iter().filter(|key| key.contains("/backups/")) {
        let staging =
            format!("prod/staging.{:016x}/backups/{}", 7, key.rsplit('/').next().unwrap());
        s3.put(&staging, s3.get(key));
        s3.encrypt_with_another_key(&staging);
    }

    let (code, text) = backup(&["list", &url]);
    assert!(code == Some(0) && text.contains("restorable") && text.contains("omitting"), "{text}");
    let (code, text) = backup(&["verify", &url]);
    assert!(code == Some(4) && text.contains("verified 1 backup"), "{text}");
    assert!(text.contains("cannot read staging."), "{text}");
}

fn with_suffix(target: &str, suffix: &str) -> Vec<PathBuf> {
    files(target).into_iter().filter(|path| path.extension() == Some(suffix.as_ref())).collect()
}

async fn the_uploader_merges_old_segments(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let target = cluster.enable_backups(&[]).await;
    let client = cluster.client().await;
    let revision = client.put("key", "merged").await.unwrap();
    until("three segments", async || {
        client.put("key", "later").await.unwrap();
        (with_suffix(&target, "seg").len() >= 3).then_some(())
    })
    .await;
    let oldest = with_suffix(&target, "seg").remove(0);
    fs::File::open(&oldest).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    cluster.backup(&["now"]).await;
    let is_merged = || !oldest.exists() && !with_suffix(&target, "pack").is_empty();
    until("a pack", async || is_merged().then_some(())).await;
    let restored = restore_in(mode, &target, &["--revision", &revision.to_string()]).await;
    assert_eq!(value(&restored.unwrap(), "key").await.unwrap(), b"merged");
}

async fn lost_segments_are_uploaded_again_or_replaced_by_a_backup(mode: Bootstrap) {
    let cluster = Cluster::builder()
        .mode(mode)
        .settings("snapshot_after = \"64KiB\"\nsegment = \"64KiB\"")
        .start()
        .await;
    let target = cluster.enable_backups(&[]).await;
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    cluster.until_archived().await;
    // Changing the schedule starts a check, but also makes the node resume after the last segment.
    let lose_all_but_the_last = async |every: &str| {
        with_suffix(&target, "seg").iter().for_each(|path| fs::remove_file(path).unwrap());
        client.put("last", every).await.unwrap();
        cluster.until_archived().await;
        cluster.backup(&["enable", &target, "--every", every]).await;
        cluster.backup(&["verify"]).await
    };
    assert_eq!(lose_all_but_the_last("2h").await["backups"], 1);

    until("a purged WAL", async || {
        client.put("filler", incompressible(16 << 10)).await.unwrap();
        (cluster.log(0).matches("snapshot at index").count() > 8).then_some(())
    })
    .await;
    cluster.until_archived().await;
    assert!(lose_all_but_the_last("3h").await["backups"].as_u64() > Some(1));
    let restored = restore_in(mode, &target, &[]).await.unwrap();
    assert_eq!(value(&restored, "last").await.unwrap(), b"3h");
}

async fn stopping_and_disabling_archive_the_last_writes(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let target = cluster.enable_backups(&[]).await;
    let latest = async || value(&restore_in(mode, &target, &[]).await.unwrap(), "key").await;
    cluster.client().await.put("key", "stopped").await.unwrap();
    cluster.term(0).await;
    assert_eq!(latest().await.unwrap(), b"stopped");
    cluster.spawn(0);
    cluster.until_archived().await;
    cluster.client().await.put("key", "disabled").await.unwrap();
    cluster.backup(&["disable"]).await;
    assert_eq!(latest().await.unwrap(), b"disabled");
}

async fn disabling_archives_the_writes_before_a_second_backup(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let target = cluster.enable_backups(&[]).await;
    let revision = client.put("key", "between").await.unwrap().to_string();
    client.put("key", "backed up").await.unwrap();
    cluster.backup(&["now"]).await;
    // The first segment is usually not due yet, so this command uploads it.
    cluster.backup(&["disable"]).await;
    let restored = restore_in(mode, &target, &["--revision", &revision]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"between");
}

async fn disabling_fills_a_gap_between_two_backups(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let target = cluster.enable_backups(&[]).await;
    let revision = client.put("key", "between").await.unwrap().to_string();
    client.put("key", "backed up").await.unwrap();
    cluster.until_archived().await;
    let lost = with_suffix(&target, "seg");
    cluster.backup(&["now"]).await;
    client.put("key", "last").await.unwrap();
    cluster.until_archived().await;

    lost.iter().for_each(|path| fs::remove_file(path).unwrap());
    cluster.backup(&["disable"]).await;
    let restored = restore_in(mode, &target, &["--revision", &revision]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"between");
}

async fn disabling_fails_while_writes_are_missing_unless_it_is_forced(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let target = cluster.enable_backups(&[]).await;
    let unmounted = cluster.path("unmounted");
    fs::rename(&target, &unmounted).unwrap();
    cluster.client().await.put("key", "last").await.unwrap();
    for _ in 0..2 {
        fails(&cluster, &["backup", "disable"], 4, "backups are still enabled").await;
        let leader = cluster.leader().await;
        cluster.kill9(leader);
        cluster.spawn(leader);
        cluster.converge().await;
    }

    fs::rename(&unmounted, &target).unwrap();
    cluster.backup(&["disable"]).await;
    let restored = restore_in(mode, &target, &[]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"last");

    cluster.backup(&["enable", &target]).await;
    fs::rename(&target, &unmounted).unwrap();
    let output = cluster.cli(&["backup", "disable", "--force"]);
    assert!(output.status.success(), "{output:?}");
    assert!(printed(&output).contains("warning: the last writes cannot be archived"), "{output:?}");
    cluster.until_backups("disabled backups", |status| status["enabled"] == false).await;
}

async fn disabling_succeeds_only_if_the_last_write_can_be_restored(mode: Bootstrap) {
    for lost in ["seg", "json"] {
        let cluster = Cluster::builder().mode(mode).start().await;
        let target = cluster.enable_backups(&[]).await;
        let client = cluster.client().await;
        client.put("key", "first").await.unwrap();
        cluster.until_archived().await;
        let earlier = with_suffix(&target, lost);
        client.put("key", "last").await.unwrap();
        cluster.until_archived().await;
        earlier.iter().for_each(|path| fs::remove_file(path).unwrap());
        // The command replaces lost segments, and the uploader may replace a lost backup in time.
        let output = cluster.cli(&["backup", "disable"]);
        if lost == "seg" || output.status.code() != Some(4) {
            assert!(output.status.success(), "{output:?}");
            let restored = restore_in(mode, &target, &[]).await.unwrap();
            assert_eq!(value(&restored, "key").await.unwrap(), b"last");
        }
    }
}

async fn disabling_archives_the_last_writes_when_it_is_repeated_after_a_crash(mode: Bootstrap) {
    let s3 = FakeS3::start();
    let mut cluster = Cluster::builder().mode(mode).prepare();
    cluster.spawn_command(0, cluster.node_command(0).envs(s3.env()));
    cluster.backup(&["enable", &s3.url("prod")]).await;
    cluster.until_archived().await;
    let client = cluster.client().await;
    s3.set_fault(Fault::Stall);
    client.put("key", "in the stalled upload").await.unwrap();
    s3.wait_for_stalled_request();
    let last = b"only in the WAL";
    client.put("key", last).await.unwrap();

    let connections = s3.connections();
    let mut disable = cluster.command().args(["backup", "disable"]).spawn().unwrap();
    until("the last upload", async || (s3.connections() > connections).then_some(())).await;
    disable.kill().unwrap();
    disable.wait().unwrap();
    cluster.kill9(0);
    s3.set_fault(Fault::None);
    cluster.spawn_command(0, cluster.node_command(0).envs(s3.env()));
    cluster.backup(&["disable"]).await;
    let has_last = |key: &String| s3.get(key).windows(last.len()).any(|bytes| bytes == last);
    assert!(s3.keys().iter().any(has_last), "{:?}", s3.keys());
}

/// The objects in which a target has some writes.
#[derive(Clone, Copy, PartialEq)]
enum KeptIn {
    Segments,
    FullBackup,
}

/// A cluster whose target has 50 writes of a copy of its node. Also returns the target.
async fn behind_its_target(mode: Bootstrap, kept_in: KeptIn) -> (Cluster, String) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let target = cluster.enable_backups(&[]).await;
    cluster.term(0).await;
    let [data, copy] = ["data/n1", "copy"].map(|name| cluster.path(name));
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    cluster.spawn(0);
    let client = cluster.client().await;
    for _ in 0..50 {
        client.put("key", "only in the target").await.unwrap();
    }
    cluster.until_archived().await;
    if kept_in == KeptIn::FullBackup {
        cluster.backup(&["now"]).await;
    }
    cluster.term(0).await;
    if kept_in == KeptIn::FullBackup {
        with_suffix(&target, "seg").iter().for_each(|path| fs::remove_file(path).unwrap());
    }

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    cluster.spawn(0);
    cluster.client().await.put("key", "only in the cluster").await.unwrap();
    (cluster, target)
}

async fn a_cluster_that_passes_its_copy_in_the_archive_takes_a_full_backup(mode: Bootstrap) {
    let (cluster, target) = behind_its_target(mode, KeptIn::Segments).await;
    let before = cluster.until_backups("an error", |it| it["errors"][0].is_string()).await;
    let client = cluster.client().await;
    for _ in 0..100 {
        client.put("key", "only in the cluster").await.unwrap();
    }
    cluster.until_backups("a new backup", |it| it["last_backup"] != before["last_backup"]).await;
    cluster.until_archived().await;
    let restored = restore_in(mode, &target, &[]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"only in the cluster");
}

async fn disabling_reports_a_target_that_is_ahead_of_the_cluster(mode: Bootstrap) {
    for kept_in in [KeptIn::Segments, KeptIn::FullBackup] {
        let (cluster, _) = behind_its_target(mode, kept_in).await;
        let output = cluster.cli(&["backup", "disable"]);
        assert_eq!(output.status.code(), Some(4), "{output:?}");
        assert!(printed(&output).contains("old copies"), "{output:?}");
    }
}

async fn a_time_from_the_history_means_the_same_in_a_restore_and_in_undelete(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let target = cluster.enable_backups(&[]).await;
    let client = cluster.client().await;
    client.put("key", "old").await.unwrap();
    let revision = client.put("key", "wanted").await.unwrap();
    let history = printed(&cluster.cli(&["history", "key"]));
    let line = history.lines().find(|line| line.starts_with(&format!("{revision}\t"))).unwrap();
    let time = line.split('\t').nth(1).unwrap();
    client.delete("key").await.unwrap();
    cluster.until_archived().await;
    let restored = restore_in(mode, &target, &["--at", time]).await.unwrap();
    assert_eq!(value(&restored, "key").await.unwrap(), b"wanted");
    let output = cluster.cli(&["undelete", "--prefix", "key", "--at", time, "--yes"]);
    assert_eq!(value(&cluster, "key").await.as_deref(), Some(&b"wanted"[..]), "{output:?}");
}

async fn a_full_target_accepts_a_shorter_retention_and_omitted_settings_are_kept(mode: Bootstrap) {
    let s3 = FakeS3::start();
    let mut cluster = Cluster::builder().mode(mode).prepare();
    cluster.spawn_command(0, cluster.node_command(0).envs(s3.env()));
    let url = s3.url("prod");
    let flags = ["--every", "5h", "--keep-hourly", "0", "--keep-daily", "0"];
    cluster.backup(&[&["enable", &url], &flags[..]].concat()).await;
    for _ in 0..3 {
        cluster.backup(&["now"]).await;
    }
    let backups = || s3.keys().iter().filter(|key| key.ends_with(".snap")).count();
    assert!(backups() > 2);
    s3.set_fault(Fault::Full);
    fails(&cluster, &["backup", "now"], 4, "retain fewer backups").await;
    let changed = cluster.backup(&["enable", &url, "--keep-monthly", "0"]).await;
    assert_eq!(changed["interval_s"], 5 * 3600);
    until("pruning", async || (backups() == 2).then_some(())).await;
}
