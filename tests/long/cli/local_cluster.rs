//! `quicraft cluster` as a user runs it: a supervised local cluster that is killed and restarted.
//!
//! Modes: native only, because `quicraft cluster` starts native nodes.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use harness::documents::{self, shell};
use harness::joiner::run_until_exit;
use harness::ports::base_port;
use harness::preload::Clock;
use harness::supervisor::Supervisor;
use harness::{binary, clear_env};
use rustix::process::Signal;
use tempfile::TempDir;

fn start(dir: &TempDir, args: &[&str]) -> Supervisor {
    Supervisor::start_with(dir.path(), binary(), |command| command.args(args))
}

/// Retries a command until it succeeds, and returns its standard output.
fn until_succeeds(cluster: &Supervisor, args: &[&str]) -> String {
    // The timeout is generous because several clusters run concurrently.
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let output = run(cluster, args);
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(Instant::now() < deadline, "{args:?}: {:?} {message}", output.status.code());
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn run(cluster: &Supervisor, args: &[&str]) -> Output {
    let mut command = Command::new(binary());
    clear_env(&mut command);
    command.args(args).current_dir(&cluster.dir).output().unwrap()
}

fn statuses(cluster: &Supervisor) -> Vec<serde_json::Value> {
    let text = until_succeeds(cluster, &["status", "-o", "json"]);
    let status: serde_json::Value = serde_json::from_str(&text).unwrap();
    status["nodes"].as_array().unwrap().clone()
}

fn leader_name(cluster: &Supervisor) -> String {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let nodes = statuses(cluster);
        if let Some(leader) = nodes.iter().find(|node| node["role"] == "leader") {
            return leader["name"].as_str().unwrap().to_owned();
        }
        assert!(Instant::now() < deadline, "no leader was elected");
    }
}

fn terminate(cluster: &mut Supervisor) {
    assert_eq!(cluster.stop(Signal::TERM), Some(0));
}

#[test]
fn acknowledged_writes_survive_killed_nodes_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start(&dir, &["--base-port", &base_port().to_string()]);
    until_succeeds(&cluster, &["put", "greeting", "hello"]);
    until_succeeds(&cluster, &["append", "greeting", ", world"]);
    assert_eq!(until_succeeds(&cluster, &["get", "greeting"]), "hello, world");

    let leader = leader_name(&cluster);
    until_succeeds(&cluster, &["cluster", "kill", &leader]);
    until_succeeds(&cluster, &["put", "after", "the leader"]);
    assert_ne!(leader_name(&cluster), leader);
    until_succeeds(&cluster, &["cluster", "start", &leader]);

    for node in ["n1", "n2", "n3"] {
        until_succeeds(&cluster, &["cluster", "kill", node]);
    }
    for node in ["n1", "n2", "n3"] {
        until_succeeds(&cluster, &["cluster", "start", node]);
    }
    assert_eq!(until_succeeds(&cluster, &["get", "after"]), "the leader");

    until_succeeds(&cluster, &["cluster", "kill", "n3"]);
    let config = dir.path().join("data/n3.toml");
    let valid = std::fs::read(&config).unwrap();
    std::fs::write(&config, "nonsense").unwrap();
    assert!(!run(&cluster, &["cluster", "start", "n3"]).status.success());
    std::fs::write(&config, valid).unwrap();
    until_succeeds(&cluster, &["cluster", "start", "n3"]);

    terminate(&mut cluster);
    cluster = Supervisor::restart(dir.path());
    assert_eq!(until_succeeds(&cluster, &["scan"]), "after\tthe leader\ngreeting\thello, world\n");
    assert_eq!(until_succeeds(&cluster, &["scan", "--count", "--prefix", "g"]), "1\n");
    until_succeeds(&cluster, &["del", "after"]);
    assert_eq!(run(&cluster, &["get", "after"]).status.code(), Some(1));
    assert_eq!(run(&cluster, &["put", "", "x"]).status.code(), Some(2));
    terminate(&mut cluster);
    let unreachable = run(&cluster, &["get", "greeting"]);
    assert_eq!(unreachable.status.code(), Some(3));
    let message = String::from_utf8(unreachable.stderr).unwrap();
    assert!(message.contains("is the cluster running?"), "{message}");
}

#[test]
fn nodes_start_from_the_running_binary_even_if_its_file_was_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("quicraft");
    // Copy in a subprocess: a file that this process holds open for writing cannot be executed.
    assert!(Command::new("cp").arg(binary()).arg(&program).status().unwrap().success());
    let port = base_port().to_string();
    let cluster =
        Supervisor::start_with(dir.path(), &program, |it| it.args(["--base-port", &port]));
    until_succeeds(&cluster, &["put", "before", "the build"]);
    std::fs::remove_file(&program).unwrap();
    std::fs::write(&program, "half a build").unwrap();
    for node in ["n1", "n2", "n3"] {
        until_succeeds(&cluster, &["cluster", "kill", node]);
        until_succeeds(&cluster, &["cluster", "start", node]);
    }
    assert_eq!(until_succeeds(&cluster, &["get", "before"]), "the build");
    until_succeeds(&cluster, &["status", "--check"]);
    let children = format!("/proc/{0}/task/{0}/children", cluster.pid());
    let children = std::fs::read_to_string(children).unwrap();
    assert_eq!(children.split_whitespace().count(), 3);
    for child in children.split_whitespace() {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{child}/{file}")).unwrap();
        assert_eq!(read("comm"), "quicraft\n");
        assert!(read("cmdline").starts_with(program.to_str().unwrap()));
    }
}

#[test]
fn members_from_starts_the_nodes_listed_in_a_file() {
    for n in [3, 5] {
        let dir = tempfile::tempdir().unwrap();
        let base = base_port();
        let lines = (0..n).map(|i| format!("node{i}ip=127.0.0.1\nnode{i}port={}\n", base + i));
        std::fs::write(dir.path().join("test.conf"), lines.collect::<String>()).unwrap();
        let args = ["--members-from", "test.conf"];
        let mut cluster = start(&dir, &args);
        until_succeeds(&cluster, &["put", "greeting", "hello"]);
        let text = until_succeeds(&cluster, &["member", "list", "-o", "json"]);
        let list: serde_json::Value = serde_json::from_str(&text).unwrap();
        let members = list["members"].as_array().unwrap();
        let addresses: Vec<_> =
            members.iter().map(|member| member["client_address"].clone()).collect();
        let expected: Vec<_> = (0..n).map(|i| format!("127.0.0.1:{}", base + i)).collect();
        assert_eq!(addresses, expected);
        terminate(&mut cluster);
        cluster = start(&dir, &args);
        assert_eq!(until_succeeds(&cluster, &["get", "greeting"]), "hello");
    }
}

#[test]
fn a_cluster_keeps_its_data_when_its_base_port_changes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start(&dir, &["--base-port", &base_port().to_string()]);
    until_succeeds(&cluster, &["put", "greeting", "hello"]);
    terminate(&mut cluster);
    let port = base_port();
    let args = ["--base-port", &port.to_string()];
    cluster = start(&dir, &args);
    until_succeeds(&cluster, &["status", "--check"]);
    assert_eq!(until_succeeds(&cluster, &["get", "greeting"]), "hello");
    let first = statuses(&cluster)[0]["client_address"].clone();
    assert_eq!(first, format!("127.0.0.1:{port}"));
}

#[test]
fn restore_bootstraps_a_new_cluster_from_a_backup() {
    let first_dir = tempfile::tempdir().unwrap();
    let first = start(&first_dir, &["--base-port", &base_port().to_string(), "-n", "1"]);
    until_succeeds(&first, &["put", "greeting", "hello"]);
    until_succeeds(&first, &["snapshot", "save", "cluster.snap"]);
    let snapshot = first.dir.join("cluster.snap");
    let restore = ["--restore", snapshot.to_str().unwrap()];

    // These are the files of a restore that was killed early. Only its completion is accepted.
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("data/n1/snapshots")).unwrap();
    std::fs::write(dir.path().join("data/restoring"), restore.join(" ") + "\n").unwrap();
    let plain = format!("exec quicraft cluster -n 2 --base-port {}", base_port());
    let output = run_until_exit(&mut shell(dir.path(), &plain));
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(4) && message.contains("interrupted"), "{message}");
    let advice: Vec<_> = message.split('`').nth(1).unwrap().split(' ').collect();
    assert_eq!(advice[..2], ["quicraft", "cluster"]);

    let mut second = start(&dir, &advice[2..]);
    assert_eq!(until_succeeds(&second, &["get", "greeting"]), "hello");
    until_succeeds(&second, &["put", "greeting", "hello again"]);
    assert_eq!(statuses(&second).len(), 2);
    terminate(&mut second);
    second = Supervisor::restart(dir.path());
    assert_eq!(until_succeeds(&second, &["get", "greeting"]), "hello again");
    terminate(&mut second);

    let port = base_port().to_string();
    let refused = |cluster: &Supervisor, more: &[&str], needle: &str| {
        let output = run(cluster, &[&["cluster"], &restore[..], more].concat());
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(text.contains(needle), "{text}");
        output.status.code().unwrap()
    };
    assert_eq!(refused(&second, &["--revision", "2"], "omit --restore"), 2);
    // The same command restarts the cluster, and does not restore it again.
    second = start(&dir, &restore);
    assert_eq!(until_succeeds(&second, &["get", "greeting"]), "hello again");
    // With the old cluster's certificate directory, its clients can use the restored cluster.
    let certs = first.dir.join("certs");
    let flags = ["-n", "1", "--base-port", &port, "--certs", certs.to_str().unwrap()];
    let dir = tempfile::tempdir().unwrap();
    let _third = start(&dir, &[&flags[..], &restore[..]].concat());
    let get = ["get", "greeting", "--endpoints", &format!("127.0.0.1:{port}")];
    assert_eq!(until_succeeds(&first, &get), "hello");
    std::fs::write(&snapshot, "no snapshot").unwrap();
    let port = base_port().to_string();
    let newer = ["--base-port", &port, "--data", "newer", "--certs", "newer"];
    assert_eq!(refused(&first, &newer, "corrupt"), 4);
    let left = std::fs::read_dir(first.dir.join("newer")).unwrap();
    assert_eq!(left.map(|it| it.unwrap().file_name()).collect::<Vec<_>>(), ["restoring"]);
}

#[test]
fn a_restore_revokes_an_old_node_key_that_is_dated_in_the_future() {
    let old_dir = tempfile::tempdir().unwrap();
    let clock = Clock::create(old_dir.path(), "ahead");
    clock.set(1800);
    let issue = format!("env {} quicraft cert node n1 --host 127.0.0.1", clock.variables());
    let (is_issued, output) =
        documents::run(old_dir.path(), &format!("quicraft cert init && {issue}"));
    assert!(is_issued, "{output}");

    let mut old = start(&old_dir, &["-n", "1", "--base-port", &base_port().to_string()]);
    until_succeeds(&old, &["put", "greeting", "hello"]);
    // The node records the date of its key in the background.
    documents::run_until(&old.dir, "quicraft ca status", |it| it.contains("revoked: node n1"));
    until_succeeds(&old, &["snapshot", "save", "cluster.snap"]);
    terminate(&mut old);

    let new_dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(new_dir.path().join("certs")).unwrap();
    for file in ["certs/ca.crt", "certs/ca.key", "cluster.snap"] {
        std::fs::copy(old.dir.join(file), new_dir.path().join(file)).unwrap();
    }
    let port = base_port().to_string();
    let new = start(&new_dir, &["--base-port", &port, "--restore", "cluster.snap"]);
    assert_eq!(until_succeeds(&new, &["get", "greeting"]), "hello");

    std::fs::remove_dir_all(old.dir.join("data/n1")).unwrap();
    let join = format!("exec quicraft node --config data/n1.toml --join 127.0.0.1:{port} --rejoin");
    let output = run_until_exit(&mut shell(&old.dir, &join));
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(76) && message.contains("revoked"), "{message}");
}
