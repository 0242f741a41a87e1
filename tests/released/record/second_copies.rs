//! Records one node for each way in which snapshot files get a second copy.

use std::path::Path;

use harness::files::files;
use harness::until;
use serde_json::json;

use super::{EXPORT, kill_and_save};
use crate::data::add_bulk_keys;
use crate::layout::{ALTERNATING_SETS, KEY_COPIES, VALUE_COPIES};
use crate::members::save_etcd_snapshot;
use crate::node::{Node, small_cache};

pub(super) async fn freeze(release: &Path) {
    let mut node = node_with_snapshot(&small_cache()).await;
    kill_and_save(&mut node, &[EXPORT], &release.join(VALUE_COPIES));

    let mut node = node_with_snapshot("").await;
    node.run("put bulk/00001 changed");
    node.run("snapshot save backup.snap --overwrite");
    let source = node.cluster.path("snapshot.db");
    save_etcd_snapshot(node.etcd, "", &source);
    kill_and_save(&mut node, &[EXPORT], &release.join(ALTERNATING_SETS));

    // After a restore, neither an older snapshot nor the WAL can replace a file. A small native
    // backup would be restored without shared files.
    let mut restored = Node::prepare();
    restored.restore(source.to_str().unwrap());
    restored.start_with("snapshot_copies = 1").await;
    until("the copies of the main file and the key files", async || {
        let shared = files(&restored.data(), "values");
        let has_set = |set| shared.iter().any(|file| file.to_string_lossy().ends_with(set));
        let has_main_copy = !files(&restored.data(), "copy").is_empty();
        (has_main_copy && has_set(".a.values") && has_set(".b.values")).then_some(())
    })
    .await;
    // The node writes this record in the background, which must precede the recording.
    restored.cluster.until_audited(json!({"action": "cluster.restore"})).await;
    restored.run("put restored yes");
    kill_and_save(&mut restored, &[EXPORT], &release.join(KEY_COPIES));
}

async fn node_with_snapshot(settings: &str) -> Node {
    let mut node = Node::prepare();
    node.cluster.initialize();
    node.start_with(settings).await;
    add_bulk_keys(&node, 300);
    node.run("snapshot save backup.snap");
    node
}
