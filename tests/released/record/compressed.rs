//! Records a node with compressed and evicted values, and an archive with a pack.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use harness::files::files;
use harness::until;
use harness::values::{compressible, incompressible, seeded};

use super::{kill_and_save, save_backup};
use crate::layout::{COMPRESSED, GROUP_KEYS};
use crate::node::{Node, small_cache};

pub(crate) async fn freeze(release: &Path) {
    let sample = release.join(COMPRESSED);
    let mut node = Node::prepare();
    let target = node.cluster.path("backups");
    node.cluster.initialize();
    node.start_with(&small_cache()).await;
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
    add_dictionary(&node, 1).await;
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
    node.start_with(&small_cache()).await;
    until("a pack", async || (!first.exists()).then_some(())).await;
    node.cluster.until_archived().await;
    kill_and_save(&mut node, &["export - --leased", "history --prefix 1/"], &sample);
    node.start_with(&small_cache()).await;
    save_backup(&node, &sample);
}

/// Writes compressible values with puts and a transaction, and one value that stays plain.
pub(super) async fn write_group(node: &Node, group: usize) {
    let client = node.cluster.client().await;
    let value = |number| compressible(100 * (group + 1) + number, 700);
    for number in 0..GROUP_KEYS {
        client.put(format!("{group}/{number:02}"), value(number)).await.unwrap();
    }
    let overwrite = quicraft::client::key(format!("{group}/00")).put(value(GROUP_KEYS));
    client.txn().then(overwrite).commit().await.unwrap();
    client.put(format!("{group}/random"), incompressible(2000)).await.unwrap();
}

/// Writes the 8 MiB or 16 MiB that precede the first or the second training. The values compress
/// well, and the dictionary is not empty, because many keys share their content.
pub(super) async fn add_dictionary(node: &Node, number: usize) {
    let client = node.cluster.client().await;
    let keys = (0..32 << number).map(|key| format!("sample/{key}"));
    for key in keys.clone() {
        client.put(key, seeded(number, 1 << 10).repeat(256)).await.unwrap();
    }
    let message = format!("added compression dictionary {number}");
    until(&message, async || node.cluster.log(0).contains(&message).then_some(())).await;
    for key in keys {
        client.delete(key).await.unwrap();
    }
}
