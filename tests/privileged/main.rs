//! Tests with real machine faults: kills under load, file system power cuts, full disks,
//! writeback errors, and memory limits. No acknowledged write may be lost.
//!
//! File systems are created in image files and mounted through loop devices, which requires root. A
//! test whose file system cannot be mounted is reported as ignored.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup_directory;
mod blocked_udp;
mod cgroup;
mod deployment;
mod disk_states;
mod full_disk;
mod hung_disks;
mod large_store;
mod memory;
mod mixed_load;
mod mount_namespaces;
mod network_namespaces;
mod outages;
mod ownership;
mod power_cuts;
mod procedures;
mod process_limit;
mod site;
mod slow_transfers;
mod small_followers;
mod wal_modes;
mod wal_traffic;

use std::fs;
use std::pin::Pin;
use std::process::{Command, ExitCode};
use std::time::Duration;

use full_disk::{filled_by_others, filled_by_the_wal, large_blocks, no_space_for_snapshot};
use harness::mounts::{
    BTRFS, EXT4, EXT4_METADATA_SIZE, EXT4_PACKED, FileSystem, LARGE_BLOCKS, Mount, TMPFS, XFS,
    enter_new_mounts, fill, run,
};
use harness::storage::{SMALL_CACHE, SMALL_CACHE_BYTES, has_compressed_in_files};
use harness::values::incompressible;
use harness::workload::{self, Workload};
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, until};
use libtest_mimic::{Arguments, Completion, Trial};
use quicraft::client::{Client, Error};
use small_followers::filled_followers;

/// The number of node kills, and of power cuts, for each `log_io` mode.
const KILLS: usize = 200;
const POWER_CUTS: usize = 50;
const LOG_IO: [(&str, &str); 2] =
    [("write", "log_io = \"write\"\n"), ("map", "log_io = \"map\"\n")];

fn main() -> ExitCode {
    let mut trials = vec![memory::trial(), large_store::trial()];
    trials.extend(mixed_load::trials());
    trials.extend(blocked_udp::trials());
    trials.extend(wal_traffic::trials());
    trials.extend(root_trials());
    trials.extend(procedures::trials());
    trials.extend(outages::trials());
    let mut add =
        |name: &str, needs: Option<&'static FileSystem>, test: fn(&'static str) -> Test| {
            for (mode, setting) in LOG_IO {
                trials.push(trial(format!("{name}::{mode}"), needs, move || test(setting)));
            }
        };
    add("kills_under_load", None, |log_io| Box::pin(kills(log_io)));
    add("power_cuts", Some(&EXT4), |log_io| Box::pin(power_cuts(log_io)));
    add("power_cut_on_btrfs", Some(&BTRFS), |log_io| Box::pin(power_cuts::btrfs(log_io)));
    add("full_disk_of_the_leader", Some(&EXT4), |log_io| Box::pin(full_leader_disk(log_io)));
    add("writeback_errors", Some(&EXT4), |log_io| Box::pin(writeback_errors(log_io)));
    add("slow_disk", Some(&EXT4), |log_io| Box::pin(slow_disk(log_io)));
    add("hung_disks", Some(&EXT4), |io| Box::pin(hung_disks::health_follows_the_quorum(io)));
    add("filled_by_the_wal", Some(&EXT4), |log_io| Box::pin(filled_by_the_wal(log_io)));
    add("no_space_for_a_snapshot", Some(&EXT4), |log_io| Box::pin(no_space_for_snapshot(log_io)));
    add("filled_followers", Some(&TMPFS), |log_io| Box::pin(filled_followers(log_io)));
    add("large_blocks", Some(&LARGE_BLOCKS), |log_io| Box::pin(large_blocks(log_io)));
    add("filled_ext4", Some(&EXT4), |log_io| Box::pin(filled_by_others(&EXT4, log_io)));
    add("filled_xfs", Some(&XFS), |log_io| Box::pin(filled_by_others(&XFS, log_io)));
    add("filled_btrfs", Some(&BTRFS), |log_io| Box::pin(filled_by_others(&BTRFS, log_io)));
    add("filled_tmpfs", Some(&TMPFS), |log_io| Box::pin(filled_by_others(&TMPFS, log_io)));
    for (fs_type, is_mapped) in [(&EXT4, true), (&XFS, true), (&BTRFS, false)] {
        let test = move || -> Test { Box::pin(wal_modes::default_mode(fs_type, is_mapped)) };
        trials.push(trial(format!("default_wal_mode::{}", fs_type.name), Some(fs_type), test));
    }
    let quick_start = || -> Test { Box::pin(power_cuts::quick_start()) };
    trials.push(trial("quick_start_survives_a_power_cut".to_owned(), Some(&EXT4), quick_start));
    let backups = || -> Test { Box::pin(backup_directory::full_or_unmounted()) };
    trials.push(trial("full_or_unmounted_backup_directory".to_owned(), Some(&TMPFS), backups));
    let corrupt = || -> Test { Box::pin(small_followers::corrupt_follower_and_peer()) };
    trials.push(trial("corrupt_full_follower_and_peer".to_owned(), Some(&TMPFS), corrupt));
    let rejoined = || -> Test { Box::pin(small_followers::rejoined_follower()) };
    trials.push(trial("rejoined_full_follower".to_owned(), Some(&TMPFS), rejoined));
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

/// The tests that need root for namespaces, tmpfs or file ownership. Each is reported as ignored
/// without the permission to mount a tmpfs.
fn root_trials() -> Vec<Trial> {
    macro_rules! trials {
        ($($module:ident::$test:ident($($mode:ident)?) $(.$wait:tt)?),+ $(,)?) => {
            vec![$({
                let name = [stringify!($module), stringify!($test) $(, stringify!($mode))?];
                let test = || -> Test { Box::pin(async { $module::$test($($mode)?)$(.$wait)? }) };
                trial(name.join("::"), Some(&TMPFS), test)
            }),+]
        };
    }
    use Bootstrap::{Configuration, EtcdFlags, Tokens};
    use slow_transfers::MemberStore::{Empty, Outdated};
    trials![
        deployment::the_page_works_as_written(),
        deployment::the_page_works_with_certificates_issued_by_hand(),
        deployment::a_stopped_process_a_dead_machine_and_a_lost_address_are_distinguished(),
        deployment::a_restore_with_the_same_certificates_keeps_revocations(),
        deployment::the_workstations_files_replace_a_node_after_a_removal_and_after_a_rotation(),
        deployment::new_keys_repair_nodes_that_reject_each_other_after_a_rollback(),
        deployment::an_old_key_with_a_newer_certificate_does_not_lock_out_the_new_key(),
        deployment::nodes_are_added_again_after_a_forced_recovery(),
        network_namespaces::a_token_cluster_is_restored_in_its_old_directories(),
        disk_states::disks_fill_up(Configuration).await,
        disk_states::disks_fill_up(Tokens).await,
        disk_states::disks_fill_up(EtcdFlags).await,
        disk_states::a_follower_has_no_space_for_the_snapshot(Configuration).await,
        disk_states::a_follower_has_no_space_for_the_snapshot(Tokens).await,
        slow_transfers::writes_interrupt_a_download().await,
        slow_transfers::writes_interrupt_a_scheduled_backup().await,
        slow_transfers::a_member_catches_up_after_an_interruption().await,
        slow_transfers::a_member_catches_up_under_continuous_writes(Empty).await,
        slow_transfers::a_member_catches_up_under_continuous_writes(Outdated).await,
        slow_transfers::a_defragmentation_waits_for_a_download().await,
        slow_transfers::a_transfer_ends_with_its_term().await,
        mount_namespaces::commands_need_no_device_files(),
        mount_namespaces::a_packaged_node_issues_certificates_unless_there_is_a_local_ca(),
        network_namespaces::a_loopback_member_serves_remote_clients_but_admits_no_node(),
        network_namespaces::machines_in_separate_namespaces_join_are_replaced_and_leave(),
        network_namespaces::a_host_may_have_both_address_families_or_brackets(),
        network_namespaces::a_node_whose_machine_lost_its_address_says_so(),
        ownership::files_of_root_are_reported_with_a_chown_command_that_works().await,
        ownership::a_conversion_or_restore_by_root_keeps_the_owner_of_the_files().await,
        process_limit::a_member_that_cannot_start_threads_keeps_serving().await,
    ]
}

type Test = Pin<Box<dyn Future<Output = ()>>>;

/// Creates a test that is reported as ignored if its required file system cannot be mounted.
fn trial(
    name: String,
    needs: Option<&'static FileSystem>,
    test: impl FnOnce() -> Test + Send + 'static,
) -> Trial {
    Trial::ignorable_test(name, move || {
        if needs.is_some()
            && let Err(error) = enter_new_mounts()
        {
            return Ok(Completion::ignored_with(format!("no mount namespace: {error}")));
        }
        if let Some(Err(reason)) = needs.map(FileSystem::probe) {
            return Ok(Completion::ignored_with(reason));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test());
        Ok(Completion::Completed)
    })
}

/// Starts a workload, and waits until every node has evicted some of its compressed values.
async fn start_evicting_load(cluster: &Cluster) -> Workload {
    cluster.add_dictionary().await;
    let load = Workload::start(cluster, 4, 1 << 30, WAIT_TIMEOUT).await;
    // The next snapshot is due after an amount of log, which can take minutes on a busy machine.
    for i in 0..cluster.len() {
        let data = cluster.path(&format!("data/n{}", i + 1));
        while !has_compressed_in_files(&data, SMALL_CACHE_BYTES) && load.acknowledged() < 10_000 {
            load.wait_for_total(load.acknowledged() + 200).await;
        }
    }
    cluster.until_evicted().await;
    load
}

/// Kills and restarts nodes under load.
async fn kills(log_io: &str) {
    for nodes in [1, 3] {
        let mut cluster = Cluster::builder()
            .size(nodes)
            .settings(&format!("segment = \"256KiB\"\n{SMALL_CACHE}{log_io}"))
            .start()
            .await;
        let load = start_evicting_load(&cluster).await;
        let before = load.acknowledged();
        for kill in 0..KILLS / 2 {
            load.wait_for_total(before + 20 * (kill as u64 + 1)).await;
            cluster.kill9(kill % nodes);
            cluster.spawn(kill % nodes);
        }
        load.stop();
        workload::check(&mut cluster, &load.finish().await).await;
        cluster.until_evicted().await;
    }
}

/// Simulates repeated power cuts on a single node's file system under load.
async fn power_cuts(log_io: &str) {
    let mut cluster = Cluster::builder()
        .settings(&format!("segment = \"256KiB\"\n{SMALL_CACHE}{log_io}"))
        .prepare();
    let disk = Mount::under(&cluster, 0, &EXT4);
    cluster.spawn(0);
    cluster.leader().await;
    let load = start_evicting_load(&cluster).await;
    let before = load.acknowledged();
    for cut in 0..POWER_CUTS {
        load.wait_for_total(before + 20 * (cut as u64 + 1)).await;
        disk.cut_power();
        if cluster.is_running(0) {
            cluster.kill9(0);
        }
        disk.unmount();
        disk.mount();
        cluster.spawn(0);
    }
    load.stop();
    workload::check(&mut cluster, &load.finish().await).await;
    cluster.until_evicted().await;
    cluster.kill9(0);
}

/// Fills the leader's disk, then all disks, and frees them again.
async fn full_leader_disk(log_io: &str) {
    let settings = format!("segment = \"1MiB\"\n{log_io}");
    let mut cluster = Cluster::builder().size(3).settings(&settings).prepare();
    let mut disks = Vec::new();
    for i in 0..3 {
        disks.push(Mount::under(&cluster, i, &EXT4));
    }
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    let leader = cluster.leader().await;
    let client = cluster.client().await;
    let mut keys = (1..).map(|number| format!("key{number}"));
    let mut acknowledged = Vec::new();
    let mut put = async |client: &Client| {
        let key = keys.next().unwrap();
        client.put(&key, incompressible(100_000)).await.map(|_| acknowledged.push(key))
    };
    put(&client).await.unwrap();
    // The cluster stays available when the leader's disk is full.
    let other_file = |i: usize| disks[i].path.join("other-program-data");
    fill(&other_file(leader));
    for _ in 0..40 {
        put(&client).await.unwrap();
    }
    assert_ne!(cluster.leader().await, leader, "no step-down on a full disk");
    // With all disks full, reads succeed, writes that add data are rejected, and no node exits.
    (0..3).filter(|i| *i != leader).for_each(|i| fill(&other_file(i)));
    // A snapshot may free some space on one node. If that node is the leader, writes block on the
    // followers and time out until they have used that space up.
    let endpoints = (0..3).map(|i| cluster.endpoint(i)).collect();
    let short_timeout = cluster.client_for(endpoints, Duration::from_millis(300)).await;
    until("a rejected write", async || match put(&short_timeout).await {
        Ok(()) | Err(Error::Timeout { .. }) => None,
        Err(Error::NoSpace) => Some(()),
        Err(error) => panic!("{error}"),
    })
    .await;
    assert!(client.get("key1").await.unwrap().is_some());
    assert!((0..3).all(|i| cluster.is_running(i)), "a full disk made a node exit");
    // Once space is freed, the nodes resume automatically.
    (0..3).for_each(|i| fs::remove_file(other_file(i)).unwrap());
    until("a successful put", async || client.put("after", "1").await.ok()).await;
    for key in &acknowledged {
        assert!(client.get(key).await.unwrap().is_some(), "{key} is lost");
    }
    cluster.converge().await;
    (0..3).for_each(|i| cluster.kill9(i));
    drop(disks);
}

/// Makes the device under a single node's file system fail during page cache writeback.
async fn writeback_errors(log_io: &str) {
    let mut cluster =
        Cluster::builder().settings(&format!("segment = \"1MiB\"\n{log_io}")).prepare();
    let backing = cluster.path("backing");
    fs::create_dir(&backing).unwrap();
    let resize = |size| {
        run(Command::new("mount").args(["-o", &format!("remount,size={size}M")]).arg(&backing));
    };
    let _tmpfs = Mount::create(&TMPFS, &backing, &backing).unwrap();
    resize(24);
    // The sparse image is larger than the tmpfs that backs it, so device writes eventually fail.
    // Preallocate the blocks of ext4's metadata, because ext4 may lose metadata, and whole files
    // with it, without reporting an error.
    let image = backing.join("disk");
    let disk = Mount::with_image(&cluster, 0, &EXT4_PACKED, &image);
    run(Command::new("fallocate").args(["--length", EXT4_METADATA_SIZE]).arg(&image));
    cluster.spawn(0);
    cluster.leader().await;
    let client = cluster.client_for(vec![cluster.endpoint(0)], Duration::from_secs(5)).await;
    let mut acknowledged = 0;
    while client.put(format!("key{}", acknowledged + 1), incompressible(100_000)).await.is_ok() {
        acknowledged += 1;
        assert!(acknowledged < 1000, "the device did not fail");
    }
    // The file system may report the error either as a full disk or as a device failure.
    until("the full-disk log message or the node's exit", async || {
        (!cluster.is_running(0) || cluster.log(0).contains("is full: ")).then_some(())
    })
    .await;
    if cluster.is_running(0) {
        cluster.kill9(0);
    } else {
        assert!(cluster.log(0).contains("WAL failure, shutting down"), "{}", cluster.log(0));
    }
    disk.unmount();
    resize(128);
    disk.mount();
    cluster.spawn(0);
    cluster.leader().await;
    let client = cluster.client().await;
    for key in 1..=acknowledged {
        assert!(client.get(format!("key{key}")).await.unwrap().is_some(), "key{key} is lost");
    }
    cluster.kill9(0);
    drop(disk);
}

/// Freezes a single node's disk for 330 ms of every second. The logs must report the slow disk.
async fn slow_disk(log_io: &str) {
    let mut cluster = Cluster::builder().settings(log_io).prepare();
    let disk = Mount::under(&cluster, 0, &EXT4);
    cluster.spawn(0);
    cluster.leader().await;
    let client = cluster.client().await;
    client.put("key", "0").await.unwrap();
    let mut slow = 0;
    while !cluster.log(0).contains("the disk of n1 is slow: fsyncs take up to") {
        assert!(slow < 100, "the slow disk was never logged");
        disk.freeze(true);
        let writer = client.clone();
        let put = tokio::spawn(async move { writer.put("key", "1").await });
        tokio::time::sleep(Duration::from_millis(330)).await;
        disk.freeze(false);
        put.await.unwrap().unwrap();
        slow += 1;
        tokio::time::sleep(Duration::from_millis(670)).await;
    }
    let recovered = "s: slow disk (n1)";
    until("disk recovery", async || cluster.log(0).contains(recovered).then_some(())).await;
    let log = cluster.log(0);
    let disk_lines = log.lines().filter(|line| line.contains("slow put"));
    let disk_lines = disk_lines.filter(|line| line.contains("cause=disk at=n1 ")).count();
    assert!(
        disk_lines >= slow - 1,
        "{slow} slow writes, but {disk_lines} lines blame the disk: {log}"
    );
    cluster.kill9(0);
    drop(disk);
}
