//! The data of a killed node whose values are compressed with two dictionaries and evicted to
//! files, and its backups, whose archive has a pack.

use std::path::Path;

use harness::files::files;
use harness::storage::{SMALL_CACHE_BYTES, compressed_in_files, compressed_keys};
use harness::{test_size, until};

use crate::data::{Expected, replay};
use crate::layout::{COMPRESSED, GROUP_KEYS, latest_or_all, samples};
use crate::node::{copy, small_cache};
use crate::{prepare_upgrade, restore_file, restore_target};

#[tokio::test]
async fn compressed_and_evicted_values_can_be_upgraded() {
    // Later releases also have dictionaries and evicted values in other samples.
    for sample in samples(COMPRESSED).into_iter().take(test_size(1, usize::MAX)) {
        let expected = Expected::read(&sample.join("expected.jsonl"));
        let mut node = prepare_upgrade(&sample);
        let data = node.cluster.path("data/n1");
        copy(&sample.join("data"), &data);
        copy(&sample.join("backups"), &node.cluster.path("backups"));
        // The last group is only in the WAL.
        assert_eq!(compressed_in_files(&data, SMALL_CACHE_BYTES), Some(2 * GROUP_KEYS));
        assert_compressed(&data);
        expected.check_state(&data);
        node.start_with(&small_cache()).await;
        node.cluster.until_evicted().await;
        expected.check(&node, false);
        // Only this release has copied whole values into its dictionaries.
        if sample.parent().is_some_and(|it| it.ends_with("9ae7a3b")) {
            let is_retired = || node.cluster.log(0).contains("retired compression dictionary 1");
            until("the retirement", async || is_retired().then_some(())).await;
        }
    }
}

#[tokio::test]
async fn packed_archives_and_compressed_backups_can_be_restored() {
    for sample in latest_or_all(samples(COMPRESSED)) {
        let target = sample.join("backups");
        // The only full backup has the first group, so the restore needs the pack.
        assert_eq!([files(&target, "snap").len(), files(&target, "pack").len()], [1, 1]);
        for mut node in
            [restore_target(&target).await, restore_file(&sample.join("backup.snap")).await]
        {
            Expected::read(&sample.join("expected.jsonl")).check(&node, true);
            node.cluster.kill9(0);
            assert_compressed(&node.cluster.path("data/n1"));
        }
    }
}

/// Checks that a stopped node has both dictionaries, and the compressed values of all groups.
fn assert_compressed(data: &Path) {
    let store = replay(data).store;
    // The node may have retired the second dictionary by adding a third.
    assert!((2..=3).contains(&store.reader().dictionaries().next_number()));
    assert_eq!(compressed_keys(&store).len(), 3 * GROUP_KEYS);
}
