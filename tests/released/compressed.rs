//! The data of a killed node whose values are compressed with two dictionaries and evicted to
//! files, and its backups, whose archive has a pack.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use harness::files::files;
use harness::storage::{SMALL_CACHE_BYTES, compressed_in_files, compressed_keys};
use harness::until;
use harness::values::{compressible, incompressible, seeded};
use quicraft::disk::{Disk, OsDisk};
use quicraft::node::salvage;

use crate::data::Expected;
use crate::node::{Node, copy};
use crate::{prepare_upgrade, releases, restore_file, restore_target};

#[tokio::test]
async fn compressed_and_evicted_values_can_be_upgraded() {
    for sample in releases(SAMPLE).iter().map(|release| release.join(SAMPLE)) {
        let expected = Expected::read(&sample.join("expected.jsonl"));
        let mut node = prepare_upgrade(&sample);
        let data = node.cluster.path("data/n1");
        copy(&sample.join("data"), &data);
        copy(&sample.join("backups"), &node.cluster.path("backups"));
        // The last group is only in the WAL.
        assert_eq!(compressed_in_files(&data, SMALL_CACHE_BYTES), Some(2 * GROUP_KEYS));
        assert_compressed(&data);
        expected.check_state(&data);
        start(&mut node).await;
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
    for sample in releases(SAMPLE).iter().map(|release| release.join(SAMPLE)) {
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
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let store = salvage(&disk, data).unwrap().store;
    // The node may have retired the second dictionary by adding a third.
    assert!((2..=3).contains(&store.reader().dictionaries().next_number()));
    assert_eq!(compressed_keys(&store).len(), 3 * GROUP_KEYS);
}

async fn start(node: &mut Node) {
    node.cluster.spawn_with(0, &["--value-cache", &format!("{}KiB", SMALL_CACHE_BYTES >> 10)]);
    node.cluster.leader().await;
}

pub(crate) async fn freeze(release: &Path) {
    let sample = release.join(SAMPLE);
    let mut node = Node::prepare();
    let [data, target] = ["data/n1", "backups"].map(|name| node.cluster.path(name));
    assert!(node.cluster.node_command(0).arg("--init").status().unwrap().success());
    start(&mut node).await;
    node.cluster.add_dictionary().await;
    write_group(&node, 0).await;
    until("a snapshot without the samples", async || {
        node.run("put plain short");
        node.run("snapshot save first.snap");
        let bytes = fs::metadata(node.cluster.path("first.snap")).unwrap().len();
        fs::remove_file(node.cluster.path("first.snap")).unwrap();
        (bytes < 256 << 10).then_some(())
    })
    .await;
    node.enable_backups().await;
    write_group(&node, 1).await;
    node.run("snapshot save second.snap");
    node.cluster.until_evicted().await;
    node.cluster.until_archived().await;
    add_second_dictionary(&node).await;
    write_group(&node, 2).await;
    node.cluster.until_archived().await;
    // The last segment of an archive is never packed.
    node.run("put plain last");
    node.cluster.until_archived().await;
    node.cluster.kill9(0);

    // A node packs the segments that are older than an hour when it starts.
    for segment in files(&target, "seg") {
        let earlier = SystemTime::now() - Duration::from_secs(7200);
        File::open(segment).unwrap().set_modified(earlier).unwrap();
    }
    let first = files(&target, "seg").remove(0);
    start(&mut node).await;
    until("a pack", async || (!first.exists()).then_some(())).await;
    node.cluster.until_archived().await;
    let expected = Expected::record_commands(&node, &["export - --leased", "history --prefix 1/"]);
    node.cluster.kill9(0);
    copy(&data, &sample.join("data"));
    copy(&target, &sample.join("backups"));
    for name in ["n1", "client"] {
        node.run_plain(&format!("cert renew {name} --days 3650"));
    }
    copy(&node.cluster.path("certs"), &sample.join("certs"));
    expected.write(&sample.join("expected.jsonl"));
    start(&mut node).await;
    node.run("snapshot save backup.snap");
    fs::copy(node.cluster.path("backup.snap"), sample.join("backup.snap")).unwrap();
}

/// Writes compressible values with puts and a transaction, and one value that stays plain.
async fn write_group(node: &Node, group: usize) {
    let client = node.cluster.client().await;
    let value = |number| compressible(100 * (group + 1) + number, 700);
    for number in 0..GROUP_KEYS {
        client.put(format!("{group}/{number:02}"), value(number)).await.unwrap();
    }
    let overwrite = quicraft::client::key(format!("{group}/00")).put(value(GROUP_KEYS));
    client.txn().then(overwrite).commit().await.unwrap();
    client.put(format!("{group}/random"), incompressible(2000)).await.unwrap();
}

/// Writes the 16 MiB that precede the second training, in values that take little space.
async fn add_second_dictionary(node: &Node) {
    let client = node.cluster.client().await;
    for number in 0..64 {
        client.put(format!("sample/{number}"), seeded(0, 1 << 10).repeat(256)).await.unwrap();
    }
    let is_added = || node.cluster.log(0).contains("added compression dictionary 1");
    until("the second dictionary", async || is_added().then_some(())).await;
    for number in 0..64 {
        client.delete(format!("sample/{number}")).await.unwrap();
    }
}

const SAMPLE: &str = "compressed";
/// The compressed values in each of the three groups.
const GROUP_KEYS: usize = 16;
