//! Members that are restored independently of each other, several times from the same backup.
//!
//! Modes: etcd's flags only.

use harness::WAIT_TIMEOUT;
use harness::values::seeded;
use quicraft::client::{Client, EtcdCredentials};

use super::*;

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/etcd-3.5.db");

fn first_revision(output: &str) -> u64 {
    let (_, rest) = output.split_once("continues at revision ").unwrap();
    rest.split_once('.').unwrap().0.parse().unwrap()
}

#[tokio::test]
async fn a_second_restore_has_unused_revisions_and_ignores_a_member_of_the_first() {
    let mut original = new_member("original", "http");
    original.launch(&[]);
    original.put("kept", "").await;
    original.shell(&format!(
        "$0 snapshot save b.snap --timeout 60s --endpoints http://{}",
        original.client
    ));
    original.kill9();
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let flags = format!("{} {}", original.path("b.snap").display(), initial_cluster(&all));
    let restore = |member: &mut DropIn| -> u64 {
        member.kill9();
        let command = format!("snapshot restore {flags} --data-dir data --name {}", member.name);
        first_revision(&member.shell(&format!("rm -rf data && $0 {command}")))
    };
    let [a, b, c] = &mut all;
    for member in [&mut *a, b] {
        restore(member);
        member.launch(&[]);
    }
    let used = a.put("undone", "").await;
    assert!(b.has("undone").await);

    // The first cluster still has a leader after the restore of `c`, which has never started in it
    // and would complete its quorum.
    restore(c);
    b.launch(&[]);
    assert!(b.has("undone").await);
    let first = restore(a);
    for member in [&mut *c, a] {
        member.launch(&[]);
        member.logs("rejected node b").await;
        member.logs("another restore of the same backup").await;
    }
    assert!(a.put("new", "").await > first && first > used);
    assert!(c.has("kept").await && !c.has("undone").await);

    // A member that is restored last lowers its revision to that of the running cluster.
    let proposed = restore(b);
    b.launch(&[]);
    assert!(b.has("new").await && b.put("last", "").await < proposed);
    assert!(!b.path("data/member/quicraft/lost-1").exists());
}

#[tokio::test]
async fn a_restored_member_that_starts_late_restores_the_quorum() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    for member in &all {
        let flags = format!("--data-dir data --name {} {}", member.name, initial_cluster(&all));
        member.shell(&format!("$0 snapshot restore '{BACKUP}' {flags}"));
    }
    let [a, b, late] = &mut all;
    a.launch(&[]);
    // A local read would expose a revision that the member is going to abandon.
    a.logs("ready: last log index").await;
    a.shell(&format!("! $0 get count --local --timeout 500ms --endpoints http://{}", a.client));
    // An open native connection must not keep the member from restarting with another revision.
    let _connected = connect(a).await;
    b.launch(&[]);
    b.put("early", "").await;
    a.kill9();
    b.launch(&[]);
    // The state after a crash while a member installs its rewritten data.
    late.shell(
        "cd data/member/quicraft && mkdir -p forced.new/discarded && \
         cp -a wal snapshots forced.new && mv wal forced.new/discarded",
    );
    late.launch(&[]);
    assert!(late.has("early").await && late.has("count").await);
    late.shell("cd data/member/quicraft && test ! -e lost-1 && test ! -e forced.new");
}

#[tokio::test]
async fn members_with_no_restore_or_another_one_are_told_to_restore() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let list = initial_cluster(&all);
    let restore = |member: &mut DropIn, flags: &str| {
        member.kill9();
        let flags = format!("--data-dir data --name {} {list} {flags}", member.name);
        member.shell(&format!("$0 snapshot restore '{BACKUP}' {flags}"));
        member.launch(&[&list]);
    };
    let [a, b, c] = &mut all;
    restore(a, "");
    a.logs("ready: last log index").await;
    // The other members are a majority, and could bootstrap an empty cluster.
    for member in [&mut *b, c] {
        member.launch(&[&list]);
        assert_rejected(member).await;
        member.logs(&format!("restore {} from the same backup", member.name)).await;
    }
    restore(b, "");
    restore(c, "--skip-revisions 5");
    assert!(a.has("count").await);
    for member in [&*a, c] {
        let finding = "c belongs to a different restore than a";
        let status = member
            .until_status(&["--check"], |it| it.contains(finding) && it.contains("restore c with"))
            .await;
        assert!(status.code != Some(0) && !status.contains("not started"), "{status:?}");
        assert!(status.contains("the same --successor"), "{status:?}");
    }
    c.wipe();
    restore(c, "");
    a.until_status(&["--check"], |it| it.code == Some(0)).await;
}

#[tokio::test]
async fn an_outdated_initial_cluster_is_reported_with_the_list_to_use() {
    let [mut a, mut b] = ["a", "b"].map(|name| new_member(name, "http"));
    grow(&mut a, &mut b).await;
    a.shell(&format!("$0 snapshot save b.snap --timeout 60s --endpoints http://{}", a.client));
    let restore = |list: &str| {
        a.shell(&format!(
            "rm -rf new; $0 snapshot restore b.snap --data-dir new --name a {list} 2>&1"
        ))
    };
    let output = restore(&initial_cluster([&a]));
    assert!(output.contains("b is a voter in the backup, but is not listed"), "{output}");
    let output = restore(output.lines().find(|it| it.starts_with("--initial-cluster")).unwrap());
    assert!(output.contains("each of a, b") && !output.contains("differs"), "{output}");
}

async fn connect(member: &DropIn) -> Client {
    let client = Client::builder().endpoints([member.client.to_string()]).timeout(WAIT_TIMEOUT);
    client.etcd_port(EtcdCredentials::default()).connect().await.unwrap()
}

#[tokio::test]
async fn members_that_lose_files_before_their_first_start_repair_each_other() {
    // The largest files hold values. `b` loses its keys too, so it starts in a repair.
    let faults = ["rm $(ls -S | sed -n 1p)", "rm *.values", "rm $(ls -S | sed -n 2p)"];
    restore_with_faults(40, faults).await;
}

/// A restore embeds up to 32 MiB in the snapshot's main file.
#[tokio::test]
async fn members_recover_from_main_files_that_were_corrupted_before_their_first_start() {
    let both_copies =
        "for it in *.snap*; do dd if=/dev/zero of=$it bs=64K seek=20 count=1 conv=notrunc; done";
    restore_with_faults(3, [both_copies, "rm *.snap", "truncate -s 100 *.snap"]).await;
}

/// Restores three members, runs a command in the snapshot directory of each, and reads all values.
async fn restore_with_faults(mebibytes: usize, faults: [&str; 3]) {
    let rows = || (0..mebibytes).map(|key| (key.to_string(), seeded(key, 1 << 20)));
    let mut original = new_member("original", "http");
    original.launch(&[]);
    original.put("kept", "").await;
    let client = connect(&original).await;
    for (key, value) in rows() {
        client.put(key, value).await.unwrap();
    }
    let endpoint = format!("--endpoints http://{}", original.client);
    original.shell(&format!("$0 snapshot save b.snap --timeout 60s {endpoint}"));
    original.kill9();

    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let flags = format!("{} {}", original.path("b.snap").display(), initial_cluster(&all));
    for (member, fault) in all.iter().zip(faults) {
        let name = &member.name;
        member.shell(&format!("$0 snapshot restore {flags} --data-dir data --name {name}"));
        member.shell(&format!("cd data/member/quicraft/snapshots && {fault}"));
    }
    all.iter_mut().for_each(|member| member.launch(&[]));
    for member in &all {
        assert!(member.has("kept").await);
        let client = connect(member).await;
        let id = client.members().iter().find(|it| it.name == member.name).unwrap().id;
        for (key, value) in rows() {
            let read = async || client.get_local(&key, Some(id)).await.ok();
            assert!(until("a repaired value", read).await.unwrap().bytes == value, "key {key}");
        }
    }
}

#[test]
fn a_doubled_gap_does_not_reuse_the_revisions_of_an_earlier_restore() {
    let member = new_member("a", "http");
    let restore = |flags: &str| {
        let command = format!("$0 snapshot restore '{BACKUP}' --data-dir data {flags}");
        first_revision(&member.shell(&format!("rm -rf data && {command}")))
    };
    assert!(restore("") < restore("--skip-revisions 2000000000"));
    assert!(restore("--skip-revisions 5") < 1_000_000);
}
