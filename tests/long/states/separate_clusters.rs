//! Nodes that list each other, but were bootstrapped or restored separately.
//!
//! Modes: native only. `etcd_cluster::restored` covers etcd's flags.

use harness::documents::run_until;
use serde_json::Value;

use crate::backups::file_cluster::{ADMIN, FileCluster, assert_contains};

/// Waits until `status --check` at a node fails with a first finding that starts with `expected`,
/// and returns the report.
fn expect(cluster: &FileCluster, number: usize, expected: &str) -> Value {
    let line = format!("! quicraft status --check -o json --endpoints 10.0.0.{number} 2>/dev/null");
    let (name, text) = expected.split_once(": ").unwrap();
    let output = run_until(&cluster.machines.machine(ADMIN), &cluster.localize(&line), |output| {
        let status: Value = serde_json::from_str(output).unwrap_or_default();
        let first = &status["findings"][0];
        first["name"] == name && first["text"].as_str().unwrap().starts_with(text)
    });
    assert!(!output.contains("unconfirmed") && !output.contains("this node"), "{output}");
    serde_json::from_str(&output).unwrap()
}

#[test]
fn nodes_that_were_added_to_the_member_list_are_told_to_join() {
    let mut cluster = FileCluster::bootstrap(&[1]);
    cluster.nodes.clear();
    (1..=3).for_each(|number| cluster.configure(number, &[1, 2, 3]));
    for number in [2, 3] {
        cluster.ok(number, "quicraft node --init");
    }
    cluster.start_all(&[1, 2, 3]);
    for number in [1, 2] {
        cluster.until(number, "cat log", "n2 has no data, and must join n1 with --join");
    }
    for (number, outside) in [(2, "n2, n3 belong"), (3, "n3 belongs")] {
        let expected = format!("split_brain: {outside} to a different cluster than n1. The data");
        expect(&cluster, 1, &expected);
        let status = expect(&cluster, number, &expected);
        let [command, place] = ["command", "place"].map(|it| &status["findings"][0][it]);
        assert_contains(place.as_str().unwrap(), &format!("on the machine of n{number}"));
        cluster.start(number, command.as_str().unwrap());
    }
    cluster.until_healthy(&[1, 2, 3]);
}

#[test]
fn a_voter_with_old_data_no_data_or_another_backup_is_identified() {
    let mut cluster = FileCluster::bootstrap(&[1, 2, 3]);
    cluster.until(ADMIN, "quicraft snapshot save ../earlier.snap", "");
    cluster.until(ADMIN, "quicraft put later value", "");
    cluster.back_up_and_stop();
    cluster.restore(1, "");
    cluster.restore(2, "");
    cluster.start_all(&[1, 2, 3]);
    let status = expect(&cluster, 1, "split_brain: n1, n2 belong to a different cluster than n3");
    assert_contains(&status.to_string(), "keep their old data directories");

    for (create, kind) in
        [("node --init", "cluster"), ("snapshot restore ../earlier.snap", "restore")]
    {
        cluster.nodes.remove(&3);
        cluster.ok(3, &format!("rm -r data && quicraft {create}"));
        cluster.start_all(&[3]);
        let expected = format!(
            "split_brain: n3 belongs to a different {kind} than n1. To continue with the cluster \
             of n1, stop n3, move the data of n3 away, and restore n3"
        );
        expect(&cluster, 1, &expected);
        expect(&cluster, 3, &expected);
    }
    cluster.nodes.remove(&3);
    cluster.restore(3, "");
    cluster.start_all(&[3]);
    cluster.until_healthy(&[1, 2, 3]);
}

#[test]
fn a_node_that_was_restored_with_another_list_is_reported_although_it_is_revoked() {
    let mut cluster = FileCluster::bootstrap(&[1]);
    cluster.join(2);
    cluster.join(3);
    cluster.until_healthy(&[1, 2, 3]);
    cluster.back_up_and_stop();
    for number in [1, 2] {
        cluster.configure(number, &[1, 2]);
        cluster.restore(number, "");
    }
    cluster.restore(3, "--members-from-backup");
    cluster.start_all(&[1, 2]);
    cluster.until_healthy(&[1, 2]);
    cluster.start_all(&[3]);
    expect(&cluster, 3, "split_brain: n3 belongs to a different restore than n1");
}

#[test]
fn a_majority_that_returns_after_a_forced_cluster_reports_the_split() {
    let mut cluster = FileCluster::bootstrap(&[1, 2, 3]);
    cluster.back_up_and_stop();
    cluster.start(1, "quicraft node --force-new-cluster");
    cluster.until_healthy(&[1]);
    cluster.start_all(&[2, 3]);
    expect(&cluster, 2, "split_brain: n1 belongs to a different cluster than n2. Either side");
}
