//! Clusters that a release restored from a backup. Their revisions continue at the time of the
//! restore, and must never decrease.

use std::path::Path;

use harness::drop_in::DropIn;
use harness::{binary, test_size};

use crate::data::{Expected, read_lines, replay};
use crate::layout::{RESTORED, RESTORED_MEMBERS, ROOT, samples};
use crate::members::{RESTORED_PORT, cluster_at, history, restore, save_etcd_snapshot};
use crate::node::{Node, copy};
use crate::{prepare_with_data, restore_file, restore_target};

#[test]
fn the_restored_clusters_of_537a7f45_have_revisions_with_16_digits() {
    let release = Path::new(ROOT).join("537a7f45");
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| release.join(RESTORED_MEMBERS).join(name));
    for data in [&release.join(RESTORED).join("data"), &n1, &n2, &n3] {
        assert_eq!(revisions(data).map(|it| it.to_string().len()), [16, 16], "{data:?}");
    }
    // Only `n3` has yet to adopt the cluster's first revision.
    assert_eq!(revisions(&n1), revisions(&n2));
    assert_ne!(revisions(&n1)[0], revisions(&n3)[0]);
    let is_formed = [n1, n2, n3].map(|data| data.join("member/quicraft/formed").exists());
    assert_eq!(is_formed, [true, true, false]);
}

#[tokio::test]
async fn a_restored_node_keeps_its_history_and_continues_its_revisions() {
    for sample in samples(RESTORED) {
        let expected = Expected::read(&sample.join("expected.jsonl"));
        let [_, recorded] = revisions(&sample.join("data"));
        let mut node = prepare_with_data(&sample);
        copy(&sample.join("backups"), &node.cluster.path("backups"));
        expected.check_state(&node.data());
        node.start().await;
        expected.check(&node, false);
        node.run("snapshot save new.snap");
        assert_eq!(next_revision(&node).await, recorded + 1);

        let successor = restore_file(&node.cluster.path("new.snap")).await;
        expected.check(&successor, true);
        assert!(next_revision(&successor).await > recorded + 1);
    }
}

#[tokio::test]
async fn the_backups_of_a_restored_node_are_restored_at_a_higher_revision() {
    for sample in samples(RESTORED) {
        let [_, recorded] = revisions(&sample.join("data"));
        let (file, target) = (sample.join("backup.snap"), sample.join("backups"));
        for node in [restore_file(&file).await, restore_target(&target).await] {
            Expected::read(&sample.join("expected.jsonl")).check(&node, true);
            assert!(next_revision(&node).await > recorded);
        }
    }
}

#[tokio::test]
async fn restored_members_keep_their_history_and_continue_their_revisions() {
    for sample in samples(RESTORED_MEMBERS) {
        let expected = read_lines(&sample.join("expected.jsonl"));
        assert!(expected.len() > 1, "the sample has no history");
        let (_lock, mut members) = cluster_at(RESTORED_PORT).await;
        // The first quorum needs `n3`, which the release restored but never started.
        for group in [&[0, 2][..], &[1]] {
            for &i in group {
                copy(&sample.join(&members[i].name), &members[i].data());
                members[i].start(binary());
            }
            for &i in group {
                assert_eq!(history(&members[i]).await, expected, "{}", members[i].name);
            }
        }
        let ids = [members[0].ids().await, members[1].ids().await];
        assert_eq!(read_lines(&sample.join("ids.jsonl")), ids);
        let backup = members[2].path("new.db");
        save_etcd_snapshot(members[2].client, "", &backup);
        let next = members[2].put("upgraded", "yes").await;
        assert!(next > expected[0]["revision"].as_u64().unwrap());
        members.iter_mut().for_each(DropIn::kill9);

        for backup in [sample.join("snapshot.db"), backup].into_iter().take(test_size(1, 2)) {
            let [mut successor] = DropIn::cluster();
            restore(&successor, &backup);
            successor.start(binary());
            assert_eq!(history(&successor).await[0]["kvs"], expected[0]["kvs"], "{backup:?}");
            assert!(successor.put("restored", "yes").await > next, "{backup:?}");
        }
    }
}

#[tokio::test]
async fn long_revisions_are_shortened_in_their_order() {
    let sample = Path::new(ROOT).join("537a7f45").join(RESTORED_MEMBERS);
    let [mut member] = DropIn::cluster();
    std::fs::copy(sample.join("snapshot.db"), member.path("long.db")).unwrap();
    member.shell("$0 snapshot convert --shorten-revisions long.db short.db");
    restore(&member, &member.path("short.db"));
    member.start(binary());
    let old = split_revisions(&read_lines(&sample.join("expected.jsonl"))[0]);
    let new = split_revisions(&history(&member).await[0]);
    assert_eq!(new.0, old.0);
    let order = |all: &[u64]| Vec::from_iter(all.iter().flat_map(|a| all.iter().map(|b| a.cmp(b))));
    assert_eq!(order(&new.1), order(&old.1));
    let next = member.put("next", "").await;
    assert!(next < 10_u64.pow(14) && new.1.iter().all(|it| *it < next));
    assert!(old.1.iter().any(|it| *it > next), "no key of the sample has a long revision");
}

/// Returns the keys of a state without their revisions, and the revisions.
fn split_revisions(state: &serde_json::Value) -> (Vec<serde_json::Value>, Vec<u64>) {
    let mut keys = state["kvs"].as_array().unwrap().clone();
    let texts =
        keys.iter_mut().flat_map(|it| [it["create_revision"].take(), it["mod_revision"].take()]);
    let revisions = texts.map(|it| it.as_str().unwrap().parse().unwrap()).collect();
    (keys, revisions)
}

/// The oldest readable revision and the latest revision in a recorded data directory.
fn revisions(data: &Path) -> [u64; 2] {
    let dir = tempfile::tempdir().unwrap();
    copy(data, dir.path());
    let store = replay(dir.path()).store;
    [store.oldest().0, store.revision().0]
}

async fn next_revision(node: &Node) -> u64 {
    node.cluster.client().await.put("upgraded", "yes").await.unwrap()
}
