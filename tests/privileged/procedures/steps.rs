//! The procedures, with the commands from the manual's sections. Where the manual offers a choice,
//! the seed decides.

use std::collections::BTreeSet;
use std::mem::take;

use harness::documents::section;

use super::cluster::{APPLICATION, Backup, Cluster, Member, keep_ca_files};
use super::mistakes;
use super::plan::{MEMBERS_MAX, Procedure};
use crate::site::WORKSTATION;

pub(super) fn run(cluster: &mut Cluster, procedure: Procedure) {
    // A restore often uses an older backup, which lacks the effects of some procedures.
    let is_usable = cluster
        .backup
        .as_ref()
        .is_some_and(|it| it.members.iter().all(|member| cluster.members.contains(member)));
    if cluster.rng.permille(200) || !is_usable {
        back_up(cluster);
    }

    match procedure {
        Procedure::Grow => grow(cluster),
        Procedure::Shrink => shrink(cluster),
        Procedure::Replace => replace(cluster),
        Procedure::Retire => retire(cluster),
        Procedure::Move => change_address(cluster),
        Procedure::Renew => renew(cluster),
        Procedure::Rotate => rotate(cluster),
        Procedure::Revoke => {
            revoke(cluster, APPLICATION, "app");
            cluster.admit_application();
        }
        Procedure::Restore => restore(cluster),
        Procedure::Force => force(cluster),
        Procedure::Redeploy => mistakes::repeat_the_deployment(cluster),
        Procedure::Clocks => mistakes::set_wrong_clocks(cluster),
    }
}

fn back_up(cluster: &mut Cluster) {
    cluster.admin("rm -f cluster.snap; quicraft snapshot save cluster.snap");
    cluster.backup = Some(Backup {
        members: cluster.members.clone(),
        keys: cluster.keys.clone(),
        revoked_since: BTreeSet::new(),
        removed_since: BTreeSet::new(),
    });
}

/// Adds a node with the first free name, which a former member has often had.
fn grow(cluster: &mut Cluster) {
    let mut names = (1..=MEMBERS_MAX).map(|number| format!("n{number}"));
    let name = names.find(|name| cluster.members.iter().all(|it| it.name != *name)).unwrap();
    let member = Member { name, machine: cluster.free_machine() };
    if let Some(removed) = cluster.blocked.get(&member.name) {
        cluster.retired_nodes.push(removed.clone());
    }
    join_with_new_key(cluster, &member, "Add a node");
    cluster.members.push(member);
}

/// Follows "Add a node". With configuration files, the last command is from the section `heading`.
fn join_with_new_key(cluster: &mut Cluster, member: &Member, heading: &str) {
    let block = |part| member.substitute(&section("membership.md", "Add a node").block(part));
    let is_blocked = cluster.blocked.remove(&member.name).is_some();
    if cluster.has_tokens() {
        let printed = cluster.admin(&format!("{} 2>/dev/null", block("token node")));
        return cluster.start(member.machine, &printed);
    }
    cluster.admin(&block("cert node"));
    if is_blocked {
        cluster.admin(&block("member add"));
    }
    if !cluster.site.dir(member.machine).join("node.toml").exists() {
        cluster.site.save(member.machine, "node.toml", &block("[[members]]"));
    }
    join(cluster, member, heading);
}

fn join(cluster: &mut Cluster, member: &Member, heading: &str) {
    let peer = cluster.members.iter().find(|it| it.name != member.name).unwrap();
    let line = section("membership.md", heading).block("--join");
    cluster.start(member.machine, &line.replace("10.0.0.1:7001", &peer.endpoint()));
}

fn shrink(cluster: &mut Cluster) {
    let member = cluster.any_member();
    remove(cluster, &member, "Remove a node");
    cluster.nodes.get_mut(&member.machine).unwrap().process.wait();
    cluster.erase(member.machine);
}

fn remove(cluster: &mut Cluster, member: &Member, heading: &str) {
    cluster.admin(&member.substitute(&section("membership.md", heading).block("member remove")));
    cluster.members.retain(|it| it != member);
    cluster.backup.as_mut().unwrap().removed_since.insert(member.name.clone());
    let key = cluster.key_on(member.machine, &member.name).unwrap();
    cluster.blocked.insert(member.name.clone(), key);
}

/// Kills a member, which `status --check` must report while the cluster stays available.
pub(super) fn lose_member(cluster: &mut Cluster) -> Member {
    let member = cluster.any_member();
    cluster.nodes.remove(&member.machine);
    cluster.site.until(WORKSTATION, "quicraft scan --limit 1", |_| true);
    cluster.site.fails(WORKSTATION, "quicraft status --check", &member.name);
    member
}

fn replace(cluster: &mut Cluster) {
    let member = lose_member(cluster);
    if cluster.rng.permille(300) {
        cluster.site.ok(member.machine, "rm -r data");
        return join(cluster, &member, "Replace a node");
    }
    replace_machine(cluster, &member);
}

pub(super) fn replace_machine(cluster: &mut Cluster, member: &Member) {
    cluster.expect_retired(member);
    cluster.erase(member.machine);
    join_with_new_key(cluster, member, "Replace a node");
}

fn retire(cluster: &mut Cluster) {
    let member = lose_member(cluster);
    cluster.expect_retired(&member);
    if cluster.site.dir(member.machine).join("certs/signer.ca.key").exists() {
        cluster.site.ok(member.machine, "quicraft cert client intruder --role admin");
        cluster.retired_clients.push(cluster.key_on(member.machine, "intruder").unwrap());
    }
    remove(cluster, &member, "Retire a lost machine");
    if cluster.key_on(member.machine, "client").is_some() {
        revoke(cluster, member.machine, "client");
    }
    cluster.erase(member.machine);
    rotate(cluster);
    grow(cluster);
}

fn change_address(cluster: &mut Cluster) {
    let old = cluster.any_member();
    let machine = cluster.free_machine();
    cluster.nodes.remove(&old.machine).unwrap().stop();
    cluster.admin(&format!("mv -T ../{}/quicraft ../{machine}/quicraft", old.machine));
    cluster.erase(old.machine);
    remove_outdated_entry(cluster, machine);

    let script = section("membership.md", "Change a node's address").block("sed");
    let script = old.substitute(&script.replace("10.0.0.5", "NEW"));
    let (edit, start) = script.rsplit_once('\n').unwrap();
    cluster.site.ok(machine, &edit.replace("NEW", &format!("10.0.0.{machine}")));
    cluster.start(machine, start);
    cluster.members.iter_mut().find(|it| **it == old).unwrap().machine = machine;
}

/// A node that has moved to this machine can still list the machine's former node.
fn remove_outdated_entry(cluster: &Cluster, machine: usize) {
    let address = format!("peer = \"10.0.0.{machine}:");
    let config = cluster.site.ok(machine, "cat node.toml");
    let kept: Vec<&str> = config.split("[[members]]").filter(|it| !it.contains(&address)).collect();
    cluster.site.save(machine, "node.toml", &kept.join("[[members]]"));
}

/// Expands the manual's loops over three machines for these members.
pub(super) fn for_members(members: &[Member], script: &str) -> String {
    let expand = |line: &str| {
        let Some(body) = line.strip_prefix("for i in 1 2 3; do ") else {
            return format!("{line}\n");
        };
        let example = body.replace("; done", "\n").replace("$i", "4");
        members.iter().map(|member| member.substitute(&example)).collect()
    };
    script.lines().map(expand).collect()
}

fn renew(cluster: &mut Cluster) {
    let manual = section("security.md", "Renewing a certificate");
    let old = cluster.key_on(APPLICATION, "app").unwrap();
    if cluster.has_tokens() {
        let sidecar = manual.block("--watch");
        cluster.site.ok(APPLICATION, sidecar.split_once(" --watch").unwrap().0);
    } else {
        cluster.admin(&for_members(&cluster.members_with_copies(), &manual.block("--all")));
        cluster.copy_to_application("certs/app.crt");
    }
    assert_ne!(cluster.key_on(APPLICATION, "app").unwrap().certificate, old.certificate);
    // A running node ignores unusable files, so only a restart shows that they work.
    let Member { machine, .. } = cluster.any_member();
    restart(cluster, machine);
}

pub(super) fn restart(cluster: &mut Cluster, machine: usize) {
    cluster.nodes.remove(&machine).unwrap().stop();
    cluster.start(machine, "quicraft node");
}

pub(super) fn rotate(cluster: &mut Cluster) {
    let manual = section("security.md", "Rotating the CA");
    cluster.members.clone().iter().for_each(|member| cluster.expect_retired(member));
    cluster.retired_clients.push(cluster.key_on(APPLICATION, "app").unwrap());
    cluster.admin(&manual.block("ca add"));
    if cluster.has_tokens() {
        cluster.site.ok(APPLICATION, "quicraft cert renew");
        cluster.admin(&manual.block("ca use"));
        cluster.site.ok(APPLICATION, "quicraft cert renew");
    } else {
        cluster.copy_to_application("certs/ca.crt");
        cluster.admin(&manual.block("ca use"));
        cluster.admin("quicraft cert renew app");
        cluster.copy_to_application("certs/app.crt");
    }
    cluster.admin(&manual.block("ca drop"));
    cluster.admin(&format!("mkdir -p ../safe; {}", keep_ca_files("../safe")));
    cluster.admin("quicraft token client guest");
}

/// Revokes the client whose key is on this machine.
fn revoke(cluster: &mut Cluster, machine: usize, name: &str) {
    cluster.retired_clients.push(cluster.key_on(machine, name).unwrap());
    cluster.backup.as_mut().unwrap().revoked_since.insert(name.to_owned());
    cluster.admin(&revoke_command(name));
}

fn revoke_command(name: &str) -> String {
    section("security.md", "Revoking a certificate").block("cert revoke").replace("app", name)
}

/// Stops all nodes. Their successor does not block any name, so it must refuse the removed keys.
fn stop_cluster(cluster: &mut Cluster) {
    take(&mut cluster.nodes).values_mut().for_each(|node| node.stop());
    cluster.retired_nodes.extend(take(&mut cluster.blocked).into_values());
}

fn restore(cluster: &mut Cluster) {
    // Every procedure is followed by writes.
    let is_current = cluster.backup.as_ref().unwrap().keys == cluster.keys;
    stop_cluster(cluster);
    if cluster.has_tokens() && cluster.rng.coin() {
        restore_all_machines(cluster);
    } else {
        restore_existing_nodes(cluster);
    }

    let backup = cluster.backup.as_ref().unwrap();
    cluster.keys.clone_from(&backup.keys);
    // The manual says to repeat the revocations that a backup file lacks.
    for name in &backup.revoked_since {
        cluster.admin(&revoke_command(name));
    }
    let mut must_rotate = false;
    for name in &backup.removed_since {
        if cluster.members.iter().all(|member| member.name != *name) {
            let printed = cluster.admin(&format!("quicraft cert revoke {name} --node 2>&1"));
            must_rotate |= printed.contains("may still have the intermediate CA's key");
        }
    }
    if backup.revoked_since.contains("app") {
        cluster.admit_application();
    }

    if must_rotate {
        // The backup does not show that a removed node has deleted the intermediate CA's key.
        rotate(cluster);
    } else if cluster.has_future_keys && !is_current {
        // Only the backup can show that a key from the future is older than the restore.
        cluster.until_healthy();
        rotate(cluster);
    }
}

fn restore_existing_nodes(cluster: &mut Cluster) {
    let manual = section("restore.md", "Restore the existing nodes");
    let voters = cluster.backup.as_ref().unwrap().members.clone();
    let members = std::mem::replace(&mut cluster.members, voters);
    let machines: Vec<usize> = cluster.members.iter().map(|it| it.machine).collect();
    cluster.admin(&for_members(&cluster.members, &manual.block("scp")));
    check_restore_with_local_lists(cluster);
    for &machine in &machines {
        cluster.site.ok(machine, &manual.block("snapshot restore"));
    }
    for &machine in &machines {
        cluster.start(machine, &manual.block("quicraft node"));
    }
    cluster.until_healthy();
    for &machine in &machines {
        cluster.site.ok(machine, &manual.block("rm "));
    }
    for member in &members {
        if !cluster.members.contains(member) {
            cluster.expect_retired(member);
        }
    }
    add_remaining(cluster, members);
}

/// A restore with an outdated `[[members]]` must print the backup's members, and must not advise a
/// command with which one node starts a cluster of its own.
fn check_restore_with_local_lists(cluster: &Cluster) {
    for Member { name, machine } in &cluster.members {
        let list = cluster.site.ok(*machine, "cat node.toml");
        let (_, output) =
            cluster.site.run(*machine, "quicraft snapshot restore cluster.snap --data trial");
        cluster.site.ok(*machine, "rm -rf trial");
        let has_all = |text: &str| cluster.members.iter().all(|it| text.contains(&it.endpoint()));
        assert!(has_all(&list) || has_all(&output), "{name} omits a member silently: {output}");
        assert!(!output.contains("--new"), "{name} advises a second cluster: {output}");
    }
}

fn restore_all_machines(cluster: &mut Cluster) {
    for member in cluster.members.clone() {
        cluster.expect_retired(&member);
        cluster.erase(member.machine);
    }
    let first = cluster.any_member();
    let line = section("restore.md", "Restore all machines")
        .block("--restore")
        .replace("10.0.0.1", &format!("10.0.0.{}", first.machine))
        .replace("s3://bucket/prod", &format!("../../{WORKSTATION}/cluster.snap"))
        .replace("/mnt/safe", "../../safe");
    continue_from(cluster, &first, &format!("{line} --name {}", first.name));
}

fn force(cluster: &mut Cluster) {
    stop_cluster(cluster);
    let survivor = cluster.any_member();
    for member in cluster.members.clone().iter().filter(|it| **it != survivor) {
        cluster.expect_retired(member);
        if cluster.rng.coin() {
            cluster.erase(member.machine);
        }
    }
    let line = section("recover.md", "Permanent loss of quorum").block("--force-new-cluster");
    continue_from(cluster, &survivor, &line);
    restart(cluster, survivor.machine);
}

/// Starts a new cluster on one member, and then replaces the other members.
fn continue_from(cluster: &mut Cluster, first: &Member, line: &str) {
    let members = std::mem::replace(&mut cluster.members, vec![first.clone()]);
    cluster.start(first.machine, line);
    cluster.until_healthy();
    add_remaining(cluster, members);
}

fn add_remaining(cluster: &mut Cluster, mut former: Vec<Member>) {
    former.retain(|member| !cluster.members.contains(member));
    for member in former {
        join_with_new_key(cluster, &member, "Replace a node");
        cluster.members.push(member);
        cluster.until_healthy();
    }
}
