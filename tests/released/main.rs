//! Checks that the current build opens the data of every release, and that the documented
//! interfaces of the latest release still work.
//!
//! `tests/released` has one directory per release that has changed a stored format. It contains the
//! data samples with that format, and is never modified:
//!
//! | file | content |
//! |---|---|
//! | `data`, `certs` | the directories of a node that was killed |
//! | `node.toml` | the configuration that `quicraft node --new` generated, if it created the node |
//! | `backup.snap` | a backup from `quicraft snapshot save` |
//! | `backups` | the node's backup target: a full backup, and the archive of all later writes |
//! | `audit.jsonl` | the node's audit log |
//! | `etcd-created`, `etcd-taken-over` | data directories of `quicraft etcd`, and their content |
//! | `etcd-standby` | the directories of three standbys, two of them fenced, and their content |
//! | `compressed` | a node with dictionaries and evicted values, and backups with a pack |
//! | `etcd-snapshot` | a backup in etcd's format, with Quicraft's metadata |
//! | `level-12` | a node with dropped dictionaries and a large transaction, and its backups |
//! | `second-copies` | three nodes, which together have each kind of second copy of a snapshot file |
//! | `restored`, `etcd-restored` | a restored node, three restored members with etcd's flags, and their backups |
//! | `expected.jsonl` | the node's responses to queries about its data |
//!
//! At the quick size, the tests open every stored format, but skip most queries and some samples
//! whose format a later release also has. `FULL_TESTS=1` runs every check on every release.
//!
//! The certificates expire in December 2036.
//!
//! The directory `latest` records the interfaces of the latest release (see `interfaces.rs`). The
//! program in `freeze.rs` records a release.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod compared_texts;
mod compressed;
mod data;
mod drop_in;
mod interfaces;
mod layout;
mod level_12;
mod members;
mod node;
mod restored;
mod second_copies;
mod sections;
mod standby;
mod surface;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use harness::test_size;

use crate::data::{Expected, check_audit, check_clients, check_grants};
use crate::layout::{
    DIGESTS, ETCD_SNAPSHOT, LATEST, ROOT, digest, digest_line, latest_or_all, releases,
};
use crate::node::{Node, copy};

/// Prepares a node with the certificates and settings of a release, but without data.
fn prepare_upgrade(release: &Path) -> Node {
    let node = Node::prepare();
    let certs = release.join("certs");
    if certs.exists() {
        let endpoints = node.cluster.path("certs/client.toml");
        let text = fs::read(&endpoints).unwrap();
        copy(&certs, &node.cluster.path("certs"));
        fs::write(endpoints, text).unwrap();
    }
    if is_bootstrapped(release) {
        node.configure_from(&release.join("node.toml"));
    }
    node
}

/// Prepares a node with the certificates, the settings and the data of a sample.
fn prepare_with_data(sample: &Path) -> Node {
    let node = prepare_upgrade(sample);
    copy(&sample.join("data"), &node.data());
    node
}

/// Whether `quicraft node --new` created the node of a release, which then has enrolled clients.
fn is_bootstrapped(release: &Path) -> bool {
    release.join("node.toml").exists()
}

/// Whether a release cannot be upgraded in place, so that its data must be restored instead.
fn needs_restore(release: &Path) -> bool {
    ["b5d0f59", "6e0ecbd"].iter().any(|old| release.ends_with(old))
}

#[tokio::test]
async fn the_check_names_the_clients_that_need_an_etcd_user_until_the_upgrade_is_complete() {
    let mut node = prepare_with_data(&Path::new(ROOT).join("0.1.2"));
    let warnings = |node: &Node| {
        let checked = node.cluster.node_command(0).arg("--check").output().unwrap();
        String::from_utf8(checked.stderr).unwrap()
    };
    let before = warnings(&node);
    assert!(before.contains("`quicraft client grant app-two --prefix PREFIX`"), "{before}");
    assert!(!before.contains("revoked-two") && !before.contains("confined-two"), "{before}");

    node.start().await;
    node.run("client grant app-two --prefix one/");
    node.run("get one/ann --name app-two");
    let is_complete = || !warnings(&node).contains("after the upgrade");
    harness::until("the new feature level", async || is_complete().then_some(())).await;
}

#[tokio::test]
async fn the_data_of_each_release_can_be_upgraded() {
    // The quick size replays the data of every release, but starts a node only on the latest.
    let started = latest_or_all(releases("data"));
    for release in releases("data") {
        let expected = Expected::read(&release.join("expected.jsonl"));
        let mut node = prepare_upgrade(&release);
        let data = node.cluster.path("data/n1");
        if needs_restore(&release) {
            let old = node.cluster.path("old");
            copy(&release.join("data"), &old);
            copy(&old, &data);
            let refused = node.cluster.node_command(0).output().unwrap();
            let message = String::from_utf8_lossy(&refused.stderr);
            assert_eq!(refused.status.code(), Some(2), "{message}");
            // The hint must name the whole directory: a snapshot alone lacks the WAL's entries.
            assert!(message.contains("`quicraft snapshot restore data/n1.old`"), "{message}");
            assert_eq!(digest(&data), digest(&release.join("data")), "the node changed its data");
            fs::remove_dir_all(&data).unwrap();
            node.restore("old");
        } else {
            copy(&release.join("data"), &data);
            expected.check_state(&data);
            if !started.contains(&release) {
                continue;
            }
        }
        node.start().await;
        expected.check(&node, needs_restore(&release));
        if is_bootstrapped(&release) {
            check_clients(&node);
        }
        if release.join("audit.jsonl").exists() {
            check_audit(&node, &release.join("audit.jsonl")).await;
            check_grants(&node);
        }
    }
}

#[tokio::test]
async fn the_backup_target_of_each_release_can_be_restored() {
    let all = releases("backups");
    let oldest_and_latest = [all[0].clone(), all[all.len() - 1].clone()].into();
    for release in test_size(oldest_and_latest, all) {
        let node = restore_target(&release.join("backups")).await;
        Expected::read(&release.join("expected.jsonl")).check(&node, true);
    }
}

#[tokio::test]
async fn an_upgraded_node_continues_the_archive_of_its_release() {
    for release in latest_or_all(releases("backups")) {
        let mut node = prepare_with_data(&release);
        copy(&release.join("backups"), &node.cluster.path("backups"));
        node.start().await;
        node.run("put upgraded yes");
        node.cluster.until_archived().await;
        let keys = node.run("export - --leased");
        assert!(node.cluster.term(0).await.success());
        let restored = restore_target(&node.cluster.path("backups")).await;
        assert!(restored.run("export - --leased") == keys, "{}", release.display());
    }
}

/// Verifies a copy of a backup target, and starts a new cluster with its latest state.
async fn restore_target(target: &Path) -> Node {
    let mut node = Node::prepare();
    copy(target, &node.cluster.path("backups"));
    node.run("backup verify backups");
    node.restore("backups");
    node.start().await;
    node
}

/// Starts a new cluster from a copy of a backup file.
async fn restore_file(file: &Path) -> Node {
    let mut node = Node::prepare();
    fs::copy(file, node.cluster.path("backup.snap")).unwrap();
    node.restore("backup.snap");
    node.start().await;
    node
}

#[tokio::test]
async fn backups_of_each_release_can_be_restored() {
    let version = |release: &Path| fs::read(release.join("backup.snap")).unwrap()[8];
    let all = releases("backup.snap");
    let formats = all.chunk_by(|a, b| version(a) == version(b));
    for release in formats.flat_map(|releases| latest_or_all(releases.to_vec())) {
        let node = restore_file(&release.join("backup.snap")).await;
        Expected::read(&release.join("expected.jsonl")).check(&node, true);
    }
}

#[tokio::test]
async fn an_etcd_snapshot_is_restored_with_the_metadata_of_its_cluster() {
    for release in releases(ETCD_SNAPSHOT) {
        let (sample, certs) = (release.join(ETCD_SNAPSHOT), release.join("certs"));
        let node = Node::bootstrap_from(&sample.join("snapshot.db"), &certs).await;
        for file in fs::read_dir(&certs).unwrap().map(|entry| entry.unwrap().file_name()) {
            if ["app-", "revoked-", "confined-"]
                .iter()
                .any(|it| file.to_string_lossy().starts_with(it))
            {
                copy(&certs.join(&file), &node.cluster.path("certs").join(file));
            }
        }
        Expected::read(&sample.join("expected.jsonl")).check(&node, true);
        check_audit(&node, &release.join("audit.jsonl")).await;
        check_clients(&node);
        check_grants(&node);
        let schedule = node.cluster.backup(&["status"]).await;
        assert!(schedule.to_string().contains("/proc/self/cwd/backups"), "{schedule}");
    }
}

#[test]
fn no_file_of_a_release_was_changed() {
    let digests = fs::read_to_string(DIGESTS).unwrap();
    let recorded: BTreeSet<String> = digests.lines().map(|line| format!("{line}\n")).collect();
    let dirs = fs::read_dir(ROOT).unwrap().map(|entry| entry.unwrap().path());
    let dirs = dirs.filter(|dir| dir.is_dir() && !dir.ends_with("record") && dir != LATEST);
    let current = dirs.map(|release| digest_line(&release)).collect();
    assert_eq!(
        recorded, current,
        "the files of a release and its line in digests.txt must not change"
    );
}
