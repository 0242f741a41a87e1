//! A rolling upgrade from the previous release (`docs/upgrade.md`) fails no request.
//!
//! `PREVIOUS_BINARY` is the path of that release's `quicraft`. `.ci/upgrade` builds it and runs
//! these tests.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod load;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use harness::drop_in::DropIn;
use harness::storage::{SMALL_CACHE, SMALL_CACHE_BYTES, until_evicted, write_until_dictionary};
use harness::web::free_address;
use harness::{Bootstrap, Cluster, binary, until};
use quicraft::client::Client;
use quicraft::disk::{Disk, OsDisk};
use quicraft::proto::command::Level;
use quicraft::proto::level::{FLOOR, Levels};
use quicraft::{datadir, node};
use rustix::process::Signal;

use crate::load::Load;

#[tokio::test(flavor = "multi_thread")]
async fn a_hand_configured_cluster_is_upgraded_under_load() {
    upgrade(Bootstrap::Configuration).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_created_with_tokens_is_upgraded_under_load() {
    upgrade(Bootstrap::Tokens).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_etcds_flags_is_upgraded_under_load() {
    let mut members = DropIn::cluster::<3>();
    for member in &mut members {
        member.env.push(("QUICRAFT_VALUE_CACHE", format!("{}KiB", SMALL_CACHE_BYTES >> 10)));
        member.env.push(("QUICRAFT_SNAPSHOT_AFTER", "64KiB".to_owned()));
        member.start(previous_binary());
    }
    for member in &members {
        member.put("started", "yes").await;
    }
    let put = async |value: String| _ = members[0].put("sample", &value).await;
    write_until_dictionary(put, || members.iter().map(DropIn::log).collect()).await;
    let load = Load::start_etcd(&members.each_ref().map(|member| member.client)).await;
    load.until_progress().await;

    for (i, member) in members.iter_mut().enumerate() {
        until_evicted(member.pid(), &member.data(), SMALL_CACHE_BYTES).await;
        let ids = member.ids().await;
        load.drain(i, async {
            member.stop(Signal::TERM).await;
            member.start(binary());
            assert_eq!(member.ids().await, ids);
        })
        .await;
        load.until_progress().await;
    }

    load.until_progress().await;
    println!("etcd's flags: {}", load.finish().await);

    // The etcd API does not report the feature level.
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    members[0].stop(Signal::TERM).await;
    let stored = node::salvage(&disk, &datadir::node_dir(&members[0].data())).unwrap();
    assert_eq!(stored.store.level(), Levels::OWN.highest);
}

#[tokio::test]
async fn below_the_floor_an_upgraded_follower_accepts_no_write_until_it_is_the_leader() {
    let mut cluster = Cluster::builder().size(3).binary(previous_binary()).start().await;
    cluster.stop_at_level(Level(8)).await;
    cluster.spawn(0);
    cluster.binary = binary().into();
    cluster.spawn(1);

    // The leader of the previous release waits for the third member.
    let advice = "rejecting writes until the cluster reaches feature level 13";
    until(advice, async || cluster.log(1).contains(advice).then_some(())).await;
    let pinned = Client::builder().endpoints([cluster.endpoint(1)]).pinned();
    let pinned = pinned.certs(cluster.path("certs"), "client").timeout(Duration::from_secs(3));
    let pinned = until("a connection", async || pinned.clone().connect().await.ok()).await;
    assert!(pinned.put("rejected", "yes").await.is_err());
    let client = cluster.client().await;
    client.put("at-level-8", "yes").await.unwrap();
    assert!(cluster.statuses().await.iter().all(|status| status.level == Level(8)));

    let transfer = || cluster.cli(&["transfer", "n2"]).status.success();
    until("a leadership transfer", async || transfer().then_some(())).await;
    until("a write", async || pinned.put("accepted", "yes").await.ok()).await;
    assert_eq!(pinned.local_status().await.unwrap().level, FLOOR);
    assert!(client.get("rejected").await.unwrap().is_none());
}

#[tokio::test]
async fn a_backup_job_that_follows_the_upgrade_steps_works_throughout() {
    let run = |cluster: &Cluster, line: &str| {
        let output = cluster.cli(&line.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{line}: {output:?}");
    };
    let mut cluster = Cluster::builder().size(3).binary(previous_binary()).start().await;
    run(&cluster, "cert client job --role readonly");
    run(&cluster, "snapshot save old.snap --name job");

    cluster.binary = binary().into();
    let warning = "job has taken backups, which its readonly certificate cannot do";
    until(warning, async || {
        let checked = cluster.node_command(0).arg("--check").output().unwrap();
        String::from_utf8(checked.stderr).unwrap().contains(warning).then_some(())
    })
    .await;
    run(&cluster, "cert client job-upgrade --role admin --days 7");
    for node in 0..3 {
        run(&cluster, &format!("snapshot save before-{node}.snap --name job-upgrade"));
        assert!(cluster.term(node).await.success());
        cluster.spawn(node);
        until_healthy(&cluster).await;
    }

    until_level(&mut cluster, Levels::OWN.highest).await;
    run(&cluster, "snapshot save upgraded.snap --name job-upgrade");
    run(&cluster, "cert client job-backup --role backup");
    run(&cluster, "cert revoke job-upgrade");
    run(&cluster, "cert revoke job");
    run(&cluster, "snapshot save final.snap --name job-backup");
}

async fn upgrade(bootstrap: Bootstrap) {
    let (mut cluster, etcd) = start_previous_release(bootstrap).await;
    let supported = cluster.statuses().await[0].level_supported;
    until_level(&mut cluster, supported).await;
    cluster.add_dictionary().await;
    let load = Load::start(&cluster, &etcd).await;
    load.until_progress().await;
    cluster.until_evicted().await;

    // A node can be rolled back until the feature level rises.
    let follower = (cluster.leader().await + 1) % 3;
    for binary in [binary().into(), cluster.binary.clone()] {
        cluster.binary = binary;
        restart(&mut cluster, &load, follower).await;
    }

    cluster.binary = binary().into();
    let mut remaining = vec![0, 1, 2];
    while !remaining.is_empty() {
        let leader = cluster.leader().await;
        let node = remaining.remove(remaining.iter().position(|i| *i != leader).unwrap_or(0));
        if node == leader {
            let successor = format!("n{}", (node + 1) % 3 + 1);
            let transfer = || cluster.cli(&["transfer", &successor]).status.success();
            until("a leadership transfer", async || transfer().then_some(())).await;
            load.until_progress().await;
        }
        let levels: Vec<Level> = cluster.statuses().await.iter().map(|it| it.level).collect();
        assert!(levels.iter().all(|level| *level == supported), "raised too early: {levels:?}");
        restart(&mut cluster, &load, node).await;
    }

    until_level(&mut cluster, Levels::OWN.highest).await;
    load.until_progress().await;
    cluster.until_evicted().await;
    let requests = load.finish().await;
    cluster.converge().await;
    println!("{bootstrap:?}: level {supported} to {}, {requests}", Levels::OWN.highest);
}

/// Restarts a node with the cluster's current binary, and waits until all clients make progress.
async fn restart(cluster: &mut Cluster, load: &Load, node: usize) {
    load.drain(node, async {
        assert!(cluster.term(node).await.success());
        cluster.spawn(node);
        until_healthy(cluster).await;
    })
    .await;
    load.until_progress().await;
}

fn previous_binary() -> PathBuf {
    let path = std::env::var_os("PREVIOUS_BINARY").expect("PREVIOUS_BINARY is not set");
    PathBuf::from(path).canonicalize().unwrap()
}

/// Starts three nodes of the previous release. Also returns the addresses of their etcd ports.
async fn start_previous_release(bootstrap: Bootstrap) -> (Cluster, [SocketAddr; 3]) {
    let extra = &format!("etcd_tls = \"off\"\nsegment = \"256KiB\"\n{SMALL_CACHE}");
    let options = Cluster::builder().size(3).mode(bootstrap).settings(extra);
    let mut cluster = options.binary(previous_binary()).start().await;
    let etcd = [free_address(), free_address(), free_address()];
    for (i, address) in etcd.iter().enumerate() {
        assert!(cluster.term(i).await.success());
        let path = cluster.path(&format!("n{}.toml", i + 1));
        let config = fs::read_to_string(&path).unwrap();
        fs::write(path, format!("etcd_listen = \"{address}\"\n{config}")).unwrap();
        cluster.spawn(i);
        cluster.converge().await;
    }
    (cluster, etcd)
}

/// Waits until `quicraft status --check` succeeds, and prints why it does not yet.
async fn until_healthy(cluster: &Cluster) {
    let mut reported = Vec::new();
    until("a healthy cluster", async || {
        let check = cluster.cli(&["status", "--check"]);
        if check.stderr != reported {
            print!("{}", String::from_utf8_lossy(&check.stderr));
            reported = check.stderr;
        }
        check.status.success().then_some(())
    })
    .await;
}

async fn until_level(cluster: &mut Cluster, level: Level) {
    until(&format!("feature level {level}"), async || {
        let all = cluster.statuses().await;
        (all.len() == 3 && all.iter().all(|status| status.level == level)).then_some(())
    })
    .await;
}
