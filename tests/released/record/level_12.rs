//! Records the commands and the state that need feature level 12.

use std::path::Path;
use std::thread;

use harness::until;
use harness::values::incompressible;
use quicraft::client::key;
use serde_json::json;

use super::compressed::{add_dictionary, write_group};
use super::{EXPORT, cli_responses, discard, kill_and_save, save_backup, write_lines};
use crate::layout::LEVEL_12;
use crate::node::Node;

pub(super) async fn freeze(release: &Path) {
    let sample = release.join(LEVEL_12);
    let mut node = Node::prepare();
    node.cluster.initialize();
    node.start_with("txn_max = 8192").await;
    add_dictionary(&node, 0).await;
    write_group(&node, 0).await;
    add_dictionary(&node, 1).await;
    write_group(&node, 1).await;
    defragment(&node).await;
    // The node still stores the values that use dictionary 0, but a backup erases both.
    discard(&node, "0/").await;
    save_backup(&node, &sample);
    write_lines(&sample.join("backup.jsonl"), &cli_responses(&node, &[EXPORT]));
    defragment(&node).await;
    node.enable_backups().await;

    discard(&node, "1/").await;
    defragment(&node).await;
    let is_retired = || node.cluster.log(0).contains("retired compression dictionary 1");
    until("the retirement", async || is_retired().then_some(())).await;
    write_group(&node, 2).await;
    let client = node.cluster.client().await;
    // Deletes of absent keys keep the sample small.
    let txn = (0..=4096).fold(client.txn(), |txn, number| {
        let key = key(format!("t/{number}"));
        if number % 512 == 0 { txn.then(key.put("large")) } else { txn.then(key.delete()) }
    });
    txn.commit().await.unwrap();
    node.cluster.until_archived().await;
    kill_and_save(&mut node, &[EXPORT, "history --prefix t/"], &sample);
}

/// Frees all deleted values. A shard is rewritten only if it has enough unused space.
async fn defragment(node: &Node) {
    node.cluster.client().await.put("filler", incompressible(100 << 10)).await.unwrap();
    discard(node, "filler").await;
    // The request waits for a second snapshot, which needs a new entry. Without these writes, that
    // entry could be the retirement of a dictionary, which the sample must have only in its WAL.
    thread::scope(|scope| {
        let request = scope.spawn(|| node.post("/v3/maintenance/defragment", &json!({}), ""));
        while !request.is_finished() {
            node.run("put defragmented yes");
        }
    });
}
