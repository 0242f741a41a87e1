//! Mistakes in operation. None may lock out a member once the advised repair has been made.

use harness::documents::section;

use super::cluster::{Cluster, Member};
use super::steps::{for_members, lose_member, replace_machine, restart, rotate};
use crate::site::WORKSTATION;

/// A deployment tool puts back the nodes' files from before a CA rotation.
pub(super) fn repeat_the_deployment(cluster: &mut Cluster) {
    let members = cluster.members.clone();
    let mut has_signer = false;
    for member in &members {
        let files = cluster.site.ok(member.machine, "cp -a certs deployed; ls deployed");
        has_signer |= files.contains("signer.ca.key");
    }
    rotate(cluster);
    for member in &members {
        cluster.expect_retired(member);
        cluster.site.ok(member.machine, "cp deployed/*.crt deployed/*.key certs; rm -r deployed");
    }
    cluster.site.until(WORKSTATION, "! quicraft status --check", |status| {
        members.iter().all(|it| status.contains(&format!("{} has unusable files", it.name)))
    });

    let has_restarted = cluster.rng.coin();
    if has_restarted {
        cut_power(cluster);
    }

    let repair = section("recover.md", "Nodes reject each other").block("cert node");
    cluster.admin(&for_members(&members, &repair));
    if has_restarted && cluster.has_future_keys {
        // The workstation can read the revocations only from nodes that have a trusted CA again.
        for member in &members {
            let scan = format!("quicraft scan --local --endpoints {}", member.endpoint());
            cluster.site.until(WORKSTATION, &scan, |_| true);
        }
        cluster.admin(&for_members(&members, &repair));
    }

    if has_signer {
        cluster.site.until(WORKSTATION, "! quicraft status --check", |status| {
            status.contains("run `quicraft ca use`") && !status.contains("revoked")
        });
        members.iter().for_each(|member| cluster.expect_retired(member));
        cluster.site.until(WORKSTATION, "quicraft ca use", |_| true);
    }
    cluster.until_healthy();
    cut_power(cluster);
}

pub(super) fn set_wrong_clocks(cluster: &mut Cluster) {
    rotate_with_skewed_clocks(cluster);
    start_with_a_clock_behind(cluster);
    join_with_all_clocks_ahead(cluster);
}

/// Any node files that the workstation has after a rotation must work.
fn rotate_with_skewed_clocks(cluster: &mut Cluster) {
    cluster.members.iter().for_each(|member| cluster.set_clock(member.machine, SKEW_S));
    rotate(cluster);
    cluster.set_clocks(0);

    for member in cluster.members_with_copies() {
        copy_files(cluster, &member);
    }
    cut_power(cluster);
    cluster.until_healthy();
}

fn start_with_a_clock_behind(cluster: &mut Cluster) {
    let member = lose_member(cluster);
    replace_machine(cluster, &member);
    cluster.until_healthy();

    // Depending on its files, the node either renews its certificate or refuses to start.
    cluster.nodes.remove(&member.machine).unwrap().stop();
    cluster.set_clock(member.machine, -ERROR_S);
    cluster.site.run(member.machine, "timeout 5 quicraft node");
    cluster.set_clocks(0);
    cluster.start(member.machine, "quicraft node");
    cluster.until_healthy();
}

fn join_with_all_clocks_ahead(cluster: &mut Cluster) {
    cluster.set_clocks(ERROR_S);
    cluster.has_future_keys = true;
    let member = lose_member(cluster);
    replace_machine(cluster, &member);
    cluster.until_healthy();
    cluster.set_clocks(0);

    if !cluster.has_tokens() {
        cluster.expect_retired(&member);
        cluster.admin(&format!("quicraft cert renew {} --new-key", member.name));
        copy_files(cluster, &member);
    }
    restart(cluster, member.machine);
    cluster.until_healthy();
}

fn copy_files(cluster: &Cluster, member: &Member) {
    cluster.admin(&member.substitute("scp certs/n4.crt certs/n4.key 10.0.0.4:quicraft/certs"));
}

fn cut_power(cluster: &mut Cluster) {
    cluster.nodes.clear();
    for member in cluster.members.clone() {
        cluster.start(member.machine, "quicraft node");
    }
}

/// Too little for the finding `clock_wrong`.
const SKEW_S: i64 = 45;
/// More than the time by which certificates are backdated.
const ERROR_S: i64 = 5 * 3600;
