//! `quicraft bench` against real nodes: every workload runs, its operations are counted, and CPU
//! time is attributed to the right process.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

test_native_and_etcd! {
    invalid_arguments_are_rejected,
    every_workload_runs_without_errors,
    a_run_removes_what_it_wrote_and_nothing_else,
    a_run_that_is_interrupted_removes_what_it_wrote,
    a_run_with_only_errors_fails,
    an_open_loop_run_does_not_exceed_its_rate,
}

/// Runs a benchmark that is too short to measure anything but completes some operations.
fn bench(cluster: &Cluster, args: &[&str]) -> Json {
    // On a busy machine, a run can end before its first operation does.
    for duration in ["1s", "4s", "16s"] {
        let flags = ["--keys", "200", "--warmup", "100ms", "--duration", duration];
        let output = cluster.cli(&[&["bench", "-o", "json"], &flags[..], args].concat());
        if output.status.success() {
            return serde_json::from_slice(&output.stdout).unwrap();
        }
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("no operation completed in time"), "{args:?}: {error}");
    }
    panic!("{args:?}: no operation completed");
}

async fn every_workload_runs_without_errors(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).size(3).start().await;
    let others = ["txn", "lease", "lock", "watch", "watch-keys"];
    for workload in ["put", "get", "scan", "mixed", "append"].into_iter().chain(others) {
        let report = bench(&cluster, &[workload, "--clients", "8", "--conns", "2", "--rows", "10"]);
        assert!(report["operations"].as_u64().unwrap() > 0, "{report}");
        assert_eq!(report["errors"].as_object().unwrap().len(), 0, "{report}");
        assert!(report["latency_ms"]["p50"].as_f64().unwrap() > 0.0, "{report}");
        let nodes = report["cpu_us_per_operation"]["nodes"].as_object().unwrap();
        assert_eq!(nodes.keys().collect::<Vec<_>>(), ["n1", "n2", "n3"], "{report}");
    }
    assert_eq!(key_count(&cluster), 0);
}

fn key_count(cluster: &Cluster) -> u64 {
    let count = cluster.cli(&["scan", "--prefix", "bench/", "--count"]);
    String::from_utf8_lossy(&count.stdout).trim().parse().unwrap()
}

async fn a_run_removes_what_it_wrote_and_nothing_else(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    assert!(cluster.cli(&["put", "bench/mine", "x"]).status.success());
    bench(&cluster, &["get", "--keep", "--clients", "4", "--conns", "1"]);
    assert_eq!(key_count(&cluster), 201);
    assert!(cluster.cli(&["del", "bench/mine"]).status.success());
    // The keys already exist, so this run writes none and removes none.
    bench(&cluster, &["get", "--clients", "4", "--conns", "1"]);
    assert_eq!(key_count(&cluster), 200);
    bench(&cluster, &["put", "--clients", "4", "--conns", "1"]);
    assert_eq!(key_count(&cluster), 0);
}

async fn a_run_that_is_interrupted_removes_what_it_wrote(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    for signal in [Signal::INT, Signal::TERM] {
        let mut command = cluster.command();
        command.args(["bench", "put", "--keys", "200", "--duration", "1h"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        harness::until("the first keys", async || (key_count(&cluster) > 0).then_some(())).await;
        kill_process(Pid::from_child(&child), signal).unwrap();
        let output = child.wait_with_output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<_> = message.lines().filter(|it| !it.contains("unoptimized")).collect();
        assert_eq!(
            (output.status.signal(), lines),
            (Some(signal.as_raw()), vec!["error: interrupted"])
        );
        assert_eq!(key_count(&cluster), 0);
    }
}

async fn a_run_with_only_errors_fails(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = 100").start().await;
    let too_long = ["--no-load", "--keys", "9", "--value-size", "101"];
    let output = cluster.cli(
        &[&["bench", "put"], &too_long[..], &["--duration", "1s", "--warmup", "100ms"]].concat(),
    );
    assert_eq!(output.status.code(), Some(4));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("times: value too large: the limit is"), "{text}");
}

async fn an_open_loop_run_does_not_exceed_its_rate(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let args = ["put", "--rate", "100", "--clients", "4", "--conns", "1"];
    let report = bench(&cluster, &args);
    let operations = report["operations"].as_u64().unwrap();
    // 110 operations are scheduled, including warm-up. On a busy machine some may finish too late.
    assert!((1..=110).contains(&operations), "{report}");

    // No machine can sustain this rate. The backlog is dropped when the run ends.
    bench(&cluster, &["put", "--rate", "1000000000", "--clients", "4", "--conns", "1"]);
}

async fn invalid_arguments_are_rejected(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    for (args, word) in [
        (&["--conns", "9", "--clients", "8"][..], "--conns"),
        (&["--key-size", "8", "--keys", "100000"], "--key-size"),
        (&["--read-ratio", "1.5"], "--read-ratio"),
        (&["--rate", "0"], "--rate"),
    ] {
        let output = cluster.cli(&[&["bench", "put"], args].concat());
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(word), "{args:?}");
    }
}
