//! Setting up a cluster with join tokens, as described in `docs/machines.md`. Each simulated
//! machine has its own directory and loopback address.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use harness::documents::{blocks, run, run_until, until_durable};
use harness::machines::{Machines, Node, voters};

const PAGE: &str = include_str!("../../../docs/machines.md");

/// Returns the join token in a command line, which is its last word.
fn token(line: &str) -> &str {
    line.split(' ').next_back().unwrap()
}

#[test]
fn three_commands_create_a_cluster_and_a_fourth_enrolls_a_client() {
    let machines = Machines::on_loopback();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let documented = blocks(PAGE, "text")[0][0].replace("10.0.0", &machines.net);
    assert!(
        first.next.starts_with(documented.trim_end_matches('…')),
        "{} is not {documented}",
        first.next
    );
    let second = machines.start(2, &first.next);
    let mut third = machines.start(3, &second.next);
    let admin = machines.machine(1);
    run_until(&admin, "quicraft member list", |list| voters(list) == 3);
    run_until(&admin, "quicraft put greeting hello", |_| true);

    // A join token is single-use.
    let (joined, output) =
        run(&machines.machine(4), &format!("{} --host {}.4", first.next, machines.net));
    assert!(!joined && output.contains("already used by another machine"), "{output}");

    // Running the original join command again restarts the node, even after a crash.
    third.process.kill9();
    let line = format!("exec {} --host {}.3", second.next, machines.net);
    third.clear_log();
    third.restart(&line);
    run_until(&admin, "quicraft status --check", |_| true);

    let (ok, line) = run(&admin, "quicraft token client app --role readonly 2>/dev/null");
    assert!(ok && line.starts_with("quicraft login "), "{line}");
    let laptop = machines.machine(9);
    // Any node accepts the token.
    let (ok, output) = run(&laptop, &line.replace(".1:7001", ".2:7001"));
    assert!(ok && output.starts_with("certs/app.crt\n"), "{output}");
    assert_eq!(run_until(&laptop, "quicraft get greeting --name app", |_| true), "hello");
    let (written, output) = run(&laptop, "quicraft put greeting bye --name app");
    assert!(!written && output.contains("readonly"), "{output}");
    let endpoints = fs::read_to_string(laptop.join("certs/client.toml")).unwrap();
    assert_eq!(endpoints.matches(&machines.net).count(), 3, "{endpoints}");
}

#[test]
fn tokens_from_files_reach_neither_a_log_nor_a_command_line() {
    let machines = Machines::on_loopback();
    let _first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let [admin, second, laptop] = [1, 2, 9].map(|number| machines.machine(number));
    let via = format!("{}.1:7001", machines.net);
    let join = format!(
        "exec quicraft node --join {via} --token-file token --host {}.2 --segment 4MiB >>log",
        machines.net
    );
    let (ok, output) = run(&second, &join);
    assert!(!ok && output.contains("--token-file token: No such file"), "{output}");

    run_until(&admin, "quicraft token node > ../2/token", |_| true);
    let mut node = Node::spawn(&second, &join);
    let log = run_until(&second, "cat log", |log| log.contains("`quicraft token node`"));
    assert!(!log.contains("qcj_"), "{log}");

    // The same command restarts the node after the file was deleted.
    node.stop();
    fs::remove_file(second.join("token")).unwrap();
    node.restart(&join);
    run_until(&admin, &format!("quicraft health --endpoints {}.2:7001", machines.net), |_| true);

    let line = run_until(&admin, "quicraft token client app 2>/dev/null", |_| true);
    fs::write(laptop.join("token"), format!("\u{feff}{}\r\n", token(line.trim()))).unwrap();
    let (ok, output) = run(&laptop, &format!("quicraft login {via} --token-file token"));
    assert!(ok, "{output}");
    run_until(&laptop, "quicraft put greeting hello --name app", |_| true);
}

#[test]
fn an_invalid_token_is_rejected_with_a_reason_and_changes_nothing() {
    let machines = Machines::on_loopback();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let admin = machines.machine(1);
    let other = machines.machine(2);
    let refused = |dir: &Path, line: &str, reason: &str| {
        let (ok, output) = run(dir, line);
        assert!(!ok && output.contains(reason), "{line}: {output}");
        assert!(!dir.join("node.toml").exists() && !dir.join("certs/ca.crt").exists(), "{line}");
    };
    let good = token(&first.next);
    let join =
        |token: &str| format!("{} --host {}.2", first.next.replace(good, token), machines.net);
    refused(&other, &join(&good[..20]), "invalid join token");
    // Try a token with a wrong secret, then a token from another cluster.
    let secret = format!("qcj_{}{}", "0".repeat(32), &good[36..]);
    refused(&other, &join(&secret), "unknown token");
    let pin = format!("{}{}", &good[..36], "0".repeat(32));
    refused(&other, &join(&pin), "or is for another cluster");
    refused(
        &other,
        &format!("quicraft login {}.1:7001 --token {good}", machines.net),
        "this is a node token",
    );
    let (_, line) = run(&admin, "quicraft token client 2>/dev/null");
    refused(&other, &join(token(line.trim())), "this is a client token");
    refused(&other, "quicraft node --new", "--host");
    // The failed attempts have not consumed the token.
    machines.start(2, &first.next);
}

/// The first machine's configuration lists no peers, so it must find them in its own data.
#[test]
fn the_first_node_repairs_its_wal_from_nodes_that_joined_later() {
    let machines = Machines::on_loopback();
    let line = format!("{} --name n1 --snapshot-after 64KiB", blocks(PAGE, "sh")[0][0]);
    let mut first = machines.start(1, &line);
    let second = machines.start(2, &first.next);
    let _third = machines.start(3, &second.next);
    let admin = machines.machine(1);
    run_until(&admin, "quicraft member list", |list| voters(list) == 3);
    run_until(&admin, "head -c 200000 /dev/urandom | quicraft put long -", |_| true);
    run_until(&admin, "ls data/n1/snapshots/*.snap", |_| true);
    for key in ["a", "corrupt", "b", "c"] {
        run_until(&admin, &format!("quicraft put {key} value"), |_| true);
        // Use one fsync per entry, because corruption in the last write can pass for a torn tail.
        until_durable(&admin, "n1");
    }
    first.process.kill9();
    let (_, dump) = run(&admin, "quicraft log dump data/n1 -o json");
    let mut segment = PathBuf::new();
    for line in dump.lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(path) = line["segment"].as_str() {
            segment = admin.join(path);
        }
        if line["entry"]["key"] == "corrupt" {
            let file = fs::File::options().write(true).open(&segment).unwrap();
            file.write_all_at(&[0xA5; 20], line["offset"].as_u64().unwrap()).unwrap();
        }
    }
    first.clear_log();
    first.restart("exec quicraft node");
    run_until(&admin, "cat log", |log| log.contains("the WAL was repaired; restarting"));
    run_until(&admin, "quicraft status --check", |_| true);
    assert_eq!(run_until(&admin, "quicraft get corrupt", |_| true), "value");
}

#[test]
fn an_interrupted_first_start_can_be_retried() {
    let machines = Machines::on_loopback();
    let certs = machines.machine(1).join("certs");
    fs::create_dir(&certs).unwrap();
    fs::write(certs.join("ca.key"), "half").unwrap();
    machines.start(1, blocks(PAGE, "sh")[0][0]);
    assert_eq!(fs::read_to_string(certs.join("ca.key.old")).unwrap(), "half");
}

#[test]
fn existing_data_is_not_reused_for_a_new_cluster() {
    let machines = Machines::on_loopback();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    drop(first);
    let dir = machines.machine(1);
    fs::remove_file(dir.join("node.toml")).unwrap();
    fs::rename(dir.join("certs"), dir.join("old")).unwrap();
    let (ok, output) = run(&dir, "quicraft node --new --host 127.0.0.1");
    assert!(!ok && output.contains("already contains a node"), "{output}");
}
