//! Restores of clusters whose members have changed since their member lists were written.
//!
//! Modes: native only. `etcd_cluster::restored` covers etcd's flags.

use std::fs;

use harness::documents::{blocks, run, run_until};
use harness::machines::{Machines, Node, voters};

use super::file_cluster::{ADMIN, FileCluster, assert_contains};

const PAGE: &str = include_str!("../../../docs/restore.md");
const RESTORE: &str = "quicraft snapshot restore ../cluster.snap";
const N2_REVOKED: &str = "earlier certificates of n2 are revoked";

/// Runs the manual's steps on these stopped nodes, and returns the output of each restore.
fn restore_as_documented(machines: &Machines, numbers: &[usize]) -> Vec<String> {
    let section = PAGE.split("\n## ").find(|it| it.starts_with("Restore the existing")).unwrap();
    let [_, restore, _, delete] = &blocks(section, "sh")[..] else { panic!("{section}") };
    let script = [&["cp ../cluster.snap ."], &restore[..], &delete[..]].concat().join(" && ");
    let outputs = numbers.iter().map(|&number| {
        let (is_ok, output) = run(&machines.machine(number), &script);
        assert!(is_ok, "{output}");
        output
    });
    outputs.collect()
}

fn grown() -> FileCluster {
    let mut cluster = FileCluster::bootstrap(&[1, 2]);
    cluster.join(3);
    cluster.until_healthy(&[1, 2, 3]);
    cluster
}

#[test]
fn a_cluster_is_restored_with_outdated_lists_after_each_kind_of_change() {
    let mut cluster = FileCluster::bootstrap(&[1, 2, 3]);
    cluster.nodes.remove(&3);
    cluster.ok(3, "rm -r data && sed -i s/10.0.0.3:/10.0.0.33:/ node.toml");
    cluster.start(3, "quicraft node --rejoin");
    cluster.until_healthy(&[1, 2, 3]);
    cluster.join(4);
    cluster.until_healthy(&[1, 2, 3, 4]);
    cluster.until(ADMIN, "quicraft member remove n2", "");
    cluster.until(ADMIN, "quicraft member add n5 --peer 10.0.0.5:7101 --learner", "");
    cluster.configure(5, &[5]);
    cluster.until(ADMIN, "quicraft snapshot save ../cluster.snap", "");
    cluster.nodes.clear();

    for number in [2, 5] {
        let line = format!("{RESTORE} --members-from-backup --data new");
        assert_contains(&cluster.refused(number, &line), "restore only n1, n3, n4");
        cluster.ok(number, "test ! -e new");
    }
    let output = cluster.ok(1, &format!("{RESTORE} --data trial && rm -r trial"));
    for difference in [
        "n2 is listed, but is not a member",
        "n3 has ID 4 in the backup, not 3",
        "n3 has peer address 10.0.0.33:7101 in the backup",
        "n4 is a voter in the backup, but is not listed",
    ] {
        assert_contains(&output, &cluster.localize(difference));
    }
    let outputs = restore_as_documented(&cluster.machines, &[1, 3, 4]);
    assert_contains(&outputs[0], "The backup also has n5");
    assert!(!outputs[0].contains("member list"), "{}", outputs[0]);
    cluster.start_all(&[1, 3, 4]);
    cluster.until_healthy(&[1, 3, 4]);
    cluster.start_all(&[1, 3, 4]);
    cluster.until_healthy(&[1, 3, 4]);

    cluster.back_up_and_stop();
    restore_as_documented(&cluster.machines, &[4, 3, 1]);
    cluster.start_all(&[1, 3, 4]);
    cluster.until_healthy(&[1, 3, 4]);

    cluster.nodes.clear();
    cluster.start(1, "quicraft node --force-new-cluster");
    cluster.until_healthy(&[1]);
    cluster.back_up_and_stop();
    restore_as_documented(&cluster.machines, &[1]);
    cluster.start_all(&[1]);
    cluster.until_healthy(&[1]);
}

#[test]
fn each_kind_of_source_prints_a_list_that_can_be_pasted() {
    let mut cluster = grown();
    let target = cluster.machines.machine(8);
    cluster.until(ADMIN, &format!("quicraft backup enable {}", target.display()), "");
    cluster.until(ADMIN, "quicraft backup now", "");
    cluster.back_up_and_stop();
    let [list, of_target, of_directory] = ["../cluster.snap", "../8", "../1/data"].map(|source| {
        let output = cluster.refused(3, &format!("quicraft snapshot restore {source} --data new"));
        assert!(!output.contains("--new"), "{output}");
        output[output.find("\n[[members]]").unwrap()..output.find("error:").unwrap()].to_owned()
    });
    assert_eq!([&of_target, &of_directory], [&list; 2]);
    for number in [1, 3] {
        cluster.configure(number, &[]);
        let path = cluster.machines.machine(number).join("node.toml");
        fs::write(&path, fs::read_to_string(&path).unwrap() + &list).unwrap();
        assert!(!cluster.restore(number, "").contains("differs"));
    }
    cluster.restore(2, "--members-from-backup");
    cluster.start_all(&[1, 2, 3]);
    cluster.disable_backups_until_healthy(&[1, 2, 3]);
}

#[test]
fn a_node_that_a_restore_omits_joins_instead_of_forming_a_second_cluster() {
    let mut cluster = grown();
    cluster.until(ADMIN, "quicraft snapshot save ../cluster.snap", "");
    let attempts = [RESTORE, "quicraft node --new --restore ../cluster.snap"];
    for line in attempts {
        assert_contains(&cluster.refused(3, &format!("{line} --data new")), "has a quorum");
    }
    cluster.nodes.clear();
    for number in [1, 2] {
        assert_contains(&cluster.restore(number, ""), "warning: the member list differs");
    }
    cluster.start_all(&[1, 2]);
    cluster.until_healthy(&[1, 2]);
    for line in attempts {
        assert_contains(&cluster.refused(3, &format!("{line} --data new")), "To add n3");
    }
    cluster
        .ok(ADMIN, "quicraft cert renew n3 --new-key && cp certs/n3.crt certs/n3.key ../3/certs");
    cluster.start(3, "quicraft node --join 10.0.0.1:7001 --rejoin");
    cluster.until_healthy(&[1, 2, 3]);
}

#[test]
fn a_node_that_the_backup_does_not_know_is_not_restored_alone() {
    let mut cluster = FileCluster::bootstrap(&[1]);
    cluster.back_up_and_stop();
    cluster.configure(2, &[2]);
    assert_contains(&cluster.refused(2, RESTORE), "restore only n1");
    cluster.ok(2, "quicraft snapshot convert ../cluster.snap etcd.db");
    let line = "quicraft snapshot restore etcd.db --members-from-backup";
    assert_contains(&cluster.refused(2, line), "records no members");
}

#[test]
fn a_repeated_restore_resumes_or_reports_that_it_is_complete() {
    let mut cluster = FileCluster::bootstrap(&[1, 2]);
    cluster.back_up_and_stop();
    restore_as_documented(&cluster.machines, &[1, 2]);
    // The files after a kill in the first step, and after one in the last step.
    cluster.ok(1, "cd data && mv restored restoring && rm -r wal snapshots");
    cluster.ok(2, "cd data && mv restored restoring");
    cluster.ok(1, &format!("{RESTORE} && test ! -e data/joined.toml"));
    assert_contains(&cluster.refused(2, RESTORE), "has already been restored completely");
    cluster.start_all(&[1, 2]);
    cluster.until_healthy(&[1, 2]);
}

#[test]
fn a_token_cluster_is_restored_by_either_procedure_but_only_once() {
    let machines = Machines::on_loopback();
    let [admin, other] = [1, 2].map(|number| machines.machine(number));
    let until_healthy = |count| {
        run_until(&admin, "quicraft member list", |list| voters(list) == count);
        run_until(&admin, "quicraft status --check", |_| true);
    };
    let first = machines.start(1, "quicraft node --new --host 10.0.0.1 --name n1");
    let second = machines.start(2, &format!("{} --name n2", first.next));
    until_healthy(2);
    run_until(&admin, "quicraft snapshot save ../cluster.snap", |_| true);
    drop((first, second));

    restore_as_documented(&machines, &[1, 2]);
    let nodes = [&admin, &other].map(|dir| Node::spawn(dir, "exec quicraft node"));
    until_healthy(2);
    let join = run_until(&admin, "quicraft token node n3 2>/dev/null", |_| true);
    let third = machines.start(3, join.trim());
    until_healthy(3);
    drop((nodes, third));

    assert!(run(&admin, "rm -r data ../2/data").0);
    let line = "quicraft node --new --restore cluster.snap";
    let first = machines.start(1, &format!("{line} --etcd-listen 10.0.0.1:2379"));
    let log = first.process.log();
    assert_contains(&log, "The backup also has n2");
    assert_contains(&log, &format!("[[members]]:\netcd_listen = \"{}.1:2379\"\n", machines.net));
    assert_contains(&run(&other, &format!("timeout 60 {line}")).1, "refusing to restore n2");
}

/// Enables backups to `../backups`, and returns a revision that precedes all further changes.
fn mark_recovery_point(cluster: &FileCluster) -> String {
    cluster.ok(ADMIN, "mkdir ../backups && quicraft backup enable $(realpath ../backups)");
    let revision = cluster.ok(ADMIN, "quicraft put earlier value");
    // The nodes may be killed before they have archived that revision.
    cluster.until(ADMIN, "quicraft backup now", "");
    cluster.ok(ADMIN, "quicraft put later value");
    revision.trim().to_owned()
}

fn remove_n2_and_stop(cluster: &mut FileCluster, last_step: &str) {
    cluster.until_healthy(&[1, 2]);
    cluster.until(ADMIN, "quicraft member remove n2", "");
    cluster.until_healthy(&[1]);
    cluster.until(ADMIN, &format!("quicraft {last_step}"), "");
    cluster.nodes.clear();
}

/// Restores n1 with this command, and tries to add n2 with its old certificate.
fn assert_n2_stays_out(cluster: &mut FileCluster, restore: &str) {
    let output = cluster.ok(1, &format!("rm -r data && {restore}"));
    assert_contains(&output, N2_REVOKED);
    cluster.start_all(&[1]);
    cluster.disable_backups_until_healthy(&[1]);
    assert_n2_cannot_join(cluster);
}

fn assert_n2_cannot_join(cluster: &FileCluster) {
    let rejoin = "! timeout 60 quicraft node --join 10.0.0.1:7001 --rejoin";
    assert_contains(&cluster.ok(2, rejoin), "revoked");
}

#[test]
fn a_node_that_was_removed_after_the_recovery_point_stays_out() {
    // The removal is first only in the archive, and then in a full backup.
    for last_step in ["backup disable", "backup now"] {
        let mut cluster = FileCluster::bootstrap(&[1]);
        let revision = mark_recovery_point(&cluster);
        cluster.join(2);
        remove_n2_and_stop(&mut cluster, last_step);
        let restore = format!("quicraft snapshot restore ../backups --revision {revision}");
        assert_n2_stays_out(&mut cluster, &restore);
    }
}

#[test]
fn a_removed_voter_stays_out_if_it_is_omitted_or_was_revoked() {
    for is_revoked in [false, true] {
        let mut cluster = FileCluster::bootstrap(&[1, 2, 3]);
        let revision = mark_recovery_point(&cluster);
        // This certificate is newer than the recovery point.
        cluster.ok(ADMIN, "rm certs/n2.*");
        cluster.configure(2, &[1, 2, 3]);
        cluster.until(ADMIN, "quicraft member remove n2", "");
        cluster.until_healthy(&[1, 3]);
        if is_revoked {
            let output = cluster.ok(ADMIN, "rm certs/n2.* && quicraft cert revoke n2 --node");
            assert_contains(&output, "revoked all existing certificates of n2");
        }
        cluster.until(ADMIN, "quicraft backup now", "");
        cluster.nodes.clear();

        let restore =
            format!("rm -r data && quicraft snapshot restore ../backups --revision {revision}");
        for number in [1, 3] {
            let output = cluster.ok(number, &restore);
            assert_eq!(output.contains(N2_REVOKED), is_revoked, "{output}");
            cluster.configure(number, &[1, 3]);
            assert_contains(&cluster.ok(number, &restore), N2_REVOKED);
        }
        if is_revoked {
            for command in ["snapshot restore", "node --new --restore"] {
                let line =
                    format!("timeout 60 quicraft {command} ../backups --revision {revision}");
                let output = cluster.refused(2, &format!("rm -rf data && {line}"));
                assert_contains(&output, "has revoked this certificate of n2");
            }
            cluster.ok(2, "rm -rf data");
        }
        cluster.start_all(&[1, 3]);
        cluster.disable_backups_until_healthy(&[1, 3]);
        assert_n2_cannot_join(&cluster);
    }
}

#[test]
fn a_node_that_a_successor_has_removed_stays_out() {
    let mut cluster = FileCluster::bootstrap(&[1]);
    let revision = mark_recovery_point(&cluster);
    cluster.until(ADMIN, "quicraft backup now", "");
    cluster.nodes.clear();
    let timeline = cluster.ok(ADMIN, "ls -d ../backups/*");
    let restore = format!("quicraft snapshot restore {} --revision {revision}", timeline.trim());
    cluster.ok(1, &format!("rm -r data && {restore}"));
    cluster.start_all(&[1]);
    cluster.until(ADMIN, "quicraft backup enable $(realpath ../backups)", "");
    cluster.join(2);
    remove_n2_and_stop(&mut cluster, "backup now");
    assert_n2_stays_out(&mut cluster, &restore);
}

#[test]
fn a_voter_that_a_successor_has_left_out_is_revoked_unless_that_was_a_rehearsal() {
    let mut cluster = FileCluster::bootstrap(&[1, 2]);
    mark_recovery_point(&cluster);
    cluster.until(ADMIN, "quicraft backup now", "");
    cluster.nodes.clear();
    let original = cluster.ok(ADMIN, "ls ../backups").trim().to_owned();
    cluster.start(1, "quicraft node --force-new-cluster");
    cluster.until(ADMIN, "quicraft backup enable $(realpath ../backups)", "");
    cluster.until(ADMIN, "quicraft backup now", "");
    cluster.nodes.clear();
    let later = cluster.ok(ADMIN, &format!("ls ../backups | grep -vxF {original}"));
    let later = later.trim();

    let restore = format!("rm -rf data && quicraft snapshot restore ../backups/{original}");
    assert_contains(&cluster.ok(2, &restore), &format!("restore with --successor {later}"));
    cluster.ok(2, &format!("{restore} --rehearsal {later}"));
    let restore = format!("{restore} --successor {later}");
    let refusal = cluster.refused(2, &restore);
    assert_contains(&refusal, "has revoked this certificate of n2");
    cluster.ok(1, &restore);

    // With join tokens, the machine that has ca.key has no copy of the node's certificate.
    let advice = refusal.rsplit('`').nth(1).unwrap();
    cluster.ok(ADMIN, &format!("rm -f certs/n2.* && {advice} && cp certs/n2.* ../2/certs"));
    cluster.ok(2, &restore);
}
