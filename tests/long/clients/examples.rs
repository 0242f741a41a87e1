//! The programs in `examples`. The client library examples run against a node. The provider and
//! consumer run with the commands from `internals/protocol.md`.
//!
//! Modes: native only, because the examples take a certificate directory. `cli::etcd_port` runs
//! the example for the etcd port.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use harness::programs::{ChildGuard, example_command, first_line};
use harness::{Cluster, binary, create_certs};

const PROTOCOL: &str = include_str!("../../../internals/protocol.md");
/// The provider address that `internals/protocol.md` uses.
const ADDRESS: &str = "127.0.0.1:7788";

/// Builds an example's command as in `internals/protocol.md`, substituting `address`.
fn command(name: &str, dir: &Path, address: &str) -> Command {
    let start = format!("cargo run --example {name} -- ");
    let arguments = PROTOCOL.lines().find_map(|line| line.strip_prefix(&start)).unwrap();
    let mut command = example_command(name, dir);
    command.args(arguments.replace(ADDRESS, address).split(' '));
    command
}

/// Runs an example against the cluster and returns its output lines.
fn lines(name: &str, cluster: &Cluster) -> Vec<String> {
    let output =
        example_command(name, &cluster.path("")).arg(cluster.endpoint(0)).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{name}");
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn the_client_examples_print_the_expected_output() {
    let cluster = Cluster::start(1).await;
    let counted = lines("lock", &cluster);
    assert_eq!(counted.len(), 15);
    let fences: Vec<u64> = (1..)
        .zip(&counted)
        .map(|(number, line)| {
            let rest = line.strip_prefix(&format!("{number}: fencing revision ")).unwrap();
            rest.strip_suffix(", true").unwrap().parse().unwrap()
        })
        .collect();
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    let leaders = ["ann leads", "ann, soon on holiday leads", "bob leads"];
    assert_eq!(lines("election", &cluster), leaders);
    let tree = lines("tree", &cluster);
    assert_eq!(tree[1..3], ["depth 1: folder tenants/bob/", "depth 1: key tenants/limit"]);
    assert_eq!(tree[3..5], ["depth 2: key tenants/ann/plan", "depth 2: folder tenants/ann/users/"]);
    for _ in 0..2 {
        let config = lines("config", &cluster);
        assert_eq!(config[1], r#"config: {"config/color": "red", "config/size": "7"}"#);
        assert_eq!(config[4..], [r#"config: {"config/color": "green", "config/stop": ""}"#]);
    }
}

#[tokio::test]
async fn the_queue_repeats_the_job_of_a_crashed_worker() {
    let cluster = Cluster::start(1).await;
    cluster.client().await.put("jobs/0", "the first job").await.unwrap();
    // A worker panics when it prints its job.
    let mut crashing = example_command("queue", &cluster.path(""));
    crashing.arg(cluster.endpoint(0)).stdout(fs::File::create("/dev/full").unwrap());
    assert_eq!(crashing.output().unwrap().status.code(), Some(101));
    let done = lines("queue", &cluster);
    assert!(done.contains(&"working on the first job".to_owned()), "{done:?}");
    assert_eq!(done[21..], ["21 jobs are done"]);
}

#[test]
fn test_nodes_run_in_parallel_and_leave_no_files() {
    let [programs, temporary] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    symlink(binary(), programs.path().join("quicraft")).unwrap();
    let mut example = example_command("test_node", temporary.path());
    example.env("PATH", format!("{}:/usr/bin:/bin", programs.path().display()));
    let output = example.env("TMPDIR", temporary.path()).output().unwrap();
    assert_eq!(output.stdout, b"2 tests passed\n", "{output:?}");
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0);
}

#[test]
fn a_consumer_makes_ten_calls_to_a_provider() {
    let dir = tempfile::tempdir().unwrap();
    create_certs(&dir.path().join("certs"), 1);

    let mut provider = command("provider", dir.path(), "127.0.0.1:0");
    let mut provider = ChildGuard::start(&mut provider);
    let first = first_line(&mut provider);
    let address = first.strip_prefix("listening on ").unwrap();

    let output = command("consumer", dir.path(), address).output().unwrap();
    let expected: String = (1..=10).map(|n| format!("{n} {n} = {}\n", 2 * n)).collect();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);

    // A consumer with certificates from another cluster is rejected.
    let foreign = tempfile::tempdir().unwrap();
    create_certs(&foreign.path().join("certs"), 1);
    let refused = command("consumer", foreign.path(), address).output().unwrap();
    let error = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1));
    assert!(error.contains("was not signed by this cluster's CA"), "{error}");
}
