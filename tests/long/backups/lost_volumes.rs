//! A node does not bootstrap an empty cluster beside the backups of its CA's cluster.
//!
//! Modes: native only, because a cluster with etcd's flags has no CA of its own.

use std::fs;

use harness::backups::printed;
use harness::states::suggestions::{commands_in, form};
use harness::{Cluster, until};

const REFUSAL: &str = "refusing to bootstrap an empty cluster";

/// Creates the files of a cluster without data, whose backup target does not exist yet.
fn configure(size: usize) -> (Cluster, String) {
    let cluster = Cluster::builder().size(size).settings("segment = \"64KiB\"").configure();
    let target = format!("--backup-target={}", cluster.path("backups").display());
    (cluster, target)
}

async fn until_logged(cluster: &Cluster, node: usize, text: &str) {
    until(text, async || cluster.log(node).contains(text).then_some(())).await;
}

async fn until_backed_up(cluster: &Cluster) {
    cluster.until_backups("the first backup", |it| it["last_backup"].is_object()).await;
}

#[tokio::test]
async fn a_single_node_waits_for_its_target_and_does_not_start_empty_beside_it() {
    let (mut cluster, target) = configure(1);
    let flags = ["--init-or-join", &target];
    cluster.spawn_with(0, &flags);
    until_logged(&cluster, 0, "backup_target cannot be read").await;
    fs::create_dir(cluster.path("backups")).unwrap();
    cluster.leader().await;
    until_backed_up(&cluster).await;

    // A restart needs no target.
    cluster.kill9(0);
    fs::rename(cluster.path("backups"), cluster.path("unmounted")).unwrap();
    cluster.spawn_with(0, &flags);
    cluster.leader().await;
    cluster.kill9(0);
    fs::rename(cluster.path("unmounted"), cluster.path("backups")).unwrap();

    fs::remove_dir_all(cluster.path("data")).unwrap();
    fs::create_dir_all(cluster.path("safe/certs")).unwrap();
    for file in ["certs/ca.crt", "certs/ca.key"] {
        fs::copy(cluster.path(file), cluster.path("safe").join(file)).unwrap();
    }
    let mut with_old_ca = cluster.command();
    with_old_ca.current_dir(cluster.path("safe")).args(["node", "--new", &target]);
    with_old_ca.args(cluster.first_start_flags(0, ""));
    let mut commands = vec![with_old_ca];
    for flag in ["--init-or-join", "--init"] {
        let mut command = cluster.node_command(0);
        command.args([flag, &target]);
        commands.push(command);
    }
    for mut command in commands {
        let output = command.output().unwrap();
        assert!(!output.status.success() && printed(&output).contains(REFUSAL), "{output:?}");
    }

    let restored = cluster.restore(0, cluster.path("backups").to_str().unwrap(), &[]);
    assert!(restored.status.success(), "{restored:?}");
    cluster.spawn_with(0, &flags);
    cluster.leader().await;
}

#[tokio::test]
async fn one_member_that_has_lost_its_volume_joins_again_but_all_members_do_not_start_empty() {
    let (mut cluster, target) = configure(3);
    fs::create_dir(cluster.path("backups")).unwrap();
    let flags = ["--init-or-join", &target];
    (0..3).for_each(|node| cluster.spawn_with(node, &flags));
    cluster.converge().await;
    until_backed_up(&cluster).await;
    (0..3).for_each(|node| cluster.kill9(node));

    fs::remove_dir_all(cluster.path("data/n3")).unwrap();
    cluster.spawn_with(2, &flags);
    until_logged(&cluster, 2, REFUSAL).await;
    // The node follows its own advice once the other members have started.
    assert!(commands_in(&cluster.log(2)).any(|command| form(command) == "node --init-or-join"));
    (0..2).for_each(|node| cluster.spawn_with(node, &flags));
    let is_ready = |cluster: &Cluster| {
        cluster.cli(&["health", "--endpoints", &cluster.endpoint(2)]).status.success()
    };
    until("the rejoined member", async || is_ready(&cluster).then_some(())).await;

    (0..3).for_each(|node| cluster.kill9(node));
    fs::remove_dir_all(cluster.path("data")).unwrap();
    (0..3).for_each(|node| cluster.spawn_with(node, &flags));
    for node in 0..2 {
        until_logged(&cluster, node, REFUSAL).await;
    }
    assert!(!cluster.cli(&["put", "key", "value", "--timeout", "2s"]).status.success());
}
