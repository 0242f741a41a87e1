//! The examples of the latest release still compile, and run against a current node.
//!
//! Modes: each program runs in the mode that it was written for.

use std::os::unix::fs::symlink;
use std::path::Path;

use harness::drop_in::DropIn;
use harness::files::files;
use harness::programs::{ChildGuard, first_line, released_example_command};
use harness::{Cluster, binary};

#[tokio::test]
async fn the_examples_of_the_latest_release_compile_and_run() {
    let programs = files(Path::new("tests/released/latest/src/bin"), "rs");
    assert!(!programs.is_empty());
    let cluster = Cluster::start(1).await;
    let dir = cluster.path("");
    for name in programs.iter().map(|path| path.file_stem().unwrap().to_str().unwrap()) {
        let mut program = released_example_command(name, &dir);
        let output = match name {
            // The consumer connects to the provider, so they run together.
            "consumer" => continue,
            "provider" => {
                let mut provider = ChildGuard::start(program.args(["127.0.0.1:0", "certs", "n1"]));
                let first = first_line(&mut provider);
                let address = first.strip_prefix("listening on ").unwrap();
                let mut consumer = released_example_command("consumer", &dir);
                consumer.args([address, "certs", "client"]).output().unwrap()
            }
            "etcd_port" => {
                let [mut member] = DropIn::cluster();
                member.start(binary());
                assert!(!member.has("greeting").await);
                let output = program.arg(member.client.to_string()).output().unwrap();
                assert!(member.has("greeting").await, "{output:?}");
                output
            }
            "test_node" => {
                let bin = tempfile::tempdir().unwrap();
                symlink(binary(), bin.path().join("quicraft")).unwrap();
                program.env("PATH", format!("{}:/usr/bin:/bin", bin.path().display()));
                program.output().unwrap()
            }
            _ => program.arg(cluster.endpoint(0)).output().unwrap(),
        };
        assert!(output.status.success(), "{name}: {output:?}");
    }
}
