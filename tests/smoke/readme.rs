//! Runs the transcripts of the README and of the manual's quick start.

use std::fs;

use harness::documents::{START, blocks, run_transcript, run_until, shell, without_numbers};
use harness::ports::base_port;
use harness::supervisor::Supervisor;
use harness::{Process, WAIT_TIMEOUT, free_ports, open_log};
use rustix::process::Signal;

const README: &str = include_str!("../../README.md");
const QUICK_START: &str = include_str!("../../docs/start.md");

#[track_caller]
fn assert_warns_once_if_unoptimized(output: &str) {
    let warnings = output.matches("this build is unoptimized").count();
    let is_unoptimized = cfg!(debug_assertions) && std::env::var_os("TEST_BINARY").is_none();
    assert_eq!(warnings, usize::from(is_unoptimized), "{output}");
}

#[tokio::test]
async fn an_unoptimized_node_and_benchmark_warn_once() {
    let cluster = harness::Cluster::start(1).await;
    // The warning comes first, so it does not matter whether any operation completes.
    let bench = "bench put --clients 1 --conns 1 --keys 10 --warmup 10ms --duration 100ms";
    let output = cluster.cli(&bench.split(' ').collect::<Vec<_>>());
    assert_warns_once_if_unoptimized(&String::from_utf8_lossy(&output.stderr));
    run_until(&cluster.path(""), "cat n1.log", |log| log.contains("ready"));
    assert_warns_once_if_unoptimized(&cluster.log(0));
}

#[test]
fn the_readme_works_from_top_to_bottom() {
    let commands = blocks(README, "sh");
    let commands = commands[0].iter().map(|line| line.split('#').next().unwrap().trim());
    assert!(commands.eq([START, "cargo test"]));
    let [transcript] = &blocks(README, "console")[..] else { panic!("expected one transcript") };

    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let _supervisor = Supervisor::start(dir);
    run_until(dir, "cat cluster.out", |output| output.contains(" ready"));
    let status = shell(dir, "quicraft status").output().unwrap();
    assert!(!String::from_utf8_lossy(&status.stdout).contains("no leader"), "{status:?}");
    run_transcript(dir, transcript);
    assert_eq!(run_until(dir, "quicraft get config/db", |_| true), "primary");
}

#[test]
fn a_local_cluster_is_restored_next_to_the_original() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let _supervisor = Supervisor::start(dir);
    run_until(dir, "quicraft status --check", |_| true);
    run_transcript(
        dir,
        &["$ mkdir backups && quicraft backup enable backups", "$ quicraft backup now"],
    );
    let revision = run_until(dir, "quicraft put config/db primary", |_| true);
    run_until(dir, "quicraft put config/db later", |_| true);
    // This returns once all writes are archived.
    run_until(dir, "quicraft backup disable", |_| true);

    let log = dir.join("old.log");
    let flags = format!("--revision {} --data old --certs old/certs", revision.trim());
    let mut command = shell(dir, &format!("exec quicraft cluster --restore backups {flags}"));
    command.env("QUICRAFT_BASE_PORT", base_port().to_string()).stdout(open_log(&log));
    let mut restored = Process::spawn(&mut command, &log);
    run_until(dir, "cat old.log", |output| output.contains(" ready"));
    assert!(!restored.log().contains("cannot check"), "{}", restored.log());
    assert_eq!(run_until(dir, "quicraft get config/db --certs old/certs", |_| true), "primary");
    restored.signal(Signal::INT);
    assert_eq!(restored.wait().code(), Some(0));
}

#[test]
fn the_transcripts_of_the_quick_start_are_accurate() {
    let dir = tempfile::tempdir().unwrap();
    let mut supervisor = Supervisor::start(dir.path());
    supervisor.wait_until_complete();
    for transcript in blocks(QUICK_START, "console") {
        run_transcript(dir.path(), &transcript);
    }
    run_until(dir.path(), "quicraft put note text", |_| true);
    let events = run_until(dir.path(), "cat cluster.out", |output| output.contains("n1 ready"));
    for event in ["n1 ready", "n1 down (killed by signal 9)", "n1 restarted"] {
        assert!(events.contains(event), "{event} is not in {events}");
    }
    assert_warns_once_if_unoptimized(&events);
    assert_eq!(supervisor.stop(Signal::INT), Some(0));

    let (_, section) = QUICK_START.split_once("## One durable node").unwrap();
    run_durable_node(&blocks(section, "sh")[0], &blocks(section, "console session")[0]);

    // The checkout's `node.toml` refers to the data directory of the local cluster's first node.
    fs::write(dir.path().join("node.toml"), include_str!("../../node.toml")).unwrap();
    let misplaced = shell(dir.path(), "quicraft node --init").output().unwrap();
    let error = String::from_utf8_lossy(&misplaced.stderr);
    assert!(error.contains("data/n1 belongs to the local cluster"), "{error}");
    assert_eq!(misplaced.status.code(), Some(4));

    // A restart resumes the same cluster with the same data.
    let mut supervisor = Supervisor::restart(dir.path());
    assert_eq!(run_until(dir.path(), "quicraft get note", |_| true), "text");
    assert_eq!(supervisor.stop(Signal::INT), Some(0));
}

/// Runs both blocks of "One durable node", with free ports and a longer timeout.
fn run_durable_node(setup: &[&str], transcript: &[&str]) {
    let [bootstrap] = setup else { panic!("one command must suffice: {setup:?}") };
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let (client, peer) = free_ports(1)[0];
    let ports = format!("--client-listen 127.0.0.1:{client} --peer-listen 127.0.0.1:{peer}");
    let log = dir.join("node.log");
    let mut command = shell(dir, &format!("exec {bootstrap} {ports} --http-listen off"));
    let mut node = Process::spawn(command.stdout(open_log(&log)), &log);
    run_until(dir, "cat node.log", |log| log.contains("`quicraft token node`"));
    node.signal(Signal::INT);
    assert_eq!(node.wait().code(), Some(0));

    let seconds = WAIT_TIMEOUT.as_secs();
    // A failed command must not leave the node running.
    let mut script = "set -e\ntrap '[ $? = 0 ] || kill -9 $!' EXIT\n".to_owned();
    // The loops that wait for the node must end if it does not start.
    script += &format!("n=0; sleep() {{ [ $((n += 1)) -le {seconds} ]; command sleep $1; }}\n");
    let mut expected = String::new();
    for line in transcript {
        let is_request = matches!(line.split(' ').nth(2), Some("put" | "get" | "scan"));
        match line.strip_prefix("$ ") {
            // `get` ends its output with a newline only on a terminal.
            Some(command) if is_request => {
                script += &format!("out=$({command} --timeout {seconds}s); echo \"$out\"\n");
            }
            Some(command) => script += &format!("{command}\n"),
            None => expected += &format!("{line}\n"),
        }
    }
    let output = shell(dir, &script).output().unwrap();
    let log = node.log();
    assert!(output.status.success(), "{output:?}\n{log}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{log}");
}

#[test]
fn numbers_are_compared_loosely_and_names_are_not() {
    for (line, same) in [
        ("a\t1 is 23", "a\t# is #"),
        ("n1 killed", "n1 killed"),
        ("x12-7", "x12-#"),
        ("2026-01-31T12:00:09Z", "#-#-#T#:#:#Z"),
    ] {
        assert_eq!(without_numbers(line), same);
    }
}
