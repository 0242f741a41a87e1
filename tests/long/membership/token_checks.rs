//! A node verifies the cluster, its name and the network before it uses up a join token.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs;
use std::path::Path;

use harness::documents::{run, run_until};
use harness::machines::{Machines, voters};
use harness::values::incompressible;

use super::addresses::three_nodes;

const NEW: &str = "quicraft node --new --name db1";

/// Runs a command that must fail for this reason, and returns its output.
#[track_caller]
fn refused(dir: &Path, line: &str, reason: &str) -> String {
    // The timeout stops a node that was admitted by mistake.
    let (ok, output) = run(dir, &format!("timeout 120 {line}"));
    assert!(!ok && output.contains(reason), "{line}: {output}");
    output
}

/// Runs a `quicraft token` command, and returns the command that it prints.
fn printed_by(admin: &Path, line: &str) -> String {
    run_until(admin, &format!("{line} 2>/dev/null"), |_| true).trim().to_owned()
}

/// The last command that a message quotes.
fn quoted(message: &str) -> &str {
    message.rsplit('`').nth(1).unwrap()
}

#[test]
fn a_token_is_rejected_in_a_directory_of_another_cluster() {
    let machines = Machines::on_loopback();
    let old_first = machines.start(1, NEW);
    let old_second = machines.start(2, &format!("{} --name db2", old_first.next));
    let dir = old_second.dir.clone();
    drop((old_first, old_second));
    let mut new = machines.start(3, NEW);
    let line = format!("{} --name db2 --host {}.2", new.next, machines.net);
    refused(&dir, &line, "certs belongs to another cluster");
    refused(&dir, &format!("{line} --rejoin"), "certs belongs to another cluster");
    // Only the data is left of the old node.
    let data_only = machines.machine(4);
    fs::rename(dir.join("data"), data_only.join("data")).unwrap();
    refused(&data_only, &line, "data/db2 belongs to another cluster");
    // The token is still unused.
    let _joined = machines.start(5, &new.next);
    new.stop();
    refused(&dir, &line, "certs belongs to another cluster");
}

#[test]
fn a_restart_with_the_join_command_needs_no_new_key_and_no_running_peer() {
    let machines = Machines::on_loopback();
    let mut first = machines.start(1, NEW);
    let mut second = machines.start(2, &first.next);
    second.stop();
    first.stop();
    // No key file can be created or read at this path.
    fs::create_dir(second.dir.join("certs/new.ca.key")).unwrap();
    second.clear_log();
    second.restart(&format!("exec {}", first.next));
    run_until(&second.dir, "cat log", |log| log.contains("ready: "));
}

#[test]
fn a_wrong_name_or_address_does_not_use_up_the_token() {
    let machines = Machines::on_loopback();
    let net = &machines.net;
    let first = machines.start(1, NEW);
    let dir = machines.machine(2);
    for (flags, reason) in [
        (format!("--host {net}.2 --name db1"), "db1 is taken"),
        (format!("--host {net}.2 --name client"), "is reserved"),
        (format!("--host {net}.2 --http-listen {net}.1:7201"), "cannot open http_listen"),
        (
            format!("--host {net}.1 --peer-listen {net}.2:7101 --client-listen {net}.2:7001"),
            "by db1",
        ),
        (format!("--host {net}.9 --peer-listen {net}.2:7101"), "cannot reach this node"),
    ] {
        refused(&dir, &format!("{} {flags}", first.next), reason);
        assert!(!dir.join("node.toml").exists() && !dir.join("certs/ca.crt").exists(), "{flags}");
    }
    let replacement = printed_by(&first.dir, "quicraft token node db1");
    refused(&dir, &format!("{replacement} --host {net}.2"), "db1 is running");
    refused(&dir, &format!("quicraft node --new --name client --host {net}.2"), "is reserved");
    // A machine with another key can still redeem the token.
    let _third = machines.start(3, &first.next);
    run_until(&first.dir, "quicraft member list", |list| voters(list) == 2);
}

#[test]
fn a_node_that_cannot_reach_a_member_is_not_admitted() {
    let machines = Machines::on_loopback();
    let net = &machines.net;
    // The member can dial the joining node, but advertises an address where nothing listens.
    let listen = format!("--peer-listen {net}.9:7101");
    let first = machines.start(1, &format!("{NEW} {listen}"));
    let dir = machines.machine(2);
    let line = format!("{} --host {net}.2", first.next);
    refused(&dir, &line, "this node cannot reach the peer port of db1");
    // The same check applies to a node with its own certificate.
    run_until(&first.dir, "quicraft cert node db2", |_| true);
    let own = format!("--peer-listen {net}.2:7101 --client-listen {net}.2:7001");
    let files = format!("--name db2 --certs {}/certs", first.dir.display());
    let line = format!("quicraft node --join {net}.1:7001 {own} {files}");
    refused(&dir, &line, "this node cannot reach the peer port of db1");
    let list = run_until(&first.dir, "quicraft member list", |_| true);
    assert_eq!(list.lines().count(), 2, "{list}");
}

#[test]
fn the_printed_command_replaces_a_lost_node_and_readmits_a_removed_one() {
    let machines = Machines::on_loopback();
    let [first, _second, third] = three_nodes(&machines, "");
    let admin = &first.dir;
    let has_voter_at = |number: usize| {
        let address = format!("{}.{number}:7101", machines.net);
        run_until(admin, "quicraft member list", |list| {
            voters(list) == 3 && list.lines().count() == 4 && list.contains(&address)
        });
    };
    drop(third);
    let mut replacement = machines.start(4, &printed_by(admin, "quicraft token node db3"));
    has_voter_at(4);

    // The removed node returns in its old directory, by following the messages.
    run_until(admin, "quicraft member remove db3", |_| true);
    replacement.process.wait();
    let unnamed = printed_by(admin, "quicraft token node");
    let message = refused(&replacement.dir, &unnamed, "was removed");
    let mut returned = machines.start(4, &printed_by(admin, quoted(&message)));
    has_voter_at(4);

    // It also returns on a new machine. Scripts for earlier versions add `--rejoin` themselves.
    run_until(admin, "quicraft member remove db3", |_| true);
    returned.process.wait();
    let line = printed_by(admin, "quicraft token node db3");
    let _moved = machines.start(5, &format!("{line} --rejoin"));
    has_voter_at(5);
}

#[test]
fn a_replacement_that_catches_up_slowly_is_not_told_to_use_the_lost_address() {
    let machines = Machines::on_loopback();
    let flags = "--snapshot-after 1MiB --transfer-rate 2MiB --compression off";
    let [first, _second, third] = three_nodes(&machines, flags);
    let admin = &first.dir;
    // The replacement needs a snapshot, which takes seconds and has the former membership.
    fs::write(admin.join("value"), incompressible(500_000)).unwrap();
    for _ in 0..30 {
        run_until(admin, "quicraft put key @value", |_| true);
    }
    drop(third);
    let replacement = machines.start(4, &printed_by(admin, "quicraft token node db3"));
    run_until(admin, "quicraft status --check", |_| true);
    let log = replacement.process.log();
    assert!(!log.contains("disagrees"), "{log}");
}
