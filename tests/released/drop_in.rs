//! The data directories of `quicraft etcd`: one that it created, and one that it took over from
//! etcd. Each belongs to a killed node, whose last writes are only in its WAL.

use std::fs;
use std::path::Path;

use harness::binary;
use harness::drop_in::DropIn;
use quicraft::datadir::{node_dir, snapshots_dir};
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::data::{read_lines, write_lines};
use crate::node::copy;
use crate::releases;

#[tokio::test]
async fn a_directory_that_a_release_created_can_be_upgraded() {
    for release in releases(CREATED) {
        upgrade(&release.join(CREATED)).await;
    }
}

#[tokio::test]
async fn a_directory_that_a_release_took_over_can_be_upgraded() {
    for release in releases(TAKEN_OVER) {
        upgrade(&release.join(TAKEN_OVER)).await;
    }
}

async fn upgrade(sample: &Path) {
    let [mut member] = DropIn::cluster();
    copy(&sample.join("data"), &member.data());
    // Git does not record an empty directory.
    fs::create_dir_all(snapshots_dir(&node_dir(&member.data()))).unwrap();
    let mut expected = read_lines(&sample.join("expected.jsonl"));
    // The second start opens whatever the first one has converted the directory to.
    for _ in 0..2 {
        member.start(binary());
        member.login("ann").await;
        assert!(member.has("1/ann").await);
        member.login("root").await;
        assert_eq!(responses(&member).await, expected, "{}", sample.display());
        member.put("upgraded", "yes").await;
        expected = responses(&member).await;
        member.stop(Signal::KILL).await;
    }
}

pub(crate) async fn responses(member: &DropIn) -> Vec<Json> {
    [vec![member.ids().await], member.content().await].concat()
}

/// Records both directories. `etcd` is the path of etcd's binary.
pub(crate) async fn freeze(release: &Path, etcd: &Path) {
    for (name, first) in [(CREATED, Path::new(binary())), (TAKEN_OVER, etcd)] {
        let [mut member] = DropIn::cluster();
        member.start(first);
        member.fill(1).await;
        member.enable_auth().await;
        member.stop(Signal::TERM).await;
        if first == etcd {
            trim_etcd_files(&member);
        }
        member.start(binary());
        member.login("root").await;
        member.fill(2).await;
        let expected = responses(&member).await;
        member.stop(Signal::KILL).await;
        // An empty directory would be part of the digest, but not of a checkout.
        let _ = fs::remove_dir(snapshots_dir(&node_dir(&member.data())));
        copy(&member.data(), &release.join(name).join("data"));
        write_lines(&release.join(name).join("expected.jsonl"), &expected);
    }
}

/// Removes most of the zeros that etcd preallocates in its WAL and its database.
pub(crate) fn trim_etcd_files(member: &DropIn) {
    let dirs =
        ["member/wal", "member/snap"].map(|it| fs::read_dir(member.data().join(it)).unwrap());
    for path in dirs.into_iter().flatten().map(|entry| entry.unwrap().path()) {
        let bytes = fs::read(&path).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        fs::write(path, &bytes[..bytes.len().min(used.next_multiple_of(4096) + 4096)]).unwrap();
    }
}

const CREATED: &str = "etcd-created";
const TAKEN_OVER: &str = "etcd-taken-over";
