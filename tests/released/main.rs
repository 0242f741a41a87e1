//! Checks that the current build is compatible with the data and the interfaces of each release.
//!
//! `tests/released` has one directory per release, which is never modified. Every release records
//! its interfaces (the last three rows), but only the data samples whose format it changed:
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
//! | `surface.txt` | commands, flags, settings, JSON fields, metrics, library items … |
//! | `protocol.txt` | the encoded bytes of frames and commands |
//! | `programs` | the examples whose code no earlier release has |
//!
//! At the quick size, the tests open every stored format, but skip most queries and some samples
//! whose format a later release also has. `FULL_TESTS=1` runs every check on every release.
//!
//! The certificates expire in December 2036.
//!
//! The program in `freeze.rs` records a release.
//!
//! To break a line of `surface.txt` or `protocol.txt` deliberately, add an entry to `breaks.txt`:
//! the old line, ` => `, and what users should do instead.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod auto_traits;
mod compared_texts;
mod compressed;
mod data;
mod drop_in;
mod layout;
mod level_12;
mod library;
mod members;
mod node;
mod programs;
mod renames;
mod restored;
mod second_copies;
mod sections;
mod standby;
mod surface;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use harness::test_size;

use crate::data::{Expected, check_audit, check_clients, check_grants, populated_node, small_node};
use crate::layout::{
    DIGESTS, ETCD_SNAPSHOT, PROTOCOL, ROOT, digest, digest_line, latest_or_all, releases, samples,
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

#[tokio::test]
async fn the_surface_of_each_release_is_still_provided() {
    let node = if test_size(true, false) { small_node().await } else { populated_node().await };
    // `backup list` reports an archived range only after the first upload.
    node.run("put archived yes");
    node.cluster.until_archived().await;
    let current = surface::lines(&node);
    drop(node);
    let undocumented = surface::undocumented(&current);
    assert!(undocumented.is_empty(), "internals/json-fields.md lacks {undocumented:?}");
    let protocol = fs::read_to_string(PROTOCOL).unwrap();
    let protocol: BTreeSet<String> = frames(&protocol).into_iter().collect();
    let breaks = fs::read_to_string(Path::new(ROOT).join("breaks.txt")).unwrap();
    let breaks = breaks.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let mut breaks: BTreeMap<&str, &str> =
        breaks.map(|line| line.split_once(" => ").expect("expected `LINE => ADVICE`")).collect();
    // Most lines are the same in all releases.
    let texts = |file| samples(file).into_iter().map(|path| fs::read_to_string(path).unwrap());
    let mut missing: BTreeSet<String> = texts("protocol.txt").flat_map(|it| frames(&it)).collect();
    missing.retain(|frame| !renames::contains(&protocol, frame));
    missing.extend(surface::missing(&texts("surface.txt").collect::<String>(), &current));
    missing.retain(|line| breaks.remove(&**line).is_none());
    assert!(missing.is_empty(), "removed or changed since a release: {missing:#?}");
    assert!(breaks.is_empty(), "breaks.txt lists lines that are not broken: {breaks:?}");
}

/// Joins the line pairs of a protocol golden file: a frame's description and its bytes.
fn frames(text: &str) -> Vec<String> {
    text.lines().collect::<Vec<_>>().chunks(2).map(|pair| pair.join(" ")).collect()
}

#[test]
fn no_file_of_a_release_was_changed() {
    let digests = fs::read_to_string(DIGESTS).unwrap();
    let recorded: BTreeSet<String> = digests.lines().map(|line| format!("{line}\n")).collect();
    let dirs = fs::read_dir(ROOT).unwrap().map(|entry| entry.unwrap().path());
    let dirs = dirs.filter(|dir| dir.is_dir() && !dir.ends_with("record"));
    let current = dirs.map(|release| digest_line(&release)).collect();
    assert_eq!(
        recorded, current,
        "the files of a release and its line in digests.txt must not change"
    );
}
