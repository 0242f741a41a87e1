//! Checks that the current build is compatible with the data and the interfaces of each release.
//!
//! `tests/released` has one directory per release, which is never modified:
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
//! | `expected.jsonl` | the node's responses to queries about its data |
//! | `surface.txt` | commands, flags, settings, JSON fields, metrics, library items … |
//! | `protocol.txt` | the encoded bytes of frames and commands |
//! | `programs` | the examples whose code no earlier release has |
//!
//! The certificates expire in December 2036.
//!
//! `cargo test --test released -- --ignored freeze` records the current version, in a directory
//! named after the version or after the variable `RELEASE`. `ETCD` is the path of etcd's binary.
//!
//! To break a line of `surface.txt` or `protocol.txt` deliberately, add an entry to `breaks.txt`:
//! the old line, ` => `, and what users should do instead.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod compressed;
mod data;
mod drop_in;
mod library;
mod node;
mod programs;
mod renames;
mod standby;
mod surface;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use data::{
    Expected, add_bulk_keys, add_clients, add_grants, add_users, check_audit, check_clients,
    check_grants, fill, write_lines,
};
use node::{Node, copy};

/// Returns the directory of each release that contains `file`.
fn releases(file: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(ROOT).unwrap().map(|entry| entry.unwrap().path());
    let mut dirs: Vec<_> = entries.filter(|path| path.join(file).exists()).collect();
    dirs.sort();
    assert!(!dirs.is_empty(), "no release has {file}");
    dirs
}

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
    for release in releases("backups") {
        let node = restore_target(&release.join("backups")).await;
        Expected::read(&release.join("expected.jsonl")).check(&node, true);
    }
}

#[tokio::test]
async fn an_upgraded_node_continues_the_archive_of_its_release() {
    for release in releases("backups") {
        let mut node = prepare_upgrade(&release);
        copy(&release.join("data"), &node.cluster.path("data/n1"));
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
    for release in releases("backup.snap") {
        let node = restore_file(&release.join("backup.snap")).await;
        Expected::read(&release.join("expected.jsonl")).check(&node, true);
    }
}

#[tokio::test]
async fn the_surface_of_each_release_is_still_provided() {
    let current = surface::lines(&populated_node().await);
    let undocumented = surface::undocumented(&current);
    assert!(undocumented.is_empty(), "docs/commands.md does not document {undocumented:?}");
    let protocol = fs::read_to_string(PROTOCOL).unwrap();
    let protocol: BTreeSet<String> = frames(&protocol).into_iter().collect();
    let breaks = fs::read_to_string(Path::new(ROOT).join("breaks.txt")).unwrap();
    let breaks = breaks.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let mut breaks: BTreeMap<&str, &str> =
        breaks.map(|line| line.split_once(" => ").expect("expected `LINE => ADVICE`")).collect();
    let mut missing = BTreeSet::new();
    for release in releases("surface.txt") {
        let read = |file: &str| fs::read_to_string(release.join(file)).unwrap();
        let frames = frames(&read("protocol.txt"))
            .into_iter()
            .filter(|frame| !renames::contains(&protocol, frame));
        missing.extend(surface::missing(&read("surface.txt"), &current).into_iter().chain(frames));
    }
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
    let digests = fs::read_to_string(Path::new(ROOT).join("digests.txt")).unwrap();
    let recorded: BTreeSet<String> = digests.lines().map(|line| format!("{line}\n")).collect();
    let current = releases("expected.jsonl").iter().map(|release| digest_line(release)).collect();
    assert_eq!(
        recorded, current,
        "the files of a release and its line in digests.txt must not change"
    );
}

fn digest_line(release: &Path) -> String {
    format!("{} {}\n", release.file_name().unwrap().display(), digest(release))
}

/// Computes a SHA-256 digest of all file names and contents under a directory.
fn digest(dir: &Path) -> String {
    fn add(dir: &Path, context: &mut Context) {
        let mut paths: Vec<_> =
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        for path in paths {
            context.update(path.file_name().unwrap().as_encoded_bytes());
            if path.is_dir() {
                add(&path, context);
            } else {
                let content = fs::read(path).unwrap();
                context.update(&(content.len() as u64).to_le_bytes());
                context.update(&content);
            }
        }
    }
    let mut context = Context::new(&SHA256);
    add(dir, &mut context);
    context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts a node and writes every kind of data to it. None of the recorded queries has run yet.
async fn populated_node() -> Node {
    let node = Node::bootstrap().await;
    fill(&node, "one");
    add_clients(&node, "one");
    add_grants(&node, "one");
    node.enable_backups().await;
    add_bulk_keys(&node);
    node.cluster.until_archived().await;
    // The node keeps these snapshots, and purges the WAL that the older one covers. Later changes
    // are only in the WAL.
    node.run("snapshot save first.snap");
    node.run("put bulk/00001 changed");
    node.run("snapshot save second.snap");
    fill(&node, "two");
    add_clients(&node, "two");
    add_grants(&node, "two");
    add_users(&node);
    node.cluster.until_archived().await;
    node
}

/// Records the current version in a new release directory. This is a step of the release process.
#[tokio::test]
#[ignore = "writes to the source tree"]
async fn freeze() {
    let name = std::env::var("RELEASE").unwrap_or(env!("CARGO_PKG_VERSION").to_owned());
    let etcd = std::env::var_os("ETCD").expect("set ETCD to the path of the etcd binary");
    let release = Path::new(ROOT).join(name);
    fs::create_dir(&release).expect("this release is already recorded");
    let mut node = populated_node().await;
    // The first use of the queries causes background writes, which must precede the recording.
    Expected::record(&node);
    node.cluster.until_archived().await;
    write_lines(&release.join("audit.jsonl"), &node.cluster.audit(&[]).await);
    let mut expected = Expected::record(&node);
    node.cluster.kill9(0);
    expected.check_state(&node.cluster.path("data/n1"));
    expected.record_tokens(&node.cluster.path("data/n1"));
    expected.write(&release.join("expected.jsonl"));
    copy(&node.cluster.path("data/n1"), &release.join("data"));
    copy(&node.cluster.path("certs"), &release.join("certs"));
    copy(&node.cluster.path("backups"), &release.join("backups"));
    fs::copy(node.cluster.path("node.toml"), release.join("node.toml")).unwrap();

    node.start().await;
    node.run("snapshot save backup.snap");
    fs::copy(node.cluster.path("backup.snap"), release.join("backup.snap")).unwrap();
    let surface = surface::lines(&node);
    let surface: String = surface.iter().map(|line| format!("{line}\n")).collect();
    fs::write(release.join("surface.txt"), surface).unwrap();
    fs::copy(PROTOCOL, release.join("protocol.txt")).unwrap();
    programs::freeze(&release);
    drop_in::freeze(&release, Path::new(&etcd)).await;
    standby::freeze(&release, Path::new(&etcd)).await;
    compressed::freeze(&release).await;
    let digests = Path::new(ROOT).join("digests.txt");
    let lines = fs::read_to_string(&digests).unwrap_or_default() + &digest_line(&release);
    fs::write(digests, lines).unwrap();
}

const ROOT: &str = "tests/released";
const PROTOCOL: &str = "tests/golden/protocol-v1.txt";
