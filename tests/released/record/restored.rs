//! Records restored clusters, which have keys from before the restore and history from after it.

use std::path::Path;

use harness::binary;
use harness::drop_in::DropIn;

use super::{kill_and_save, save_backup, write_lines};
use crate::data::fill;
use crate::layout::{RESTORED, RESTORED_MEMBERS};
use crate::members::{RESTORED_PORT, cluster_at, history, restore, save_etcd_snapshot};
use crate::node::{Node, copy};

pub(super) async fn freeze(release: &Path) {
    freeze_node(&release.join(RESTORED)).await;
    freeze_members(&release.join(RESTORED_MEMBERS)).await;
}

async fn freeze_node(sample: &Path) {
    let mut old = Node::bootstrap().await;
    fill(&old, "one");
    old.run("snapshot save backup.snap");
    old.cluster.kill9(0);
    let [backup, certs] = ["backup.snap", "certs"].map(|name| old.cluster.path(name));
    let mut node = Node::bootstrap_from(&backup, &certs).await;
    let first = node.cluster.converge().await.revision;
    // The first backup takes a snapshot, so later writes are only in the WAL and in the archive.
    fill(&node, "two");
    node.enable_backups().await;
    fill(&node, "three");
    node.cluster.until_archived().await;
    let [early, late] = [4, 18].map(|offset| format!("scan --rev {}", first + offset));
    kill_and_save(&mut node, &["scan", &early, &late, "history --prefix t"], sample);
    node.start().await;
    save_backup(&node, sample);
}

/// `n1` adopts the first revision of `n2`, which is restored last. `n3` is never started.
async fn freeze_members(sample: &Path) {
    let [mut old] = DropIn::cluster();
    old.start(binary());
    old.fill(1).await;
    old.put("long", &"value ".repeat(40)).await;
    save_etcd_snapshot(old.client, "", &old.path("snapshot.db"));
    let (_lock, mut members) = cluster_at(RESTORED_PORT).await;
    for i in [0, 2, 1] {
        restore(&members[i], &old.path("snapshot.db"));
    }
    members[..2].iter_mut().for_each(|member| member.start(binary()));
    for (key, value) in [("1/ann", "owner"), ("2/bob", "guest"), ("2/bob", "admin")] {
        members[1].put(key, value).await;
    }
    write_lines(&sample.join("expected.jsonl"), &history(&members[0]).await);
    write_lines(&sample.join("ids.jsonl"), &[members[0].ids().await, members[1].ids().await]);
    save_etcd_snapshot(members[1].client, "", &sample.join("snapshot.db"));
    for member in &mut members {
        member.kill9();
        copy(&member.data(), &sample.join(&member.name));
    }
}
