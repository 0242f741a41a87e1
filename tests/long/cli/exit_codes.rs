//! Exit codes: every command follows the table in `docs/exit-codes.md`.

use std::io::{BufRead, BufReader, Write};
use std::net::UdpSocket;
use std::process::Stdio;

use harness::{Bootstrap, Cluster, free_ports, test_each_mode, test_native_and_etcd, until};
use serde_json::Value;

test_native_and_etcd! {
    errors_without_quorum_list_the_voters_that_are_down,
    status_check_waits_for_an_election,
}

test_each_mode! {
    a_script_stops_when_the_cluster_is_unreachable,
}

/// Runs a command line and returns its exit code and standard error.
fn run(cluster: &Cluster, line: &str) -> (i32, String) {
    let output = cluster.cli(&line.split(' ').collect::<Vec<_>>());
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

// Modes: native only, because `quicraft etcd` has etcd's exit codes, which `launchers` covers.
#[test]
fn invalid_input_gives_the_same_exit_code_in_every_command() {
    let cluster = Cluster::builder().prepare();
    let (free, _) = free_ports(1)[0];
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().port();
    for line in [
        "cluster --members-from nowhere",
        "cluster --restore nowhere",
        "cluster --data n1.toml",
        "cluster -n 99",
        "node --config nowhere",
        "node --config n1.toml --certs nowhere --check",
        "import nowhere",
        "snapshot inspect nowhere",
        "snapshot restore nowhere --config n1.toml",
        "cert show nowhere",
        "log verify nowhere",
        "get key --certs nowhere",
    ] {
        let (code, error) = run(&cluster, line);
        assert_eq!(code, 2, "{line}: {error}");
        let has_cause = ["nowhere", "n1.toml", "99"].iter().any(|part| error.contains(part));
        let has_error = error.lines().any(|line| line.starts_with("error: "));
        assert!(has_cause && has_error, "{line}: {error}");
    }
    // The certificate volume may be mounted late, so exit with 1: systemd does not restart after 2.
    for line in [
        "node --config n1.toml --certs nowhere",
        "node --config n1.toml --certs nowhere --init --data data/new",
    ] {
        let (code, error) = run(&cluster, line);
        assert!(code == 1 && error.contains("nowhere/"), "{line}: {error}");
    }
    for command in ["cluster", "node", "cert show", "get key", "bench", "shell", "log dump ."] {
        assert_eq!(run(&cluster, &format!("{command} --no-such-flag")).0, 2, "{command}");
    }
    let (code, error) = run(&cluster, &format!("cluster --data new -n 1 --base-port {taken}"));
    assert_eq!(code, 2, "{error}");
    assert!(error.contains(&format!("port {taken} is in use")), "{error}");
    assert!(!cluster.path("new").exists());
    let (code, error) = run(&cluster, "cluster kill n1");
    assert!(code == 3 && error.contains("no cluster is running in data"), "{error}");
    let list = format!("node0ip=127.0.0.1\nnode0port={free}\nnode2ip=127.0.0.1\nnode2port=1\n");
    std::fs::write(cluster.path("test.conf"), list).unwrap();
    let (code, error) = run(&cluster, "cluster --data new --members-from test.conf");
    assert!(code == 2 && error.contains("test.conf:4: node1 is missing"), "{error}");
}

// Modes: native only, because `quicraft etcd` has etcd's exit codes, which `launchers` covers.
#[test]
fn an_unavailable_listen_address_is_retryable_and_reported_in_the_log_format() {
    let cluster = Cluster::builder().prepare();
    // This address is reserved for documentation (RFC 5737), so no machine has it.
    let line = "node --config n1.toml --http-listen 192.0.2.1:7201";
    let reason = "cannot listen for HTTP on 192.0.2.1:7201";
    let (code, error) = run(&cluster, line);
    assert!(code == 1 && error.contains(&format!("error: {reason}")), "{code}: {error}");
    let (code, error) = run(&cluster, &format!("{line} --log-format json"));
    let lines = error.lines().map(|line| serde_json::from_str(line).expect("invalid JSON"));
    let lines: Vec<Value> = lines.collect();
    let last = lines.last().unwrap();
    let message = last["message"].as_str().unwrap();
    assert!(code == 1 && last["level"] == "ERROR" && message.contains(reason), "{code}: {error}");
}

/// Waits until the surviving node has found the ports of both peers closed. A client of the etcd
/// port depends on that node's report, whereas a native client probes the ports itself.
async fn until_survivor_reports_peers_down(cluster: &Cluster) {
    if cluster.bootstrap == Bootstrap::EtcdFlags {
        cluster.until_status(&[], |it| it.stdout.contains("2 of 3 voters are down")).await;
    }
}

async fn errors_without_quorum_list_the_voters_that_are_down(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let leader = cluster.leader().await;
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    others.iter().for_each(|i| cluster.kill9(*i));
    until_survivor_reports_peers_down(&cluster).await;
    let down = format!(
        "no quorum: 2 of 3 voters are down (n{}, n{}); writes are blocked",
        others[0] + 1,
        others[1] + 1
    );
    // Until the old leader notices the loss of quorum, it accepts writes, whose outcome is then
    // unknown. After that, writes fail without being sent.
    until("a put that was not sent", async || {
        let (code, error) = run(&cluster, "put key value --timeout 2s");
        assert!(error.contains(&down) && error.contains("quicraft status"), "{error}");
        let is_unknown = error.contains("may or may not have happened");
        let is_unchanged = error.contains("nothing was changed");
        assert_eq!((is_unknown, is_unchanged), (code == 5, code == 3), "{code}: {error}");
        (code == 3).then_some(())
    })
    .await;
    for line in ["get key --timeout 2s", "scan --timeout 2s"] {
        let (code, error) = run(&cluster, line);
        assert_eq!(code, 3, "{error}");
        assert!(error.contains(&down) && error.contains("--local"), "{error}");
    }
}

async fn status_check_waits_for_an_election(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let leader = cluster.leader().await;
    cluster.kill9(leader);
    let (code, error) = run(&cluster, "status --check --timeout 30s");
    assert!(code == 4 && error.ends_with(": writes succeed\n"), "{code}: {error}");
    // A member that relays the status can win the election before it finds the old port closed.
    let summary = format!("error: 1 of 3 voters is down (n{}): writes succeed\n", leader + 1);
    assert!(mode == Bootstrap::EtcdFlags || error == summary, "{error}");
    cluster.until_status(&["--check"], |it| it.code == Some(4) && it.stderr == summary).await;

    // No election can restore the quorum, so the check fails without waiting for its timeout.
    let other = (0..3).find(|i| *i != leader).unwrap();
    cluster.kill9(other);
    until_survivor_reports_peers_down(&cluster).await;
    assert_eq!(run(&cluster, "status --check --timeout 1h").0, 3);
}

async fn a_script_stops_when_the_cluster_is_unreachable(bootstrap: Bootstrap) {
    let mut cluster = Cluster::builder().mode(bootstrap).start().await;
    let mut command = cluster.command();
    command.args(["shell", "--timeout", "8s"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"put a 1\n").unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    out.read_line(&mut String::new()).unwrap();
    cluster.kill9(0);
    stdin.write_all(b"get a\nget b\n").unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{error}");
    assert!(error.contains("line 2") && !error.contains("line 3"), "{error}");
}
