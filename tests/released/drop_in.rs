//! The data directories of `quicraft etcd`: one that it created, and one that it took over from
//! etcd. Each belongs to a killed node, whose last writes are only in its WAL.

use std::fs;
use std::path::Path;

use harness::drop_in::DropIn;
use harness::{binary, test_size};
use quicraft::datadir::{node_dir, snapshots_dir};
use rustix::process::Signal;

use crate::data::read_lines;
use crate::layout::{CREATED, TAKEN_OVER, latest_or_all, samples};
use crate::members::responses;
use crate::node::copy;

#[tokio::test]
async fn a_directory_that_a_release_created_can_be_upgraded() {
    upgrade_each_layout(CREATED).await;
}

#[tokio::test]
async fn a_directory_that_a_release_took_over_can_be_upgraded() {
    upgrade_each_layout(TAKEN_OVER).await;
}

async fn upgrade_each_layout(name: &str) {
    let is_nested = |sample: &Path| sample.join("data/member/quicraft").exists();
    for layout in samples(name).chunk_by(|a, b| is_nested(a) == is_nested(b)) {
        for sample in latest_or_all(layout.to_vec()) {
            upgrade(&sample).await;
        }
    }
}

async fn upgrade(sample: &Path) {
    let [mut member] = DropIn::cluster();
    copy(&sample.join("data"), &member.data());
    // Git does not record an empty directory.
    fs::create_dir_all(snapshots_dir(&node_dir(&member.data()))).unwrap();
    let mut expected = read_lines(&sample.join("expected.jsonl"));
    // The second start opens whatever the first one has converted the directory to.
    for _ in 0..test_size(1, 2) {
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
